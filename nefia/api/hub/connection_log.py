"""The connection log: which device was connected when, from where, and whose it was."""

from datetime import datetime
from typing import Annotated, Self, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType

from nefia.api.action import Change, Read, ReadResult
from nefia.api.hub.access import Tunnel
from nefia.api.hub.portal import SmallPageLimit, WithSecret
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Duration, NextCursor, PageLimit
from nefia.base.errors import InvalidArgument
from nefia.base.text import format_days, quoted

# The state enforces these, so they may change only with a new feature level.
MAX_RETENTION_MS = 400 * 24 * 3600 * 1000
ENTRIES_A_DAY = 24
"""The most entries that one device begins in 24 hours."""
ENTRIES_OF_A_DEVICE = 2000
SILENT_SECONDS = 300
"""A longer gap between two handshakes ends an entry. They come every two minutes, and a failover
can lose the record of one."""

MIN_RETENTION_MS = 3600 * 1000

_Text: TypeAlias = Annotated[str, Meta(max_length=255)]
Device: TypeAlias = Annotated[
    _Text, Meta(description="A device's public key, its name, or the name that it had at the time.")
]
Person: TypeAlias = Annotated[
    _Text, Meta(description="Only the devices of the person with this id, name or subject.")
]
Search: TypeAlias = Annotated[
    _Text,
    Meta(
        description="Only the entries that match each word, as a whole address or as a part of a "
        "device's or a person's name."
    ),
]
Since: TypeAlias = Annotated[
    _Text,
    Meta(
        description="Only devices that were connected at this time or later, such as "
        "`2026-12-22T09:00Z`."
    ),
]
Until: TypeAlias = Annotated[
    _Text, Meta(description="Only devices that were connected at this time or earlier.")
]


def seconds_of(instant: str) -> float:
    """Return the Unix time of an instant with a time zone. Raises InvalidArgument."""
    try:
        moment = datetime.fromisoformat(instant)
        if moment.tzinfo is not None:
            return moment.timestamp()
    except ValueError, OverflowError:
        pass
    hint = "write a time with its zone, such as 2026-12-22T09:00:00Z"
    raise InvalidArgument(f"{quoted(instant)} is not a valid time", hint=hint)


def _check_span(since: str, until: str) -> None:
    seconds = [seconds_of(instant) for instant in (since, until) if instant]
    if seconds != sorted(seconds):
        raise InvalidArgument('"since" is later than "until"', hint="swap the two")


class LogEntry(Struct):
    """A stretch of time in which one device was connected from one public address."""

    device: str | None
    """The device's name at the time. Null for a peer that has since left the tunnel's file."""
    public_key: str
    """The device's newest key."""
    person: str | None
    """The id of the person to whom the device belonged, or null."""
    person_name: str | None
    """That person's name at the time."""
    addresses: tuple[str, ...]
    """The device's addresses in the tunnel."""
    endpoint: str
    """The public address and port from which the entry began."""
    first_seen: str
    """The time of the first handshake."""
    last_seen: str
    """The time of the last handshake. The device went silent within three minutes of it."""
    is_ongoing: bool
    """True for a device's newest entry, until it loses its access or is silent for five minutes."""
    is_merged: bool
    """True if the device has begun too many entries in a day. The entry then also covers other
    public addresses or gaps."""


class LogSettings(Struct):
    """Whether the cluster keeps a connection log."""

    retention_ms: int | None
    """How long an entry is kept after its last sighting. Null if the log is off."""
    is_full: bool
    """True if the log has used its share of the state, and so deletes its oldest entries early."""
    reaches_back_to: str | None = None
    """When the oldest entry ended. Earlier connections are not in the log. Null if it is empty."""
    changed: bool | UnsetType = UNSET
    """Present after a request to change the retention. False if it was so already."""


class Erased(Struct):
    person: str
    """The person's id."""
    entries: int
    """How many entries were deleted."""


class LogPage(ReadResult):
    """Some entries of the connection log."""

    entries: list[LogEntry]
    """The entry that began last comes first."""
    cursor: NextCursor
    log: LogSettings
    """The log's settings."""


class LogShow(Read[LogPage]):
    """List the entries of a tunnel's connection log that pass all the given filters."""

    action = "tunnel_log"

    service: Tunnel = ""
    device: Device = ""
    person: Person = ""
    search: Search = ""
    since: Since = ""
    until: Until = ""
    limit: PageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""

    def check(self) -> Self:
        _check_span(self.since, self.until)
        return self


class LogKeep(Change[LogSettings]):
    """Switch the connection log on for all tunnels, or change its retention. A shorter retention
    deletes the older entries."""

    action = "tunnel_log_keep"

    retention: Duration
    """From an hour to 400 days."""

    def check(self) -> Self:
        if not MIN_RETENTION_MS <= self.retention.ms <= MAX_RETENTION_MS:
            asked = format_days(self.retention.ms / 1000)
            raise InvalidArgument(
                f"the log can be kept for 1h to 400d, but not for {asked}",
                hint="give a duration such as 30d; nefia tunnel log off ends the log",
            )
        return self


class LogOff(Change[LogSettings]):
    """Switch the connection log off, and delete its entries."""

    action = "tunnel_log_off"


class LogErase(Change[Erased]):
    """Delete one person's entries from the connection log of all tunnels (feature level 7)."""

    action = "tunnel_log_erase"

    person: Annotated[Person, Meta(min_length=1)]


class PortalLog(WithSecret[LogPage]):
    """Like `tunnel_log`, for the portal's tunnel. For administrators."""

    action = "portal_log"
    reads_only = True

    device: Device = ""
    person: Person = ""
    search: Search = ""
    since: Since = ""
    until: Until = ""
    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""

    def check(self) -> Self:
        _check_span(self.since, self.until)
        return self
