"""Bytes <-> values: messages, log entries, commands, configurations. No I/O.

A value is one type byte from an explicit table and a msgpack body in which a class is the list of
its fields, so that neither renaming a class nor renaming a field changes a byte. A field may be
added only at the end of a class and with a default: older bytes then still decode. A type byte is
never given to another class. Recorded encodings of every class stand in fixtures/wire/.

All but commands are attrs classes, for which cattrs calls the hooks below. Commands come by the
ten thousand a second and are classes of msgspec's, which encode themselves in the same form.

Whatever is wrong with bytes from outside, decoding them ends in one error, `Malformed`. A
`MemoryError` says nothing about the bytes and is passed on.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from operator import attrgetter
from types import NoneType, UnionType
from typing import Annotated, Any, Generic, TypeVar, Union, get_args, get_origin

import attrs
import msgspec
from cattrs import Converter

from nefia.base.errors import NewerFormat
from nefia.raft import messages
from nefia.raft.configuration import MAX_REVOCATIONS, Configuration
from nefia.raft.entries import Entry
from nefia.raft.leader import MAX_APPEND_BYTES, MAX_APPEND_ENTRIES
from nefia.raft.messages import Message
from nefia.state import records
from nefia.state.commands import Batch, Change
from nefia.state.format3 import Format3Batch
from nefia.state.records import Record

MAX_ENCODED_BYTES = 64 * 1024 * 1024
"""What `Codec.decode` looks at, at most, where nothing else is said."""

MAX_PLAIN_BYTES = 256 * 1024
"""Of a message, besides the commands in it: the members of a large cluster and all locks fit. To
make values of so many bytes takes up to 0.1 s, and a node does nothing else meanwhile."""

MAX_REASON_CHARACTERS = 200
"""Of what was wrong, in `Malformed`: some errors quote what they choked on."""

FEATURES = 3
"""The feature level: what of the log this program understands, levels 1 to this (SPEC 6).

Raised with every release that adds commands. Nodes of the versions N and N+1 run together, so a
kind of command that N does not know may be proposed only when no voter is an N any more. Each node
says in its handshake up to which level it understands; the leader records that with the member, in
the replicated configuration, and `Configuration.features` is the lowest level of all voters: the
level in force. It never falls, as what was proposed under it stays in the log. A node that does not
know it refuses what a leader sends, and ends if its own log has it already.

