"""Records events in the cluster's replicated history, which `nefia cluster history` shows."""

from __future__ import annotations

from collections.abc import Callable

import structlog
from attrs import frozen

from nefia.base.caller import describe_caller
from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError
from nefia.node.replication.replica import Replica
from nefia.state.commands import RecordEvent
from nefia.state.limits import MAX_DETAIL_CHARACTERS, MAX_REASON_CHARACTERS

ELECTED = "elected"
RESUMED = "resumed"
"""The leader had lost its majority for a moment, and leads the same term again."""
TRANSFER = "transfer"
RESIGNED = "resigned"
"""The previous leader has given up the leadership without a switchover. The detail says why."""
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
ENTRIES_LOST = "entries_lost"
FENCING_FAILED = "fencing_failed"

RETRY_SECONDS = 1.0
"""The longest wait before a change that a busy leader has refused is retried."""

_log = structlog.get_logger("nefia.node")


@frozen
class EventRecorder:
    """Proposes history events. Only a leader can. `utc_ms` reads the wall clock."""

    replica: Replica
    clock: NodeClock
    utc_ms: Callable[[], int]

    async def record_campaign(self, kind: str) -> None:
        """Record that this node was `ELECTED` or has `RESUMED`, and why."""
        raft = self.replica.raft
        await self.record_with_retry(kind, raft.node_id, raft.campaign_reason)

    async def has_election(self, term: int) -> bool:
        """Return whether `ELECTED` is recorded. A lapse may have delayed its commit."""
        events = (await self.replica.inherited_state()).history_after(0)
        return any(each.kind == ELECTED and each.term == term for each in events)

    async def record_with_retry(self, kind: str, node_id: str, detail: str) -> None:
        """Retry until the event is recorded or the task is cancelled. It may be recorded twice."""
        while not await self.record(kind, node_id, detail):
            with self.clock.deadline_scope(self.clock.now() + RETRY_SECONDS):
                await self.replica.changed.wait()

    async def record_repairs(self) -> None:
        """Record the start and the end of each member's log repair, while this node leads."""
        raft, known = self.replica.raft, frozenset[str]()
        while raft.leader is not None:
            noticed = self.replica.noticed
            repairing = raft.leader.repairs.repairing
            for node_id in sorted(repairing - known):
                await self.record_with_retry(
                    LOG_CORRUPTED, node_id, "it is being repaired from the other members"
                )
            for node_id in sorted(known - repairing):
                await self.record(LOG_REPAIRED, node_id, "")
            known = repairing
            await noticed.wait()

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
            asked_by=describe_caller(self.replica.raft.node_id),
        )
        try:
            await self.replica.change(event)
        except NefiaError as error:
            _log.info("event_not_recorded", kind=kind, reason=error.message)
            return False
        return True
