"""`nefia watch`, `nefia why` and `nefia cluster watch`: three views of what a node sees."""

import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import click
import msgspec
lazy from rich.console import Console, Group, RenderableType
lazy from rich.live import Live
lazy from rich.table import Table
lazy from rich.text import Text

from nefia.api.cluster import TOPICS, GetHistory, GetMembers, GetStatus
from nefia.api.history import HistoryEvent
from nefia.api.members import Members
from nefia.api.queue import TaskEvent
from nefia.api.sessions import SessionEvent
from nefia.api.status import Status
from nefia.api.watch import MembershipEvent
from nefia.base.errors import InvalidArgument, NefiaError
from nefia.base.text import without_controls
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import duration, reading, streaming
from nefia.cli.output import cell, is_data, show, show_event, with_code
from nefia.cli.silence import telling_of_silence
from nefia.client.admin_client import AdminClient
from nefia.diagnosis.verdict import Verdict, ask_recorded, ask_verdict, verdict_of
from nefia.diagnosis.why import Sentence, degradations, services_in

CHANGE_WIDTH = 10
TOPIC_WIDTH = 10

MIN_INTERVAL_SECONDS = 0.2
MAX_INTERVAL_SECONDS = 60.0
READ_SECONDS = 2.0
SHOWN_EVENTS = 6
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
@streaming
@pass_setup
def watch(setup: Setup, events: tuple[str, ...]) -> None:
    """Print this node's events as they happen, until Ctrl-C.

    Events are changes of its role, the leader, the members, services, tasks and sessions. A
    follower prints the changes of tasks and sessions too, as it applies them.
    """
    asked = {"events": list(events)} if events else {}
    with AdminClient(setup.socket_path()) as client:
        for event in client.watch(**asked):
            show_event(event, "" if is_data() else _described(event))


def _described(sent: dict[str, Any]) -> str:
    """Return a line with all fields of any event, but only the main ones of a task or session."""
    fields = dict(sent)
    known = None
    topic = fields.pop("event")
    change = fields.pop("change", "")
    fields.pop("cause", None)  # Another field has it in words.
    with suppress(msgspec.ValidationError):
        known = msgspec.convert(sent, TaskEvent | SessionEvent | MembershipEvent)
    match known:
        case TaskEvent(task=task):
            fields = _filled(id=task.id, queue=task.queue, host=task.host, state=task.state)
            fields |= _filled(
                attempt=task.attempt, worker=task.worker, token=task.token, error=task.error
            )
        case SessionEvent(session=session):
            fields = _filled(id=session.id, host=session.host, user=session.user, cwd=session.cwd)
        case MembershipEvent(members=members):
            fields |= _filled(
                members=[each.id if each.voter else f"{each.id} (learner)" for each in members]
            )
    now = datetime.now(UTC).strftime("%H:%M:%S.%f")[:-3]
    details = " ".join(f"{name}={_short(value)}" for name, value in fields.items())
    return f"{now} {topic:<{TOPIC_WIDTH}} {change:<{CHANGE_WIDTH}} {details}".rstrip()


def _filled(**fields: object) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value != ""}


def _short(value: object) -> str:
    return ",".join(map(cell, value)) if isinstance(value, list) else cell(value)


@click.command(cls=NefiaCommand)
@reading
@pass_setup
def why(setup: Setup) -> None:
    """Explain the state of the cluster: who is affected, what is wrong, and what to do.

    It covers all members. It needs only the local daemon, so it also works when the cluster has no
    leader.
    """
    with telling_of_silence():
        status = setup.call(GetStatus())
    verdict = ask_verdict(setup, status)
    result = {
        "why": [each.text for each in verdict.explanation],
        "verdict": verdict,
        "evidence": status.evidence,
        "remarks": status.warnings_first(),
    }
    show(result, *(with_code(each.text, each.code) for each in verdict.explanation))


