"""What a node sees: `nefia watch` as it happens, `nefia cluster why|watch` in words and live."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click
from attrs import frozen

from nefia.admin.client import AdminClient
from nefia.admin.why import degradations, explain
from nefia.base.errors import InvalidArgument, NefiaError, NewerFormat
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import duration, output_option, timeout_option
from nefia.cli.output import STRUCTURED, cell, line

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.text import Text

TOPICS = ("role", "leader", "membership", "service", "queue", "session")
CHANGE_WIDTH = 10
TOPIC_WIDTH = 10
SHOWN = {
    "queue": ("id", "queue", "host", "state", "attempt", "worker", "token", "error"),
    "session": ("id", "host", "user", "cwd"),
}
"""What a line tells of a task or session, if it is not empty."""

MIN_INTERVAL_SECONDS = 0.2
"""The screen is drawn no more often."""
MAX_INTERVAL_SECONDS = 60.0
READ_SECONDS = 2.0
SHOWN_EVENTS = 6
MEMBER_COLUMNS = ("id", "address", "state", "voter", "last_contact_ms", "lag")
STATE_STYLES = {
    "Leader": "bold green",
    "Candidate": "yellow",
    "Unreachable": "bold red",
    "Removed": "red",
}


@click.command(cls=NefiaCommand)
@click.option(
    "--event",
    "events",
    multiple=True,
    type=click.Choice(TOPICS),
    help="Only of this kind. May be given several times.",
)
@click.option(
    "-o",
    "--output",
    "form",
    type=click.Choice(["table", "json"]),
    default="table",
    help="A line for people or a JSON object for each event.",
)
@pass_setup
def watch(setup: Setup, events: tuple[str, ...], form: str) -> None:
    """Show what happens on this node until Ctrl-C: roles, leaders, members, tasks, sessions.

    A follower shows the changes of tasks and sessions that it applies, as the leader does.
    """
    asked = {"events": list(events)} if events else {}
    with AdminClient(setup.socket_path()) as client:
        for event in client.watch(**asked):
            if form == "json":
                line(json.dumps(event))
            else:
                line(_described(event))
            sys.stdout.flush()


def _described(event: dict[str, Any]) -> str:
    topic = event.pop("event")
    change = event.pop("change", "")
    record = event.pop("task", None) or event.pop("session", None)
    if record is not None:
        event = {name: record[name] for name in SHOWN[topic] if record.get(name) not in ("", None)}
    if "members" in event:
        event["members"] = [
            member["id"] + ("" if member["voter"] else " (learner)") for member in event["members"]
        ]
    now = datetime.now(UTC).strftime("%H:%M:%S.%f")[:-3]
    details = " ".join(f"{name}={_short(value)}" for name, value in event.items())
    return f"{now} {topic:<{TOPIC_WIDTH}} {change:<{CHANGE_WIDTH}} {details}".rstrip()


def _short(value: object) -> str:
    return ",".join(map(cell, value)) if isinstance(value, list) else cell(value)


@click.command(cls=NefiaCommand)
@output_option
@timeout_option
@pass_setup
def why(setup: Setup, form: str, timeout: float | None) -> None:
    """Why there is no leader, or why this node cannot lead: what it knows, in plain words.

    It asks nobody but the daemon here, so it works when the cluster does not.
    """
    status = setup.ask("status", timeout=timeout)
    sentences = explain(status)
    if not sentences:
        raise NewerFormat(
            "the daemon that answers is of an earlier version, which has nothing to say of this",
            hint="restart it",
        )
    if form in STRUCTURED:
        STRUCTURED[form]({"why": sentences, "evidence": status["evidence"]})
    else:
        line("\n".join(sentences))


@click.command("watch", cls=NefiaCommand)
@click.option(
    "--interval",
    metavar="DURATION",
    default="1s",
    show_default=True,
    callback=duration,
    help="How often to look and draw.",
)
@pass_setup
def live(setup: Setup, interval: float) -> None:
    """Show the cluster live in the terminal until Ctrl-C; elsewhere, show it once."""
    if not MIN_INTERVAL_SECONDS <= interval <= MAX_INTERVAL_SECONDS:
        raise InvalidArgument("--interval must be between 200ms and 1m")
    from rich.console import Console
    from rich.live import Live

    console = Console()
    if not sys.stdout.isatty():
        glance = look(setup)
        if glance.status is None and glance.error is not None:
            raise glance.error  # a script must be able to tell that there was nothing to show
        console.print(frame(glance))
        return
    with Live(console=console, screen=True, auto_refresh=False) as screen:
        while True:
            screen.update(frame(look(setup)), refresh=True)
            time.sleep(interval)


@frozen
class Observation:
    """What one look has found. `error` is why something is missing, None if nothing is."""

    status: Mapping[str, Any] | None
    members: Mapping[str, Any] | None
    events: tuple[Mapping[str, Any], ...]
    error: NefiaError | None
    at: str


def look(setup: Setup) -> Observation:
    """Never raises for what may pass: a daemon that is down, a cluster without a leader."""
    status = members = error = None
    events: list[dict[str, Any]] = []
    try:
        status = setup.ask("status", timeout=READ_SECONDS)
        members = setup.ask("members", timeout=READ_SECONDS)
        recent = setup.ask("history", timeout=READ_SECONDS, limit=SHOWN_EVENTS, consistency="local")
        events = recent["events"]
    except NefiaError as problem:
        error = problem
    return Observation(status, members, tuple(events), error, time.strftime("%H:%M:%S"))


def frame(glance: Observation) -> RenderableType:
    from rich.console import Group
    from rich.text import Text

    parts: list[RenderableType] = []
    if glance.status is not None:
        parts.append(_headline(glance.status, glance.at))
        parts += [Text(f"  {each}") for each in explain(glance.status)]
    if glance.members is not None:
        parts += [Text(), _members(glance.members)]
        if glance.members.get("services"):
            parts += [Text(), _services(glance.members)]
    if glance.events:
        parts += [Text(), _events(glance.events)]
    if glance.error is not None:
        parts += [Text(), Text(f"{glance.error.code}: {glance.error.message}", style="red")]
    return Group(*parts)


def _headline(status: Mapping[str, Any], at: str) -> Text:
    from rich.text import Text

    state = str(status["state"])
    text = Text.assemble(
        (str(status["node_id"]), "bold"),
        "  ",
        (state, STATE_STYLES.get(state, "")),
        f"  leader {cell(status['leader_id'])}  term {status['term']}"
        f"  applied {status['applied_index']} of {status['commit_index']}  {at}  ",
    )
    found = degradations(status)
    return text.append("degraded" if found else "healthy", style="red" if found else "green")


def _members(members: Mapping[str, Any]) -> RenderableType:
    from rich.text import Text

    def shown(value: object) -> Text:
        return Text(cell(value), style=STATE_STYLES.get(str(value), ""))

    rows = [[shown(row.get(key)) for key in MEMBER_COLUMNS] for row in members["members"]]
    return _table(("ID", "ADDRESS", "STATE", "VOTER", "LAST CONTACT (MS)", "LAG"), rows)


def _services(members: Mapping[str, Any]) -> RenderableType:
    """Of the node whose view it is: the leader, if one is known."""
    from rich.text import Text

    rows = [
        [Text(each[key] or "") for key in ("name", "kind", "state", "node", "error")]
        for each in ({"node": members["source"]} | service for service in members["services"])
    ]
    return _table(("SERVICE", "KIND", "STATE", "NODE", "ERROR"), rows)


def _events(events: Iterable[Mapping[str, Any]]) -> RenderableType:
    from rich.text import Text

    keys = ("at", "kind", "node_id", "term", "detail")
    rows = [[Text(cell(event.get(key) or None)) for key in keys] for event in events]
    return _table(("AT", "EVENT", "NODE", "TERM", "DETAIL"), rows)


def _table(headers: tuple[str, ...], rows: Iterable[Iterable[Text]]) -> RenderableType:
    from rich.table import Table

    table = Table(*headers, box=None, pad_edge=False, header_style="bold")
    for row in rows:
        table.add_row(*row)
    return table
