"""Records the members' problems as history events, on which the Reactor can act.

Each node checks itself and sends its problems to all members in its `HealthReport`. The leader adds
the members that are unreachable or ineligible, and records the events. It looks at current
conditions and not at changes, so the next leader finds whatever its predecessor failed to record.
Likewise it learns from the history, not from its memory, whose return it has to record.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterator, Sequence

from msgspec.structs import astuple

from nefia.api import history as events
from nefia.api.history import Happening
from nefia.api.remarks import Remark, StatusWarning
from nefia.api.remarks.causes import DiskStalled
from nefia.api.remarks.node import MemberKnowsOfLoss, MemberNotFenced
from nefia.base.clock import next_tick, tick
from nefia.node.cluster import followers
from nefia.node.history import EventRecorder
from nefia.node.monitors.state_limit import StateLimiter
from nefia.node.placement.member_health import MAX_REASON_CHARACTERS, MemberHealth
from nefia.raft.leader_preference import UNKNOWN, Ability
from nefia.state.cluster.events import decode_detail, encode_detail
from nefia.storage.interface import LogStore

CHECK_SECONDS = 2.0
SILENT_TIMEOUTS = 5
"""A member is unreachable after this many heartbeat timeouts, which is longer than a restart."""
QUIET_MS = 60_000
"""No leader repeats an event for the same member within this time, unless the problem had
ended in between. Its next end then waits, which bounds the events of a member that flaps."""
REMINDER_SECONDS = 24 * 3600.0
"""A leader repeats the event of a lasting problem at this interval."""
REPAIR_REPORT_SECONDS = 30.0
"""A repaired node reports its corruption for this long, since no leader may have seen the
repair.
"""
LACKING_SECONDS = 10.0
"""A new service reaches the members one by one. Lacking it is an event only after this long, and so
is a stalled disk."""
UNFENCED_SECONDS = 3.0
"""After a guard's death, the next one has usually confirmed by then that the services are gone."""
SHARED = {
    events.EntriesLost.kind(): MemberKnowsOfLoss,
    events.FencingFailed.kind(): MemberNotFenced,
}
"""These problems of a member endanger the whole cluster, so every node's status warns of them."""
_OWN = events.DiskLow, events.MemoryLow, events.CertificateExpiring, events.LogWasCorrupted
PROBLEM_KINDS = (*(what.kind() for what in _OWN), *SHARED)
"""The kinds of events that a member can report about itself."""
UNREACHABLE, UNFIT = events.Unreachable.kind(), events.Unfit.kind()
ENDS = {UNREACHABLE: events.Returned.kind(), UNFIT: events.FitAgain.kind()}
"""The kinds of problems whose end is an event too, and the kind of that event."""


