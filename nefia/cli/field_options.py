"""Derives an option from the field of a request that it sets.

The field's type says how the option is parsed, and its docstring is the option's help. Reading a
docstring means parsing its module, so that is left until somebody asks for help.
"""

import re
from collections.abc import Callable, Sequence
from functools import cache, cached_property
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import click
from msgspec import structs

from nefia.api.action import Params
from nefia.api.values import Duration, Json
from nefia.cli.options import api_duration, json_value
lazy from nefia.api.docstrings import field_doc
lazy from nefia.api.parameters import parameters_of

_PARSING: dict[object, dict[str, Any]] = {
    bool: {"is_flag": True},
    int: {"type": int},
    Duration: {"metavar": "DURATION", "callback": api_duration},
    Json: {"metavar": "JSON", "callback": json_value},
}


def field_option[F: Callable[..., Any]](
    request: type[Params], name: str, flag: str = "", *, note: str = "", **given: Any
) -> Callable[[F], F]:
    """Declare the option for the field `name`.

    `note` ends the help with what holds only for the command. `given` goes to `click.option`, and
    replaces what is derived.
    """
    field = _fields(request)[name]
    attributes = {"required": field.required, **_parsing(_bare(field.type)), **given}
    flags = flag or _flag(name), name
    return click.option(*flags, cls=FieldOption, request=request, note=note, **attributes)


class FieldOption(click.Option):
    def __init__(
        self, flags: Sequence[str], *, request: type[Params], note: str, **attributes: Any
    ) -> None:
        super().__init__(flags, **attributes)
        self._request = request
        self._note = note
        del self.help  # It would hide the property.

    @cached_property
    def help(self) -> str:  # type: ignore[override]
        """The field's docstring, in which the request's other fields have become their options."""
        fields = parameters_of(self._request)
        text = field_doc(self._request, fields[str(self.name)])
        text = re.sub(r" \(feature level \d+\)", "", text)
        text = re.sub("`(.*?)`", lambda it: _flag(it[1]) if it[1] in fields else it[1], text)
        return f"{text} {self._note}".strip()


@cache
def _fields(request: type[Params]) -> dict[str, structs.FieldInfo]:
    return {each.name: each for each in structs.fields(request)}


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def _bare(kind: Any) -> Any:
    """Return a field's type without its limits, and without the None of an optional field."""
    while get_origin(kind) in (Annotated, Union):
        kind = get_args(kind)[0]
    return kind


def _parsing(kind: Any) -> dict[str, Any]:
    if get_origin(kind) is Literal:
        return {"type": click.Choice(get_args(kind))}
    return _PARSING.get(kind, {})
