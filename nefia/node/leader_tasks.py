"""What goes on while this node leads, beside replication: all of it in the leadership scope.

Its services run (SPEC 9), its election is written into the history (SPEC 3), and cluster time goes
on, so that what is due expires (SPEC 8). `caretaker` is what it does about its members.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import structlog
from attrs import frozen

from nefia.base.caller import who_asks
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError, NotFound
from nefia.node.replication.replica import Replica
from nefia.state.commands import AdvanceTime, RecordEvent, SetRetention
from nefia.state.limits import MAX_DETAIL_CHARACTERS, MAX_REASON_CHARACTERS

ELECTED = "elected"
TRANSFER = "transfer"
SERVICE = "service"
SERVICES_RUNNING = "services_running"
SERVICE_FAILED = "service_failed"
"""Its detail begins with the name of the service."""
MAINTENANCE = "maintenance"
UNFIT = "unfit"
UNREACHABLE = "unreachable"
DISK_LOW = "disk_low"
CERTIFICATE_EXPIRING = "certificate_expiring"
LOG_CORRUPTED = "log_damaged"
LOG_REPAIRED = "log_healed"

RETRY_SECONDS = 1.0
"""How soon, at the latest, a change is tried again that a busy leader has refused."""
TIME_ENTRY_SECONDS = 60.0
"""At most so far apart are the time entries while anything can expire: it is what a power cut of
all nodes costs at most."""
MIN_ADVANCE_SECONDS = 1.0
"""At least so far apart, however much expires: other changes bring the time along too."""

_log = structlog.get_logger("nefia.node")


class LeaderServices:
    """The leader's services as the node sees them. This is a node that has none."""

    async def lead(self, term: int) -> None:
        """Run them for as long as this node leads `term`.

        Cancelled at the end of the lease, it returns once they have stopped, at the latest when
        the stop budget is over.
        """

    def renewed(self, lease_end: float) -> None:
        """The lease now ends at `lease_end`, on the node's clock."""

    async def stand_down(self, reason: str) -> bool:
        """Stop them in good order, and have that committed, before leadership is handed over.

        For the rest of the term none is started again, nor one that had not begun yet. False, and
        at once, if there are none.
        """
        return False

    @property
    def is_serving(self) -> bool:
        """Whether any may run now."""
        return False

    @property
    def all_run(self) -> bool:
        """Whether all do that no operator has stopped."""
        return True

    def status(self) -> list[dict[str, Any]]:
        """Of each service, in order."""
        return []

    def view(self, name: str) -> dict[str, Any]:
        """Of one. Raises NotFound."""
        raise _none_configured()

    async def settle(self, name: str) -> None:
        """Return when it is as operators want it, or has had the time for that."""

    def restart(self, name: str) -> None:
        """Have it stopped and started again. Raises NotFound and ServiceFailed."""
        raise _none_configured()

    async def reload(self, name: str) -> str | None:
        """Have it reload its files. Raises NotFound and ServiceFailed."""
        raise _none_configured()


def _none_configured() -> NotFound:
    return NotFound("this node has no services", hint="list them under services: in nefia.yaml")


@frozen
class EventRecorder:
    """Writes into the history what only a leader knows. `utc_ms` reads this node's wall clock."""

    replica: Replica
    clock: NodeClock
    utc_ms: Callable[[], int]

    async def run(self) -> None:
        """That this node was elected, and why."""
        raft = self.replica.raft
        await self.record_with_retry(ELECTED, raft.node_id, raft.campaign_reason)

    async def record_with_retry(self, kind: str, node_id: str, detail: str) -> None:
        """Until the event is in the history, once or more, or leadership ends."""
        while not await self.record(kind, node_id, detail):
            with self.clock.deadline_scope(self.clock.now() + RETRY_SECONDS):
                await self.replica.changed.wait()

    async def record_repairs(self) -> None:
        """Whose log was damaged, and when it has healed."""
        raft, known = self.replica.raft, frozenset[str]()
        while raft.leader is not None:
            changed = self.replica.changed
            repairing = raft.leader.repairs.repairing
            for node_id in sorted(repairing - known):
                await self.record_with_retry(
                    LOG_CORRUPTED, node_id, "it heals from the other members"
                )
            for node_id in sorted(known - repairing):
                await self.record(LOG_REPAIRED, node_id, "")
            known = repairing
            await changed.wait()

    async def record_service_action(self, name: str, what: str) -> None:
        """That an operator has had it `what`, such as "restarted"."""
        await self.record(SERVICE, self.replica.raft.node_id, f"{name} is {what}")

    async def record(self, kind: str, node_id: str, detail: str, reason: str = "") -> bool:
        """Whether the event is certainly in the history; it may come to be there if not."""
        event = RecordEvent(
            kind=kind,
            node_id=node_id,
            term=self.replica.raft.term,
            detail=detail[:MAX_DETAIL_CHARACTERS],
            reason=reason[:MAX_REASON_CHARACTERS],
            utc_ms=self.utc_ms(),
            asked_by=who_asks(self.replica.raft.node_id),
        )
        try:
            await self.replica.change(event)
        except NefiaError as error:
            _log.info("event_not_recorded", kind=kind, reason=error.message)
            return False
        return True


@frozen
class Housekeeping:
    """The leader's own changes. `retention` is what this node's configuration says."""

    replica: Replica
    clock: NodeClock
    retention: SetRetention

    async def set_retention(self) -> None:
        """Once in each term, if what is in force is different."""
        while True:
            with suppress(NefiaError):
                if (await self.replica.read()).retention != self.retention:
                    await self.replica.change(self.retention)
                return
            await sleep(self.clock, RETRY_SECONDS)

    async def advance_time(self) -> None:
        while True:
            await self._until_due()
            # Refused, it is no longer the leader or too busy: the scope ends, or the next is soon.
            with suppress(NefiaError):
                await self.replica.change(AdvanceTime())
            await sleep(self.clock, MIN_ADVANCE_SECONDS)

    async def _until_due(self) -> None:
        """Until something is due to expire, or the last time entry is old."""
        applier, machine = self.replica.applier, self.replica.applier.machine
        while True:
            now = self.clock.now()
            due_ms = machine.next_expiry_ms()
            if due_ms is None:
                await applier.applied.wait()
                continue
            next_ms = min(due_ms, machine.time_ms + TIME_ENTRY_SECONDS * 1000)
            wait_ms = next_ms - self.replica.cluster_ms(now)
            if wait_ms <= 0:
                return
            with self.clock.deadline_scope(now + wait_ms / 1000):
                await applier.applied.wait()
                # Other changes may come by the thousand; looking once in a while is enough.
                await sleep(self.clock, MIN_ADVANCE_SECONDS)
