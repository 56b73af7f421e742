"""What a key of nefia.yaml may hold, and how a class says which keys a section has.

Kinds turn plain YAML values into those of the program. Types are strict: `500` is not a duration
and `yes` is not true. A section is a frozen class; metadata on its fields makes them its keys.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from attrs import field, fields, frozen, has

from nefia.base.text import (
    InvalidValue,
    ip_of,
    parse_address,
    parse_duration,
    parse_node_id,
    parse_size,
    printable,
    quoted,
)

if TYPE_CHECKING:
    from ipaddress import IPv4Address


_CURLY_QUOTES = tuple("\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb")
_VARIABLE = re.compile(r"(?:^|/)\$[A-Z{]")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,31}")


@frozen
class Unusual:
    """A YAML scalar that no key wants: a float, a date, hexadecimal, an own tag. Its text."""

    text: str


Scalar: TypeAlias = str | int | bool | Unusual


@frozen
class Kind:
    """A kind of single value. `convert` raises ValueError, with a sentence like `InvalidValue`."""

    description: str
    convert: Callable[[Scalar], object]


@frozen
class Section:
    """A mapping whose keys are the settings of the class `of`."""

    of: type
    description = "section"


@frozen
class Items:
    """A list of at most `limit` mappings, each a section of the class `of`."""

    of: type
    limit: int

    @property
    def description(self) -> str:
        return f"list, at most {self.limit}"


@frozen
class Variants:
    """A list of at most `limit` mappings; the key `by` of each says of which class it is."""

    by: str
    classes: Mapping[str, type]
    limit: int

    @property
    def description(self) -> str:
        return f"list, at most {self.limit}"


@frozen
class Texts:
    """A list of at most `limit` single values, all of the kind `of`."""

    of: Kind
    limit: int

    @property
    def description(self) -> str:
        return f"list of {self.of.description}, at most {self.limit}"


@frozen
class Pairs:
    """A mapping of at most `limit` names of the user's choice to single values, all of `of`.

    In the program it is a tuple of pairs, in the order of the file.
    """

    of: Kind
    limit: int

    @property
    def description(self) -> str:
        return f"mapping of names to {self.of.description}, at most {self.limit}"


AnyKind: TypeAlias = Kind | Section | Items | Variants | Texts | Pairs


def _is_unspecified(host: str) -> bool:
    ip = ip_of(host)
    mapped: IPv4Address | None = getattr(ip, "ipv4_mapped", None)
    return ip is not None and (mapped or ip).is_unspecified


def shown(raw: Scalar) -> str:
    """`raw` as one would find it in the file, for messages; cut off where it is long."""
    match raw:
        case bool():
            return "true" if raw else "false"
        case int():
            return str(raw)
        case Unusual(text):
            return printable(text)
        case str():
            return quoted(raw)


def _text(raw: Scalar, wanted: str) -> str:
    if not isinstance(raw, str):
        raise InvalidValue(f"{shown(raw)} is not text; write {wanted} in quotes")
    if "\N{NO-BREAK SPACE}" in raw:
        raise InvalidValue(f"{shown(raw)} has a non-breaking space; type a plain one, or remove it")
    if not raw.isprintable():
        raise InvalidValue(f"{shown(raw)} has a character that cannot be printed; write {wanted}")
    return raw


def _boolean(raw: Scalar) -> bool:
    if not isinstance(raw, bool):
        raise InvalidValue(f"{shown(raw)} is neither true nor false; write true or false, unquoted")
    return raw


def _path(raw: Scalar) -> Path:
    text = _text(raw, "a path")
    if text.startswith("~"):
        raise InvalidValue(f'{shown(text)} begins with "~"; write the path in full')
    if text.startswith(_CURLY_QUOTES):
        raise InvalidValue(f'{shown(text)} is in typographic quotes; write it in plain ones, "so"')
    if _VARIABLE.search(text):
        raise InvalidValue(f"{shown(text)} has a variable, which is not expanded; write it in full")
    return Path(text)


def _dialable(raw: Scalar) -> str:
    text = _text(raw, "host:port")
    host, _ = parse_address(text)
    if _is_unspecified(host):
        raise InvalidValue(
            f"{shown(text)} cannot be dialled, since it means every address of a machine; "
            "write the one address at which the other nodes reach this one"
        )
    return text


def _bindable(raw: Scalar) -> str:
    text = _text(raw, "host:port")
    parse_address(text)
    return text


BOOLEAN = Kind("true or false", _boolean)
TEXT = Kind("text", lambda raw: _text(raw, "a name"))
PATH = Kind("path", _path)
NODE_ID = Kind("node id", lambda raw: parse_node_id(_text(raw, "a node id")))
BIND_ADDRESS = Kind("address", _bindable)
DIAL_ADDRESS = Kind("address", _dialable)


def optional(kind: Kind, *, absent: object) -> Kind:
    """`kind`, or the empty text, which stands for the value `absent`."""
    return Kind(kind.description, lambda raw: absent if raw == "" else kind.convert(raw))


def name_of(what: str) -> Kind:
    """What a service or the like is called; `what` is "a service", for the message."""

    def convert(raw: Scalar) -> str:
        if not isinstance(raw, str) or not _NAME.fullmatch(raw):
            raise InvalidValue(
                f"{shown(raw)} is not {what}'s name; write 1 to 32 letters, digits, dots, hyphens "
                "and underscores that begin with a letter or digit"
            )
        return raw

    return Kind("name", convert)


def one_of(*words: str) -> Kind:
    """One of a few words."""
    wanted = " or ".join(words)

    def convert(raw: Scalar) -> str:
        if raw not in words:
            raise InvalidValue(f"{shown(raw)} is none of them; write {wanted}")
        return str(raw)

    return Kind(wanted, convert)


def whole_number(smallest: int, largest: int) -> Kind:
    wanted = f"a whole number from {smallest} to {largest}"

    def convert(raw: Scalar) -> int:
        if isinstance(raw, bool) or not isinstance(raw, int):
            raise InvalidValue(f"{shown(raw)} is not a whole number; write {wanted}, unquoted")
        if not smallest <= raw <= largest:
            raise InvalidValue(f"{raw} is out of bounds; write {wanted}")
        return raw

    return Kind(f"whole number, {smallest} to {largest}", convert)


def duration(shortest: str, longest: str) -> Kind:
    """Go-style text in the file, float seconds in the program."""
    smallest, largest = parse_duration(shortest), parse_duration(longest)

    def convert(raw: Scalar) -> float:
        if not isinstance(raw, str):
            raise InvalidValue(
                f'{shown(raw)} is not a duration; write text with a unit, such as "500ms"'
            )
        seconds = parse_duration(_text(raw, "a duration"))
        if not smallest <= seconds <= largest:
            raise InvalidValue(
                f'{shown(raw)} is out of bounds; write a duration from "{shortest}" to "{longest}"'
            )
        return seconds

    return Kind(f"duration, {shortest} to {longest}", convert)


def size(smallest: str, largest: str) -> Kind:
    """Text with a unit in the file, bytes in the program."""
    least_bytes, most_bytes = parse_size(smallest), parse_size(largest)

    def convert(raw: Scalar) -> int:
        if not isinstance(raw, str):
            raise InvalidValue(
                f'{shown(raw)} is not a size; write text with a unit, such as "64MiB"'
            )
        size_bytes = parse_size(_text(raw, "a size"))
        if not least_bytes <= size_bytes <= most_bytes:
            raise InvalidValue(
                f'{shown(raw)} is out of bounds; write a size from "{smallest}" to "{largest}"'
            )
        return size_bytes

    return Kind(f"size, {smallest} to {largest}", convert)


_SETTING = "nefia setting"


@frozen
class Setting:
    """One key. `default` is as it would stand in the file; None where the key must be given."""

    kind: AnyKind
    default: Scalar | None
    doc: str


def described(kind: AnyKind, default: Scalar | None, doc: str) -> dict[str, object]:
    """The metadata of a field that the reader cannot fill by itself."""
    return {_SETTING: Setting(kind, default, doc)}


def setting(kind: Kind, default: Scalar, doc: str) -> Any:
    """A field of one value that has the same default in the file and in the program."""
    return field(default=kind.convert(default), metadata=described(kind, default, doc))


def variant(word: str, doc: str) -> Any:
    """The field that names the class in the file, so that it can have no other value."""
    return field(default=word, metadata=described(one_of(word), None, doc))


def settings_of(section: type) -> dict[str, Setting]:
    """The keys of a section, in order."""
    return {
        attribute.name: attribute.metadata[_SETTING]
        for attribute in fields(section)
        if _SETTING in attribute.metadata
    }


def all_settings(section: type, prefix: str = "") -> Iterator[tuple[str, Setting]]:
    """Every key within a section, under its full name; `[]` stands for each item of a list."""
    for name, each in settings_of(section).items():
        yield prefix + name, each
        match each.kind:
            case Section(of):
                yield from all_settings(of, f"{prefix}{name}.")
            case Items(of):
                yield from all_settings(of, f"{prefix}{name}[].")
            case Variants(by, classes):
                for word, of in classes.items():
                    yield from all_settings(of, f"{prefix}{name}[{by}: {word}].")


def values_of(section: object, prefix: str = "") -> Iterator[tuple[str, object]]:
    """Every value within a section, under its full name, as mistakes and warnings name it."""
    for name in settings_of(type(section)):
        value, key = getattr(section, name), prefix + name
        items = value if isinstance(value, tuple) else ()
        if _is_section(value):
            yield from values_of(value, f"{key}.")
        elif items and all(map(_is_section, items)):
            for number, item in enumerate(items):
                yield from values_of(item, f"{key}[{number}].")
        else:
            yield key, value


def _is_section(value: object) -> bool:
    return has(type(value)) and bool(settings_of(type(value)))
