"""The types of the admin API's parameters: how JSON values are checked and converted.

Limits on the state, such as the length of a host name, are checked by `nefia.state`.

There are two ways from a JSON object to values, with the same results. A `Decoding` lets msgspec
fill in a class in one step, which handles nearly all requests but may reject a valid one.
`Shape.check` checks one parameter after the other, and says what is wrong.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Iterable
from difflib import get_close_matches
from enum import Enum
from functools import lru_cache
from math import ceil
from types import SimpleNamespace
from typing import Annotated, Any, Literal, TypeAlias

import msgspec
from attrs import Factory, field, frozen
from msgspec import Meta, Struct, defstruct
from msgspec.structs import asdict, astuple

from nefia.base.errors import InvalidArgument
from nefia.base.text import format_duration, parse_duration
from nefia.state.commands import OWN_QUEUE_PREFIX

MAX_NESTING = 200
"""The deepest nesting of arrays and objects in a request, far below Python's recursion limit."""

MAX_CONTAINERS = 50_000
"""The most arrays and objects in a request. Each blocks the event loop for a microsecond."""

LEVELS_ABOVE_JSON = 3
"""The levels above a payload: the request, its list of tasks, and the task."""

MAX_SHOWN_CHARACTERS = 60
"""How much of a wrong value or unknown name an error message repeats."""

MAX_REQUEST_ID_CHARACTERS = 128
DURATION_LABEL = "duration"

INTEGER_RANGE = range(-(2**63), 2**63)
"""The integers that MessagePack can hold."""


def _plain(value: msgspec.Raw | msgspec.Struct) -> Any:
    return json.loads(bytes(value)) if isinstance(value, msgspec.Raw) else asdict(value)


_encoder = msgspec.json.Encoder()
_encode = _encoder.encode
_careful_encoder = json.JSONEncoder(
    ensure_ascii=False,
    allow_nan=False,
    check_circular=False,
    separators=(",", ":"),
    default=_plain,
)


def json_bytes(value: Any) -> bytes:
    """Encode compact JSON in UTF-8. `value` may contain msgspec's structs and `Raw` JSON.

    Lone surrogates are escaped, since UTF-8 cannot encode them. `value` must not contain infinities
    or NaN.
    """
    try:
        return _encode(value)
    except UnicodeEncodeError:
        return _careful_encoder.encode(value).encode("utf-8", "backslashreplace")


json_lines: Callable[[Iterable[Any]], bytes] = _encoder.encode_lines
"""Encodes values as lines of JSON. Raises UnicodeEncodeError for a lone surrogate."""


def shown(value: Any) -> str:
    """Return `value` as shortened JSON, for an error message."""
    text = json.dumps(value)
    if len(text) <= MAX_SHOWN_CHARACTERS:
        return text
    return text[: MAX_SHOWN_CHARACTERS - 3] + "..."


def nearest(name: str, known: Iterable[str]) -> str:
    """Return a hint with the known word that is closest to `name`, or with all of them."""
    known = sorted(known)
    if matches := get_close_matches(name[:MAX_SHOWN_CHARACTERS], known, n=1):
        return f'did you mean "{matches[0]}"?'
    return f"known are {', '.join(known)}" if known else "it takes none"


def brackets(text: bytes) -> int:
    """Count the opening brackets. This upper bound on the nesting is 100 times faster to get."""
    return text.count(b"{") + text.count(b"[")


Check: TypeAlias = Callable[[str, Any], Any]
"""Takes a parameter's name and value, and returns the converted value or raises InvalidArgument."""


@frozen
class ParameterKind:
    """The type of a parameter. `label` is its name in the reference, and `check` converts a value.

    `decoded` is the type that msgspec can check by itself. `finish` does the rest of `check` for a
    value of that type, and is None if nothing is left to do.
    """

    label: str
    check: Check
    decoded: Any = Any
    finish: Check | None = field(default=Factory(lambda self: self.check, takes_self=True))


def _wrong(name: str, wanted: str, value: Any) -> InvalidArgument:
    return InvalidArgument(f'"{name}" must be {wanted}, not {shown(value)}')


