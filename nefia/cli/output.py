"""Prints results to stdout as tables, fields, JSON or YAML, and everything else to stderr.

All output of the commands passes `_write`. It replaces control characters, since most text has
parts that a service, a peer or a user chose.
"""

import json
import os
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TextIO

import click
from msgspec import to_builtins
lazy import segno

from nefia.base.container import is_container
from nefia.base.errors import Changed, NefiaError
from nefia.base.text import without_controls
from nefia.cli.formats import to_json, to_yaml
from nefia.client.admin_client import Answer

FORMATS = ("table", "wide", "json", "yaml")
FORM = "nefia.form"
"""The key under which click's context holds the value of `-o`."""
MAX_CELL_WIDTH = 60
"""Tables truncate longer values. `-o json` shows them in full."""
FRAMES = "|/-\\"
FRAME_SECONDS = 0.2
FRAMES_PER_POLL = 5
SPINNER_JOIN_SECONDS = 5.0
"""How long a finished `Spinner` waits for a progress query that is still running."""

Cells = Sequence[object]

_RED = "\x1b[31m"
_GREEN = "\x1b[32m"
_YELLOW = "\x1b[33m"
_RESET = "\x1b[0m"
_CLEAR_LINE = "\r\x1b[K"
_COLOURS = {
    "Leader": _GREEN,
    "Candidate": _YELLOW,
    "Unreachable": _RED,
    "Removed": _RED,
    "dead": _RED,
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
        "try again in a few seconds, and see `nefia why`",
        "wait a few seconds, then list the members to see which are unreachable",
    ),
    "no_quorum": (
        "run `nefia why` to see which members are unreachable",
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
    "timeout": ("", "it may have happened, so look at the result before you repeat it"),
}
"""The next step for each error code: for a user at a shell, and for an MCP agent."""


def next_step(error: NefiaError, *, for_agents: bool = False) -> str:
    """Return the error's hint, or else the default for its code, or "".

    Hints are written for a user at a shell, so for agents the default comes first.
    """
    at_a_shell, with_tools = _NEXT_STEPS.get(error.code, ("", ""))
    if error.code == "no_daemon" and is_container():
        at_a_shell = with_tools = (
            "see the container's log: the daemon may still be starting, or the container may be "
            "waiting for `nefia setup`"
        )
    if not for_agents:
        return error.hint or at_a_shell
    if error.code == "timeout" and error.changed is False:
        with_tools = ""  # The request was only a read.
    return (with_tools or error.hint).replace("--force", "force=true")


def show_error(error: NefiaError, *, after_change: bool = False) -> None:
    """Print the error's code and message, whether anything changed, and the next step.

    An error knows only about its own request. `after_change` says that an earlier request of the
    same command has changed something.
    """
    mistakes = error.details.get("mistakes")
    what = "\n  " + error.message.replace("\n", "\n  ") if mistakes else _sentence(error.message)
    _flush()
    _write(sys.stderr, "error:", _RED)
    note(f" {error.code}: {what}")
    request_id = error.details.get("request_id")
    if error.changed == "unknown" and request_id:
        step = f"to repeat it safely, add --request-id {request_id}"
        if error.code == "timeout":
            step += ". See nefia cluster status for the cause"
    else:
        step = next_step(error)
    changed = _CHANGED.get(error.changed, _CHANGED["unknown"])
    if error.changed is False and error.details.get("workers_stopped"):
        changed = "The services have not moved, but the workers were asked to stop, and restart."
    if error.code == "reverted" and error.changed:
        changed = "The change was undone."
    if error.changed is False and after_change:
        changed = "The command had already made a change, which stays."
    note(f"{changed} {_sentence(step, capital=True)}".rstrip())


def note(text: str) -> None:
    """Print to stderr, after any pending output, in case both streams go to one pipe."""
    _flush()
    _write(sys.stderr, text + "\n")


def line(text: str, *, flush: bool = False) -> None:
    """Print text for a person: to stdout, or to stderr if stdout is reserved for data."""
    _write(_text_stream(), text + "\n")
    if flush:
        sys.stdout.flush()


def form() -> str:
    """Return the output format of the running command."""
    context = click.get_current_context(silent=True)
    return str(context.meta.get(FORM, "table")) if context else "table"


def is_data() -> bool:
    return form() in ("json", "yaml")


def show_data(result: object) -> bool:
    """Print `result` if JSON or YAML was asked for, and return whether it was."""
    if is_data():
        value = _builtins(result)
        is_json = form() == "json"
        write_data(to_json(value, _encoding(), 2) if is_json else to_yaml(value, _encoding()))
    return is_data()


def show(result: object, *summary: str) -> None:
    """Print `result` as JSON or YAML, or else the lines of `summary`."""
    if not show_data(result):
        for text in summary:
            line(text)


def show_event(event: object, text: str) -> None:
    """Print one event of a stream at once: as a line of JSON, or else as `text`."""
    write_data(json_line(event) if is_data() else text)
    sys.stdout.flush()


def json_line(value: object) -> str:
    return to_json(_builtins(value), _encoding())


def write_data(text: str, end: str = "\n") -> None:
    _write(sys.stdout, text + end)