@click.command("watch", cls=NefiaCommand)
@click.option(
    "--interval",
    metavar="DURATION",
    default="1s",
    show_default=True,
    callback=duration,
    help="How often to refresh.",
)
@streaming
@pass_setup
def live(setup: Setup, interval: float) -> None:
    """Show a live view of the cluster until Ctrl-C. Without a terminal, print it once."""
    if not MIN_INTERVAL_SECONDS <= interval <= MAX_INTERVAL_SECONDS:
        raise InvalidArgument("--interval must be between 200ms and 1m")
    if is_data():
        for each in _observations(setup, interval):
            show_event(each, "")
        return

    if not sys.stdout.isatty():
        Console().print(*map(frame, _observations(setup, interval)))
        return
    # In older versions of rich, the redirected stdout denies being a terminal.
    with Live(console=Console(), screen=True, auto_refresh=False, redirect_stdout=False) as screen:
        for each in _observations(setup, interval):
            screen.update(frame(each), refresh=True)


class Observation(msgspec.Struct):
    """The data for one frame. `error` says why a part is missing."""

    status: Status | None = None
    members: Members | None = None
    events: list[HistoryEvent] = []
    verdict: Verdict | None = None
    explanation: list[Sentence] = []
    """That of the verdict."""
    degraded: list[str] = []
    """What fails `status --check` on this node."""
    error: str | None = None


def _observations(setup: Setup, interval: float) -> Iterator[Observation]:
    """Query the daemon again and again, through restarts and elections; once without a terminal."""
    while True:
        seen = Observation()
        try:
            seen.status = setup.call(GetStatus(), timeout=READ_SECONDS)
            seen.members = setup.call(GetMembers(), timeout=READ_SECONDS)
            recent = GetHistory(limit=SHOWN_EVENTS)
            seen.events = setup.call(recent, timeout=READ_SECONDS, consistency="local").events
        except NefiaError as error:
            if seen.status is None and not sys.stdout.isatty():
                raise  # A script must be able to tell that no daemon answered.
            seen.error = f"{error.code}: {error.message}"
        if seen.status:
            services = services_in(seen.members, seen.status)
            seen.verdict = verdict_of(seen.status, services, ask_recorded(setup, services))
            seen.explanation = seen.verdict.explanation
            seen.degraded = degradations(seen.status, services)
        yield seen
        if not sys.stdout.isatty():
            return
        time.sleep(interval)


def frame(seen: Observation) -> RenderableType:
    parts: list[RenderableType] = []
    if seen.status and seen.verdict:
        parts.append(_headline(seen.status, seen.verdict))
        parts += [_text(f"  {with_code(each.text, each.code)}") for each in seen.explanation]
    if view := seen.members:
        # These are the services of the node that has answered: the leader, if one is known.
        parts += _table(
            ("SERVICE", "KIND", "STATE", "NODE", "ERROR"),
            [
                (each.name, each.kind, each.state, view.source, each.error or "")
                for each in view.services
            ],
        )
        parts += _table(
            ("ID", "ADDRESS", "STATE", "VOTER", "LAST CONTACT (MS)", "LAG"),
            [(m.id, m.address, m.state, m.voter, m.last_contact_ms, m.lag) for m in view.members],
        )
    parts += _table(("AT", "EVENT"), [(each.at, each.sentence) for each in seen.events])
    if seen.error:
        parts += ["", _text(seen.error, "red")]
    return Group(*parts)


def _headline(status: Status, verdict: Verdict) -> Text:
    return (
        _text("")
        + _text(status.node_id, "bold")
        + _text(f"  {status.state}", STATE_STYLES.get(status.state, ""))
        + _text(f"  leader {cell(status.leader_id)}  term {status.term}")
        + _text(f"  applied {status.applied_index} of {status.commit_index}")
        + _text(time.strftime("  %H:%M:%S  "))
        + (_text("healthy", "green") if verdict.is_ok else _text("degraded", "red"))
    )


def _table(headers: tuple[str, ...], rows: list[Iterable[object]]) -> list[RenderableType]:
    """Return a blank line and the table, or nothing if it has no rows."""
    table = Table(*headers, box=None, pad_edge=False, header_style="bold")
    for row in rows:
        table.add_row(*(_text(text, STATE_STYLES.get(text, "")) for text in map(cell, row)))
    return ["", table] if rows else []


def _text(text: str, style: str = "") -> Text:
    """Make all of a frame's text here, since rich would pass escape sequences on."""
    return Text(without_controls(text), style)
