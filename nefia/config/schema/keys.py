"""The types of values in nefia.yaml, and the way in which a class declares its keys.

A `Kind` converts a YAML scalar into a Python value. Types are strict: `500` is not a duration and
`yes` is not true. A section is a frozen class, and metadata on its fields makes them keys.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, TypeAlias
lazy from ipaddress import IPv4Address

from attrs import field, fields, frozen, has

from nefia.base.encodings import TYPOGRAPHIC_QUOTES, invisible_character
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

_VARIABLE = re.compile(r"(?:^|/)\$[A-Z{]")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,31}")


@frozen
class Unusual:
    """A YAML scalar that no key accepts, such as a float, a date, a hex number or a custom tag."""

    text: str


Scalar: TypeAlias = str | int | bool | Unusual


@frozen
class Kind:
    """A type of scalar value."""

    description: str
    convert: Callable[[Scalar], object]
    """Raises ValueError with a message that says what is wrong and what to write instead."""
    is_free_text: bool = False
    """True if the value is a message, in which typographic quotes may be intended."""
    from_digits: Callable[[str], object] | None = None
    """Replaces `convert` for unquoted digits such as 03, which may be text or a number."""
    is_secret: bool = False
    """True if no error may quote the value, since errors go to the journal and into status."""
    most: int = 1
    """Above 1, the value may also be a list of up to this many. Several become a tuple."""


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
    """A list of at most `limit` mappings, in each of which the key `by` selects the class."""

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
    """A mapping of at most `limit` user-chosen names to values of the kind `of`.

    It becomes a tuple of pairs, in the order of the file.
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
    """Format `raw` for a message as it appears in the file. Long text is truncated."""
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
    if stray := invisible_character(raw):
        raise InvalidValue(f"{shown(raw)} has {stray}; retype the value")
    return raw


def _secret(raw: Scalar) -> str:
    if not isinstance(raw, str):
        raise InvalidValue("the value is not text; write it in quotes")
    if stray := invisible_character(raw):
        raise InvalidValue(f"the value has {stray}; retype it")
    return raw


def _boolean(raw: Scalar) -> bool:
    if not isinstance(raw, bool):
        raise InvalidValue(f"{shown(raw)} is neither true nor false; write true or false, unquoted")
    return raw


def _path(raw: Scalar) -> Path:
    text = _text(raw, "a path")
    if text.startswith("~"):
        raise InvalidValue(f'{shown(text)} begins with "~"; write the path in full')
    if text.startswith(TYPOGRAPHIC_QUOTES):
        raise InvalidValue(f'{shown(text)} is in typographic quotes; use plain ones (")')
    if _VARIABLE.search(text):
        raise InvalidValue(f"{shown(text)} has a variable, which is not expanded; write it in full")
    return Path(text)


def _dialable(raw: Scalar) -> str:
    text = _text(raw, "host:port")
    host, _ = parse_address(text)
    if _is_unspecified(host):
        raise InvalidValue(
            f"{shown(text)} is a wildcard address, to which nobody can connect; write the address "
            "at which the other nodes reach this one"
        )
    return text


def _bindable(raw: Scalar) -> str:
    text = _text(raw, "host:port")
    parse_address(text)
    return text


BOOLEAN = Kind("true or false", _boolean)
TEXT = Kind("text", lambda raw: _text(raw, "a name"))
SECRET = Kind("text", _secret, is_secret=True)
PATH = Kind("path", _path)
NODE_ID = Kind("node id", lambda raw: parse_node_id(_text(raw, "a node id")))
BIND_ADDRESS = Kind("address", _bindable)
DIAL_ADDRESS = Kind("address", _dialable)


def optional(kind: Kind, *, absent: object) -> Kind:
    """Return a kind that also accepts the empty string, and converts it to `absent`."""
    return Kind(kind.description, lambda raw: absent if raw == "" else kind.convert(raw))


def name_of(what: str) -> Kind:
    """Return the kind for the name of `what`, such as "a service"."""

    def convert(raw: Scalar) -> str:
        if not isinstance(raw, str) or not _NAME.fullmatch(raw):
            raise InvalidValue(
                f"{shown(raw)} is not {what}'s name; write 1 to 32 letters, digits, dots, hyphens "
                "and underscores that begin with a letter or digit"
            )
        return raw

    return Kind("name", convert)


def one_of(*words: str) -> Kind:
    """Return the kind that accepts exactly these words."""
    wanted = " or ".join(words)

    def convert(raw: Scalar) -> str:
        if raw not in words:
            raise InvalidValue(f"{shown(raw)} is not allowed here; write {wanted}")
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
    """Return the kind that converts Go-style text, such as "500ms", to seconds."""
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
    """Return the kind that converts text with a unit, such as "64MiB", to bytes."""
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
    """The definition of one key."""

    kind: AnyKind
    default: Scalar | None
    """The default as it would be written in the file, or None if the key is required."""
    doc: str
    """The description for the configuration reference, in Markdown."""


def described(kind: AnyKind, default: Scalar | None, doc: str) -> dict[str, object]:
    """Return the metadata that makes a field a key. Simple fields use `setting` instead."""
    return {_SETTING: Setting(kind, default, doc)}


def setting(kind: Kind, default: Scalar, doc: str) -> Any:
    """Declare a scalar key, whose default is converted like a value from the file."""
    return field(default=kind.convert(default), metadata=described(kind, default, doc))


def variant(word: str, doc: str) -> Any:
    """Declare the key that selects this class among `Variants`. Its only value is `word`."""
    return field(default=word, metadata=described(one_of(word), None, doc))


def settings_of(section: type) -> dict[str, Setting]:
    """Return the keys of a section, in order."""
    return {
        attribute.name: attribute.metadata[_SETTING]
        for attribute in fields(section)
        if _SETTING in attribute.metadata
    }


def all_settings(section: type, prefix: str = "") -> Iterator[tuple[str, Setting]]:
    """Yield every key below a section by its full name, in which `[]` stands for any list item."""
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
    """Yield every value below a section by its full name, as errors and warnings write it."""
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
