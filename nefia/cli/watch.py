"""`nefia watch`, `nefia cluster why` and `nefia cluster watch`: three views of what a node sees."""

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
from nefia.admin.history import describe
from nefia.admin.why import (
    LeaderServices,
    degradations,
    explain,
    needs_leader_services,
    services_in,
)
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
SHOWN_FIELDS = {
    "queue": ("id", "queue", "host", "state", "attempt", "worker", "token", "error"),
    "session": ("id", "host", "user", "cwd"),
}
"""The fields of a task or session that `nefia watch` prints, unless they are empty."""

MIN_INTERVAL_SECONDS = 0.2
MAX_INTERVAL_SECONDS = 60.0
READ_SECONDS = 2.0
LEADER_SECONDS = 1.0
"""How long a follower waits for the leader to list its services."""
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
    help="Show only this kind of event. Can be repeated.",
)
@click.option(
    "-o",
    "--output",
    "form",
    type=click.Choice(["table", "json"]),
    default="table",
    help="Print each event as a line of text or as a JSON object.",
)
@pass_setup
def watch(setup: Setup, events: tuple[str, ...], form: str) -> None:
    """Print this node's events as they happen, until Ctrl-C.

    Events are changes of its role, the leader, the members, services, tasks and sessions. A
    follower prints the changes of tasks and sessions too, as it applies them.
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
        event = {
            name: record[name] for name in SHOWN_FIELDS[topic] if record.get(name) not in ("", None)
        }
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
    """Explain the state of the cluster: what is down, who leads, and what to do.

    It needs only the local daemon, so it also works when the cluster has no leader.
    """
    status = setup.ask("status", timeout=timeout)
    if "evidence" not in status:
        raise NewerFormat(
            "the running daemon is an earlier version, which does not support this command",
            hint="restart the daemon to run the installed version",
        )
    sentences = explain(status, fetch_leader_services(setup, status))
    if form in STRUCTURED:
        STRUCTURED[form]({"why": sentences, "evidence": status["evidence"]})
    else:
        line("\n".join(sentences))


def fetch_leader_services(setup: Setup, status: Mapping[str, Any]) -> LeaderServices:
    """Ask the leader for its services, if it is another node. None if it does not answer."""
    if not needs_leader_services(status):
        return None
    try:
        listed = setup.read("service_list", consistency=None, timeout=LEADER_SECONDS)
    except NefiaError:
        return None  # A switchover may be under way. A lost leader soon shows in the status.
    services: LeaderServices = listed["services"]
    return services


@click.command("watch", cls=NefiaCommand)
@click.option(
    "--interval",
    metavar="DURATION",
    default="1s",
    show_default=True,
    callback=duration,
    help="How often to refresh.",
)
@pass_setup
def live(setup: Setup, interval: float) -> None:
    """Show a live view of the cluster until Ctrl-C. Without a terminal, print it once."""
    if not MIN_INTERVAL_SECONDS <= interval <= MAX_INTERVAL_SECONDS:
        raise InvalidArgument("--interval must be between 200ms and 1m")
    from rich.console import Console
    from rich.live import Live

    console = Console()
    if not sys.stdout.isatty():
        observation = observe(setup)
        if observation.status is None and observation.error is not None:
            raise observation.error  # A script must be able to tell that no daemon answered.
        console.print(frame(observation))
        return
    with Live(console=console, screen=True, auto_refresh=False) as screen:
        while True:
            screen.update(frame(observe(setup)), refresh=True)
            time.sleep(interval)


@frozen
class Observation:
    """The data for one frame. `error` says why a part is missing."""

    status: Mapping[str, Any] | None
    members: Mapping[str, Any] | None
    events: tuple[Mapping[str, Any], ...]
    error: NefiaError | None
    at: str


def observe(setup: Setup) -> Observation:
    """Query the daemon. Errors are returned, so that the view outlasts a restart or an election."""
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


def frame(observation: Observation) -> RenderableType:
    from rich.console import Group
    from rich.text import Text

    parts: list[RenderableType] = []
    if observation.status is not None:
        services = services_in(observation.members or {}, observation.status)
        parts.append(_headline(observation.status, services, observation.at))
        parts += [Text(f"  {each}") for each in explain(observation.status, services)]
    if observation.members is not None:
        if observation.members.get("services"):
            parts += [Text(), _services(observation.members)]
        parts += [Text(), _members(observation.members)]
    if observation.events:
        parts += [Text(), _events(observation.events)]
    if observation.error is not None:
        parts += [
            Text(),
            Text(f"{observation.error.code}: {observation.error.message}", style="red"),
        ]
    return Group(*parts)


def _headline(status: Mapping[str, Any], services: LeaderServices, at: str) -> Text:
    from rich.text import Text

    state = str(status["state"])
    text = Text.assemble(
        (str(status["node_id"]), "bold"),
        "  ",
        (state, STATE_STYLES.get(state, "")),
        f"  leader {cell(status['leader_id'])}  term {status['term']}"
        f"  applied {status['applied_index']} of {status['commit_index']}  {at}  ",
    )
    found = degradations(status, services)
    return text.append("degraded" if found else "healthy", style="red" if found else "green")


def _members(members: Mapping[str, Any]) -> RenderableType:
    from rich.text import Text

    def shown(value: object) -> Text:
        return Text(cell(value), style=STATE_STYLES.get(str(value), ""))

    rows = [[shown(row.get(key)) for key in MEMBER_COLUMNS] for row in members["members"]]
    return _table(("ID", "ADDRESS", "STATE", "VOTER", "LAST CONTACT (MS)", "LAG"), rows)


def _services(members: Mapping[str, Any]) -> RenderableType:
    """Show the services of the node that answered `members`: the leader, if one is known."""
    from rich.text import Text

    rows = [
        [Text(each[key] or "") for key in ("name", "kind", "state", "node", "error")]
        for each in ({"node": members["source"]} | service for service in members["services"])
    ]
    return _table(("SERVICE", "KIND", "STATE", "NODE", "ERROR"), rows)


def _events(events: Iterable[Mapping[str, Any]]) -> RenderableType:
    from rich.text import Text

    rows = [[Text(cell(event["at"])), Text(cell(describe(event)))] for event in events]
    return _table(("AT", "EVENT"), rows)


def _table(headers: tuple[str, ...], rows: Iterable[Iterable[Text]]) -> RenderableType:
    from rich.table import Table

    table = Table(*headers, box=None, pad_edge=False, header_style="bold")
    for row in rows:
        table.add_row(*row)
    return table
