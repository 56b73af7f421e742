"""`nefia service logs`: print what a service has printed, on whichever members it has run."""

import re
import time
from contextlib import suppress

import click

from nefia.api.service_logs import (
    DEFAULT_LOG_ENTRIES,
    MAX_LOG_ENTRIES,
    LogEntry,
    ServiceLog,
    ServiceLogs,
)
from nefia.base.errors import NefiaError, NoDaemon, NoLeader, OutcomeUnknown, ShuttingDown
from nefia.cli.completion import service_names
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import argument_or_option, streaming
from nefia.cli.output import note, show_event

POLL_SECONDS = 0.25

_LIKE_A_MARK = re.compile(r"(?=\W*\d)\W*[-\u2010-\u2015\u2212]{2}")
"""Two dashes of any kind and then a digit, also among spaces or invisible characters."""


@click.command("logs", cls=NefiaCommand)
@argument_or_option("name", "The service's name.", complete=service_names)
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(0, MAX_LOG_ENTRIES),
    default=DEFAULT_LOG_ENTRIES,
    show_default=True,
    help="Print the last lines and marks, up to this many.",
)
@click.option(
    "-f", "--follow", is_flag=True, help="Go on printing new lines, also after a failover."
)
@streaming
@pass_setup
def show_logs(setup: Setup, name: str, lines: int, follow: bool) -> None:
    """Print a service's recent output from all members, in the order in which they ran it.

    Lines between dashes mark each start, end and move. Each member keeps the last 1,000 lines in
    memory, and the journal of its machine has the rest.
    """
    printer = _Printer(name)
    log = setup.call(ServiceLogs(name, lines))
    printer.show(log)
    if follow:
        with suppress(KeyboardInterrupt):
            _follow(setup, name, log.cursors, printer)
    elif lines and not log.entries:
        note(f"No member has a line of {name}. For older ones, run this on each: {log.archive}")


def _follow(setup: Setup, name: str, cursors: dict[str, str], printer: _Printer) -> None:
    """Print new entries for ever. This node's own daemon may be the one that fails and restarts."""
    lost: NefiaError | None = None
    while True:
        time.sleep(POLL_SECONDS)
        try:
            log = setup.call(ServiceLogs(name, MAX_LOG_ENTRIES, cursors))
        except (NoDaemon, NoLeader, OutcomeUnknown, ShuttingDown) as error:
            if lost is None:
                note(f"Waiting for this node's daemon: {error.message}.")
            lost = error
            continue
        lost = None
        cursors = log.cursors
        printer.show(log)


class _Printer:
    """Prints entries, and says whose they are whenever that changes."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._node = ""
        """The member whose entry was printed last."""
        self._term = 0
        """The newest term that was printed."""
        self._not_asked: set[str] = set()

    def show(self, log: ServiceLog) -> None:
        for node in sorted(self._not_asked - log.not_asked.keys()):
            note(f"{node} answers again. Its lines may be older than those above.")
        for entry in log.entries:
            show_event(entry, self._text_of(entry))
            self._node = entry.node_id
            self._term = max(self._term, entry.term or 0)
        for node, reason in log.not_asked.items():
            if node not in self._not_asked:
                note(f"{node} could not be asked: {reason}. On that machine, run: {log.archive}")
        self._not_asked = set(log.not_asked)

    def _text_of(self, entry: LogEntry) -> str:
        node = entry.node_id
        match entry.kind:
            case "line" if node == self._node:
                return _output(entry)
            case "line":
                return f"{_mark(entry, f'on {node}')}\n{_output(entry)}"
            case "start" if self._node in ("", node) or (entry.term or 0) < self._term:
                return _mark(entry, f"{self._service} starts on {node}, in term {entry.term}")
            case "start":
                move = f"moves from {self._node} to {node}"
                return _mark(entry, f"{self._service} {move}, and starts in term {entry.term}")
            case "end":
                how = f": {entry.text}" if entry.text else ""
                return _mark(entry, f"{self._service} has ended on {node}{how}")
            case "gap":
                return _mark(entry, f"some lines of {node} came too fast, and are left out here")


def _output(entry: LogEntry) -> str:
    """Return a program's line, which must not pass for a start or an end that never happened."""
    return f"| {entry.text}" if _LIKE_A_MARK.match(entry.text) else entry.text


def _mark(entry: LogEntry, text: str) -> str:
    seconds, _, _ = entry.at.partition(".")
    return f"-- {seconds}Z {text} --"
