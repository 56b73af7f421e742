"""Prints results to stdout as tables, fields, JSON or YAML, and everything else to stderr."""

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
MAX_CELL_WIDTH = 60
"""Tables truncate longer values. `-o json` shows them in full."""
FRAMES = "|/-\\"
FRAME_SECONDS = 0.2
FRAMES_PER_POLL = 5
SPINNER_JOIN_SECONDS = 5.0
"""How long a finished `Spinner` waits for a progress query that is still running."""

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
    "unknown": "The change may or may not have been made.",
}

_NEXT_STEPS = {
    "not_leader": (
        "run the command on the leader",
        "make the call on the leader's machine",
    ),
    "no_daemon": (
        "see `systemctl status nefia`; or start it with `nefia daemon`, or name its directory "
        "with --state-dir",
        "start it with `nefia daemon`, or check the state directory",
    ),
    "no_leader": (
        "try again in a few seconds, and see `nefia cluster why`",
        "wait a few seconds, then list the members to see which are unreachable",
    ),
    "no_quorum": (
        "run `nefia cluster why` to see which members are unreachable",
        "list the members to see which are unreachable, and bring them back",
    ),
    "peer_unreachable": (
        "check that the node's daemon is running, and check the address and the firewall",
        "check that the node's daemon is running and that its address is right",
    ),
    "overloaded": ("try again later", "wait a moment, then repeat it"),
    "not_initialized": (
        "",
        "get this node's status: its hint says how to create or join a cluster",
    ),
    "already_initialized": ("", "nothing needs to be done; check the status"),
    "change_in_progress": ("", "wait until the other change has ended, then repeat it"),
    "not_member": ("", "list the members to find the right id"),
    "shutting_down": ("", "ask another node, or wait until the daemon runs again"),
    "timeout": ("", "list the members before repeating it: it may have happened"),
}
"""The next step for each error code: for a user at a shell, and for an MCP agent."""


def next_step(error: NefiaError, *, for_agents: bool = False) -> str:
    """Return the error's hint, or else the default for its code, or "".

    Hints are written for a user at a shell, so for agents the default comes first.
    """
    at_a_shell, with_tools = _NEXT_STEPS.get(error.code, ("", ""))
    if not for_agents:
        return error.hint or at_a_shell
    if error.code == "timeout" and error.changed is False:
        with_tools = ""  # The request was only a read.
    return (with_tools or error.hint).replace("--force", "force=true")


def show_error(error: NefiaError) -> None:
    """Print the error's code and message, whether anything changed, and the next step."""
    mistakes = error.details.get("mistakes")
    what = "\n  " + error.message.replace("\n", "\n  ") if mistakes else _sentence(error.message)
    note(f"{_coloured('error:', '31', sys.stderr)} {error.code}: {what}")
    request_id = error.details.get("request_id")
    if error.changed == "unknown" and request_id:
        step = f"to repeat it safely, add --request-id {request_id}"
        if error.code == "timeout":
            step += ". See nefia cluster status for the cause"
    else:
        step = next_step(error)
    changed = _CHANGED.get(error.changed, _CHANGED["unknown"])
    note(f"{changed} {_sentence(step, capital=True)}".rstrip())


def note(text: str) -> None:
    """Print to stderr, after any pending output, in case both streams go to one pipe."""
    with suppress(OSError):  # The note may be about a broken stdout.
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
    """Print one `Label:  value` a line, with the values aligned."""
    width = max([narrowest, *(len(label) + 3 for label in fields)])
    for label, value in fields.items():
        line(f"{label + ':':<{width}}{_painted(label, cell(value), 0)}".rstrip())


def show_table(
    headers: Sequence[str], rows: Iterable[Sequence[object]], narrowest: Sequence[int] = ()
) -> None:
    """Print a table whose columns are at least as wide as `narrowest`, and one space apart."""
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
    """Print objects as a table. Empty values appear as `-`, and long ones are truncated."""
    headers = [header_of(key) for key in keys]
    show_table(headers, ([shortened(row.get(key)) for key in keys] for row in rows))


def to_json(value: object, indent: int | None = None) -> str:
    """Return JSON text, with non-ASCII characters escaped only if stdout cannot encode them."""
    text = json.dumps(value, indent=indent, ensure_ascii=False)
    try:
        text.encode(sys.stdout.encoding or "ascii")
    except UnicodeEncodeError:
        return json.dumps(value, indent=indent)
    return text


def show_changed(result: Mapping[str, Any], form: str, summary: str) -> None:
    """Print the result of a write: in full for JSON and YAML, and otherwise as `summary`."""
    if form in STRUCTURED:
        STRUCTURED[form](result)
    else:
        line(summary)


def cell(value: object) -> str:
    """Format a JSON value for a table: `-` for null, printable text as it is, and the rest as
    JSON.
    """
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
    return text if len(text) <= MAX_CELL_WIDTH else text[: MAX_CELL_WIDTH - 3] + "..."


def header_of(key: str) -> str:
    """Turn `run_at` into `RUN-AT`. A header is one word, so that tools can split the columns."""
    return key.upper().replace("_", "-")


def label_of(key: str) -> str:
    """Turn `leader_id` into `Leader ID`."""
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
    """Shows `| what: detail` while the context is entered, if stderr is a terminal.

    `look` is polled for the detail. If it raises NefiaError, no detail is shown.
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
            self._thread.join(SPINNER_JOIN_SECONDS)

    def _show(self) -> None:
        detail = ""
        frame = 0
        while not self._done.wait(FRAME_SECONDS):
            if frame % FRAMES_PER_POLL == 0:
                try:
                    detail = f": {self._look()}"
                except NefiaError:
                    detail = ""
            sys.stderr.write(f"\r\x1b[K{FRAMES[frame % len(FRAMES)]} {self._what}{detail}")
            sys.stderr.flush()
            frame += 1
        sys.stderr.write("\r\x1b[K")
        sys.stderr.flush()
