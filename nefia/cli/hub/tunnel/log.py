"""`nefia tunnel log`: who was connected, when, and from where."""

from datetime import UTC, date, datetime, time
from typing import Any

import click
from msgspec.structs import replace

from nefia.api.hub import connection_log as api
from nefia.api.values import LONG_PAGE_RECORDS, Duration
from nefia.base.text import format_days, quoted
from nefia.cli.confirmation import confirm
from nefia.cli.field_options import field_option
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.hub.tunnel.options import service_option, with_days
from nefia.cli.options import changing, reading_state, yes_option
from nefia.cli.output import line, note, show_data, show_table
from nefia.cli.paging import all_pages

COLUMNS = ("FIRST-SEEN", "LAST-SEEN", "DEVICE", "PERSON", "ADDRESS", "FROM")


@click.group(cls=Group)
def log() -> None:
    """Show who was connected when, and set how long that is kept.

    The log is personal data. Every member of the cluster holds a copy, and so does every backup.
    """


def _instant(text: str, time_of_a_day: time) -> str:
    """Return an instant for the API. A bare day gets `time_of_a_day`, and a bare time is in UTC."""
    try:
        moment = datetime.combine(date.fromisoformat(text), time_of_a_day)
    except ValueError:
        try:
            moment = datetime.fromisoformat(text)
        except ValueError:
            examples = "2026-12-22, 2026-12-22T09:30 or 2026-12-22T09:30+01:00"
            raise click.UsageError(f"{quoted(text)} is not a time. Write {examples}.") from None
    return moment.replace(tzinfo=moment.tzinfo or UTC).isoformat()


@log.command()
@click.argument("device", default="", metavar="[DEVICE]")
@field_option(api.LogShow, "person", default="", metavar="WHO")
@field_option(api.LogShow, "search", default="", metavar="TEXT")
@click.option("--at", metavar="TIME", help="Only who was connected on this day, or at this time.")
@field_option(api.LogShow, "since", metavar="TIME")
@field_option(api.LogShow, "until", metavar="TIME")
@service_option
@reading_state
@pass_setup
def show(
    setup: Setup, /, at: str | None, since: str | None, until: str | None, **filters: Any
) -> None:
    """List when devices were connected and from where, the latest first.

    A TIME is a day or a moment, such as 2026-12-22 or 2026-12-22T09:30. It is in UTC, unless it
    ends with an offset such as +01:00.
    """
    if at is not None and (since is not None or until is not None):
        raise click.UsageError("Give either --at, or --since and --until.")
    if at is not None:
        since = until = at
    request = api.LogShow(**filters, limit=LONG_PAGE_RECORDS)
    if since is not None:
        request = replace(request, since=_instant(since, time.min))
    if until is not None:
        request = replace(request, until=_instant(until, time.max))

    answer = all_pages(setup, request)
    entries = answer.result.entries
    if not show_data(answer) and answer.result.log.retention_ms:
        show_table(COLUMNS, [_row(entry) for entry in entries])
    if not entries and answer.result.log.retention_ms:
        note("No entry matches. The log knows nothing of the time before it was switched on.")
    note(_described(answer.result.log))


def _row(entry: api.LogEntry) -> tuple[object, ...]:
    return (
        entry.first_seen,
        "still connected" if entry.is_ongoing else entry.last_seen,
        entry.device or entry.public_key,
        f"{entry.person_name} ({entry.person})" if entry.person else None,
        ", ".join(address.partition("/")[0] for address in entry.addresses) or None,
        f"{entry.endpoint} and others" if entry.is_merged else entry.endpoint,
    )


@log.command()
@click.argument("retention", metavar="DURATION", callback=with_days)
@changing
@pass_setup
def keep(setup: Setup, retention: Duration) -> None:
    """Switch the log on for all tunnels, and keep each entry for DURATION, such as 30d.

    A shorter DURATION than before deletes the older entries.
    """
    answer = setup.answer(api.LogKeep(retention))
    if not show_data(answer):
        line(_described(answer.result))
        if answer.result.changed is False:
            note("Nothing was changed.")


@log.command()
@yes_option
@changing
@pass_setup
def off(setup: Setup, yes: bool) -> None:
    """Switch the log off, and delete its entries."""
    confirm("Delete the connection log of all tunnels?", yes=yes)
    answer = setup.answer(api.LogOff())
    if not show_data(answer):
        line(_described(answer.result))


@log.command()
@click.argument("person", metavar="WHO")
@yes_option
@changing
@pass_setup
def erase(setup: Setup, person: str, yes: bool) -> None:
    """Delete one person's entries from the log of all tunnels.

    WHO is the person's id or name. Backups keep the entries of their time.
    """
    confirm(f"Delete the logged connections of {person}?", yes=yes)
    answer = setup.answer(api.LogErase(person))
    if not show_data(answer):
        line(f"Entries erased for {person} ({answer.result.person}): {answer.result.entries}.")
    note(
        "Backups and saved snapshots keep their copies. A device of theirs that still connects "
        "makes new entries."
    )


def _described(settings: api.LogSettings) -> str:
    if settings.retention_ms is None:
        return "The connection log is off. To switch it on: nefia tunnel log keep 30d"
    kept = f"The connection log keeps each entry for {format_days(settings.retention_ms / 1000)}."
    if settings.is_full:
        reach = f" It reaches back to {back}." if (back := settings.reaches_back_to) else ""
        return (
            f"{kept} It is full, so it deletes the oldest entries sooner.{reach} A higher "
            "state_limit makes room."
        )
    return kept
