"""Asks `rule` whether the lead should move, and carries out the answer."""

from __future__ import annotations

import math
from contextlib import suppress

import structlog
from attrs import evolve

from nefia.api.remarks import causes
from nefia.api.remarks.node import TakeoverDelayed
from nefia.api.status import Status
from nefia.base.clock import next_tick, sleep
from nefia.base.errors import NefiaError
from nefia.node.cluster import followers
from nefia.node.leader_services import require_commit
from nefia.node.placement.detours import Detours
from nefia.node.placement.evidence import Evidence
from nefia.node.placement.leadership_transfer import LeadershipTransfer, allowance
from nefia.node.placement.records import PlacementRecords
from nefia.node.placement.rule import Move, Stay, decide
from nefia.raft.leader_preference import Ability
from nefia.state.cluster.placement import CALLED, SERVED
from nefia.state.commands import Remember

CHECK_SECONDS = 1.0
URGENT_CHECK_SECONDS = 0.05
"""The interval while this node is ineligible, and a better voter only has to get ready."""

_log = structlog.get_logger("nefia.node")


class LeaderPlacement:
    """Start `watch` on every node, and `run` in the leadership scope."""

    def __init__(
        self, transfers: LeadershipTransfer, records: PlacementRecords, detours: Detours
    ) -> None:
        self.records = records
        self.switchovers = 0
        """The operators' switchovers in progress. `run` starts none of its own meanwhile."""
        self._transfers, self._detours, self._clock = transfers, detours, transfers.clock
        self._replica, self._raft = records.replica, records.raft
        self._evidence = Evidence(records, transfers.survey, self._clock)

    @property
    def decision(self) -> Move | Stay:
        leader = self._raft.leader
        return decide(self._evidence.picture(leader)) if leader else Stay()

    @property
    def has_better_leader(self) -> bool:
        """True if the lead moves as soon as a successor that has answered is ready."""
        if isinstance(it := self.decision, Move):
            return True
        heard = followers.answering(self._raft, self._clock.now())
        return it.awaited is not None and it.awaited.node_id in heard and not it.seconds

    def annotate(self, status: Status) -> None:
        """Add the decision to a leader's status, unless all is as it should be."""
        it, ability = self.decision, self.records.own.ability
        has_fault = ability is not Ability.FIT or self._transfers.survey.own.has_fault
        if self._raft.leader and (has_fault or isinstance(it, Move) or it.awaited):
            status.evidence.decision = str(it)
        if ability is Ability.UNFIT and isinstance(it, Stay) and it.awaited and it.seconds:
            status.add(TakeoverDelayed(it.awaited.node_id, math.ceil(it.seconds)))

    async def watch(self) -> None:
        """Make the forced moves. Unlike `run`, this waits for no commit and needs no lease."""
        raft, clock, timeout = self._raft, self._clock, self._raft.options.heartbeat_timeout
        while True:
            while raft.leader is None:
                if raft.lapse is None:
                    self._evidence.forget()
                await self._replica.noticed.wait()
            self._evidence.observe(raft.leader)
            is_settled = clock.now() - raft.leader.began_at >= timeout
            move = self._transfers.survey.own.has_fault and self.decision
            if isinstance(move, Move) and move.is_forced and not raft.leader.transfer_sent:
                _log.warning("leader_cannot_commit", to=move.to.node_id, reason=str(move.cause))
                seconds = allowance(self._transfers.survey.sync_seconds_of(move.to.node_id))
                self._replica.resign(move.cause, move.to.node_id, seconds)
            is_calm = is_settled and not move and clock.now() - raft.writing_since < timeout / 2
            with clock.deadline_scope(next_tick(clock, timeout / (2 if is_calm else 20))):
                await self._replica.noticed.wait()

    async def run(self) -> None:
        """Keep the records, and make the switchovers."""
        await self.records.begin()
        failed_to = ""
        while True:
            changed = self.records.health.changed
            await self.records.update()
            it = await self._decide_with_detours()
            if isinstance(it, Move) and not (it.is_forced or self.switchovers):
                await self._switch_over(it, is_retry=failed_to == it.to.node_id)
                failed_to = it.to.node_id
            elif self.records.own.ability is Ability.DRAINED and not self.switchovers:
                await self._stand_down()
            is_urgent = not self.records.own.ability.is_eligible and self.has_better_leader
            pause = URGENT_CHECK_SECONDS if is_urgent else CHECK_SECONDS
            with self._clock.deadline_scope(next_tick(self._clock, pause)):
                await changed.wait()

    async def _decide_with_detours(self) -> Move | Stay:
        if (leader := self._raft.leader) is None:
            return Stay()
        decision = decide(picture := self._evidence.picture(leader))
        if isinstance(decision, Move) or not picture.has_trouble:
            return decision
        found = await self._detours.search(picture.others)
        picture = self._evidence.picture(leader)  # The search may have taken seconds.
        others = (it if it.is_heard else found.get(it.node_id, it) for it in picture.others)
        return decide(evolve(picture, others=tuple(others)))

    async def _switch_over(self, move: Move, *, is_retry: bool) -> None:
        records, to = self.records, move.to.via or move.to.node_id
        is_detour, records.onward = bool(move.to.via) or to == records.onward, ""
        _log.info("leader_makes_way", to=to, reason=str(move.cause))
        await records.blame()  # The results may have come since the last update.
        if move.to.via:
            self._detours.back_off()
        elif records.own.ability is move.to.eligibility.ability is Ability.UNFIT:
            await records.note_fault(self._raft.node_id, is_suspect=False)
        # Record the target first: if it cannot win, this node no longer leads when that shows.
        await records.write(Remember(SERVED, CALLED, f"{move.to.via} {move.to.node_id}".strip()))
        try:
            await self._transfers.transfer(to, move.cause, is_detour=is_detour, is_patient=is_retry)
        except NefiaError as error:
            _log.warning("hand_over_failed", to=to, reason=error.message)
            await records.write(Remember(SERVED, CALLED, ""))
            await sleep(self._clock, CHECK_SECONDS)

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