def _builtins(value: object) -> Any:
    """Return a result as JSON values. An answer stays as the daemon has sent it."""
    return value.json if isinstance(value, Answer) else to_builtins(value, enc_hook=os.fspath)


def show_qr_code(text: str) -> None:
    """Raises ValueError if `text` is too long. The code is drawn with escape sequences."""
    segno.make_qr(text, error="L").terminal(_text_stream(), compact=_encoding() == "utf-8")


def show_fields(fields: Mapping[str, object], narrowest: int = 0) -> None:
    """Print one `Label:  value` a line, with the values aligned."""
    width = max([narrowest, *(len(label) + 3 for label in fields)])
    for label, value in fields.items():
        state = 1 if label.lower() == "state" else None
        _show_row(_text_stream(), (label + ":", cell(value)), (width - 1, 0), state)


def show_record(record: object) -> None:
    """Print all fields of a result."""
    show_fields({label_of(key): value for key, value in _builtins(record).items()})


def show_table(
    headers: Sequence[str], rows: Iterable[Cells], narrowest: Sequence[int] = ()
) -> None:
    """Print a table whose columns are at least as wide as `narrowest`, and one space apart."""
    cells = [[cell(value) for value in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(headers, *cells, strict=True)]
    for column, least in enumerate(narrowest):
        widths[column] = max(widths[column], least)
    stream = _text_stream()
    state = next((n for n, header in enumerate(headers) if header.lower() == "state"), None)
    for row in (headers, *cells):
        _show_row(stream, row, widths, state)


def _show_row(stream: TextIO, row: Sequence[str], widths: Sequence[int], state: int | None) -> None:
    """`state` is the column that has colours. Each write is slow, so a row takes only few."""
    text = " ".join(map(str.ljust, row, widths, strict=False)).rstrip(" ") + "\n"
    if state is not None and row[state] in _COLOURS:
        start = sum(widths[:state]) + state
        _write(stream, text[:start])
        _write(stream, row[state], _COLOURS[row[state]])
        text = text[start + len(row[state]) :]
    _write(stream, text)


def show_objects(rows: Iterable[Mapping[str, object]], keys: Sequence[str]) -> None:
    """Print objects as a table. Empty values appear as `-`, and long ones are truncated."""
    headers = [header_of(key) for key in keys]
    show_table(headers, ([shortened(row.get(key)) for key in keys] for row in rows))


def show_records(columns: str, wide_columns: str, rows: Iterable[tuple[Cells, Cells]]) -> None:
    """Print a table. The second part of each row appears only with `-o wide`.

    Empty values appear as `-`, and long ones are truncated.
    """
    headers = f"{columns} {wide_columns if form() == 'wide' else ''}".split()
    cells = ([*map(shortened, (*narrow, *wide))][: len(headers)] for narrow, wide in rows)
    show_table(headers, cells)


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
            return json_line(value)
    return str(value)


def joined(value: object) -> object:
    """Return a list as comma-separated text, and any other value unchanged."""
    if isinstance(value, list):
        return ", ".join(map(str, value)) or "-"
    return value


def shortened(value: object) -> str:
    text = cell(None if value == "" else value)
    return text if len(text) <= MAX_CELL_WIDTH else text[: MAX_CELL_WIDTH - 3] + "..."


def with_code(text: str, code: str) -> str:
    """Add a condition's code on a second line, since scripts may match the first."""
    return f"{text}\n  code: {code}" if code else text


def header_of(key: str) -> str:
    """Turn `run_at` into `RUN-AT`. A header is one word, so that tools can split the columns."""
    return key.upper().replace("_", "-")


def label_of(key: str) -> str:
    """Turn `leader_id` into `Leader ID`."""
    return " ".join(_ABBREVIATIONS.get(word, word.capitalize()) for word in key.split("_"))


_ABBREVIATIONS = {"id": "ID", "ms": "(ms)"}


def _sentence(text: str, *, capital: bool = False) -> str:
    # A command or a path has to be typed as it is.
    if capital and not text.startswith(("nefia ", "docs/")):
        text = text[:1].upper() + text[1:]
    return text if not text or text[-1] in ".?!" else text + "."


def _text_stream() -> TextIO:
    return sys.stderr if is_data() else sys.stdout


def _encoding() -> str:
    return (sys.stdout.encoding or "ascii").lower()


def _flush() -> None:
    with suppress(OSError):  # What follows may be about a broken stdout.
        sys.stdout.flush()


def _write(stream: TextIO, text: str, colour: str = "") -> None:
    encoding = stream.encoding or "ascii"
    text = without_controls(text).encode(encoding, "backslashreplace").decode(encoding)
    is_coloured = colour and stream.isatty() and not os.environ.get("NO_COLOR")
    stream.write(colour + text + _RESET if is_coloured else text)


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

    def __exit__(self, *_: object) -> None:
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
            sys.stderr.write(_CLEAR_LINE)
            _write(sys.stderr, f"{FRAMES[frame % len(FRAMES)]} {self._what}{detail}")
            sys.stderr.flush()
            frame += 1
        sys.stderr.write(_CLEAR_LINE)
        sys.stderr.flush()
