"""`nefia cluster status`, `members` and `history`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import click

from nefia.admin.history import describe
from nefia.admin.why import degradations
from nefia.base.errors import (
    EXIT_DEGRADED,
    AddressUnavailable,
    DataDamaged,
    DataInUse,
    DiskFailed,
)
from nefia.base.status_warnings import notices_of, warnings_of
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import reading, reading_state
from nefia.cli.output import (
    STRUCTURED,
    header_of,
    joined,
    label_of,
    note,
    show_fields,
    show_objects,
    show_table,
)
from nefia.cli.watch import fetch_leader_services

STATUS_FIELDS = ("node_id", "state", "is_leader", "leader_id")
STATUS_LABEL_WIDTH = 12
MEMBER_COLUMNS = ("id", "address", "state", "local")
MEMBER_WIDTHS = (8, 17, 10)
EVENT_COLUMNS = ("at", "kind", "node_id", "term", "asked_by")
REMARKS = ("note", "notices", "warning", "warnings", "hint")
"""Fields that comment on a result. Table output prints them to stderr."""
FOR_PROGRAMS = ("evidence",)
"""Fields that only JSON and YAML show. `nefia cluster why` puts them into words."""


@click.command(cls=NefiaCommand)
@reading
@click.option(
    "--check",
    is_flag=True,
    help="Exit with 3, and print the reasons, if the cluster is degraded. Notices do not count.",
)
@pass_setup
def status(setup: Setup, form: str, timeout: float | None, check: bool) -> int:
    """Show this node's role and the current leader.

    -o wide adds the term, the lease, the services, the disk and more.
    """
    try:
        result = setup.ask("status", timeout=timeout)
    # The node has not started.
    except (AddressUnavailable, DataDamaged, DataInUse, DiskFailed) as error:
        if not check:
            raise
        note(f"degraded: {error.message}")
        return EXIT_DEGRADED
    found = degradations(result, fetch_leader_services(setup, result)) if check else []
    for each in found:
        note(f"degraded: {each}")
    if form in STRUCTURED:
        STRUCTURED[form](result)
    else:
        keys = STATUS_FIELDS if form == "table" else _with_others(STATUS_FIELDS, [result])
        shown = result | {"services": _services(result)}
        flat = _flattened({key: shown.get(key) for key in keys})
        fields = {label_of(key): value for key, value in flat}
        show_fields(fields, STATUS_LABEL_WIDTH)
        _remark("notice", *notices_of(result))
        _remark("warning", *(each for each in warnings_of(result) if each not in found))
        _remark("hint", result.get("hint"))
    return EXIT_DEGRADED if found else 0


@click.command(cls=NefiaCommand)
@reading
@pass_setup
def members(setup: Setup, form: str, timeout: float | None) -> None:
    """List all members, including unreachable ones."""
    result = setup.ask("members", timeout=timeout)
    if form in STRUCTURED:
        STRUCTURED[form](result)
        return
    rows = result["members"]
    keys = MEMBER_COLUMNS if form == "table" else _with_others(MEMBER_COLUMNS, rows)
    headers = [header_of(key) for key in keys]
    show_table(headers, ([_member_cell(row, key) for key in keys] for row in rows), MEMBER_WIDTHS)
    _remark("note", result.get("note"))
    _remark("warning", *warnings_of(result))


def _services(status: dict[str, Any]) -> str | None:
    """Summarize the services. A follower names the leader instead of showing their states."""
    services, leader = status.get("services", []), status["leader_id"]
    if services and leader and not status["is_leader"]:
        return f"{', '.join(each['name'] for each in services)} (on {leader})"
    return ", ".join(f"{each['name']} {each['state']}" for each in services) or None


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


def _member_cell(member: dict[str, Any], key: str) -> object:
    if key == "local":
        return "*" if member.get(key) else ""
    return member.get(key)


def _with_others(keys: tuple[str, ...], objects: Iterable[dict[str, Any]]) -> tuple[str, ...]:
    """Return `keys`, followed by the objects' other keys."""
    others = dict.fromkeys(key for each in objects for key in each)
    return (*keys, *(key for key in others if key not in (*keys, *REMARKS, *FOR_PROGRAMS)))


def _remark(kind: str, *texts: str | None) -> None:
    for text in filter(None, texts):
        note(f"{kind}: {text}")


@click.command(cls=NefiaCommand)
@click.option(
    "--limit",
    type=click.IntRange(1),
    metavar="N",
    help="Show only the newest N events. By default, 100.",
)
@reading_state
@pass_setup
def history(
    setup: Setup, limit: int | None, form: str, timeout: float | None, consistency: str | None
) -> None:
    """Show failovers, switchovers and other events.

    They include membership changes and recoveries. The oldest comes first.
    """
    result = setup.read("history", limit=limit, consistency=consistency, timeout=timeout)
    if form in STRUCTURED:
        STRUCTURED[form](result)
        return
    events = result["events"]
    if form == "wide":
        show_objects(events, _with_others(EVENT_COLUMNS, events))
        return
    # The description comes last and is never cut, since it may end with the cause of a failure.
    rows = (
        [*(event.get(key) or None for key in EVENT_COLUMNS), describe(event)] for event in events
    )
    show_table([*map(header_of, EVENT_COLUMNS), "DESCRIPTION"], rows)
