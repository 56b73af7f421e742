"""The encoding of messages, log entries, commands, records and configurations. It does no I/O.

A value is one type byte from a table, followed by a msgpack body. A class is encoded as
the list of its fields, so renaming a class or a field changes no byte. A new field must come last
and have a default, so that older bytes still decode. A type byte is never reused for another class.
fixtures/wire/ holds a recorded encoding of every class.

Messages are attrs classes, for which cattrs calls the hooks below. Commands and the numerous
records are msgspec structs, because tens of thousands pass each second. msgspec encodes them in the
same form.

Decoding invalid bytes always raises `Malformed`. A `MemoryError` says nothing about the bytes, so
it propagates unchanged.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin

import attrs
import msgspec
from cattrs import Converter

from nefia.base.errors import NewerFormat
from nefia.base.feature_levels import NEWEST_LEVEL
from nefia.raft import messages
from nefia.raft.configuration import MAX_REVOCATIONS, Configuration
from nefia.raft.entries import Entry
from nefia.raft.leader import MAX_APPEND_BYTES, MAX_APPEND_ENTRIES
from nefia.raft.messages import Message
from nefia.state.commands import GROWN_COMMANDS, Batch, Change
from nefia.state.levels import has_grown, trimmed
from nefia.state.migrations.entries_format3 import Format3Batch
from nefia.state.records import KINDS, Record

MAX_ENCODED_BYTES = 64 * 1024 * 1024
"""The default size limit of `Codec.decode`."""

MAX_PLAIN_BYTES = 256 * 1024
"""The size limit of a message without its commands. The members and revocations of a large cluster
fit. Decoding this much blocks the node for up to 0.1 s."""

MAX_REASON_CHARACTERS = 200
"""The length limit of the reason in `Malformed`, since some errors quote their whole input."""

FEATURES = NEWEST_LEVEL
"""The feature level: this program understands the commands of levels 1 to this one.

Every release that adds commands raises it. Versions N and N+1 run together, so a command that N
does not know may be proposed only after the last voter has been upgraded. Each node announces its
level in the handshake, and the leader records it with the member in the replicated configuration.
`Configuration.features`, the lowest level of all voters, is the level in force. It never falls,
because commands proposed under it stay in the log. A node that does not know the level in force
refuses the leader's entries, and exits if its own log already has them.

