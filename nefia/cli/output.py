"""What commands print: tables, details, JSON and YAML to stdout, everything else to stderr."""

from __future__ import annotations

import json
import os
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, TextIO

from nefia.base.errors import Changed, NefiaError

FORMATS = ("table", "wide", "json", "yaml")
LEGIBLE_WIDTH = 60
"""Where a table cuts long values; `-o json` has them whole."""
FRAMES = "|/-\\"
FRAME_SECONDS = 0.2
FRAMES_PER_LOOK = 5
PATIENCE_SECONDS = 5.0
"""Of a `Spinner`; the last is for a look that is under way when the work is done."""

_COLOURS = {
    "Leader": "32",
    "Candidate": "33",
    "Unreachable": "31",
    "Removed": "31",
    "dead": "31",
}
_CHANGED: dict[Changed, str] = {
    False: "Nothing was changed.",
    True: "The change was made.",
    "unknown": "Whether it was done is not known.",
}

_NEXT_STEPS = {
    "not_leader": (
        "run the command there",
        "make the call on the leader's machine",
    ),
    "no_daemon": (
        "see `systemctl status nefia`; or start it with `nefia daemon`, or name its directory "
        "with --state-dir",
        "start it there with `nefia daemon`; is it the right state directory?",
    ),
    "no_leader": (
        "try again in a few seconds, and see `nefia cluster why`",
        "wait a few seconds; then look at the members for who cannot be reached",
    ),
    "no_quorum": (
        "see `nefia cluster why` for who cannot be reached",
        "look at the members for who cannot be reached, and bring them back",
    ),
    "peer_unreachable": (
        "see that the node's daemon runs, and that the address and the firewall are right",
        "see that the node's daemon runs and that its address is right",
    ),
    "overloaded": ("try again later", "wait a moment, then repeat it"),
    "not_initialized": (
        "",
        "look at this node's status: its hint says how it comes to a cluster",
    ),
    "already_initialized": ("", "nothing has to be done; look at the status"),
    "change_in_progress": ("", "wait until the other change has ended, then repeat it"),
    "not_member": ("", "look at the members for the right id"),
    "shutting_down": ("", "ask another node, or wait until the daemon runs again"),
    "timeout": ("", "look at the members before repeating it: it may have happened"),
}
"""By the code of an error: what to do next at a shell, and with the tools that an agent has."""


def next_step(error: NefiaError, *, for_agents: bool = False) -> str:
    """What the error itself says, else what the table does; "" where nothing helps.

    Errors speak to somebody at a shell, so for agents the table comes first.
    """
    at_a_shell, with_tools = _NEXT_STEPS.get(error.code, ("", ""))
    if not for_agents:
        return error.hint or at_a_shell
    if error.code == "timeout" and error.changed is False:
        with_tools = ""  # it was only a question
    return (with_tools or error.hint).replace("--force", "force=true")


def show_error(error: NefiaError) -> None:
    """On stderr: the code, what happened, whether anything was changed, what to do next."""
    mistakes = error.details.get("mistakes")
    what = "\n  " + error.message.replace("\n", "\n  ") if mistakes else _sentence(error.message)
    note(f"{_coloured('error:', '31', sys.stderr)} {error.code}: {what}")
    request_id = error.details.get("request_id")
    if error.changed == "unknown" and request_id:
        step = f"to repeat it safely, add --request-id {request_id}"
    else:
        step = next_step(error)
    changed = _CHANGED.get(error.changed, _CHANGED["unknown"])
    note(f"{changed} {_sentence(step, capital=True)}".rstrip())


def note(text: str) -> None:
    """One line or more on stderr, behind what was printed, should both go to one pipe."""
    with suppress(OSError):  # nobody reads stdout any more: that may be what is to be said
        sys.stdout.flush()
    _write(text + "\n", sys.stderr)


def line(text: str) -> None:
    _write(text + "\n", sys.stdout)


def show_json(value: object) -> None:
    line(to_json(value, indent=2))


def show_yaml(value: object) -> None:
    from ruamel.yaml import YAML

    yaml = YAML()
    yaml.default_flow_style = False
    yaml.dump(value, sys.stdout)


STRUCTURED: dict[str, Callable[[object], None]] = {"json": show_json, "yaml": show_yaml}


def show_fields(fields: Mapping[str, object], narrowest: int = 0) -> None:
    """One `Label:  value` a line, values in one column."""
    width = max([narrowest, *(len(label) + 3 for label in fields)])
    for label, value in fields.items():
        line(f"{label + ':':<{width}}{_painted(label, cell(value), 0)}".rstrip())