So `Replica.propose` refuses a command whose `level` is not in force yet, as far as that is
committed.
"""

T = TypeVar("T")
Hook = Callable[[Any], Any]


class Malformed(ValueError):
    """Bytes from outside that are no encoding of what was expected."""


def require_known(level: int, known: int) -> None:
    """`level` is in force, and this program knows `known`. Raises NewerFormat if that is less."""
    if level > known:
        raise NewerFormat(
            f"this cluster has the feature level {level} and this version of nefia knows {known}, "
            "so it may meet what it cannot read",
            hint="run the version of nefia here that the other nodes run",
        )


# Strict hooks: what has the wrong type is refused, never converted.

_SCALARS = frozenset({int, bool, str, bytes})


def _exactly(kind: type) -> Callable[[object, object], object]:
    def structure(value: object, _: object) -> object:
        if type(value) is not kind:
            raise TypeError(f"{kind.__name__} expected, not {type(value).__name__}")
        return value

    return structure


def _finite(value: object, _: object) -> float:
    if type(value) is not float or not math.isfinite(value):
        raise TypeError("finite float expected")
    return value


def _unstructure_class(cls: Any, converter: Converter) -> Hook:
    """A class becomes the tuple of its fields, in the order of their definition."""
    fields = attrs.fields(attrs.resolve_types(cls))
    if len(fields) > 1 and all(field.type in _SCALARS for field in fields):
        return attrgetter(*[field.name for field in fields])
    parts = [(field.name, converter.get_unstructure_hook(field.type)) for field in fields]

    def unstructure(value: object) -> tuple[object, ...]:
        return tuple([hook(getattr(value, name)) for name, hook in parts])

    return unstructure


def _structure_class(cls: Any, converter: Converter) -> Callable[[object, object], object]:
    fields = attrs.fields(attrs.resolve_types(cls))
    names = [field.alias for field in fields]
    parts = [(converter.get_structure_hook(field.type), field.type) for field in fields]
    required = sum(field.default is attrs.NOTHING for field in fields)

    def structure(value: object, _: object) -> object:
        if type(value) is not list or not required <= len(value) <= len(names):
            raise TypeError(f"list of {len(names)} fields of {cls.__name__} expected")
        items = [hook(item, kind) for (hook, kind), item in zip(parts, value, strict=False)]
        return cls(**dict(zip(names, items, strict=False)))

    found = [_encoded_kind(field.type) for field in fields]
    converted = [(i, *part) for i, part in enumerate(parts) if part[1] not in _SCALARS]

    def structure_quickly(value: object, kind: object) -> object:
        """The same where all fields are there: one comparison for all scalars."""
        if type(value) is not list or list(map(type, value)) != found:
            return structure(value, kind)
        for i, hook, field_kind in converted:
            value[i] = hook(value[i], field_kind)
        return cls(**dict(zip(names, value, strict=True)))

    return structure if None in found else structure_quickly


def _encoded_kind(kind: Any) -> type | None:
    """What a field is before it is structured; None if that depends on its value."""
    if kind in _SCALARS:
        return kind  # type: ignore[no-any-return]
    return list if _is_tuple(kind) or attrs.has(kind) else None


def _unstructure_tuple(kind: Any, converter: Converter) -> Hook:
    hook = converter.get_unstructure_hook(get_args(kind)[0])
    return lambda items: [hook(item) for item in items]


def _structure_tuple(kind: Any, converter: Converter) -> Callable[[object, object], object]:
    item_kind = get_args(kind)[0]
    hook = converter.get_structure_hook(item_kind)

    def structure(value: object, _: object) -> tuple[object, ...]:
        if type(value) is not list:
            raise TypeError("list expected")
        return tuple([hook(item, item_kind) for item in value])

    return structure


def _structure_strings(value: object, _: object) -> dict[str, str]:
    if type(value) is not dict:
        raise TypeError("map expected")
    if not all(type(key) is str and type(item) is str for key, item in value.items()):
        raise TypeError("map of strings expected")
    return value


def _optional_kind(kind: Any) -> Any:
    """X of `X | None`, or None if `kind` is nothing of that sort."""
    if get_origin(kind) not in (Union, UnionType):
        return None
    kinds = [member for member in get_args(kind) if member is not NoneType]
    return kinds[0] if len(kinds) == 1 else None


def _unstructure_optional(kind: Any, converter: Converter) -> Hook:
    hook = converter.get_unstructure_hook(_optional_kind(kind))
    return lambda value: None if value is None else hook(value)


def _structure_optional(kind: Any, converter: Converter) -> Callable[[object, object], object]:
    item_kind = _optional_kind(kind)
    hook = converter.get_structure_hook(item_kind)
    return lambda value, _: None if value is None else hook(value, item_kind)


def _is_tuple(kind: Any) -> bool:
    return get_origin(kind) is tuple and get_args(kind)[1:] == (...,)


def _is_strings(kind: object) -> bool:
    return kind == dict[str, str]


def _is_entries(kind: object) -> bool:
    return kind == tuple[Entry, ...]


def _unchanged(value: T) -> T:
    return value


def _is_struct(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def _strict_converter() -> Converter:
    converter = Converter()
    factories = (
        (attrs.has, _unstructure_class, _structure_class),
        (_is_tuple, _unstructure_tuple, _structure_tuple),
        (lambda kind: _optional_kind(kind) is not None, _unstructure_optional, _structure_optional),
    )
    for predicate, unstructure, structure in factories:
        converter.register_unstructure_hook_factory(predicate, unstructure)
        converter.register_structure_hook_factory(predicate, structure)
    for scalar in _SCALARS:
        converter.register_unstructure_hook(scalar, _unchanged)
        converter.register_structure_hook(scalar, _exactly(scalar))
    converter.register_unstructure_hook_func(_is_struct, _unchanged)
    converter.register_unstructure_hook(float, float)
    converter.register_structure_hook(float, _finite)
    converter.register_unstructure_hook_func(_is_strings, _unchanged)
    converter.register_structure_hook_func(_is_strings, _structure_strings)
    return converter


_converter = _strict_converter()
_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder().decode


# Entries and unions have a form of their own.


def _unstructure_entry(entry: Entry) -> tuple[object, ...]:
    payload = entry.payload
    if type(payload) is Configuration:
        return entry.index, entry.term, _unstructure_configuration(payload)
    return entry.index, entry.term, payload


def _structure_entry(value: Any, _: object = None) -> Entry:
    """msgpack itself tells the payloads apart: a binary, a list (a configuration), or nil."""
    index, term, payload = value
    if type(index) is not int or type(term) is not int or index < 1 or term < 1:
        raise ValueError(f"no entry has the index {index!r} and the term {term!r}")
    if type(payload) is list:
        payload = _structure_configuration(payload)
        if not payload.voters:
            raise ValueError("nobody votes in this configuration")
    elif type(payload) is not bytes and payload is not None:
        raise TypeError(f"no payload is a {type(payload).__name__}")
    return Entry(index, term, payload)


def _structure_appended(value: object, _: object) -> tuple[Entry, ...]:
    """Those of a message: no more than a leader puts into one (`Log.in_memory`)."""
    size_bytes = 0

    def counted(item: object) -> Entry:
        nonlocal size_bytes
        entry = _structure_entry(item)
        size_bytes += entry.size_bytes
        if size_bytes > MAX_APPEND_BYTES and size_bytes > entry.size_bytes:
            raise ValueError(f"entries of more than {MAX_APPEND_BYTES} bytes")
        return entry

    return _structure_entries(value, counted)


def _structure_entries(
    value: object, structure: Callable[[object], Entry] = _structure_entry
) -> tuple[Entry, ...]:
    if type(value) is not list:
        raise TypeError("list of entries expected")
    entries = tuple([structure(item) for item in value])
    if any(entry.index != entries[0].index + i for i, entry in enumerate(entries)):
        raise ValueError("the entries are not consecutive")
    terms = [entry.term for entry in entries]
    if terms != sorted(terms):
        raise ValueError("the terms of the entries go back")
    return entries


_unstructure_configuration = _converter.get_unstructure_hook(Configuration)
_structure_members = _converter.get_structure_hook(Configuration)


def _structure_configuration(value: Any, _: object = None) -> Configuration:
    if max([len(part) for part in value if type(part) is list], default=0) > MAX_REVOCATIONS:
        raise ValueError(f"more than {MAX_REVOCATIONS} members or locks")
    configuration: Configuration = _structure_members(value, Configuration)
    return configuration


_converter.register_structure_hook(Configuration, _structure_configuration)
_converter.register_unstructure_hook(Entry, _unstructure_entry)
_converter.register_structure_hook(Entry, _structure_entry)
_converter.register_structure_hook_func(_is_entries, _structure_appended)


# Decoding, and the codecs.


def _untrusted(parse: Callable[[Any], T], data: bytes | memoryview | list[bytes]) -> T:
    """`parse(data)`; every error but a lack of memory is the fault of `data`.

    Even an AssertionError: the values check themselves, and these were made by somebody else.
    """
    try:
        return parse(data)
    except MemoryError:
        raise
    except Exception as error:
        reason = f"{type(error).__name__}: {error}"[:MAX_REASON_CHARACTERS]
        size_bytes = sum(map(len, data)) if isinstance(data, list) else len(data)
        raise Malformed(f"{size_bytes} bytes do not decode: {reason}") from error


def _parser(kind: type[T]) -> Callable[[memoryview], T]:
    """What makes a value of a body without its type byte."""
    if _is_struct(kind):
        return msgspec.msgpack.Decoder(kind).decode
    structure = _converter.get_structure_hook(kind)
    return lambda body: structure(_unpack(body), kind)


class Codec(Generic[T]):
    """Encodes the classes of one table, {type byte: class}: frozen attrs of small fields.

    Fields are int, bool, str, bytes, float, other such classes, `tuple[X, ...]`,
    `dict[str, str]` and `X | None`. A codec is immutable and may be used by several threads.
    """

    def __init__(self, table: Mapping[int, type[T]], max_bytes: int = MAX_ENCODED_BYTES) -> None:
        self._max_bytes = max_bytes
        assert len(set(table.values())) == len(table), "a class with two type bytes"
        self._encoders = {
            kind: (bytes([number]), _converter.get_unstructure_hook(kind))
            for number, kind in table.items()
        }
        self._decoders = {number: _parser(kind) for number, kind in table.items()}

    def encode(self, value: T) -> bytes:
        """The type byte and the body.

        Raises UnicodeEncodeError for a lone surrogate in a string and OverflowError for an integer
        beyond 64 bits: whoever takes text and numbers from people refuses those first.
        """
        type_byte, unstructure = self._encoders[type(value)]
        return type_byte + _pack(unstructure(value))

    def decode(self, data: bytes) -> T:
        """Raises `Malformed` for anything but what `encode` may have made."""
        return _untrusted(self._parse, data)

    def decode_all(self, encoded: list[bytes]) -> list[T]:
        """`decode` of each, in half the time; one that is `Malformed` makes all of them so."""
        return _untrusted(self._parse_all, encoded)

    def _parse(self, data: bytes) -> T:
        if len(data) > self._max_bytes:
            raise ValueError(f"more than {self._max_bytes} bytes")
        return self._decoders[data[0]](memoryview(data)[1:])

    def _parse_all(self, encoded: list[bytes]) -> list[T]:
        if max(map(len, encoded), default=0) > self._max_bytes:
            raise ValueError(f"more than {self._max_bytes} bytes")
        decoders = self._decoders
        return [decoders[data[0]](memoryview(data)[1:]) for data in encoded]


MESSAGES: Codec[Message] = Codec(
    {
        1: messages.PreVote,
        2: messages.PreVoteReply,
        3: messages.RequestVote,
        4: messages.VoteReply,
        5: messages.AppendEntries,
        6: messages.AppendReply,
        7: messages.InstallSnapshot,
        8: messages.InstallSnapshotReply,
        9: messages.TimeoutNow,
        10: messages.RepairReply,
        11: messages.RepairComplete,
    }
)


def decode_message(data: bytes) -> Message:
    """Raises `Malformed`; of more than an honest node sends, before values are made of it."""
    if len(data) > MAX_PLAIN_BYTES:
        _untrusted(_require_commands, data)
    return MESSAGES.decode(data)


_fields_of = msgspec.msgpack.Decoder(
    Annotated[list[msgspec.Raw], msgspec.Meta(max_length=len(attrs.fields(messages.AppendEntries)))]
).decode
_entries_of = msgspec.msgpack.Decoder(
    Annotated[list[tuple[int, int, msgspec.Raw]], msgspec.Meta(max_length=MAX_APPEND_ENTRIES)]
).decode
_BINARY = (b"\xc4", b"\xc5", b"\xc6")
"""What bytes begin with in msgpack, and so commands do."""


def _require_commands(data: bytes) -> None:
    """What is large is so by the commands in its entries, the largest field of all."""
    entries = _entries_of(max(_fields_of(memoryview(data)[1:]), key=len))
    payloads = [memoryview(payload) for _, _, payload in entries]
    commands_bytes = sum([len(each) for each in payloads if bytes(each[:1]) in _BINARY])
    if len(data) - commands_bytes > MAX_PLAIN_BYTES:
        raise ValueError(f"more than {MAX_PLAIN_BYTES} bytes besides commands")


BATCH_BYTE = b"\x01"
"""The type byte of a batch."""
FORMAT3_BATCH_BYTE = b"\x02"
"""The type byte that the migration gives to the batches of the first release (see `format3`)."""

_BATCH_PARSERS: dict[bytes, Callable[[memoryview], Batch]] = {
    BATCH_BYTE: _parser(Batch),
    FORMAT3_BATCH_BYTE: _parser(Format3Batch),
}


def decode_batch(payload: bytes) -> Batch:
    """What an entry of the log holds. Raises `Malformed`."""
    if (parse := _BATCH_PARSERS.get(payload[:1])) is None:
        raise Malformed(f"no entry begins with {payload[:1]!r}")
    return _untrusted(parse, memoryview(payload)[1:])


def encode_change(change: Change) -> bytes:
    """A change as `batch_of` takes it. Raises as `Codec.encode` does."""
    return _pack(change)


def batch_of(changes: Iterable[bytes]) -> bytes:
    """What an entry holds: a batch of these changes, each of which is encoded already."""
    return BATCH_BYTE + _pack(([msgspec.Raw(change) for change in changes],))


RECORDS: Codec[Record] = Codec(
    {
        1: records.Counters,
        2: records.Session,
        3: records.Task,
        4: records.Request,
        5: records.Event,
        6: records.Memory,
        7: records.ApplicationState,
        8: records.ApplicationPart,
        9: records.TunnelPeer,
        10: records.DisabledKey,
        11: records.PeerSighting,
        12: records.StateLimit,
    }
)
"""What snapshots hold."""


def encode_entries(entries: Iterable[Entry]) -> bytes:
    """Entries as the log keeps them: the same form as inside AppendEntries, with no type byte."""
    return _pack([_unstructure_entry(entry) for entry in entries])


def decode_entries(data: bytes) -> tuple[Entry, ...]:
    """Raises `Malformed`."""
    return _untrusted(_parse_entries, data)


def _parse_entries(data: bytes) -> tuple[Entry, ...]:
    return _structure_entries(_unpack(data))


def encode_configuration(configuration: Configuration) -> bytes:
    return _pack(_unstructure_configuration(configuration))


def decode_configuration(data: bytes) -> Configuration:
    """Raises `Malformed`."""
    return _untrusted(_parse_configuration, data)


def _parse_configuration(data: bytes) -> Configuration:
    return _structure_configuration(_unpack(data))