class HealthEvents:
    """Reports this node's problems and, on the leader, records those of all members."""

    def __init__(
        self,
        history: EventRecorder,
        member_health: MemberHealth,
        limiter: StateLimiter,
        store: LogStore,
        unfenced: Callable[[float], Sequence[str]],
    ) -> None:
        self.certificate_due: Callable[[], Remark | None] = lambda: None
        """Returns a warning if this node's certificate expires soon. A daemon with TLS sets it."""
        self._history = history
        self._replica = history.replica
        self._clock = history.clock
        self._limiter = limiter
        self._member_health = member_health
        self._store = store
        self._unfenced = unfenced
        self._unfit_since: dict[str, float] = {}
        self._repair_report_left = (
            REPAIR_REPORT_SECONDS if self._replica.raft.hard_state.repair else 0.0
        )
        """The seconds that remain of `REPAIR_REPORT_SECONDS`."""

    # Every node.

    async def examine(self) -> None:
        """Keep this node's problems in its health report up to date, until cancelled."""
        while True:
            level = self._replica.feature_level
            problems = {
                what.kind(): _printable(encode_detail(what, level, MAX_REASON_CHARACTERS))
                for what in self._own_problems()
            }
            self._member_health.update(problems=problems | self._limiter.differing_limit())
            await tick(self._clock, CHECK_SECONDS)

    def _own_problems(self) -> Iterator[Happening]:
        raft, room = self._replica.raft, self._store.space
        if room.is_low:
            # Rounded, since each change of the report is sent to all members.
            yield events.DiskLow(round(room.free_bytes, -7), room.size_bytes)
        if lack := self._limiter.lack_of_memory():
            yield events.MemoryLow(lack)
        if due := self.certificate_due():
            yield events.CertificateExpiring(_printable(str(due)))
        if self._repair_report_left > 0 and raft.hard_state.repair is None and raft.leader_id:
            self._repair_report_left -= CHECK_SECONDS
            yield events.LogWasCorrupted()
        if self._store.losses:
            yield events.EntriesLost(raft.node_id)
        if self._unfenced(UNFENCED_SECONDS):
            yield events.FencingFailed(raft.node_id)

    def warnings(self) -> Iterator[StatusWarning]:
        """Yield this node's warnings about lost entries, and the others' `SHARED` problems."""
        raft = self._replica.raft
        yield from self._store.losses
        for node_id in sorted(raft.log.configuration.ids - {raft.node_id}):
            if report := self._member_health.report_of(node_id):
                yield from (SHARED[kind](node_id) for kind in SHARED if kind in report.problems)

    # The leader.

    async def report(self) -> None:
        """Record health events until cancelled. The predecessors' events must be applied first."""
        recorded_at: dict[tuple[str, str], float] = {}
        self._unfit_since.clear()
        while True:
            changed, now = self._member_health.changed, self._clock.now()
            found = {(what.stored_kind, node_id): what for node_id, what in self._problems(now)}
            recorded_at = {key: recorded_at.get(key, -math.inf) for key in found}
            for (kind, node_id), what in found.items():
                is_due = now - recorded_at[kind, node_id] >= REMINDER_SECONDS
                if is_due and (
                    self._has_ended(kind, node_id) or not self._is_recent(kind, node_id)
                ):
                    recorded_at[kind, node_id] = now
                    await self._history.record_with_retry(what, node_id)
            for node_id, what in [*self._recoveries(found)]:
                await self._history.record(what, node_id)
            with self._clock.deadline_scope(next_tick(self._clock, CHECK_SECONDS)):
                await changed.wait()

    def _problems(self, now: float) -> Iterator[tuple[str, Happening]]:
        """Yield each problem with its member. A silent member's report is ignored."""
        raft = self._replica.raft
        limit = SILENT_TIMEOUTS * raft.options.heartbeat_timeout
        if full := self._limiter.fullness():
            yield raft.node_id, events.StateFull(*astuple(full))
        stalled = self._member_health.stalled
        silent = {*followers.silent(raft, now, limit)} - stalled
        for node_id in sorted(raft.log.configuration.ids):
            if node_id in silent:
                yield node_id, events.Unreachable(limit)
            elif report := self._member_health.report_of(node_id):
                eligibility = raft.eligibility.get(node_id, UNKNOWN)
                unfit = eligibility.cause if eligibility.ability is Ability.UNFIT else None
                if not (unfit or node_id in stalled):
                    self._unfit_since.pop(node_id, None)
                elif (unfit and report.reason) or now >= self._unfit_since.setdefault(
                    node_id, now
                ) + LACKING_SECONDS:
                    yield node_id, events.Unfit(unfit or DiskStalled())
                for kind in filter(report.problems.__contains__, PROBLEM_KINDS):
                    yield node_id, decode_detail(kind, node_id, report.problems[kind])

    def _recoveries(self, found: Container[tuple[str, str]]) -> Iterator[tuple[str, Happening]]:
        """Yield the end of each problem that the history leaves open, and that is over."""
        raft, health = self._replica.raft, self._member_health
        stalled = health.stalled
        for node_id in sorted(followers.answering(raft, self._clock.now()) | stalled):
            if self._awaits_end(UNREACHABLE, node_id) and (UNREACHABLE, node_id) not in found:
                yield node_id, events.Returned(node_id)
            is_fit = raft.eligibility.get(node_id, UNKNOWN).ability.is_eligible
            is_fit = is_fit and health.is_examined(node_id) and node_id not in stalled
            if is_fit and self._awaits_end(UNFIT, node_id) and (UNFIT, node_id) not in found:
                yield node_id, events.FitAgain(node_id)

    def _awaits_end(self, kind: str, node_id: str) -> bool:
        is_open = self._last_word(kind, node_id) == kind
        return is_open and not self._is_recent(ENDS[kind], node_id)

    def _has_ended(self, kind: str, node_id: str) -> bool:
        return kind in ENDS and self._last_word(kind, node_id) == ENDS[kind]

    def _last_word(self, kind: str, node_id: str) -> str:
        """Return the kind of the member's newest event among a problem, its end and a removal."""
        kinds = kind, ENDS[kind], events.Removed.kind()
        lines = reversed(self._replica.applier.machine.history_after(0))
        return next((it.kind for it in lines if it.node_id == node_id and it.kind in kinds), "")

    def _is_recent(self, kind: str, node_id: str) -> bool:
        since_ms = self._replica.cluster_ms(self._clock.now()) - QUIET_MS
        return any(
            (line.kind, line.node_id) == (kind, node_id) and line.time_ms > since_ms
            for line in self._replica.applier.machine.history_after(0)
        )


def _printable(text: str) -> str:
    return "".join(filter(str.isprintable, text))[:MAX_REASON_CHARACTERS]
