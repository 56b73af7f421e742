"""The conditions that have an event of their own, such as `disk_low` for the warning `low_disk`.

Users' rules wait for these events. So the one line that records such a condition is shown as its
event (`state.cluster.events.what_happened`). Members exchange the same events as the `problems` of
their health reports.
"""

from collections.abc import Iterable

from msgspec.structs import astuple

from nefia.api import history as events
from nefia.api.history import OwnEvent
from nefia.api.remarks import Coded, daemon, faults, fencing, kind_of, node
from nefia.node.placement.member_health import MAX_REASON_CHARACTERS
from nefia.state.cluster.events import encode_detail

_REPORTED = (
    events.DiskLow,
    events.MemoryLow,
    events.CertificateExpiring,
    events.LogWasCorrupted,
    events.EntriesLost,
    events.FencingFailed,
)
"""The events that a member reports about itself."""


def beginning_of(condition: Coded, node_id: str) -> OwnEvent | None:
    """Return the event for the beginning of a condition. `member_faults` has two more."""
    kind = kind_of(condition.code)
    match kind and condition.read(kind):
        case node.LowDisk(free_bytes, size_bytes):
            # Rounded, since each change of a health report is sent to all members.
            return events.DiskLow(round(free_bytes, -7), size_bytes)
        case node.TooLittleMemory(cause=cause):
            return events.MemoryLow(cause)
        case node.StateNearlyFull() as full:
            return events.StateFull(*astuple(full))
        case node.LogWasRepaired():
            return events.LogWasCorrupted()
        case node.LostEntries():
            return events.EntriesLost(node_id)
        case fencing.FencingFailed():
            return events.FencingFailed(node_id)
        case (
            daemon.CertificateExpiring()
            | daemon.CertificateExpired()
            | daemon.CertificateNotYetValid()
            | daemon.CertificateProvisional()
            | daemon.CaExpiring()
            | daemon.CaExpired()
        ):
            return events.CertificateExpiring(_printable(condition.message))
    return None


def end_of(condition: Coded, node_id: str) -> OwnEvent | None:
    """Return the event for the end of a condition."""
    if condition.code == faults.MemberUnreachable.code():
        return events.Returned(node_id)
    if condition.code == faults.NodeUnfit.code():
        return events.FitAgain(node_id)
    return None


def problems_of(own: Iterable[OwnEvent | None], level: int) -> dict[str, str]:
    """Return the `problems` of a health report."""
    return {
        what.kind(): _printable(encode_detail(what, level, MAX_REASON_CHARACTERS))
        for what in own
        if isinstance(what, _REPORTED)
    }


def _printable(text: str) -> str:
    return "".join(filter(str.isprintable, text))[:MAX_REASON_CHARACTERS]
