"""Checks JSON values against the declarations in `nefia.api`, and encodes JSON.

msgspec alone decides whether a value fits its type. Nearly all requests are valid, and it decodes
them in one step, into the class that `wire_type` makes. But its errors are hard to read. So for a
rejected request, `checked` converts one parameter after the other, and words the first mistake, as
in `"limit" must be an integer, not "ten"`.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from difflib import get_close_matches
from functools import cache, lru_cache
from types import NoneType, UnionType
from typing import Annotated, Any, TypeAlias, Union, get_args, get_origin

import msgspec
from msgspec import Meta, defstruct, inspect
from msgspec.structs import fields

from nefia.api.action import Params, Request
from nefia.api.values import Duration, Json
from nefia.base.errors import InvalidArgument

MAX_NESTING = 200
"""The deepest nesting of arrays and objects in a request, far below Python's recursion limit."""

MAX_CONTAINERS = 50_000
"""The most arrays and objects in a request. Each blocks the event loop for a microsecond."""

LEVELS_ABOVE_JSON = 3
"""The levels above a payload: the request, its list of tasks, and the task."""

MAX_SHOWN_CHARACTERS = 60
"""How much of a wrong value or unknown name an error message repeats."""

MAX_SEQ_CHARACTERS = 256


def _plain(value: msgspec.Raw | msgspec.Struct) -> Any:
    if isinstance(value, msgspec.Raw):
        return json.loads(bytes(value))
    return msgspec.to_builtins(value, enc_hook=_plain)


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


WireSeq: TypeAlias = int | float | Annotated[str, Meta(max_length=MAX_SEQ_CHARACTERS)] | None


@cache
def wire_type(declared: type[Request[Any]]) -> type[Request[Any]]:
    """Return the subclass that a whole line decodes into: with `action`, `seq` and the options."""
    # A parameter of the type `X | None` may be left out, but must not be null. So it becomes `X`.
    optional = [
        (each.name, get_args(each.type)[0], None)
        for each in fields(declared)
        if get_origin(each.type) in (Union, UnionType) and get_args(each.type)[1] is NoneType
    ]
    options = [(each.name, each.type, each.default) for each in fields(declared.options)]
    return defstruct(  # type: ignore[return-value]
        declared.__name__,
        [*optional, *options, ("seq", WireSeq, None)],
        bases=(declared,),
        tag_field="action",
        tag=declared.action,
    )


def decode_custom(kind: type, value: Any) -> Json | Duration:
    """Act as msgspec's `dec_hook`. It rejects JSON that may be nested too deeply."""
    if kind is Duration:
        return _duration(value)
    text = _encode(value)
    if isinstance(value, _CONTAINERS) and brackets(text) > MAX_NESTING - LEVELS_ABOVE_JSON:
        raise ValueError("it may have too many levels of arrays and objects")
    return Json(_COPY_FORMAT % text)


@lru_cache(maxsize=1024)
def _duration(text: str) -> Duration:
    """Parse a duration. It is cached, since few distinct values occur."""
    if not isinstance(text, str):
        raise TypeError("a duration must be a string")
    return Duration(text)


_CONTAINERS = (dict, list)

_COPY_FORMAT = b"%b"
"""`_COPY_FORMAT % data` copies `data` at its exact size. The encoder's result takes up to half as
much memory again, which matters for a payload that stays in the state."""


@cache
def parameters_of(kind: type[Params]) -> dict[str, inspect.Field]:
    """Return the parameters by name. For a `wire_type`, `seq` is not among them."""
    info = inspect.type_info(kind)
    assert isinstance(info, inspect.StructType), kind
    return {each.name: each for each in info.fields if each.name != "seq"}


@cache
def _types_of(kind: type[Params]) -> dict[str, Any]:
    return {each.name: each.type for each in fields(kind)}


def checked[P: Params](kind: type[P], raw: Mapping[str, object]) -> P:
    """Convert a JSON object, or raise InvalidArgument with the first thing that is wrong."""
    known = parameters_of(kind)
    values = {}
    for name, value in raw.items():
        if name not in known:
            raise InvalidArgument(f"unknown parameter {shown(name)}", hint=nearest(name, known))
        values[name] = _value(name, _types_of(kind)[name], value)
    if missing := sorted(name for name in known.keys() - raw.keys() if known[name].required):
        raise InvalidArgument("missing: " + ", ".join(f'"{name}"' for name in missing))
    return kind(**values).check()