`Replica.propose` refuses a command until a committed configuration has put its `level` in force.
Only the step from an older level to `OLDEST_LEVEL` needs no voter's word (`Replica._raise_level`).
"""

Hook = Callable[[Any], Any]


class Malformed(ValueError):
    """Raised when bytes from outside do not encode the expected value."""


def require_known(level: int, known: int) -> None:
    """Raise NewerFormat if the `level` in force is higher than the one that this program knows."""
    if level > known:
        raise NewerFormat(
            f"this cluster has the feature level {level} and this version of nefia knows {known}, "
            "so the log may contain commands that it cannot read",
            hint="Install the version of nefia that the other nodes run.",
        )


# The hooks are strict: a value of the wrong type is refused, never converted.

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
    """Build the hook that turns an instance into the list of its fields, in definition order."""
    fields = attrs.fields(attrs.resolve_types(cls))
    names = [field.name for field in fields]
    values_of = attrgetter(*names) if len(names) > 1 else lambda it: [getattr(it, n) for n in names]
    converted = [
        (position, converter.get_unstructure_hook(field.type))
        for position, field in enumerate(fields)
        if field.type not in _SCALARS
    ]

    def unstructure(value: object) -> list[object]:
        values = list(values_of(value))
        for position, hook in converted:
            values[position] = hook(values[position])
        return values

    return unstructure if converted else values_of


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
        """Structure a value that has all its fields, with one comparison for all scalar types."""
        if type(value) is not list or list(map(type, value)) != found:
            return structure(value, kind)
        for i, hook, field_kind in converted:
            value[i] = hook(value[i], field_kind)
        return cls(**dict(zip(names, value, strict=True)))

    return structure if None in found else structure_quickly


def _encoded_kind(kind: Any) -> type | None:
    """Return the type that msgpack decodes this field to, or None if it depends on the value."""
    if kind in _SCALARS:
        return kind  # type: ignore[no-any-return]
    return list if _is_tuple(kind) or attrs.has(kind) else None


def _unstructure_tuple(kind: Any, converter: Converter) -> Hook:
    hook = converter.get_unstructure_hook(get_args(kind)[0])
    return lambda items: list(map(hook, items))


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
    """Return X for `X | None`, and None for any other type."""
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


def _unchanged[T](value: T) -> T:
    return value


def _is_struct(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def _unstructure_struct(kind: Any) -> Hook:
    return trimmed if has_grown(kind) else _unchanged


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
    converter.register_unstructure_hook_factory(_is_struct, _unstructure_struct)
    converter.register_structure_hook_func(_is_struct, msgspec.convert)
    converter.register_unstructure_hook(float, float)
    converter.register_structure_hook(float, _finite)
    converter.register_unstructure_hook_func(_is_strings, _unchanged)
    converter.register_structure_hook_func(_is_strings, _structure_strings)
    return converter


_converter = _strict_converter()
_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder().decode


# Entries and configurations have their own hooks.


def _unstructure_entry(entry: Entry) -> tuple[object, ...]:
    payload = entry.payload
    if type(payload) is Configuration:
        return entry.index, entry.term, _unstructure_configuration(payload)
    return entry.index, entry.term, payload


def _structure_entry(value: Any, _: object = None) -> Entry:
    """The payload's msgpack type says what it is: binary (commands), list (configuration) or
    nil.
    """
    index, term, payload = value
    if type(index) is not int or type(term) is not int or index < 1 or term < 1:
        raise ValueError(f"no entry has the index {index!r} and the term {term!r}")
    if type(payload) is list:
        payload = _structure_configuration(payload)
        if not payload.voters:
            raise ValueError("the configuration has no voters")
    elif type(payload) is not bytes and payload is not None:
        raise TypeError(f"no payload is a {type(payload).__name__}")
    return Entry(index, term, payload)


def _structure_appended(value: object, _: object) -> tuple[Entry, ...]:
    """Structure a message's entries, and refuse more than a leader sends (`Log.in_memory`)."""
    return _structure_entries(value, MAX_APPEND_BYTES)


def _structure_entries(value: object, max_bytes: float = math.inf) -> tuple[Entry, ...]:
    """Structure consecutive entries. Only a single one may be larger than `max_bytes`."""
    if type(value) is not list:
        raise TypeError("list of entries expected")
    entries: list[Entry] = []
    size_bytes = 0
    for item in value:
        entry = _structure_entry(item)
        size_bytes += entry.size_bytes
        if entries:
            if size_bytes > max_bytes:
                raise ValueError(f"entries of more than {max_bytes} bytes")
            if entry.index != entries[-1].index + 1:
                raise ValueError("the entries are not consecutive")
            if entry.term < entries[-1].term:
                raise ValueError("the terms of the entries go back")
        entries.append(entry)
    return tuple(entries)


_unstructure_configuration = _converter.get_unstructure_hook(Configuration)
_structure_members = _converter.get_structure_hook(Configuration)


def _structure_configuration(value: Any, _: object = None) -> Configuration:
    if max([len(part) for part in value if type(part) is list], default=0) > MAX_REVOCATIONS:
        raise ValueError(f"more than {MAX_REVOCATIONS} members or revocations")
    configuration: Configuration = _structure_members(value, Configuration)
    return configuration


_converter.register_structure_hook(Configuration, _structure_configuration)
_converter.register_unstructure_hook(Entry, _unstructure_entry)
_converter.register_structure_hook(Entry, _structure_entry)
_converter.register_structure_hook_func(_is_entries, _structure_appended)


# Decoding and the codecs.


def _untrusted[T](parse: Callable[[Any], T], data: bytes | memoryview | list[bytes]) -> T:
    """Return `parse(data)`, and turn every error except MemoryError into `Malformed`.

    That includes AssertionError, because values check themselves and these come from outside.
    """
    try:
        return parse(data)
    except MemoryError:
        raise
    except Exception as error:
        reason = f"{type(error).__name__}: {error}"[:MAX_REASON_CHARACTERS]
        size_bytes = sum(map(len, data)) if isinstance(data, list) else len(data)
        raise Malformed(f"{size_bytes} bytes do not decode: {reason}") from error


