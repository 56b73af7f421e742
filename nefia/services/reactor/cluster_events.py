"""Turns the cluster's history into events for the Reactor's rules.

The history is replicated, and so is the cursor that says how much of it has been processed. The
cursor moves only after the tasks are committed. If the leader dies in between, the next one
processes the same lines again, and the tasks' keys prevent duplicates.
"""

from collections.abc import Awaitable, Callable

import msgspec
import structlog
import trio

from nefia.api import history
from nefia.api.remarks import Coded, StatusWarning, kind_of, remedy_of
from nefia.api.remarks.causes import FirstLeader
from nefia.api.remarks.faults import LogInRepair, MemberUnreachable, NodeUnfit, ServiceDown
from nefia.base.clock import LogThrottle, NodeClock, sleep
from nefia.base.errors import InvalidArgument, NefiaError, TooLarge
from nefia.node.conditions import own_events
from nefia.node.node import Node
from nefia.services.interface import Tenure
from nefia.services.reactor.events import OWN_TYPE_PREFIX, HostEvent
from nefia.state.cluster.events import shown, what_happened
from nefia.state.cluster.service_lease import OWN_PREFIX
from nefia.state.commands import Remember
from nefia.state.machine import Machine
from nefia.state.records import Event, Refusal

_MEMBERS = (history.Added, history.Promoted, history.Moved, history.Removed, history.Recovered)
TYPES = {
    history.Elected.kind(): ("leader_changed", "warning"),
    history.Failover.kind(): ("failover", "warning"),
    history.ServicesRunning.kind(): ("services_running", "info"),
    history.ServiceFailure.kind(): ("service_failed", "error"),
    **{each.kind(): ("members_changed", "info") for each in _MEMBERS},
    history.Unreachable.kind(): ("member_unreachable", "error"),
    history.Unfit.kind(): ("node_unfit", "warning"),
    # These two end a problem. They are warnings, so that they reach whoever was told about it.
    history.Returned.kind(): ("member_returned", "warning"),
    history.FitAgain.kind(): ("node_fit", "warning"),
    history.DiskLow.kind(): ("disk_low", "warning"),
    history.MemoryLow.kind(): ("memory_low", "warning"),
    history.StateFull.kind(): ("state_full", "warning"),
    history.LogCorrupted.kind(): ("log_damaged", "error"),
    history.CertificateExpiring.kind(): ("certificate_expiring", "warning"),
    history.EntriesLost.kind(): ("entries_lost", "error"),
    history.FencingFailed.kind(): ("fencing_failed", "error"),
    # Every other fault and warning. Its end has the same severity, to reach the same people.
    history.ConditionBegan.kind(): ("condition_began", "warning"),
    history.ConditionEnded.kind(): ("condition_ended", "warning"),
}
"""The event's type and severity for each kind of history line. Other kinds are not events."""

MEMORY = f"{OWN_PREFIX}reactor"
CURSOR = "history"
"""The key below `MEMORY` in the replicated state that has the number of the last processed line."""
RETRY_SECONDS = 0.5
BATCH_SECONDS = 0.05
"""The pause between checks: a thousand changes a second may be applied, and few are history."""

React = Callable[[HostEvent, bytes], Awaitable[None]]
"""Commits the tasks for an event, given also its JSON. Raises NefiaError."""

_log = structlog.get_logger()


def event_of(line: Event, cluster_id: str) -> HostEvent:
    """Build the event for a line of the history. It is the same on every node.

    Its id includes the term, because line numbers may be reused after `nefia cluster recover`.
    """
    name, severity = TYPES[line.kind]
    event = shown(line)
    data: dict[str, object] = {
        "cluster_id": cluster_id,
        "at": event.at,
        "term": line.term,
        "kind": line.kind,
        "code": event.code,
        "detail": event.detail,
        "reason": line.reason,
        "asked_by": line.asked_by,
    }
    match what_happened(line):
        case history.Elected(cause=FirstLeader()):
            severity = "info"  # No leader was lost.
        case history.ServiceFailure(service=service):
            data["service"] = service
        case history.Failover(old=old, new=new, downtime_ms=downtime_ms):
            data |= {"from": old, "to": new, "downtime_ms": downtime_ms}
        case history.ConditionChange(condition=condition, subject=subject):
            kind = kind_of(condition.code) or StatusWarning
            data |= {"condition": condition.code, "subject": " ".join(subject)}
            data["remedy"] = remedy_of(condition)
            severity = "error" if kind.impact.is_outage else severity
    event_id = f"{cluster_id}-{line.term}-{line.number}"
    return HostEvent(event_id, OWN_TYPE_PREFIX + name, line.node_id or "cluster", severity, data)


def is_news(line: Event) -> bool:
    """Return whether the rules get this line. They hear of each fault once."""
    if line.kind not in TYPES:
        return False
    match what_happened(line):
        case history.ConditionBegan(condition=condition, alerts=alerts):
            return alerts and not _has_another_event(condition)
        case history.ConditionEnded(alerts=alerts):
            return alerts
    return True


def _has_another_event(condition: Coded) -> bool:
    """Return whether the history also records this fault under a kind of its own."""
    if down := condition.read(ServiceDown):
        return bool(down.error)  # It is a `service_failed`.
    others = MemberUnreachable.code(), NodeUnfit.code(), LogInRepair.code()
    return condition.code in others or own_events.beginning_of(condition, "") is not None


class ClusterEvents:
    """Feeds the history to the rules, for one run of the Reactor."""

    def __init__(self, node: Node, clock: NodeClock, tenure: Tenure, react: React) -> None:
        self._replica = node.replica
        self._clock = clock
        self._tenure = tenure
        self._react = react
        self._log_throttle = LogThrottle(clock)

    async def run(self) -> None:
        """Process new lines of the history until cancelled."""
        cursor = self._first_cursor()
        while True:
            while not (lines := self._machine.history_after(cursor)):
                await self._replica.applier.applied.wait()
                await sleep(self._clock, BATCH_SECONDS)
            try:
                await self._publish(lines)
            except NefiaError as error:
                if self._log_throttle.should_log(error.code):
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
        """Return the stored cursor. A cluster's first Reactor skips all earlier terms."""
        remembered = self._machine.service_lease.remembered(MEMORY).get(CURSOR, "")
        if remembered.isdecimal():
            return int(remembered)
        lines = self._machine.history_after(0)
        return max((line.number for line in lines if line.term < self._tenure.term), default=0)

    async def _publish(self, lines: list[Event]) -> None:
        for line in lines:
            if is_news(line):
                event = event_of(line, self._tenure.cluster_id)
                try:
                    await self._react(event, msgspec.json.encode(event))
                # One bad event must not block the later ones.
                except (InvalidArgument, TooLarge) as error:
                    _log.error("cluster_event_refused", type=event.type, reason=error.message)
                await trio.lowlevel.checkpoint()
        outcome = await self._replica.change(Remember(MEMORY, CURSOR, str(lines[-1].number)))
        if isinstance(outcome, Refusal):  # The next leader only starts earlier.
            _log.warning("cluster_events_not_marked", reason=outcome.message)