def _any_text(name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise _wrong(name, "a string", value)
    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            raise _wrong(name, "valid Unicode", value) from None
    return value


def _name(name: str, value: Any) -> str:
    if not _any_text(name, value):
        raise _wrong(name, "a string that is not empty", value)
    return str(value)


def _not_own(name: str, queue: str) -> str:
    """Refuse nefia's internal queues. A pushed task would pass for an internal one, and a claimed
    one would never be performed."""
    if queue.startswith(OWN_QUEUE_PREFIX):
        raise InvalidArgument(
            f'"{name}" must not begin with "{OWN_QUEUE_PREFIX}": such queues are nefia\'s own',
            hint="push to, and claim from, a queue of another name",
        )
    return queue


def _users_queue(name: str, value: Any) -> str:
    return _not_own(name, _any_text(name, value))


def _users_queue_name(name: str, value: Any) -> str:
    return _users_queue(name, value) or _name(name, value)


def _boolean(name: str, value: Any) -> bool:
    if not isinstance(value, bool):
        raise _wrong(name, "true or false", value)
    return value


def _integer(name: str, value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or value not in INTEGER_RANGE:
        raise _wrong(name, "an integer", value)
    return value


def _labels(name: str, value: Any) -> dict[str, str]:
    if not isinstance(value, dict):
        raise _wrong(name, "an object of strings", value)
    for label, text in value.items():
        _any_text(name, label)
        _any_text(f"{name}.{label[:MAX_SHOWN_CHARACTERS]}", text)
    return value


def _json(_: str, value: Any) -> bytes:
    return _copied % json_bytes(value)


def _surely_flat_json(name: str, value: Any) -> bytes:
    """Encode a value whose nesting is unknown. Raises InvalidArgument if it may be too deep."""
    text = _encode(value)
    if isinstance(value, _CONTAINERS) and brackets(text) > MAX_NESTING - LEVELS_ABOVE_JSON:
        raise InvalidArgument(f'"{name}" may have too many levels of arrays and objects')
    return _copied % text


_CONTAINERS = (dict, list)

_copied = b"%b"
"""Copies bytes that are kept for long, since the encoder's buffer is half as large again."""


def _from_to(lowest: int, highest: int) -> Any:
    return Annotated[int, Meta(ge=lowest, le=highest)]


_NOT_EMPTY = Annotated[str, Meta(min_length=1)]

TEXT = ParameterKind("string", _any_text, str, finish=None)
NAME = ParameterKind("string, not empty", _name, _NOT_EMPTY, finish=None)
QUEUE = ParameterKind(NAME.label, _users_queue_name, _NOT_EMPTY, finish=_not_own)
QUEUE_OR_ANY = ParameterKind(TEXT.label, _users_queue, str, finish=_not_own)
BOOLEAN = ParameterKind("boolean", _boolean, bool, finish=None)
INTEGER = ParameterKind(
    "integer", _integer, _from_to(INTEGER_RANGE[0], INTEGER_RANGE[-1]), finish=None
)
LABELS = ParameterKind("object of strings", _labels, dict[str, str], finish=None)
JSON = ParameterKind("any JSON", _json, finish=_surely_flat_json)


def one_of(*choices: str) -> ParameterKind:
    def check(name: str, value: Any) -> str:
        if not isinstance(value, str) or value not in choices:
            raise _wrong(name, f"one of {', '.join(choices)}", value)
        return value

    label = " or ".join(f"`{choice}`" for choice in choices)
    return ParameterKind(label, check, Literal[tuple(map(str, choices))], finish=None)


def whole_number(lowest: int, highest: int) -> ParameterKind:
    def check(name: str, value: Any) -> int:
        number = _integer(name, value)
        if not lowest <= number <= highest:
            raise _wrong(name, f"from {lowest} to {highest}", value)
        return number

    label = f"integer from {lowest} to {highest}"
    return ParameterKind(label, check, _from_to(lowest, highest), finish=None)


def text_up_to(most_characters: int) -> ParameterKind:
    def check(name: str, value: Any) -> str:
        text = _name(name, value)
        if len(text) > most_characters:
            raise _wrong(name, f"at most {most_characters} characters long", value)
        return text

    decoded = Annotated[str, Meta(min_length=1, max_length=most_characters)]
    return ParameterKind(f"string, 1 to {most_characters} characters", check, decoded, finish=None)


@lru_cache(maxsize=1024)
def _milliseconds(text: str) -> int:
    """Parse a duration, or raise ValueError. It is cached, since few distinct values occur."""
    return ceil(round(parse_duration(text) * 1000, 3))


def duration(most_ms: int | None = None) -> ParameterKind:
    """Convert text such as "1m30s" to milliseconds, rounding up so that no wait becomes zero."""

    def check(name: str, value: Any) -> int:
        if not isinstance(value, str):
            raise _wrong(name, 'a duration such as "30s" or "1m30s"', value)
        try:
            milliseconds = _milliseconds(value)
        except ValueError as error:
            raise InvalidArgument(f'"{name}": {error}') from None
        if most_ms is not None and milliseconds > most_ms:
            raise _wrong(name, f"at most {format_duration(most_ms / 1000)}", value)
        return milliseconds

    return ParameterKind(DURATION_LABEL, check, str)


# Sets of parameters.


class Default(Enum):
    """The defaults that are not values: what happens if the parameter is left out."""

    REQUIRED = "an error"
    ABSENT = "nothing: it has no such attribute"


@frozen
class Parameter:
    """One parameter. `kind` converts its value, and `key` is its name in `AdminRequest.params`."""

    name: str
    kind: ParameterKind
    doc: str
    default: Any = Default.REQUIRED
    key: str = field(default=Factory(lambda self: self.name, takes_self=True))


@frozen
class Shape:
    """The parameters that a JSON object may have, indexed for fast checks."""

    parameters: tuple[Parameter, ...]
    known: dict[str, Parameter] = field(init=False)
    required: frozenset[str] = field(init=False)
    defaults: dict[str, Any] = field(init=False)

    @known.default
    def _known(self) -> dict[str, Parameter]:
        return {parameter.name: parameter for parameter in self.parameters}

    @required.default
    def _required(self) -> frozenset[str]:
        return frozenset(p.name for p in self.parameters if p.default is Default.REQUIRED)

    @defaults.default
    def _defaults(self) -> dict[str, Any]:
        given = [p for p in self.parameters if not isinstance(p.default, Default)]
        return {parameter.key: parameter.default for parameter in given}

    def check(self, raw: dict[str, Any], ignored: Container[str] = ()) -> dict[str, Any]:
        """Return the converted values by key, with defaults. Raises InvalidArgument."""
        params = self.defaults.copy()
        known = self.known
        for name, value in raw.items():
            parameter = known.get(name)
            if parameter is not None:
                params[parameter.key] = parameter.kind.check(name, value)
            elif name not in ignored:
                raise InvalidArgument(f"unknown parameter {shown(name)}", hint=nearest(name, known))
        if not self.required <= raw.keys():
            missing = ", ".join(f'"{name}"' for name in sorted(self.required - raw.keys()))
            raise InvalidArgument(f"missing: {missing}")
        return params


@frozen
class Form:
    """Parameters that are given together. `made(*values)` becomes `AdminRequest.params`."""

    parameters: tuple[Parameter, ...]
    made: Callable[..., Any] = field()

    @made.default
    def _namespace(self) -> Callable[..., Any]:
        """By default the values become the attributes of a plain object."""
        keys = [parameter.key for parameter in self.parameters]
        return lambda *values: SimpleNamespace(**dict(zip(keys, values, strict=True)))

    def fits(self, raw: dict[str, Any]) -> bool:
        """Return whether `raw` has all required parameters."""
        required = [p.name for p in self.parameters if p.default is Default.REQUIRED]
        return raw.keys() >= set(required)

    def of(self, checked: dict[str, Any]) -> Any:
        """Build the `params` from the result of `Shape.check`, which may have further keys."""
        return self.made(*[checked[parameter.key] for parameter in self.parameters])


class Decoding:
    """The fast path for one form: msgspec decodes into the class `kind`, and `make` converts
    that.
    """

    def __init__(
        self,
        form: Form,
        more: tuple[Parameter, ...] = (),
        base: type[Struct] = Struct,
        tag: str | None = None,
    ) -> None:
        """`more` are parameters outside the form. `tag` is the value of `base`'s tag field."""
        parameters = form.parameters + more
        self.kind: type[Struct] = defstruct(
            "Decoded",
            [_field(parameter) for parameter in parameters],
            bases=(base,),
            tag=tag,
            rename={parameter.key: parameter.name for parameter in parameters},
            kw_only=True,
            forbid_unknown_fields=True,
            gc=False,
        )
        self._made = form.made
        first = len(base.__struct_fields__)
        self._own_fields = slice(first, first + len(form.parameters))
        self._unfinished = [
            (place, parameter.name, parameter.kind.finish, parameter.default)
            for place, parameter in enumerate(form.parameters)
            if parameter.kind.finish
        ]

    def make(self, decoded: Any) -> Any:
        """Run the checks that a type cannot express, and build the `params`. Raises
        InvalidArgument."""
        values = [*astuple(decoded)[self._own_fields]]
        for place, name, finish, default in self._unfinished:
            if values[place] is not default:
                values[place] = finish(name, values[place])
        return self._made(*values)


def _field(parameter: Parameter) -> tuple[str, Any] | tuple[str, Any, Any]:
    assert parameter.default is not Default.ABSENT, "an absent parameter belongs to another form"
    if parameter.default is Default.REQUIRED:
        return parameter.key, parameter.kind.decoded
    return parameter.key, parameter.kind.decoded, parameter.default
