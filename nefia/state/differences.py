"""Says what a restore changes, for its preview and for the history.

Nothing here knows the records one by one. Each kind that a restore takes from the snapshot is
compared field by field, so a new kind is shown without further work. A typical result is
"tunnel dns wg0: upstreams is 10.1.0.54 now, and would be 10.1.0.53."

Nothing here runs when an entry is applied, so it may change without a new feature level.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from attrs import frozen
from msgspec import NODEFAULT, Struct, structs

from nefia.base.text import format_duration
from nefia.state.records import (
    KINDS,
    DeadTaskFate,
    DisabledKey,
    PeerProfile,
    Period,
    Person,
    Record,
    Restore,
    Session,
    Task,
    TunnelAccess,
    TunnelDefaults,
    TunnelPeer,
    TunnelRecord,
)
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.rights import RIGHTS_IN_PROFILE

COUNTED = (Session, Task, Period, DeadTaskFate)
"""Work in progress, of which there may be millions of records. The preview only counts it."""
RIGHTS = (TunnelAccess, Person, DisabledKey)
"""The preview has sentences of its own for these (`cli.snapshot_rights`)."""
_LEFT_OUT: dict[type[Record], tuple[str, ...]] = {
    TunnelPeer: ("expires_ms",),
    PeerProfile: (*RIGHTS_IN_PROFILE, "removed_ms"),
    TunnelDefaults: ("reuse_since_ms",),
}
"""The fields that are rights too, or that nobody has set."""
MAX_VALUE_CHARACTERS = 300


@frozen
class Difference:
    kind: type[Record]
    subject: str
    """The record, such as "tunnel dns wg0"."""
    field: str
    """Such as "servers[payroll].addresses". It is empty if values of this kind are not shown."""
    now: str | None
    """None if it is not set."""
    after: str | None

    def __str__(self) -> str:
        if self.field and self.now == self.after:
            return f"{self.subject}: {self.field} would change."
        if self.field:
            now = self.now or "not set"
            after = self.after or "unset"
            return f"{self.subject}: {self.field} is {now} now, and would be {after}."
        if self.after is None:
            return f"{self.subject} would be deleted."
        return f"{self.subject} would be {'added' if self.now is None else 'changed'}."


def is_restored(record: Record) -> bool:
    """Tell whether a preview needs this record of the snapshot, or of the present state."""
    return record.stored.restore.takes_saved and not isinstance(record, COUNTED)


def restored(present: Sequence[Record], sent: Sequence[Record]) -> list[Record]:
    """Return the records that a restore leaves, if it is sent these."""

    def of_tunnels(records: Sequence[Record]) -> list[TunnelRecord]:
        return [each for each in records if isinstance(each, TunnelRecord)]

    tunnels = Tunnels(of_tunnels(present)).replaced_by(of_tunnels(sent), level=4)
    others = [each for each in sent if not isinstance(each, TunnelRecord)]
    assert all(each.stored.restore is Restore.REPLACE for each in others)  # See `Machine`.
    return [*(record for _, record in tunnels.records()), *others]


def differences(present: Sequence[Record], after: Sequence[Record]) -> Iterator[Difference]:
    """Yield the differences of the tunnels' own settings first, and then those of all others."""
    old = _by_kind(present)
    new = _by_kind(after)
    # A peer that only one side has is named in the preview's list of peers.
    names = _peer_names(old[TunnelPeer])
    staying = names.keys() & _peer_names(new[TunnelPeer]).keys()
    for kind in sorted(KINDS.values(), key=lambda it: it.stored.key != ("service",)):
        if issubclass(kind, RIGHTS):
            continue
        for key in sorted(old[kind].keys() | new[kind].keys(), key=str):
            if not issubclass(kind, TunnelPeer | PeerProfile):
                label = " ".join(map(str, key)) if isinstance(key, tuple) else str(key)
            elif key in staying:
                label = f"{names[key]} of {key[0]}"
            else:
                continue
            yield from between(old[kind].get(key), new[kind].get(key), label)


def between(now: Record | None, after: Record | None, label: str) -> Iterator[Difference]:
    """Compare two versions of a record.

    Only the hub's records show their values. Others hold the data of users' programs, which may be
    secret.
    """
    either = now or after
    if either is None or now == after:
        return
    kind = type(either)
    subject = f"{kind.stored.kind.replace('_', ' ')} {label}".strip()
    if not issubclass(kind, TunnelRecord) or kind.__struct_fields__ == kind.stored.key:
        yield Difference(kind, subject, "", "" if now else None, "" if after else None)
        return
    old = _fields_of(now)
    new = _fields_of(after)
    for field in old | new:
        if old.get(field) != new.get(field):
            yield Difference(kind, subject, field, _text(field, old), _text(field, new))


def _by_kind(records: Iterable[Record]) -> dict[type[Record], dict[Any, Record]]:
    found: dict[type[Record], dict[Any, Record]] = {kind: {} for kind in KINDS.values()}
    for record in filter(is_restored, records):
        found[type(record)][record.stored.key_of(record)] = record
    return found


def _peer_names(peers: Mapping[Any, Any]) -> dict[Any, str]:
    return {key: it.name for key, it in peers.items() if not (it.is_undone or it.is_removed)}


def _fields_of(record: Record | None) -> dict[str, object]:
    """Return the values that are set, without the record's key."""
    if not isinstance(record, TunnelRecord):
        return {}
    left_out = (*(record.stored.key or ()), *_LEFT_OUT.get(type(record), ()))
    return dict(_flattened("", record, left_out))


def _flattened(path: str, value: Struct, left_out: Sequence[str]) -> Iterator[tuple[str, object]]:
    for field in structs.fields(value):
        part = getattr(value, field.name)
        if field.name in left_out or (field.default is not NODEFAULT and part == field.default):
            continue
        if isinstance(part, Struct):
            yield from _flattened(f"{path}{field.name}.", part, ())
        elif isinstance(part, tuple) and part and hasattr(part[0], "name"):
            for each in part:
                yield from _flattened(f"{path}{field.name}[{each.name}].", each, ("name",))
        else:
            yield f"{path}{field.name}", part


def _text(field: str, values: Mapping[str, object]) -> str | None:
    if field not in values:
        return None
    value = values[field]
    if isinstance(value, bytes):
        return "a secret"
    if isinstance(value, int) and field.endswith("_ms"):
        return format_duration(value / 1000)
    text = ", ".join(map(str, value)) if isinstance(value, tuple) else str(value)
    return text[:MAX_VALUE_CHARACTERS] or "empty"
