"""The actions on the key-value store.

A service keeps its progress there for the next leader. A write with a `term` is *fenced*: once that
term is over, it is refused with `lease_lost`.
"""

from typing import Annotated, Self, TypeAlias

from msgspec import Meta, Struct

from nefia.api.action import Change, Done, Local, Read, ReadResult
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Name, NextCursor, PageLimit
from nefia.base.errors import InvalidArgument

Key: TypeAlias = Annotated[Name, Meta(description="The key: printable text of up to 256 bytes.")]
Counted: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class KeyValue(Struct, frozen=True):
    """A key with its value."""

    key: str
    value: str
    version: int
    """It grows with each put, though not by one, and never repeats."""


class OneKeyValue(ReadResult):
    key: str
    value: str
    version: int
    """It grows with each put, though not by one, and never repeats."""


class KeyValuePage(ReadResult):
    entries: list[KeyValue]
    cursor: NextCursor


class KeyVersion(Struct):
    key: str
    version: int
    """The new version after a put, and the last version after a delete."""


class KvPut(Change[KeyVersion]):
    """Store a value under a key."""

    action = "kv_put"
    borrows_slot = True
    key: Key
    value: str
    """Any text of up to 64 KiB."""
    if_version: Counted | None = None
    """Fail with `conflict` unless the key has this version. 0 means that it must be absent."""
    term: Counted | None = None
    """Fail with `lease_lost` unless this term still lasts. A service passes its `NEFIA_TERM`."""
    slot: str = ""
    """A random name of up to 64 bytes, under which a writer makes one write after the other. The
    state then keeps only the last `request_id` of the slot. After an unknown outcome, take a new
    name. Below feature level 10, it is ignored."""
    slot_counter: Counted = 0
    """The number of this write within `slot`, from 1. It is a `conflict` unless it is higher than
    the slot's last."""

    def check(self) -> Self:
        _check_slot(self)
        return self


class KvDelete(Change[KeyVersion]):
    """Delete a key. A missing key is `not_found`."""

    action = "kv_delete"
    borrows_slot = True
    key: Key
    if_version: Counted | None = None
    """Fail with `conflict` unless the key has this version."""
    term: Counted | None = None
    """Fail with `lease_lost` unless this term still lasts. A service passes its `NEFIA_TERM`."""
    slot: str = ""
    """The writer's slot, as for `kv_put`."""
    slot_counter: Counted = 0
    """The number of this write within `slot`, as for `kv_put`."""

    def check(self) -> Self:
        _check_slot(self)
        return self


def _check_slot(write: KvPut | KvDelete) -> None:
    is_complete = write.slot and write.slot_counter and write.request_id
    if (write.slot or write.slot_counter) and not is_complete:
        raise InvalidArgument('"slot" and "slot_counter" need each other, and a "request_id"')


class KvGet(Read[OneKeyValue]):
    """Return the value and the version of a key. A missing key is `not_found`."""

    action = "kv_get"
    key: Key


class KvList(Read[KeyValuePage]):
    """List keys with their values, in the order of their code points."""

    action = "kv_list"
    prefix: str = ""
    """Only the keys that begin with this text."""
    limit: PageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class KvConnect(Local[Done]):
    """Let the daemon close this connection while it is idle, if other clients need the room.

    Send it before you keep a connection between calls.
    """

    action = "kv_connect"
    reads_only = True
