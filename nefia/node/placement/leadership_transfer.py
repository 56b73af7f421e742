"""Performs a switchover: it waits for jobs, stops the services and transfers the lead (3.10).

`leader_placement` decides when to do so, and a leader that shuts down does it too.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from attrs import frozen

from nefia.api.history import Switchover
from nefia.api.members import Transferred
from nefia.api.remarks import Cause, causes
from nefia.api.remarks.data import DataUndeclared
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import (
    CannotServe,
    NefiaError,
    NoQuorum,
    NotMember,
    OutcomeUnknown,
    PeerUnreachable,
)
from nefia.base.text import listed
from nefia.node.cluster import followers
from nefia.node.history import EventRecorder
from nefia.node.job_wait import State, timeout_of
from nefia.node.leader_services import LeaderServices, await_jobs, services_stopped
from nefia.node.placement.findings import Findings
from nefia.node.placement.member_health import DATA
from nefia.node.replication.replica import Replica
from nefia.node.switchover_lock import SwitchoverLock
from nefia.raft.leader_preference import UNKNOWN, rank, successor_among
from nefia.raft.quorum import majority
from nefia.raft.timing import MAX_SYNC_SECONDS, SYNCS_PER_WRITE

RECORD_SECONDS = 0.5
"""How long a transfer waits for its event in the history, which may be queued behind a flood."""
TRANSFER_SECONDS = 10.0
LEAVING_SECONDS = 2.0
"""Replaces `TRANSFER_SECONDS` for a node that is shutting down."""
POLL_SECONDS = 0.01
MOUNT_SECONDS = 3.0
"""A share that an operator has just mounted on the target shows in its report within this long."""
LOOK_AT_DATA_SECONDS = 5.0


def allowance(sync_seconds: float) -> float:
    """Return how long a successor may need to finish a pending write and to store its own vote."""
    return 2 * SYNCS_PER_WRITE * min(sync_seconds, MAX_SYNC_SECONDS)


@frozen
class LeadershipTransfer:
    """Its methods raise NotLeader or NoLeader unless this node leads."""

    replica: Replica
    clock: NodeClock
    history: EventRecorder
    services: Callable[[], LeaderServices]
    note_reason: Callable[[Cause], None]
    """Keeps the reason for the successor, in case its event is not committed."""
    findings: Findings
    lock: SwitchoverLock
    own_failure: Callable[[], Cause]
    """Returns what fails on this node, once a failure has ended the wait for jobs."""

    async def transfer(
        self,
        to: str | None,
        cause: Cause,
        *,
        is_detour: bool = False,
        force: bool = False,
        stays_with_data: bool = False,
        patience: float = 0.0,
        on_chosen: Callable[[str], Awaitable[None]] | None = None,
    ) -> Transferred:
        """Stop the services, transfer the leadership (3.10) and wait for the new leader.

        Running jobs finish first. If the successor is gone by then, the services stay here.
        Otherwise `on_chosen` is called with it.

        With `is_detour` (`detours`), an ineligible successor is accepted too. A slow successor gets
        `patience` more seconds to catch up, before any service is stopped. With `force`, it may
        have configuration drift. With `stays_with_data`, this node leads again if a service has
        saved undeclared data at its stop, and CannotServe is raised.

        Raises OutcomeUnknown, and like `SwitchoverLock`, `require_successor` and
        `services_stopped`.
        """
        async with self.lock.held(cause):
            check = partial(
                self.require_successor, to, able=not is_detour, force=force, patience=patience
            )
            return await self._switch_over(
                to, cause, check, stays_with_data=stays_with_data, on_chosen=on_chosen
            )

    async def leave(self) -> Transferred:
        """Like `transfer`, for a daemon that is exiting. Any voter may succeed it.

        If another switchover has come first, this waits for its outcome. The daemon would otherwise
        exit before any successor is told to campaign, or has got its vote.
        """
        raft = self.replica.raft
        term = raft.term
        cause = causes.DaemonStopping()

        def is_settled() -> bool:
            return not raft.leader.transferring if raft.leader else self._is_elected_after(term)

        if not isinstance(self.lock.cause, causes.Requested):
            # An automatic switchover may give a slow target more time than the exit has.
            self.lock.call_off(str(cause))
        with self.services().job_wait.begun(str(cause)):
            async with self.lock.held(cause, waits=True):
                await self.replica.until(is_settled, LEAVING_SECONDS)
                if raft.leader is None and self._is_elected_after(term):
                    return Transferred(raft.leader_id, raft.term)
                check = partial(self.require_successor, None, able=False)
                return await self._switch_over(None, cause, check, leaves=True)

    async def _switch_over(
        self,
        to: str | None,
        cause: Cause,
        check: Callable[[], Awaitable[tuple[str, int]]],
        *,
        leaves: bool = False,
        stays_with_data: bool = False,
        on_chosen: Callable[[str], Awaitable[None]] | None = None,
    ) -> Transferred:
        """The caller holds the lock. `check` is `require_successor`.

        If a failure ends the wait for jobs, the move is no longer a planned one, and the history
        gives that failure as its cause.
        """
        raft = self.replica.raft
        job_wait = self.services().job_wait
        phases = {}
        with ExitStack() as stack:
            with self.lock.preparation():
                check_began = self.clock.now()
                target, enough = await check()
                stack.enter_context(job_wait.begun(str(cause)))
                if job_wait.holds_up_stop():
                    stack.enter_context(_telling_of_stopped_workers())
                    wait_began = self.clock.now()
                    await await_jobs(self.replica, self.services())
                    self._require_answers(to)
                    check_began = self.clock.now()
                    phases["jobs_ms"] = _milliseconds(check_began - wait_began)
                    target, enough = await check()
                failure = None
                if job_wait.state is State.CUT_SHORT:
                    failure = job_wait.cause or self.own_failure()
                if failure and isinstance(cause, causes.PLANNED):
                    cause = failure
                if on_chosen:
                    await on_chosen(target)
                asked = self.clock.now()
                with self.clock.deadline_scope(asked + RECORD_SECONDS):
                    await self.history.record(Switchover(raft.node_id, cause), to or "")
                # A disk that has stalled while it was idle shows only with a new entry, like that
                # event. Checking again costs two syncs, so it is only for services that may stay.
                if self.services().is_serving and not leaves:
                    check_began = asked
                    target, enough = await check()
            self.replica.require_leader()
            term = raft.term
            recorded = self.clock.now()
            phases["record_ms"] = _milliseconds(recorded - asked)
            self.note_reason(cause)
            # The time for the last check stands for the target's sync, which is not known here.
            extra_seconds = allowance(recorded - check_began)
            async with services_stopped(self.replica, self.services(), str(cause), to):
                phases["stop_ms"] = _milliseconds(self.clock.now() - recorded)
                if saved := await self.undeclared_data() if stays_with_data else None:
                    await self._lead_again(term, saved)
                else:
                    to = to or self._successor(enough) or target
                    phases |= await self._run_transfer(to, extra_seconds, leaves=leaves)
        if saved:
            raise CannotServe(
                f"the switchover is called off, and the services start here again: {saved}",
                hint="do that first. To move without those files, add --force",
                reason="pinned_data",
            )
        cut_short_by = str(failure or "")
        if job_wait.timed_out and not failure:
            cut_short_by = timeout_of(job_wait.timed_out)
        return Transferred(raft.leader_id, raft.term, phases, cut_short_by)

    async def undeclared_data(self) -> DataUndeclared | None:
        """A look can hang on a stalled disk, and that must not keep the services here."""
        with self.clock.deadline_scope(self.clock.now() + LOOK_AT_DATA_SECONDS):
            return await self.services().undeclared_data()
        return None

    async def _lead_again(self, term: int, saved: DataUndeclared) -> None:
        """After a planned stop in `term`, the services start only in a later one.

        Raises CannotServe unless this node leads then.
        """
        raft = self.replica.raft

        def campaign(now: float) -> None:
            if raft.term == term:  # Otherwise the services may be running again already.
                raft.lead_again(now, causes.TransferFailed())

        self.replica.post(campaign)
        await self.replica.until(partial(self._is_elected_after, term), TRANSFER_SECONDS)
        if raft.leader is None:
            raise CannotServe(
                f"{raft.node_id} no longer leads, so the services may start without files that "
                f"they have saved here: {saved}",
                hint="see nefia cluster status",
                reason="pinned_data",
            )

    async def require_successor(
        self, to: str | None, *, able: bool, force: bool = False, patience: float = 0.0
    ) -> tuple[str, int]:
        """Check that a transfer can succeed, before any service is stopped for it.

        Returns the target and an index that its log has reached. Raises NotMember,
        PeerUnreachable and NoQuorum. With `able`, raises CannotServe if the target is ineligible or
        has configuration drift, although another node is eligible and has none.
        """
        self.replica.require_leader()
        raft = self.replica.raft
        if to is not None and (to not in raft.log.configuration.voters or to == raft.node_id):
            raise NotMember(
                f"{to} is not another voter of this cluster", hint="see nefia cluster members"
            )
        with self.clock.deadline_scope(self.clock.now() + MOUNT_SECONDS):
            while able and to and self._misses_data(to):
                await sleep(self.clock, POLL_SECONDS)
        # A voter that reaches the current end of the log has a working disk. If that is committed
        # too, so has a majority, which `released` and the election need.
        enough = raft.log.last_index
        stall_shows = raft.options.heartbeat_timeout + 2 * raft.options.heartbeat_interval
        with self.clock.deadline_scope(self.clock.now() + stall_shows + patience):
            while not self._has_caught_up(to, enough) or raft.commit_index < enough:
                await sleep(self.clock, POLL_SECONDS)
        target = to or self._successor(enough)
        voters = raft.log.configuration.voters
        stalled = self._stalled
        if raft.commit_index < enough and len(voters - stalled) < majority(voters):
            raise _no_quorum(self._why_stalled(stalled))
        if target is None or not self._has_caught_up(target, enough):
            self.replica.require_leader()
            raise PeerUnreachable(
                f"{self._why_behind(to)}, so this node stays the leader",
                hint="see nefia cluster members -o wide",
            )
        if raft.commit_index < enough:
            raise _no_quorum(self.findings.why_stuck() or "no majority stores new entries")
        if able and self._misses_data(target):
            await self._require_real_shares()
        if able:
            self._require_able(target, enough)
        if able and not force:
            self._require_no_drift(target)
        return target, enough

    def _require_answers(self, to: str | None) -> None:
        """Give up a dead target at once, since a failed service may be waiting for another."""
        if to is not None and to not in followers.answering(self.replica.raft, self.clock.now()):
            raise PeerUnreachable(
                f"{to} no longer answers, so the switchover to it is called off",
                hint="see nefia cluster members -o wide",
            )

    async def _require_real_shares(self) -> None:
        """A single server or an earlier release may have accepted a local directory as one."""
        if paths := await self.services().shares_on_own_disk():
            node_id = self.replica.raft.node_id
            raise CannotServe(
                f"{listed(paths)} is in shared_data, but on the own disk of {node_id}",
                hint=f"stop its services, and move it aside on {node_id}. Mount the share on every "
                "server, copy the directory back with cp -a, and start the services "
                "(docs/guides/data.md)",
                reason="pinned_data",
            )

    def _require_able(self, target: str, enough: int) -> None:
        raft = self.replica.raft
        eligible = followers.eligible(raft, self.clock.now(), enough)
        if eligible and target not in eligible:
            hint = "see nefia cluster members -o wide"
            if self._misses_data(target):
                hint = (
                    f"on {target}, mount the share or the disk so that this path leads to the "
                    "accepted directory, and run this again. A new directory will not do"
                )
            raise CannotServe(
                f"{target} could not run the services: {raft.eligibility[target].cause}", hint=hint
            )

    def _misses_data(self, node_id: str) -> bool:
        cause = self.replica.raft.eligibility.get(node_id, UNKNOWN).cause
        failing = cause.failing if isinstance(cause, causes.ChecksFail) else ()
        return any(each.check == DATA for each in failing)

    def _require_no_drift(self, target: str) -> None:
        raft = self.replica.raft
        if raft.eligibility.get(target, UNKNOWN).holds_data:
            return  # For the services with data, no other node is a choice.
        # A voter that answers counts although it lags for a moment.
        others = sorted(followers.eligible(raft, self.clock.now(), 0) - {raft.node_id})
        without_drift = [e for e in others if not raft.eligibility.get(e, UNKNOWN).drift]
        if without_drift and target not in without_drift:
            raise CannotServe(
                f"the configuration of {target} differs from the leader's, so it would undo a "
                f"change: {raft.eligibility[target].drift}",
                hint=f"give {target} the leader's configuration and reload nefia there, or choose "
                f"{without_drift[0]}",
            )

    @property
    def _stalled(self) -> frozenset[str]:
        leader = self.replica.raft.leader
        return leader.stalled_voters if leader else frozenset()

    def _why_stalled(self, voters: frozenset[str]) -> str:
        reasons = []
        if disks := voters - self.findings.starved:
            reasons.append(causes.stalled_on(sorted(disks)))
        if starved := voters - disks:
            reasons.append(str(causes.LacksCpu(tuple(sorted(starved)))))
        return ", and ".join(reasons)

    def _has_caught_up(self, to: str | None, enough: int) -> bool:
        """Return whether `to` has reached `enough`. None stands for any voter of the best rank."""
        caught_up = self._able_to_lead(enough)
        eligibility = self.replica.raft.eligibility
        if to is None and (best := self._successor(0)):
            return any(rank(each, eligibility) == rank(best, eligibility) for each in caught_up)
        return to in caught_up

    def _able_to_lead(self, enough: int) -> list[str]:
        """Return the voters that have reached `enough`, except those that could not commit."""
        caught_up = followers.caught_up(self.replica.raft, self.clock.now(), enough)
        return [voter for voter in caught_up if not self.findings.why_no_commit(voter)]

    def _why_behind(self, to: str | None) -> str:
        if cause := self.findings.why_stuck() or self.findings.why_no_commit(to or ""):
            return str(cause)
        if stalled := self._stalled & {to or self._successor(0)}:
            return self._why_stalled(stalled)
        raft = self.replica.raft
        others = raft.log.configuration.voters - {raft.node_id}
        answering = followers.counting(raft, self.clock.now()) & others
        if to is None:
            return "no other voter has caught up" if answering else "no other voter answers"
        return f"{to} has not caught up" if to in answering else f"{to} does not answer"

    def _successor(self, enough: int) -> str | None:
        """Return the preferred voter among those that have reached `enough`.

        A voter that is too far away to keep a lease is the last resort.
        """
        voters = set(self._able_to_lead(enough))
        near = voters - followers.late(self.replica.raft)
        return successor_among(dict.fromkeys(near or voters, 0), self.replica.raft.eligibility)

    def _is_elected_after(self, term: int) -> bool:
        """Return whether a leader of a later term is known."""
        return self.replica.raft.term > term and self.replica.raft.leader_id is not None

    async def _run_transfer(
        self, target: str, extra_seconds: float, *, leaves: bool
    ) -> dict[str, int]:
        """Run the Raft transfer, and return its phases in milliseconds."""
        seconds = LEAVING_SECONDS if leaves else TRANSFER_SECONDS
        raft = self.replica.raft
        began = self.clock.now()
        await self.replica.until(lambda: raft.leader is None or not raft.leader.changing, seconds)
        self.replica.require_leader()
        term = raft.term
        await self.replica.ask(lambda now: raft.transfer(now, target, extra_seconds))

        def decided() -> bool:
            return raft.leader is None or raft.leader.transfer_sent or not raft.leader.transferring

        if not await self.replica.until(decided, seconds):
            raise OutcomeUnknown(
                f"{target} has not caught up yet, and may still become the leader",
                hint="see nefia cluster status",
            )
        caught_up = self.clock.now()
        if raft.leader and not raft.leader.transfer_sent:
            raise PeerUnreachable(
                f"{target} did not catch up in time, so the transfer was aborted",
                hint="see the lag in nefia cluster members -o wide",
            )
        elected = partial(self._is_elected_after, term)
        if not await self.replica.until(elected, began + seconds - caught_up):
            raise OutcomeUnknown(
                f"leadership was transferred to {target}, but no new leader is known yet",
                changed=True,
                hint="see nefia cluster status",
            )
        if raft.leader is not None:
            raise PeerUnreachable(
                f"{target} did not become the leader, so this node leads again",
                hint=f"run nefia cluster members to see whether {target} answers",
            )
        return {
            "catch_up_ms": _milliseconds(caught_up - began),
            "election_ms": _milliseconds(self.clock.now() - caught_up),
        }


@contextmanager
def _telling_of_stopped_workers() -> Iterator[None]:
    """Mark the block's errors, since `changed` alone would say that nothing has happened."""
    try:
        yield
    except NefiaError as error:
        # It is a copy, since other clients may have been given the same error.
        raise NefiaError.from_json(error.to_json() | {"workers_stopped": True}) from error


def _no_quorum(cause: Cause | str) -> NoQuorum:
    return NoQuorum(f"{cause}, so this node stays the leader", hint="see nefia cluster status")


def _milliseconds(seconds: float) -> int:
    return round(seconds * 1000)