def _value(name: str, declared: Any, value: object) -> Any:
    """Convert one parameter to its `declared` type. Raises InvalidArgument."""
    try:
        converted = msgspec.convert(value, declared, dec_hook=_custom)
        # Encoding rejects lone surrogates. A `Json` may have them, so the hook skips its content.
        msgspec.json.encode(converted, enc_hook=id)
        items = converted if isinstance(converted, list | tuple) else (converted,)
        for each in items:
            if isinstance(each, Params):
                each.check()
    except (msgspec.ValidationError, UnicodeEncodeError, InvalidArgument) as error:
        _check_parts(name, declared, value, error)
        wanted = _wanted(inspect.type_info(declared), value, error)
        raise InvalidArgument(f'"{name}" must be {wanted}, not {shown(value)}') from None
    return converted


def _custom(kind: type, value: Any) -> Json | Duration:
    return Json(_COPY_FORMAT % json_bytes(value)) if kind is Json else _duration(value)


def _check_parts(name: str, declared: Any, value: object, error: Exception) -> None:
    """Raise InvalidArgument if the mistake lies within the value, as in one item of a list."""
    while get_origin(declared) in (Annotated, Union, UnionType):
        declared = get_args(declared)[0]
    if isinstance(value, str) and declared is Duration:
        raise InvalidArgument(f'"{name}": {error}')
    if isinstance(value, list) and get_origin(declared) in (list, tuple):
        places: Iterable[int] = range(len(value))
        if isinstance(error, msgspec.ValidationError):  # It ends with a path such as `$[7].host`.
            places = map(int, re.findall(r"`\$\[(\d+)\][^`]*`$", str(error)))
        for place in places:
            _value(f"{name}[{place}]", get_args(declared)[0], value[place])
    elif isinstance(value, dict) and get_origin(declared) is dict:
        of_values = get_args(declared)[1]
        for label, text in value.items():
            shown_label = _value(name, str, label)[:MAX_SHOWN_CHARACTERS]
            _value(f"{name}.{shown_label}", of_values, text)
    elif isinstance(value, dict) and isinstance(declared, type) and issubclass(declared, Params):
        try:
            checked(declared, value)
        except InvalidArgument as cause:
            raise InvalidArgument(f'in "{name}": {cause.message}', hint=cause.hint) from None


def _wanted(kind: inspect.Type, value: object, error: Exception) -> str:
    """Say what a rejected value must be."""
    match kind:
        case inspect.Metadata(type=inner) | inspect.UnionType(types=(inner, *_)):
            return _wanted(inner, value, error)
        case inspect.LiteralType():
            return _one(kind)
        case inspect.StrType(max_length=most) if isinstance(value, str):
            size = f"at most {most} characters long" if value else "a string that is not empty"
            return "valid Unicode" if isinstance(error, UnicodeEncodeError) else size
        case inspect.IntType() if type(value) is int:
            return f"from {kind.ge} to {kind.le}"
        case inspect.CollectionType(max_length=most) if isinstance(value, list):
            one = _one(kind.item_type) if isinstance(kind.item_type, inspect.LiteralType) else "one"
            return f"a list of at most {most}" if value else f"a list of at least {one}"
    return next(_IN_WORDS[base] for base in type(kind).__mro__ if base in _IN_WORDS)


def _one(kind: inspect.LiteralType) -> str:
    return "one of " + ", ".join(str(each) for each in kind.values if each)


_IN_WORDS: dict[type, str] = {
    inspect.StrType: "a string",
    inspect.IntType: "an integer",
    inspect.BoolType: "true or false",
    inspect.DictType: "an object of strings",
    inspect.CollectionType: "a list",
    inspect.StructType: "an object",
    inspect.CustomType: 'a duration such as "30s" or "1m30s"',
    inspect.Type: "of the type that the reference gives",
}
