"""Options and arguments that several commands share."""

from __future__ import annotations

import functools
import json
import math
import os
import sys
from collections.abc import Callable
from typing import Any, NoReturn, TypeVar, cast

import click

from nefia.admin import MAX_LINE_BYTES
from nefia.base.encodings import NotText, decode_text
from nefia.base.errors import (
    InvalidArgument,
    TooLarge,
)
from nefia.base.text import parse_duration
from nefia.cli import output
from nefia.cli.framework import (
    Json,
    Setup,
)

F = TypeVar("F", bound=Callable[..., Any])
MAX_SHOWN_DIGITS = 40


def _remember_forward(context: click.Context, parameter: click.Parameter, value: bool) -> None:
    context.ensure_object(Setup).forward = value


def duration(context: click.Context, parameter: click.Parameter, value: str | None) -> float | None:
    """A callback for an option of Go-style text: seconds."""
    if value is None:
        return None
    try:
        return parse_duration(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _finite(digits: str) -> float:
    number = float(digits)
    if math.isinf(number):
        raise ValueError(f"{digits[:MAX_SHOWN_DIGITS]} is more than a number can be")
    return number


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not a JSON number")


def json_value(context: click.Context, parameter: click.Parameter, text: str | None) -> Json | None:
    """A callback: the value of a JSON text, or of stdin for `-`."""
    if text is None:
        return None
    name = str(parameter.name)
    # The daemon takes no more, and an endless pipe must not fill the memory.
    content = sys.stdin.buffer.read(MAX_LINE_BYTES + 1) if text == "-" else os.fsencode(text)
    if len(content) > MAX_LINE_BYTES:
        hint = "split it into several requests"
        raise TooLarge(f"the {name} has more than {MAX_LINE_BYTES} bytes", hint=hint)
    try:
        return parse_json(name, decode_text(content))
    except NotText as error:
        hint = "convert it, as with iconv -f WINDOWS-1252 -t UTF-8"
        raise InvalidArgument(f"the {name} {error} (line {error.line})", hint=hint) from None


def parse_json(name: str, text: str) -> Json:
    """Raises InvalidArgument, which calls it `name`."""
    try:
        return Json(json.loads(text, parse_float=_finite, parse_constant=_refuse))
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(
            f"the {name} is not JSON: {error}",
            hint="text needs quotes of its own within the shell's: '\"text\"'",
        ) from None


timeout_option = click.option(
    "--timeout",
    metavar="DURATION",
    callback=duration,
    help="How long to wait for the daemon's answer.",
)

output_option = click.option(
    "-o",
    "--output",
    "form",
    type=click.Choice(output.FORMATS),
    default="table",
    help="How to print the answer.",
)

# A follower passes every change on by itself, except for a change of members, which needs this
# flag. The other commands accept it for the scripts that give it.
forward_option = click.option(
    "--forward", is_flag=True, hidden=True, expose_value=False, callback=_remember_forward
)


def reading(function: F) -> F:
    """Options of a command that reads: `form`, `timeout`."""
    return output_option(timeout_option(function))


def reading_state(function: F) -> F:
    """Options of a command that reads the shared state: `form`, `timeout`, `consistency`."""
    local = click.option(
        "--local",
        "consistency",
        flag_value="local",
        help="Read what this node has applied, without asking the leader.",
    )
    return reading(local(function))


def changing(function: F) -> F:
    """Options of a command that changes something: `request_id`, `timeout`."""
    request_id = click.option(
        "--request-id", metavar="ID", help="Repeat a change whose outcome is not known."
    )
    return forward_option(request_id(timeout_option(function)))


def changing_state(function: F) -> F:
    """Those of `changing`, and `form`."""
    return output_option(changing(function))


def argument_or_option(
    name: str,
    meaning: str,
    *,
    key: str | None = None,
    kind: type[str | int] = str,
    complete: Any = None,
) -> Callable[[F], F]:
    """A value that may be given as an argument or as `--name`, but in one way only.

    The function gets it as `key`, by default as `name`. `complete`: see `nefia.cli.completion`.
    """
    positional = f"{name}_argument"

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def checked(*args: Any, **kwargs: Any) -> Any:
            given = [kwargs.pop(positional), kwargs.pop(name)]
            values = [value for value in given if value is not None]
            if len(values) != 1:
                raise click.UsageError(f"Give the {name} once: as an argument or with --{name}.")
            return function(*args, **kwargs, **{key or name: values[0]})

        both: dict[str, Any] = {"metavar": name.upper(), "type": kind, "shell_complete": complete}
        argument = click.argument(positional, required=False, **both)
        option = click.option(f"--{name}", name, help=meaning, **both)
        return cast(F, argument(option(checked)))

    return decorate
