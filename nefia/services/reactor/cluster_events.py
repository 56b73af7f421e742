"""The cluster's own events (SPEC 10): lines of its history, put before the Reactor's rules.

The history is replicated, and so is the cursor that says how far it has met the rules. The cursor
moves only after the tasks are committed: a leader that dies in between leaves the lines to the
next, and the tasks' keys keep them from being there twice.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
import structlog
import trio

from nefia.base.clock import LogThrottle, NodeClock, sleep
from nefia.base.errors import InvalidArgument, NefiaError, TooLarge
from nefia.base.text import format_instant
from nefia.node import leader_tasks
from nefia.node.monitors.state_limit import MEMORY_LOW, STATE_FULL
from nefia.node.node import Node
from nefia.raft.configuration import ADDED, MOVED, PROMOTED, RECOVERED, REMOVED
from nefia.services.interface import Tenure
from nefia.services.reactor.events import OWN_TYPE_PREFIX, HostEvent
from nefia.state.cluster.service_lease import OWN_PREFIX
from nefia.state.commands import Remember
from nefia.state.machine import Machine
from nefia.state.records import Event, Refusal

TYPES = {
    leader_tasks.ELECTED: ("leader_changed", "warning"),
    leader_tasks.SERVICES_RUNNING: ("services_running", "info"),
    leader_tasks.SERVICE_FAILED: ("service_failed", "error"),
    **dict.fromkeys((ADDED, PROMOTED, MOVED, REMOVED, RECOVERED), ("members_changed", "info")),
    leader_tasks.UNREACHABLE: ("member_unreachable", "error"),
    leader_tasks.UNFIT: ("node_unfit", "warning"),
    leader_tasks.DISK_LOW: ("disk_low", "warning"),
    MEMORY_LOW: ("memory_low", "warning"),
    STATE_FULL: ("state_full", "warning"),
    leader_tasks.LOG_CORRUPTED: ("log_damaged", "error"),
    leader_tasks.CERTIFICATE_EXPIRING: ("certificate_expiring", "warning"),
}
"""Type and severity, by the kind of a line of the history. Other lines are no events."""

MEMORY, CURSOR = f"{OWN_PREFIX}reactor", "history"
"""Where the number of the last line that has met the rules is remembered."""
RETRY_SECONDS = 0.5
BATCH_SECONDS = 0.05
"""Changes may come by the thousand a second, and few of them are history."""

React = Callable[[HostEvent, bytes], Awaitable[None]]
"""Commits what the rules make of an event and its JSON. Raises NefiaError."""

_log = structlog.get_logger()


def event_of(line: Event, cluster_id: str) -> HostEvent:
    """The same on whichever node leads. The id has the term, since `recover` may reuse numbers."""
    name, severity = TYPES[line.kind]
    data = {
        "cluster_id": cluster_id,
        "at": format_instant(line.utc_ms),
        "term": line.term,
        "kind": line.kind,
        "detail": line.detail,
        "reason": line.reason,
        "asked_by": line.asked_by,
    }
    if line.kind == leader_tasks.SERVICE_FAILED:
        data["service"] = line.detail.partition(" ")[0]
    event_id = f"{cluster_id}-{line.term}-{line.number}"
    return HostEvent(event_id, OWN_TYPE_PREFIX + name, line.node_id or "cluster", severity, data)


class ClusterEvents:
    """For one run of the Reactor."""

    def __init__(self, node: Node, clock: NodeClock, tenure: Tenure, react: React) -> None:
        self._replica = node.replica
        self._clock = clock
        self._tenure = tenure
        self._react = react
        self._log_throttle = LogThrottle(clock)

    async def run(self) -> None:
        """Until cancelled."""
        cursor = self._first_cursor()
        while True:
            while not (lines := self._machine.history_after(cursor)):
                await self._replica.applier.applied.wait()
                await sleep(self._clock, BATCH_SECONDS)
            try:
                await self._publish(lines)
            except NefiaError as error:
                if self._log_throttle.worth_telling(error.code):
                    _log.warning("cluster_events_wait", reason=error.message)
                await sleep(self._clock, RETRY_SECONDS)
                continue
            if missed := lines[0].number - cursor - 1:
                _log.warning("cluster_events_missed", lines=missed, reason="the history is full")
            cursor = lines[-1].number

    @property
    def _machine(self) -> Machine:
        return self._replica.applier.machine

    def _first_cursor(self) -> int:
        """A cluster's first Reactor begins with the present term: what was before is no news."""
        remembered = self._machine.succession.remembered(MEMORY).get(CURSOR, "")
        if remembered.isdecimal():
            return int(remembered)
        lines = self._machine.history_after(0)
        return max((line.number for line in lines if line.term < self._tenure.term), default=0)

    async def _publish(self, lines: list[Event]) -> None:
        for line in lines:
            if line.kind in TYPES:
                event = event_of(line, self._tenure.cluster_id)
                try:
                    await self._react(event, msgspec.json.encode(event))
                except (InvalidArgument, TooLarge) as error:  # it must not hold up all behind it
                    _log.error("cluster_event_refused", type=event.type, reason=error.message)
                await trio.lowlevel.checkpoint()
        outcome = await self._replica.change(Remember(MEMORY, CURSOR, str(lines[-1].number)))
        if isinstance(outcome, Refusal):  # the next leader begins earlier, that is all
            _log.warning("cluster_events_not_marked", reason=outcome.message)
