"""Lets a released record or command gain a field: `note: Annotated[str, Since(5)] = ""`.

Such a *later field* is left out of the encoding while it has its default, also where its struct is
part of another. So bytes, digests and fingerprints stay those of the older release until the field
is set, and only a value that sets it needs the newer feature level.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple, get_args

from msgspec import NODEFAULT, Struct, msgpack, structs

_pack = msgpack.Encoder().encode


class Since(NamedTuple):
    """Marks a struct's field with the feature level that has added it."""

    level: int


@cache
def later_fields(kind: type[Struct]) -> dict[str, tuple[int, object]]:
    """Return the level and the default of each field that is marked with `Since`, by name."""
    later: dict[str, tuple[int, object]] = {}
    newest = 0
    for field in structs.fields(kind):
        level = next((it.level for it in get_args(field.type) if isinstance(it, Since)), 0)
        if level < newest or (level and field.default is NODEFAULT):
            raise TypeError(f"the new fields of {kind.__name__} must come last and have defaults")
        newest = level
        if level:
            later[field.name] = level, field.default
    return later


@cache
def has_grown(kind: Any) -> bool:
    """Tell whether a value of this type can have a later field, at any depth."""
    if isinstance(kind, type) and issubclass(kind, Struct):
        return bool(later_fields(kind)) or any(has_grown(it.type) for it in structs.fields(kind))
    return any(map(has_grown, get_args(kind)))


def level_of_fields(value: object) -> int:
    """Return the highest level of the later fields that are set, at any depth; 0 if none is."""
    if isinstance(value, tuple):
        return max(map(level_of_fields, value), default=0)
    if not isinstance(value, Struct) or not has_grown(type(value)):
        return 0
    later = later_fields(type(value)).items()
    own = [level for name, (level, default) in later if getattr(value, name) != default]
    return max([*own, level_of_fields(structs.astuple(value))])


def trimmed(value: object) -> object:
    """Return what is encoded for `value`: each struct ends before its unset later fields."""
    if isinstance(value, tuple):
        return [trimmed(item) for item in value]
    if not isinstance(value, Struct) or not has_grown(type(value)):
        return value
    return _trimmer(type(value))(value)


@cache
def _trimmer(kind: type[Struct]) -> Callable[[Any], object]:
    """Return `trimmed` for a class that has grown. It is quick, since each task passes it."""
    config = kind.__struct_config__
    grown = [position for position, it in enumerate(structs.fields(kind)) if has_grown(it.type)]
    defaults = [default for _, default in reversed(later_fields(kind).values())]

    def trim(value: Struct) -> object:
        fields = list(structs.astuple(value))
        for default in defaults:
            if fields[-1] != default:
                break
            del fields[-1]
        for position in grown:
            if position < len(fields):
                fields[position] = trimmed(fields[position])
        if not config.array_like:
            return kind(*fields)
        return fields if config.tag is None else [config.tag, *fields]

    return trim


@cache
def packer(kind: Any) -> Callable[[object], bytes]:
    """Return the function that encodes a `kind`. It trims only if the type has grown."""
    return (lambda value: _pack(trimmed(value))) if has_grown(kind) else _pack
