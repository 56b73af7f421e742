"""Records events in the cluster's replicated history, which `nefia cluster history` shows."""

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
"""The detail of this event begins with the name of the service."""
MAINTENANCE = "maintenance"
UNFIT = "unfit"
UNREACHABLE = "unreachable"
DISK_LOW = "disk_low"
CERTIFICATE_EXPIRING = "certificate_expiring"
LOG_CORRUPTED = "log_damaged"
LOG_REPAIRED = "log_healed"

RETRY_SECONDS = 1.0
"""The longest wait before a change that a busy leader has refused is retried."""
TIME_ENTRY_SECONDS = 60.0
"""The longest interval between time entries while anything can expire. A power failure of all nodes
sets cluster time back by at most this much."""
MIN_ADVANCE_SECONDS = 1.0
"""The shortest interval between time entries. Other changes advance the time too."""

_log = structlog.get_logger("nefia.node")


class LeaderServices:
    """The node's interface to the services. This base class is for a node without services."""

    async def lead(self, term: int) -> None:
        """Run the services for as long as this node leads `term`.

        It is cancelled at the end of the lease. It then returns once the services have stopped, and
        at the latest when the stop budget is over.
        """

    def renewed(self, lease_end: float) -> None:
        """Note that the lease now ends at `lease_end`, on the node's clock."""

    async def stand_down(self, reason: str) -> bool:
        """Stop the services gracefully and commit that, before leadership is given up.

        No service starts for the rest of the term. Returns False at once if there are no services.
        """
        return False

    @property
    def is_serving(self) -> bool:
        """True if any service may be running now."""
        return False

    @property
    def all_run(self) -> bool:
        """True if every service runs, except those that an operator has stopped."""
        return True

    def status(self) -> list[dict[str, Any]]:
        """Return the status of each service, in the configured order."""
        return []

    def view(self, name: str) -> dict[str, Any]:
        """Return the status of one service. Raises NotFound."""
        raise _none_configured()

    async def settle(self, name: str) -> None:
        """Wait until the service is started or stopped as requested, or a timeout has passed."""

    def restart(self, name: str) -> None:
        """Request a restart of the service. Raises NotFound and ServiceFailed."""
        raise _none_configured()

    async def reload(self, name: str) -> str | None:
        """Make the service reload its files. Raises NotFound and ServiceFailed."""
        raise _none_configured()


def _none_configured() -> NotFound:
    return NotFound("this node has no services", hint="list them under services: in nefia.yaml")


@frozen
class EventRecorder:
    """Proposes history events. Only a leader can. `utc_ms` reads the wall clock."""

    replica: Replica
    clock: NodeClock
    utc_ms: Callable[[], int]

    async def run(self) -> None:
        """Record that this node was elected, and why."""
        raft = self.replica.raft
        await self.record_with_retry(ELECTED, raft.node_id, raft.campaign_reason)

    async def record_with_retry(self, kind: str, node_id: str, detail: str) -> None:
        """Retry until the event is recorded or the task is cancelled. It may be recorded twice."""
        while not await self.record(kind, node_id, detail):
            with self.clock.deadline_scope(self.clock.now() + RETRY_SECONDS):
                await self.replica.changed.wait()

    async def record_repairs(self) -> None:
        """Record the start and the end of each member's log repair, while this node leads."""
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
        """Record an operator's action on a service. `what` is a participle such as "restarted"."""
        await self.record(SERVICE, self.replica.raft.node_id, f"{name} is {what}")

    async def record(self, kind: str, node_id: str, detail: str, reason: str = "") -> bool:
        """Propose an event. Return True if it is committed; otherwise it may still be."""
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
    """Runs in the leadership scope. `retention` comes from this node's configuration."""

    replica: Replica
    clock: NodeClock
    retention: SetRetention

    async def set_retention(self) -> None:
        """Commit this node's retention settings if they differ from those in force."""
        while True:
            with suppress(NefiaError):
                if (await self.replica.read()).retention != self.retention:
                    await self.replica.change(self.retention)
                return
            await sleep(self.clock, RETRY_SECONDS)

    async def advance_time(self) -> None:
        """Commit a time entry whenever something is due to expire, until cancelled."""
        while True:
            await self._until_due()
            # After a refusal, either leadership ends or the next attempt follows soon.
            with suppress(NefiaError):
                await self.replica.change(AdvanceTime())
            await sleep(self.clock, MIN_ADVANCE_SECONDS)

    async def _until_due(self) -> None:
        """Wait until something is due to expire, or the last time entry is too old."""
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
                # Changes may come by the thousand, and an occasional check is enough.
                await sleep(self.clock, MIN_ADVANCE_SECONDS)
