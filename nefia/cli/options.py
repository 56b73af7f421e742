"""Options and arguments that several commands share."""

import functools
import json
import math
import os
import sys
from collections.abc import Callable
from typing import Any, NoReturn, cast

import click

from nefia.api.sockets import MAX_LINE_BYTES
from nefia.api.values import Duration, Json
from nefia.base.encodings import TYPOGRAPHIC_QUOTES, NotText, decode_text, invisible_character
from nefia.base.errors import InvalidArgument, NoLeader, TooLarge
from nefia.cli.framework import Setup, remember, remember_form
from nefia.cli.output import next_step
from nefia.client.admin_client import new_request_id

MAX_SHOWN_DIGITS = 40
MAX_INPUT_BYTES = 8 * MAX_LINE_BYTES
"""The most JSON that is read from stdin. Indentation and UTF-16 make it larger than the request."""


def api_duration(
    context: click.Context, parameter: click.Parameter, value: str | None
) -> Duration | None:
    """An option callback that parses a Go-style duration."""
    if value is None:
        return None
    try:
        return Duration(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def duration(context: click.Context, parameter: click.Parameter, value: str | None) -> float | None:
    """Like `api_duration`, but return seconds."""
    parsed = api_duration(context, parameter, value)
    return None if parsed is None else parsed.ms / 1000


def _finite(digits: str) -> float:
    number = float(digits)
    if math.isinf(number):
        raise ValueError(f"{digits[:MAX_SHOWN_DIGITS]} is too large for a number")
    return number


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not a JSON number")


def json_value(context: click.Context, parameter: click.Parameter, text: str | None) -> Json | None:
    """An option callback that parses JSON text, or reads it from stdin for `-`."""
    if text is None:
        return None
    name = str(parameter.name)
    content = sys.stdin.buffer.read(MAX_INPUT_BYTES + 1) if text == "-" else os.fsencode(text)
    if len(content) <= MAX_INPUT_BYTES:
        try:
            parsed = parse_json(name, decode_text(content))
        except NotText as error:
            hint = "convert it, for example with iconv -f WINDOWS-1252 -t UTF-8"
            raise InvalidArgument(f"the {name} {error} (line {error.line})", hint=hint) from None
        if len(content) <= MAX_LINE_BYTES or _compact_size(parsed) <= MAX_LINE_BYTES:
            return parsed
    hint = "split it into several requests"
    raise TooLarge(f"the {name} has more than {MAX_LINE_BYTES} bytes", hint=hint)


def _compact_size(parsed: Json) -> int:
    text = json.dumps(json.loads(parsed.text), ensure_ascii=False, separators=(",", ":"))
    return len(text.encode(errors="replace"))


def parse_json(name: str, text: str) -> Json:
    """Parse `text`. Raises InvalidArgument, whose message calls the value `name`."""
    try:
        return Json.of(json.loads(text, parse_float=_finite, parse_constant=_refuse))
    except (ValueError, RecursionError) as error:
        hint = _json_hint(error) if isinstance(error, json.JSONDecodeError) else ""
        raise InvalidArgument(f"the {name} is not JSON: {error}", hint=hint) from None


def _json_hint(error: json.JSONDecodeError) -> str:
    """Guess from the text at the error's position how it came to be invalid."""
    before = error.doc[: error.pos]
    rest = error.doc[error.pos :]
    if not error.doc.strip():
        return "it is empty"
    if stray := invisible_character(rest[:1].strip("\r\n")):
        return f"remove {stray} at that position"
    if rest.startswith((*TYPOGRAPHIC_QUOTES, "'")):
        return 'use plain double quotes (") for strings'
    if error.msg == "Extra data" and before.endswith("\n"):
        return "it has several values; to put them into one list, use jq --slurp ."
    if error.doc.startswith("@"):
        return "to read a file, pass - and redirect stdin: - < FILE"
    if "\n" in error.doc.strip():
        return ""
    return "a string needs its own quotes inside the shell's: '\"text\"'"


timeout_option = click.option(
    "--timeout",
    metavar="DURATION",
    callback=lambda context, option, text: remember(
        context, option, duration(context, option, text)
    ),
    expose_value=False,
    help="How long to wait for the daemon's answer, such as 10s.",
)

streaming = click.option(
    "-o",
    "--output",
    type=click.Choice(["table", "json"]),
    default="table",
    help="Print each event as a line of text or of JSON.",
    callback=remember_form,
    expose_value=False,
)
"""`-o` for a command that runs until it is stopped."""

yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
if_needed_option = click.option(
    "--if-needed", is_flag=True, help="If this is done already, succeed and change nothing."
)

# A follower forwards every write by itself, except membership changes, which need this flag.
forward_option = click.option(
    "--forward", is_flag=True, hidden=True, expose_value=False, callback=remember
)


reading = timeout_option


def reading_state[F: Callable[..., Any]](function: F) -> F:
    """Add the options of a read of the replicated state."""
    local = click.option(
        "--local",
        "consistency",
        flag_value="local",
        help="Read this node's copy, which may be stale, without asking the leader.",
        callback=remember,
        expose_value=False,
    )

    @functools.wraps(function)
    def offering_local(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except NoLeader as error:
            if click.get_current_context().ensure_object(Setup).consistency != "local":
                error.hint = f"{next_step(error)}. To read this node's own copy, add --local"
            raise

    return cast(F, timeout_option(local(offering_local)))


def changing[F: Callable[..., Any]](function: F) -> F:
    """Add the options of a write."""
    request_id = click.option(
        "--request-id",
        metavar="ID",
        help="The id of an earlier attempt whose outcome is unknown. The change is then "
        "applied only once.",
        callback=lambda context, option, text: remember(context, option, text or new_request_id()),
        expose_value=False,
    )
    return request_id(timeout_option(function))


def argument_or_option[F: Callable[..., Any]](
    name: str,
    meaning: str,
    *,
    key: str | None = None,
    kind: type[str | int] = str,
    complete: Any = None,
) -> Callable[[F], F]:
    """Add a value that is given either as an argument or as `--name`.

    The function receives it as `key`, or by default as `name`. `complete` is a callback from
    `nefia.cli.completion`.
    """
    positional = f"{name}_argument"

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def checked(*args: Any, **kwargs: Any) -> Any:
            given = [kwargs.pop(positional), kwargs.pop(name)]
            values = [value for value in given if value is not None]
            if len(values) != 1:
                once = " once" if values else ""
                raise click.UsageError(f"Give the {name}{once}: as an argument or with --{name}.")
            return function(*args, **kwargs, **{key or name: values[0]})

        both: dict[str, Any] = {"metavar": name.upper(), "type": kind, "shell_complete": complete}
        argument = click.argument(positional, required=False, **both)
        option = click.option(f"--{name}", name, help=meaning, **both)
        return cast(F, argument(option(checked)))

    return decorate
