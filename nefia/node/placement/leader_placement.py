"""Asks `rule` whether the lead should move, and carries out the answer.

Two tasks do so. `run` makes the switchovers, in the leadership scope. `watch` makes the
resignations. It runs outside that scope and never waits for a commit, since a leader that has to
resign may have neither a lasting lease nor a working disk.
"""

import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

import structlog
import trio
from attrs import astuple, evolve

from nefia.api.remarks import causes
from nefia.api.remarks.node import TakeoverDelayed
from nefia.api.status import Status
from nefia.base.clock import next_tick, sleep
from nefia.base.errors import NefiaError
from nefia.node.cluster import followers
from nefia.node.job_wait import JobWait
from nefia.node.leader_services import require_commit
from nefia.node.placement.detours import Detours
from nefia.node.placement.evidence import Evidence
from nefia.node.placement.leadership_transfer import TRANSFER_SECONDS, LeadershipTransfer, allowance
from nefia.node.placement.picture import Move, Stay, Voter
from nefia.node.placement.reach import ReachSurvey
from nefia.node.placement.records import PlacementRecords
from nefia.node.placement.results import Results
from nefia.node.placement.rule import decide
from nefia.raft.leader import Leader
from nefia.raft.leader_preference import Ability
from nefia.state.cluster.placement import CALLED, SERVED
from nefia.state.commands import Remember

CHECK_SECONDS = 1.0
URGENT_CHECK_SECONDS = 0.05
"""The interval while this node is ineligible, and a better voter only has to get ready."""
CALM_LOOKS = 2
CLOSE_LOOKS = 20
"""How often in a heartbeat timeout `watch` looks at the results: usually, and when in doubt."""

_log = structlog.get_logger("nefia.node")