def show_table(
    headers: Sequence[str], rows: Iterable[Sequence[object]], narrowest: Sequence[int] = ()
) -> None:
    """Columns of at least the widths `narrowest`, wider for longer values, one space between."""
    cells = [[cell(value) for value in row] for row in rows]
    widths = [0] * len(headers)
    for row in (headers, *cells):
        widths = [max(width, len(text)) for width, text in zip(widths, row, strict=True)]
    for column, least in enumerate(narrowest):
        widths[column] = max(widths[column], least)
    for row in (list(headers), *cells):
        padded = zip(headers, row, widths, strict=True)
        line(" ".join(_painted(*column) for column in padded).rstrip())


def _painted(header: str, text: str, width: int) -> str:
    colour = _COLOURS.get(text) if header.lower() == "state" else None
    return _coloured(f"{text:<{width}}", colour, sys.stdout)


def show_objects(rows: Iterable[Mapping[str, object]], keys: Sequence[str]) -> None:
    """A table of JSON objects; what is empty or missing is `-`, what is long is cut."""
    headers = [header_of(key) for key in keys]
    show_table(headers, ([shortened(row.get(key)) for key in keys] for row in rows))


def to_json(value: object, indent: int | None = None) -> str:
    """JSON, escaped only where stdout could not take it as it is."""
    text = json.dumps(value, indent=indent, ensure_ascii=False)
    try:
        text.encode(sys.stdout.encoding or "ascii")
    except UnicodeEncodeError:
        return json.dumps(value, indent=indent)
    return text


def show_changed(result: Mapping[str, Any], form: str, summary: str) -> None:
    """The answer of a change: whole, or as `summary` for people and shell scripts."""
    if form in STRUCTURED:
        STRUCTURED[form](result)
    else:
        line(summary)


def cell(value: object) -> str:
    """A JSON value for people: `-` for null, true and false, text as it is, JSON for the rest."""
    match value:
        case None:
            return "-"
        case bool():
            return "true" if value else "false"
        case str():
            return value if value.isprintable() else json.dumps(value)
        case dict() | list():
            return json.dumps(value, ensure_ascii=False)
    return str(value)


def joined(value: object) -> object:
    """Return a list as comma-separated text, and any other value unchanged."""
    return ", ".join(map(str, value)) or "-" if isinstance(value, list) else value


def shortened(value: object) -> str:
    text = cell(None if value == "" else value)
    return text if len(text) <= LEGIBLE_WIDTH else text[: LEGIBLE_WIDTH - 3] + "..."


def header_of(key: str) -> str:
    """`run_at` as `RUN-AT`: one word, so that tools can cut columns."""
    return key.upper().replace("_", "-")


def label_of(key: str) -> str:
    """`leader_id` as `Leader ID`."""
    return " ".join(_ABBREVIATIONS.get(word, word.capitalize()) for word in key.split("_"))


_ABBREVIATIONS = {"id": "ID", "ms": "(ms)"}


def _sentence(text: str, *, capital: bool = False) -> str:
    if capital:
        text = text[:1].upper() + text[1:]
    return text if not text or text[-1] in ".?!" else text + "."


def _coloured(text: str, colour: str | None, stream: TextIO) -> str:
    if colour is None or os.environ.get("NO_COLOR") or not stream.isatty():
        return text
    return f"\x1b[{colour}m{text}\x1b[0m"


def _write(text: str, stream: TextIO) -> None:
    encoding = stream.encoding or "ascii"
    stream.write(text.encode(encoding, "backslashreplace").decode(encoding))


class Spinner:
    """While entered, and if stderr is a terminal: `| what: detail`, the detail looked up anew.

    `look` may raise NefiaError, which only means that there is nothing to say.
    """

    def __init__(self, what: str, look: Callable[[], str]) -> None:
        self._what = what
        self._look = look
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._show, daemon=True)
        self._shown = sys.stderr.isatty()

    def __enter__(self) -> None:
        if self._shown:
            self._thread.start()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._done.set()
        if self._shown:
            self._thread.join(PATIENCE_SECONDS)

    def _show(self) -> None:
        detail = ""
        frame = 0
        while not self._done.wait(FRAME_SECONDS):
            if frame % FRAMES_PER_LOOK == 0:
                try:
                    detail = f": {self._look()}"
                except NefiaError:
                    detail = ""
            sys.stderr.write(f"\r\x1b[K{FRAMES[frame % len(FRAMES)]} {self._what}{detail}")
            sys.stderr.flush()
            frame += 1
        sys.stderr.write("\r\x1b[K")
        sys.stderr.flush()