def _parser[T](kind: type[T]) -> Callable[[memoryview], T]:
    """Return the function that decodes a `kind` from a body without its type byte."""
    if _is_struct(kind):
        return msgspec.msgpack.Decoder(kind).decode
    structure = _converter.get_structure_hook(kind)
    return lambda body: structure(_unpack(body), kind)


class Codec[T]:
    """Encodes and decodes the classes of one table, which maps type bytes to classes.

    The classes are msgspec structs or frozen attrs classes. The fields of an attrs class are int,
    bool, str, bytes, float, other such classes, structs, `tuple[X, ...]`, `dict[str, str]` or
    `X | None`. A codec is immutable, so several threads may use it.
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
        """Return the type byte and the body.

        Raises UnicodeEncodeError for a lone surrogate in a string, and OverflowError for an integer
        beyond 64 bits. Code that accepts input from users must refuse those first.
        """
        type_byte, unstructure = self._encoders[type(value)]
        return type_byte + _pack(unstructure(value))

    def decode(self, data: bytes) -> T:
        """Raises `Malformed` for bytes that `encode` cannot have produced."""
        return _untrusted(self._parse, data)

    def decode_all(self, encoded: list[bytes]) -> list[T]:
        """Decode all values in half the time of `decode`. Raises `Malformed` if any is invalid."""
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
        12: messages.Heartbeat,
        13: messages.HeartbeatReply,
        14: messages.Resigned,
    }
)


def decode_message(data: bytes) -> Message:
    """Decode a Raft message. An oversized one raises `Malformed` before it is structured."""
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
"""The first bytes of msgpack's binary types, which hold the commands."""


def _require_commands(data: bytes) -> None:
    """Check that only commands make this message large. Its largest field must be the entries."""
    entries = _entries_of(max(_fields_of(memoryview(data)[1:]), key=len))
    payloads = [memoryview(payload) for _, _, payload in entries]
    commands_bytes = sum([len(each) for each in payloads if bytes(each[:1]) in _BINARY])
    if len(data) - commands_bytes > MAX_PLAIN_BYTES:
        raise ValueError(f"more than {MAX_PLAIN_BYTES} bytes besides commands")


BATCH_BYTE = b"\x01"
"""The type byte of a batch."""
FORMAT3_BATCH_BYTE = b"\x02"
"""The type byte that the migration gives to the batches of the first release."""

_BATCH_PARSERS: dict[bytes, Callable[[memoryview], Batch]] = {
    BATCH_BYTE: _parser(Batch),
    FORMAT3_BATCH_BYTE: _parser(Format3Batch),
}


def decode_batch(payload: bytes) -> Batch:
    """Decode the payload of a command entry. Raises `Malformed`."""
    if (parse := _BATCH_PARSERS.get(payload[:1])) is None:
        raise Malformed(f"no entry begins with {payload[:1]!r}")
    return _untrusted(parse, memoryview(payload)[1:])


def encode_change(change: Change) -> bytes:
    """Encode a change for `batch_of`. Raises the same errors as `Codec.encode`."""
    return _pack(trimmed(change) if type(change.command) in GROWN_COMMANDS else change)


def batch_of(changes: Sequence[bytes]) -> bytes:
    """Build the payload of a command entry from changes that are already encoded."""
    count = len(changes)
    placeholders = _pack(([None] * count,))  # The arrays' headers, and then one byte for each None.
    return b"".join([BATCH_BYTE, placeholders[: len(placeholders) - count], *changes])


RECORDS: Codec[Record] = Codec({each.stored.type_byte: each for each in KINDS.values()})
"""The codec of the records in snapshots."""


def encode_entries(entries: Iterable[Entry]) -> bytes:
    """Encode entries for the log: the same form as inside AppendEntries, without a type byte."""
    return _pack(list(map(_unstructure_entry, entries)))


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
