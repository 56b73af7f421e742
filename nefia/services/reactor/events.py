"""Parses and formats the messages between beacons and the Reactor, without I/O.

    beacon   {"id", "type", "host", "severity"?, "data"?}
    Reactor  {"ack": id}, or {"error": {"code", "message", "hint"?, "again"}, "id": id or null}

An error concerns one message, and the connection stays open. `again` says whether a retry of the
same event, here or at the next leader, may succeed.
"""

from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from nefia.base.errors import InvalidArgument, NefiaError, Permission, TooLarge
from nefia.base.text import is_printable, nesting
from nefia.config.parsing.reactor_files import Hosts, matches_host
from nefia.config.schema.reactor import DEFAULT_SEVERITY, SEVERITIES

MAX_EVENT_BYTES = 64 * 1024
MAX_ID_CHARACTERS = 128
MAX_TYPE_CHARACTERS = 128
MAX_HOST_CHARACTERS = 255
MAX_NESTING = 64
"""The most levels of objects and arrays, so that any worker can parse a task's payload."""
OWN_TYPE_PREFIX = "nefia."
"""The prefix of the cluster's own event types. Beacons may not use it."""
MAX_CLOSE_REASON_BYTES = 123
"""RFC 6455, 5.5: a control frame has 125 bytes, two of them for the code."""

SERVICE_RESTART = 1012
"""The close code at the end of leadership (IANA's registry of RFC 6455 close codes)."""

RETRYABLE_CODES = frozenset(
    {
        "not_leader",
        "no_leader",
        "no_quorum",
        "timeout",
        "overloaded",
        "shutting_down",
        "disk_failed",
    }
)
"""The codes of errors that are caused by the cluster's condition, not by the event."""

SEND_AGAIN = "resend it with the same id; a duplicate is ignored"


class HostEvent(Struct, frozen=True, forbid_unknown_fields=True):
    """An event. Its `id` has to be unique among those of its host for more than a day."""

    id: Annotated[str, Meta(min_length=1, max_length=MAX_ID_CHARACTERS)]
    type: Annotated[str, Meta(min_length=1, max_length=MAX_TYPE_CHARACTERS)]
    host: Annotated[str, Meta(min_length=1, max_length=MAX_HOST_CHARACTERS)]
    severity: str = DEFAULT_SEVERITY
    data: dict[str, Any] = {}

    @property
    def is_own(self) -> bool:
        """True for the cluster's own types. Case is ignored, since a consumer may ignore it too."""
        return self.type.casefold().startswith(OWN_TYPE_PREFIX)


class _WithId(Struct):
    """The one field that is needed to answer an invalid message."""

    id: str | None = None


_decode_event = msgspec.json.Decoder(HostEvent).decode
_decode_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_id = msgspec.json.Decoder(_WithId).decode
_encode = msgspec.json.Encoder().encode


def parse_event(message: str | bytes) -> tuple[HostEvent, bytes]:
    """Return the event, and its original JSON on one line. Raises InvalidArgument and TooLarge."""
    if not isinstance(message, str):
        raise InvalidArgument("an event is a text message, not a binary one")
    text = message.encode()
    if len(text) > MAX_EVENT_BYTES:
        raise TooLarge(f"the event has {len(text)} bytes; at most {MAX_EVENT_BYTES} are allowed")
    try:
        event = _decode_event(text)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise InvalidArgument(f"invalid event: {error}") from None
    if event.severity not in SEVERITIES:
        raise InvalidArgument(f'"severity" must be one of {", ".join(SEVERITIES)}')
    for name in ("id", "type", "host"):
        if not is_printable(getattr(event, name)):
            raise InvalidArgument(f'"{name}" must hold printable characters only')
    if nesting(text) > 1 + MAX_NESTING:
        raise InvalidArgument(f'"data" has more than {MAX_NESTING} levels of objects and arrays')
    # Drop duplicate keys: a consumer might use the one that was not checked (RFC 8259, 4).
    once = _encode(_decode_members(text))
    # A payload has to fit on one line, since the admin API's responses are lines.
    return event, msgspec.json.format(once, indent=-1)


def authorize(event: HostEvent, hosts: Hosts) -> None:
    """Raise Permission unless a beacon whose token is for `hosts` may send this event."""
    if event.is_own:
        raise Permission(
            f'types that begin with "{OWN_TYPE_PREFIX}" are the cluster\'s own',
            hint="give the event another type",
        )
    if not matches_host(event.host, hosts):
        raise Permission(
            f'this token may not send events for the host "{event.host}"',
            hint="use that host's token, or add the host to this token's line in token_file",
        )


def id_of(message: str | bytes) -> str | None:
    """Return the `id` of a message that may be invalid, or None if it has none."""
    if len(message) > MAX_EVENT_BYTES:
        return None
    try:
        found = _decode_id(message).id
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        return None
    return found[:MAX_ID_CHARACTERS] if found else None


def acknowledged(event_id: str) -> str:
    return str(_encode({"ack": event_id}), "utf-8")


def refused(event_id: str | None, error: NefiaError) -> str:
    again = error.code in RETRYABLE_CODES
    answer = {"code": error.code, "message": error.message, "again": again}
    hint = SEND_AGAIN if again else error.hint
    if hint:
        answer["hint"] = hint
    return str(_encode({"error": answer, "id": event_id}), "utf-8")


def close_reason(leader_id: str | None, url: str | None) -> str:
    """Return {"leader_id", "url"} as JSON for a close frame.

    A value that does not fit becomes null, `url` first.
    """
    given = ((leader_id, url), (leader_id, None), (None, None))
    texts = (_encode({"leader_id": leader, "url": at}) for leader, at in given)
    return str(next(text for text in texts if len(text) <= MAX_CLOSE_REASON_BYTES), "utf-8")
