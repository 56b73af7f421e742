"""The action that returns what a service has printed on all members."""

from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct, field

from nefia.api.action import Local
from nefia.api.cluster import ServiceName

MAX_LOG_ENTRIES = 1_000
DEFAULT_LOG_ENTRIES = 100
MAX_CURSOR_CHARACTERS = 512

EntryKind: TypeAlias = Literal["line", "start", "end", "gap"]


class LogEntry(Struct, frozen=True, gc=False):
    """A line that a service has printed, or a mark between such lines."""

    node_id: str
    """The member on which the service has run."""
    kind: EntryKind
    """`line` for output, `start` and `end` for one run of the service, and `gap` in place of
    entries that have come too fast to be followed."""
    term: int | None
    """The term in which the service was started, or null if the member does not know it."""
    at: str
    """The time, by that member's clock."""
    text: str
    """The line, without secrets and control characters. For an `end`, how the main process has
    ended, if the service has one, and whether its stop ran out of time."""


class ServiceLog(Struct):
    """A service's recent output."""

    entries: list[LogEntry]
    """The entries of all members in the order of their tenures, oldest first."""
    cursors: dict[str, str]
    """The position of each member that has answered. Pass it as `after` to get later entries."""
    not_asked: dict[str, str]
    """The reason for each member whose entries are missing."""
    archive: str
    """The command that prints all of the service's output on one machine."""


class ServiceLogs(Local[ServiceLog]):
    """Return what a service has recently printed, on whichever members it has run."""

    action = "service_logs"
    reads_only = True
    name: ServiceName
    lines: Annotated[int, Meta(ge=0, le=MAX_LOG_ENTRIES)] = DEFAULT_LOG_ENTRIES
    """The most entries to return. The newest are kept."""
    after: dict[str, Annotated[str, Meta(max_length=MAX_CURSOR_CHARACTERS)]] = field(
        default_factory=dict
    )
    """The `cursors` of the previous answer."""
