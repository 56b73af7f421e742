"""`nefia cluster status`, `members` and `history`."""

import sys
from collections.abc import Iterator
from itertools import chain
from typing import Any

import click

from nefia.api.cluster import GetHistory, GetMembers, GetStatus
from nefia.api.conditions import Condition
from nefia.api.status import Status
from nefia.api.values import MAX_EVENTS
from nefia.base.errors import (
    EXIT_DEGRADED,
    AddressUnavailable,
    DataDamaged,
    DataInUse,
    DiskFailed,
)
from nefia.cli import output
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import reading, reading_state
from nefia.cli.output import (
    header_of,
    joined,
    label_of,
    note,
    show_data,
    show_fields,
    show_table,
    with_code,
)
from nefia.cli.silence import telling_of_silence
from nefia.diagnosis.brief import POINTER, brief, has_news, without_routine
from nefia.diagnosis.verdict import Verdict, ask_verdict
from nefia.diagnosis.why import STEP, statement

STATUS_LABEL_WIDTH = 12
MEMBER_WIDTHS = (8, 17, 10)
EVENT_COLUMNS = ("at", "kind", "node_id", "term", "asked_by")
NOT_IN_WIDE = (
    "faults",
    "remarks",
    "note",
    "notices",
    "warning",
    "warnings",
    "hint",
    "evidence",
    "cause",
    "data",
)
"""Fields that `-o wide` leaves out. They go to stderr, or other text puts them into words."""

Row = dict[str, object]


@click.command(cls=NefiaCommand)
@reading
@click.option(
    "--check",
    is_flag=True,
    help="Exit with 3, and print the reasons, if this node sees a fault or a warning. "
    "Notices, ignored warnings and what only other members see do not count.",
)
@pass_setup
def status(setup: Setup, check: bool) -> int:
    """Show this node's role and the current leader.

    Who is affected goes to stderr, with each cause and one action. `nefia why` has the details.
    -o wide adds the term, the lease, the services, the disk, routine notices and more.
    """
    try:
        with telling_of_silence():
            answer = setup.answer(GetStatus())
    # The node has not started.
    except (AddressUnavailable, DataDamaged, DataInUse, DiskFailed) as error:
        if not check:
            raise
        note(f"degraded: {error.message}")
        return EXIT_DEGRADED
    node = answer.result
    verdict = ask_verdict(setup, node)
    failing = [it for it in verdict.conditions if check and it.is_seen_here and it.is_problem]
    _remark("degraded", *map(_described, failing))
    if not show_data(answer.json | {"verdict": verdict}):
        shown: Row = {
            "node_id": node.node_id,
            "state": node.state,
            "is_leader": node.is_leader,
            "leader_id": node.leader_id,
        }
        fields = _flattened(_widened(shown, answer.json | {"services": _services(node)}))
        show_fields({label_of(key): value for key, value in fields}, STATUS_LABEL_WIDTH)
        if output.form() != "wide":
            verdict = without_routine(verdict)
        if check:
            _show_rest(verdict, node, failing)
        elif has_news(verdict) or node.hint or sys.stderr.isatty():
            for text in brief(verdict, node):
                note(text)
    return EXIT_DEGRADED if failing else 0


def _show_rest(verdict: Verdict, node: Status, failing: list[Condition]) -> None:
    """For --check, print all that does not fail it. A monitor may keep only this output."""
    for condition in verdict.conditions:
        if condition not in failing:
            _remark(condition.level, _described(condition))
    if not verdict.is_ok:  # A monitor must not hear of every switchover.
        _remark("verdict", f"{verdict.summary} {POINTER}")
    if node.hint:
        _remark("hint", node.hint)
    for each in verdict.explanation:
        is_hint = node.hint and each.text == verdict.next_step
        if each.level == STEP and not is_hint:
            note(each.text)


def _described(condition: Condition) -> str:
    source = "" if condition.is_seen_here else f"recorded {condition.where_and_when}: "
    return with_code(source + statement(condition), condition.code)


@click.command(cls=NefiaCommand)
@reading
@pass_setup
def members(setup: Setup) -> None:
    """List all members, including unreachable ones."""
    with telling_of_silence():
        answer = setup.answer(GetMembers())
    if show_data(answer):
        return
    view = answer.result
    rows = []
    for each, sent in zip(view.members, answer.json["members"], strict=True):
        local = "*" if each.local else ""
        shown: Row = {"id": each.id, "address": each.address, "state": each.state, "local": local}
        rows.append(_widened(shown, sent))
    keys = dict.fromkeys(chain(("id", "address", "state", "local"), *rows))
    show_table([*map(header_of, keys)], ([*map(row.get, keys)] for row in rows), MEMBER_WIDTHS)
    _remark("note", view.note)
    _remark("warning", view.warning)


def _services(status: Status) -> str | None:
    """Summarize the services. A follower names the leader instead of showing their states."""
    if status.services and status.leader_id and not status.is_leader:
        return f"{', '.join(each.name for each in status.services)} (on {status.leader_id})"
    return ", ".join(f"{each.name} {each.state}" for each in status.services) or None


def _widened(shown: Row, sent: Row) -> Row:
    """For `-o wide`, add the other fields that the daemon has sent, even unknown ones."""
    if output.form() != "wide":
        return shown
    return shown | {key: value for key, value in sent.items() if key not in (*shown, *NOT_IN_WIDE)}


def _flattened(fields: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Flatten nested objects: `disk: {free_bytes: 1}` becomes `disk_free_bytes: 1`."""
    for key, value in fields.items():
        if isinstance(value, list) and any(isinstance(each, dict) for each in value):
            value = {str(number): each for number, each in enumerate(value, 1)}
        if isinstance(value, dict) and value:
            yield from _flattened(value, f"{prefix}{key}_")
        else:
            yield prefix + key, None if value in ({}, "") else _rounded(joined(value))


def _rounded(value: object) -> object:
    return round(value, 4) if isinstance(value, float) else value


def _remark(kind: str, *texts: str | None) -> None:
    """Print each text that is not empty to stderr, after `kind`."""
    for text in filter(None, texts):
        note(f"{kind}: {text}")


@click.command(cls=NefiaCommand)
@field_option(GetHistory, "limit", type=click.IntRange(1, MAX_EVENTS), metavar="N")
@reading_state
@pass_setup
def history(setup: Setup, limit: int | None) -> None:
    """Show failovers, switchovers and other events.

    They include membership changes and recoveries. The oldest comes first.
    """
    answer = setup.answer(GetHistory() if limit is None else GetHistory(limit=limit))
    if show_data(answer):
        return
    if output.form() == "wide":
        sent = answer.json["events"]
        keys = dict.fromkeys(chain(EVENT_COLUMNS, *sent))
        output.show_objects(sent, [key for key in keys if key not in NOT_IN_WIDE])
        return
    # The description comes last and is never cut, since it may end with the cause of a failure.
    rows = (
        [
            each.at,
            each.kind,
            each.node_id or None,
            each.term or None,
            each.asked_by or None,
            each.sentence,
        ]
        for each in answer.result.events
    )
    show_table([*map(header_of, EVENT_COLUMNS), "DESCRIPTION"], rows)
