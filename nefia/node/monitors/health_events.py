"""What is wrong with any member comes into the history, and so before the Reactor (SPEC 10).

Each node looks at itself and tells all others its *troubles*, with its readiness (`roster`). The
leader adds who is silent or unfit, and writes it down. It goes by what is so, not by what has just
changed: what one leader did not live to write, the next one finds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator

from nefia.base.clock import sleep
from nefia.base.text import format_duration
from nefia.node.cluster.member_reconciler import MemberReconciler
from nefia.node.leader_tasks import CERTIFICATE_EXPIRING, DISK_LOW, LOG_DAMAGED, UNFIT, UNREACHABLE
from nefia.node.monitors.state_limit import MEMORY_LOW, STATE_FULL
from nefia.node.placement.member_health import MAX_REASON_CHARACTERS, MemberHealth
from nefia.node.status import room_is_low
from nefia.raft.leader_preference import UNKNOWN, Ability
from nefia.storage.interface import LogStore

LOOK_SECONDS = 2.0
SILENT_TIMEOUTS = 5
"""After so many `heartbeat_timeout`s a member is unreachable: more than a restart takes."""
QUIET_MS = 60_000
"""The same of the same member is not written again within so long, by whichever leader."""
REMINDER_SECONDS = 24 * 3600.0
HEALED_SECONDS = 30.0
"""For so long under a leader a node says that its log was damaged: it may have healed unseen."""
TROUBLES = (DISK_LOW, MEMORY_LOW, CERTIFICATE_EXPIRING, LOG_DAMAGED)
"""The kinds of events that a member can have written about itself."""


class HealthEvents:
    """`certificate_due` is for whoever has this node's certificates: a clause, if one is."""

    def __init__(self, caretaker: MemberReconciler, roster: MemberHealth, store: LogStore) -> None:
        self.certificate_due: Callable[[], str | None] = lambda: None
        self.limit_troubles: Callable[[], Iterable[tuple[str, str]]] = tuple
        self.fullness: Callable[[], str] = str
        """These two are set to `StateLimiter.troubles` and `StateLimiter.fullness`."""
        self._silent = caretaker.silent
        self._membership = caretaker.membership
        self._replica = self._membership.replica
        self._clock = self._membership.clock
        self._roster = roster
        self._store = store
        self._damage_told_for = HEALED_SECONDS if self._replica.raft.hard_state.healing else 0.0
        """Seconds that are left of that."""

    # Every node.

    async def examine(self) -> None:
        """For ever."""
        while True:
            self._roster.say(troubles={kind: _fitted(text) for kind, text in self._own_troubles()})
            await sleep(self._clock, LOOK_SECONDS)

    def _own_troubles(self) -> Iterator[tuple[str, str]]:
        raft = self._replica.raft
        if self._store.room.is_low:
            yield DISK_LOW, room_is_low(self._store.room)
        yield from self.limit_troubles()
        if due := self.certificate_due():
            yield CERTIFICATE_EXPIRING, due
        if self._damage_told_for > 0 and raft.hard_state.healing is None and raft.leader_id:
            self._damage_told_for -= LOOK_SECONDS
            yield LOG_DAMAGED, "it has healed from the other members"

    # The leader.

    async def report(self) -> None:
        """In the leadership scope, once what earlier leaders have written is applied."""
        told_at: dict[tuple[str, str], float] = {}
        while True:
            changed, now = self._roster.changed, self._clock.now()
            found = {(kind, node_id): detail for kind, node_id, detail in self._troubles(now)}
            told_at = {what: told_at.get(what, -math.inf) for what in found}
            for what, detail in found.items():
                if now - told_at[what] >= REMINDER_SECONDS and not self._is_written_lately(*what):
                    told_at[what] = now
                    await self._membership.chronicle.insist(*what, detail)
            with self._clock.deadline_scope(now + LOOK_SECONDS):
                await changed.wait()

    def _troubles(self, now: float) -> Iterator[tuple[str, str, str]]:
        """Kind, member and detail. What a silent member said last may be so no longer."""
        raft = self._replica.raft
        patience = SILENT_TIMEOUTS * raft.options.heartbeat_timeout
        if fullness := self.fullness():
            yield STATE_FULL, raft.node_id, fullness
        silent = list(self._silent(now, patience))
        for node_id in sorted(raft.log.configuration.ids):
            if node_id in silent:
                yield UNREACHABLE, node_id, f"silent for more than {format_duration(patience)}"
            elif said := self._roster.readiness_of(node_id):
                fitness = raft.fitness.get(node_id, UNKNOWN)
                if fitness.ability is Ability.UNFIT:
                    yield UNFIT, node_id, fitness.reason
                for kind in TROUBLES:
                    if kind in said.troubles:
                        yield kind, node_id, said.troubles[kind]

    def _is_written_lately(self, kind: str, node_id: str) -> bool:
        since_ms = self._replica.cluster_ms(self._clock.now()) - QUIET_MS
        return any(
            (line.kind, line.node_id) == (kind, node_id) and line.time_ms > since_ms
            for line in self._replica.applier.machine.history_after(0)
        )


def _fitted(text: str) -> str:
    return "".join(filter(str.isprintable, text))[:MAX_REASON_CHARACTERS]
