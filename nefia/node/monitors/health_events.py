"""Records the members' problems as history events, on which the Reactor can act.

Each node checks itself and sends its problems to all members in its `HealthReport`. The leader adds
the members that are unreachable or ineligible, and records the events. It looks at current
conditions and not at changes, so the next leader finds whatever its predecessor failed to record.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence

from nefia.base.clock import next_tick, tick
from nefia.base.text import format_duration
from nefia.node.cluster import followers
from nefia.node.history import (
    CERTIFICATE_EXPIRING,
    DISK_LOW,
    ENTRIES_LOST,
    FENCING_FAILED,
    LOG_CORRUPTED,
    UNFIT,
    UNREACHABLE,
    EventRecorder,
)
from nefia.node.monitors.state_limit import MEMORY_LOW, STATE_FULL, StateLimiter
from nefia.node.placement.member_health import MAX_REASON_CHARACTERS, MemberHealth
from nefia.node.status import low_disk_warning
from nefia.raft.leader_preference import UNKNOWN, Ability
from nefia.storage.interface import LogStore

CHECK_SECONDS = 2.0
SILENT_TIMEOUTS = 5
"""A member is unreachable after this many heartbeat timeouts, which is longer than a restart."""
QUIET_MS = 60_000
"""No leader repeats an event for the same member within this time."""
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
SHARED_KINDS = (ENTRIES_LOST, FENCING_FAILED)
"""These problems of a member endanger the whole cluster, so every node's status warns of them."""
PROBLEM_KINDS = (DISK_LOW, MEMORY_LOW, CERTIFICATE_EXPIRING, LOG_CORRUPTED, *SHARED_KINDS)
"""The kinds of events that a member can report about itself."""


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
        self.certificate_due: Callable[[], str | None] = lambda: None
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
            self._member_health.update(
                problems={kind: _printable(text) for kind, text in self._own_problems()}
            )
            await tick(self._clock, CHECK_SECONDS)

    def _own_problems(self) -> Iterator[tuple[str, str]]:
        raft = self._replica.raft
        if self._store.space.is_low:
            yield DISK_LOW, low_disk_warning(self._store.space)
        yield from self._limiter.problems()
        if due := self.certificate_due():
            yield CERTIFICATE_EXPIRING, due
        if self._repair_report_left > 0 and raft.hard_state.repair is None and raft.leader_id:
            self._repair_report_left -= CHECK_SECONDS
            yield LOG_CORRUPTED, "it was repaired from the other members"
        if self._store.losses:
            lost = "knows of acknowledged entries that a node has lost"
            yield ENTRIES_LOST, f"{raft.node_id} {lost}; see its status"
        if self._unfenced(UNFENCED_SECONDS):
            failed = "could not fence its services, and may still run some"
            yield FENCING_FAILED, f"{raft.node_id} {failed}; see its status"

    def warnings(self) -> Iterator[str]:
        """Yield this node's warnings about lost entries, and the others' `SHARED_KINDS`."""
        raft = self._replica.raft
        yield from self._store.losses
        for node_id in sorted(raft.log.configuration.ids - {raft.node_id}):
            if report := self._member_health.report_of(node_id):
                found = (report.problems.get(kind, "") for kind in SHARED_KINDS)
                yield from map(_printable, filter(None, found))

    # The leader.

    async def report(self) -> None:
        """Record health events until cancelled. The predecessors' events must be applied first."""
        recorded_at: dict[tuple[str, str], float] = {}
        self._unfit_since.clear()
        while True:
            changed, now = self._member_health.changed, self._clock.now()
            found = {(kind, node_id): detail for kind, node_id, detail in self._problems(now)}
            recorded_at = {key: recorded_at.get(key, -math.inf) for key in found}
            for key, detail in found.items():
                if now - recorded_at[key] >= REMINDER_SECONDS and not self._was_recorded_recently(
                    *key
                ):
                    recorded_at[key] = now
                    await self._history.record_with_retry(*key, detail)
            with self._clock.deadline_scope(next_tick(self._clock, CHECK_SECONDS)):
                await changed.wait()

    def _problems(self, now: float) -> Iterator[tuple[str, str, str]]:
        """Yield each problem's kind, member and detail. A silent member's report is ignored."""
        raft = self._replica.raft
        limit = SILENT_TIMEOUTS * raft.options.heartbeat_timeout
        if fullness := self._limiter.fullness():
            yield STATE_FULL, raft.node_id, fullness
        stalled = self._member_health.stalled
        silent = {*followers.silent(raft, now, limit)} - stalled
        for node_id in sorted(raft.log.configuration.ids):
            if node_id in silent:
                yield UNREACHABLE, node_id, f"silent for more than {format_duration(limit)}"
            elif report := self._member_health.report_of(node_id):
                eligibility = raft.eligibility.get(node_id, UNKNOWN)
                is_unfit = eligibility.ability is Ability.UNFIT
                if not (is_unfit or node_id in stalled):
                    self._unfit_since.pop(node_id, None)
                elif (is_unfit and report.reason) or now >= self._unfit_since.setdefault(
                    node_id, now
                ) + LACKING_SECONDS:
                    yield UNFIT, node_id, eligibility.reason if is_unfit else "its disk has stalled"
                for kind in PROBLEM_KINDS:
                    if kind in report.problems:
                        yield kind, node_id, report.problems[kind]

    def _was_recorded_recently(self, kind: str, node_id: str) -> bool:
        since_ms = self._replica.cluster_ms(self._clock.now()) - QUIET_MS
        return any(
            (line.kind, line.node_id) == (kind, node_id) and line.time_ms > since_ms
            for line in self._replica.applier.machine.history_after(0)
        )


def _printable(text: str) -> str:
    return "".join(filter(str.isprintable, text))[:MAX_REASON_CHARACTERS]