class LeaderPlacement:
    """Start `watch` on every node, and `run` in the leadership scope."""

    def __init__(
        self,
        transfers: LeadershipTransfer,
        records: PlacementRecords,
        survey: ReachSurvey,
        detours: Detours,
    ) -> None:
        self.records = records
        self._nursery: trio.Nursery | None = None
        """The nursery of `run`, while this node leads."""
        self._transfers = transfers
        self._detours = detours
        self._clock = transfers.clock
        self._survey = survey
        self._findings = transfers.findings
        self._replica = records.replica
        self._raft = records.raft
        self._results = Results(records, self._findings, survey.hears, self._clock)
        self._evidence = Evidence(records, self._results, self._findings, self._clock)

    @property
    def decision(self) -> Move | Stay:
        leader = self._raft.leader
        return decide(self._evidence.picture(leader)) if leader else Stay()

    @property
    def has_better_leader(self) -> bool:
        """True if the lead moves as soon as a successor that has answered is ready."""
        decision = self.decision
        if isinstance(decision, Move):
            return True
        if decision.awaited is None or decision.seconds:
            return False
        return decision.awaited.node_id in followers.answering(self._raft, self._clock.now())

    def annotate(self, status: Status) -> None:
        """Add the decision to a leader's status, unless all is as it should be."""
        decision = self.decision
        ability = self.records.own.ability
        is_impaired = ability is not Ability.FIT or self._findings.own.shows_failure
        if self._raft.leader and (is_impaired or isinstance(decision, Move) or decision.awaited):
            status.evidence.decision = str(decision)

    def remarks(self) -> Iterator[TakeoverDelayed]:
        if self.records.own.ability is Ability.UNFIT:
            match self.decision:
                case Stay(awaited, seconds) if awaited and seconds:
                    yield TakeoverDelayed(awaited.node_id, math.ceil(seconds))

    # Resignations.

    async def watch(self) -> None:
        """Watch the results whenever this node leads, and resign if the rule says so."""
        while True:
            leader = await self._until_leading()
            self._results.observe(leader)
            self._survey.announce(self._results.symptoms)
            leader.head_start = allowance(self._findings.slowest_sync_to_elect_another())
            if self._findings.own.shows_failure:
                self._resign_if_due(leader)
            looks = CLOSE_LOOKS if self._is_in_doubt(leader) else CALM_LOOKS
            pause = self._raft.options.heartbeat_timeout / looks
            with self._clock.deadline_scope(next_tick(self._clock, pause)):
                await self._replica.noticed.wait()

    async def _until_leading(self) -> Leader:
        while self._raft.leader is None:
            if self._raft.lapse is None:
                self._results.forget()
                self._survey.announce(self._results.symptoms)
                self._evidence.forget()
            await self._replica.noticed.wait()
        return self._raft.leader

    def _is_in_doubt(self, leader: Leader) -> bool:
        now = self._clock.now()
        timeout = self._raft.options.heartbeat_timeout
        is_new = now - leader.began_at < timeout
        is_write_slow = now - self._raft.writing_since >= timeout / 2
        return is_new or is_write_slow or self._findings.own.shows_failure

    def _resign_if_due(self, leader: Leader) -> None:
        move = self.decision
        if isinstance(move, Move) and move.is_resignation and not leader.transfer_sent:
            _log.warning("leader_cannot_commit", to=move.to.node_id, reason=str(move.cause))
            seconds = allowance(self._findings.slowest_sync_to_elect(move.to.node_id))
            self._replica.resign(move.cause, move.to.node_id, seconds)

    # Switchovers.

    async def run(self) -> None:
        """Keep the records, and make the switchovers."""
        await self.records.begin()
        async with trio.open_nursery() as self._nursery:
            try:
                await self._follow_rule()
            finally:
                self._nursery = None
                self._job_wait.end(self)

    def carry_on(self, switchover: Callable[[], Awaitable[None]]) -> None:
        """Run an operator's switchover whose client has gone, unless the leadership has ended."""
        if self._nursery is not None:
            self._nursery.start_soon(switchover)

    async def _follow_rule(self) -> None:
        """This loop never waits for jobs, so the decision at their end is a fresh one."""
        failed_to = ""
        while True:
            changed = self.records.health.changed
            await self.records.update()
            decision = await self._decide_with_detours()
            move = decision if isinstance(decision, Move) and not decision.is_resignation else None
            self._update_job_wait(move)
            if self._job_wait.holds_up_stop() or self._is_stop_requested:
                if move and move.to.via:
                    self._detours.postpone()
            elif move:
                await self._switch_over(move, is_retry=failed_to == move.to.node_id)
                failed_to = move.to.node_id  # A success would have cancelled this task.
            elif self.records.own.ability is Ability.DRAINED:
                await self._stand_down()
            is_urgent = not self.records.own.ability.is_eligible and self.has_better_leader
            pause = URGENT_CHECK_SECONDS if is_urgent else CHECK_SECONDS
            with self._clock.deadline_scope(next_tick(self._clock, pause)):
                await changed.wait()

    @property
    def _job_wait(self) -> JobWait:
        return self._transfers.services().job_wait

    @property
    def _is_stop_requested(self) -> bool:
        """True while an operator or the daemon's exit is about to stop the services."""
        return bool(self._transfers.lock.cause or self._job_wait.askers - {self})

    def _update_job_wait(self, move: Move | None) -> None:
        """Let the jobs finish for as long as the services should leave, unless one has failed."""
        wait = self._job_wait
        if move:
            wait.begin(self, str(move.cause))
            if failure := self._failure_left_behind(move):
                wait.cut_short(failure)
        elif self.records.own.ability is Ability.DRAINED:
            wait.begin(self, "this node is drained")
        elif not (wait.holds_up_stop() and self.has_better_leader):
            # A successor that only lags for a moment is no reason to call the wait off.
            wait.end(self)

    def _failure_left_behind(self, move: Move) -> str:
        """Return a failure of this node that the successor does not share, or ""."""
        records = self.records
        report = records.health.own
        # A companion that this node cannot run has a better chance even where it was given up on.
        no_better_there = (move.to.given_up - report.cannot_run) | move.to.cannot_run
        if records.has_yielded or records.to_move - no_better_there:
            return str(causes.ServiceNotWorking())
        if move.to.eligibility.holds_data:  # The services with data are down until the move.
            return str(causes.HoldsData(move.to.node_id))
        # A weighted check states a preference, and a missing file hinders only the next start.
        is_grave = report.failed.fatal or any(check.service for check in report.failing)
        here = astuple(evolve(report.failed, weight=0))
        if is_grave and here > astuple(move.to.eligibility.failed):
            return report.reason
        return ""

    async def _decide_with_detours(self) -> Move | Stay:
        """A leader in trouble that finds no successor looks for one behind the other voters."""
        leader = self._raft.leader
        if leader is None:
            return Stay()
        picture = self._evidence.picture(leader)
        decision = decide(picture)
        if isinstance(decision, Move) or not picture.has_trouble:
            return decision
        # A voter whose disk has stalled is silent too, but no other path would change that.
        working = [it for it in picture.others if it.node_id not in self._findings.own.stalled]
        found = await self._detours.search(working)
        picture = self._evidence.picture(leader)  # The search may have taken seconds.
        others = (it if it.is_heard else found.get(it.node_id, it) for it in picture.others)
        return decide(evolve(picture, others=tuple(others)))

    async def _switch_over(self, move: Move, *, is_retry: bool) -> None:
        records = self.records
        to = move.to.via or move.to.node_id
        is_detour = bool(move.to.via) or to == records.onward
        records.onward = ""
        are_both_unfit = records.own.ability is move.to.eligibility.ability is Ability.UNFIT
        lost_role = self._role_lost_to(move.to)
        if are_both_unfit and lost_role:
            # A check that fails on both is not the reason, and would make this switchover alert.
            move = evolve(move, cause=causes.LacksRole(lost_role))
        _log.info("leader_makes_way", to=to, reason=str(move.cause))
        await records.blame()  # The results may have come since the last update.
        if move.to.via:
            self._detours.back_off()
        elif are_both_unfit and not (lost_role or records.health.own.is_installing):
            # It was unfit already, so `blame` has not counted the further check that it fails.
            await records.note_strike(self._raft.node_id, is_suspect=False)
        elif records.to_move & move.to.given_up & records.health.own.cannot_run:
            # A check may fail only on whichever node leads, and giving up again earns no strike.
            await records.note_strike(self._raft.node_id, is_suspect=False)
        # Record the target first: if it cannot win, this node no longer leads when that shows.
        began = self._clock.now()
        await records.write(Remember(SERVED, CALLED, f"{move.to.via} {move.to.node_id}".strip()))
        # If the majority was slow to store that, the target's disk is probably slow too.
        patience = TRANSFER_SECONDS if is_retry else allowance(self._clock.now() - began)
        try:
            await self._transfers.transfer(to, move.cause, is_detour=is_detour, patience=patience)
        except NefiaError as error:
            _log.warning("hand_over_failed", to=to, reason=error.message)
            # A worker that started now might take a job that delays the next attempt by minutes.
            if is_retry and records.own.ability is not Ability.DRAINED:
                self._job_wait.end(self)
            await records.write(Remember(SERVED, CALLED, ""))
            await sleep(self._clock, CHECK_SECONDS)

    def _role_lost_to(self, successor: Voter) -> str:
        """Return the service whose role the successor has and this node lacks, or ""."""
        health = self.records.health
        report = health.report_of(successor.node_id)
        if health.own.lacked_role and report and not report.lacked_role:
            return health.own.lacked_role
        return ""

    async def _stand_down(self) -> None:
        """Stop the services of a drained leader, unless a successor turns up in a moment."""
        if not (services := self._transfers.services()).is_serving:
            return
        await sleep(self._clock, CHECK_SECONDS)
        if self.records.own.ability is Ability.DRAINED and isinstance(self.decision, Stay):
            with suppress(NefiaError):  # A successor may only be waiting for its disk.
                await require_commit(self._replica, self._clock)
                await services.stand_down("this node is drained")
                self._replica.resign(causes.DrainedWithoutSuccessor())
