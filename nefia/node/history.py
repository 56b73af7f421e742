"""Records events in the cluster's replicated history, which `nefia cluster history` shows."""

from collections.abc import Callable

import structlog
from attrs import frozen

from nefia.api import history as events
from nefia.api.history import Happening
from nefia.api.remarks import causes
from nefia.base.caller import describe_caller
from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError
from nefia.node.replication.replica import Replica
from nefia.raft.configuration import BOOTSTRAPPED, RECOVERED
from nefia.state.cluster.events import encode_detail
from nefia.state.commands import RecordEvent
from nefia.state.limits import MAX_REASON_CHARACTERS

RETRY_SECONDS = 1.0
"""The longest wait before a change that a busy leader has refused is retried."""

_log = structlog.get_logger("nefia.node")


@frozen
class EventRecorder:
    """Proposes history events. Only a leader can. `utc_ms` reads the wall clock."""

    replica: Replica
    clock: NodeClock
    utc_ms: Callable[[], int]

    async def record_election(self) -> None:
        """Record that this node was elected, and why."""
        raft = self.replica.raft
        cause = raft.campaign_cause or causes.NoLeaderKnown()
        log = raft.log
        if raft.leader and raft.leader.term_start == log.configuration_index + 1:
            # No other leader has written an entry since this configuration.
            firsts = {BOOTSTRAPPED: causes.FirstLeader(), RECOVERED: causes.AfterRecovery()}
            cause = firsts.get(log.configuration.note.kind, cause)
        await self.record_with_retry(events.Elected(cause))

    async def has_election(self, term: int) -> bool:
        """Return whether the election is recorded. A lapse may have delayed its commit."""
        found = (await self.replica.inherited_state()).history_after(0)
        return any(each.kind == events.Elected.kind() and each.term == term for each in found)

    async def record_with_retry(self, what: Happening, node_id: str | None = None) -> None:
        """Retry until the event is recorded or the task is cancelled. It may be recorded twice."""
        while not await self.record(what, node_id):
            with self.clock.deadline_scope(self.clock.now() + RETRY_SECONDS):
                await self.replica.changed.wait()

    async def record_repairs(self) -> None:
        """Record the start and the end of each member's log repair, while this node leads."""
        raft = self.replica.raft
        known = frozenset[str]()
        while raft.leader is not None:
            noticed = self.replica.noticed
            repairing = raft.leader.repairs.repairing
            for node_id in sorted(repairing - known):
                await self.record_with_retry(events.LogCorrupted(), node_id)
            for node_id in sorted(known - repairing):
                await self.record(events.LogRepaired(), node_id)
            known = repairing
            await noticed.wait()

    async def record(self, what: Happening, node_id: str | None = None, reason: str = "") -> bool:
        """Propose an event, by default about this node. `reason` is what an operator has given.

        Return True if the event is committed. After False, it may still be committed later.
        """
        event = self.command_for(what, node_id, reason)
        try:
            await self.replica.change(event)
        except NefiaError as error:
            _log.info("event_not_recorded", kind=event.kind, reason=error.message)
            return False
        return True

    def command_for(
        self, what: Happening, node_id: str | None = None, reason: str = ""
    ) -> RecordEvent:
        raft = self.replica.raft
        # The newest configuration counts, since this entry cannot be committed without it.
        level = raft.log.configuration.features
        return RecordEvent(
            kind=what.stored_kind,
            node_id=raft.node_id if node_id is None else node_id,
            term=raft.term,
            detail=encode_detail(what, level),
            reason=(reason or what.reason)[:MAX_REASON_CHARACTERS],
            utc_ms=self.utc_ms(),
            asked_by=describe_caller(raft.node_id),
        )
