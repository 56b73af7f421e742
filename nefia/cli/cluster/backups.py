"""`nefia cluster backups`: the record of the backups, and the alert for when they stop."""

import re

import click

from nefia.api.backups import BackupCopied, BackupMaxAge, GetBackups
from nefia.api.values import Duration
from nefia.base.text import format_duration
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import reading_state
from nefia.cli.output import form, note, show, show_data, show_table


@click.command(cls=NefiaCommand)
@field_option(BackupMaxAge, "max_age", required=False)
@click.option(
    "--copied",
    metavar="SHA256",
    help="Confirm the copy of a backup that was made with --needs-copy, by the copy's SHA-256.",
)
@reading_state
@pass_setup
def backups(setup: Setup, max_age: Duration | None, copied: str | None) -> None:
    """List the backups that were made, or set how old the newest may get.

    nefia backup makes one. -o wide adds each file's SHA-256.
    """
    if max_age is not None and copied is not None:
        raise click.UsageError("--max-age and --copied cannot be used together.")
    if max_age is not None:
        show(setup.answer(BackupMaxAge(max_age)), _promise(max_age.ms))
    elif copied is not None:
        _confirm(setup, copied.lower())
    else:
        _list(setup)


def _confirm(setup: Setup, sha256: str) -> None:
    if not re.fullmatch("[0-9a-f]{64}", sha256):
        raise click.UsageError("--copied takes the 64 hexadecimal digits that sha256sum prints.")
    show(setup.answer(BackupCopied(sha256)), "The copy matches the backup, and is on record.")
    for each in setup.call(GetBackups()).backups:
        if each.sha256 == sha256 and not each.complete:
            note(f"warning: the backup is not complete, since it {each.verdict}.")


def _list(setup: Setup) -> None:
    answer = setup.answer(GetBackups())
    if show_data(answer):
        return
    made = answer.result.backups
    if not made:
        note("No backup is on record. Run nefia backup.")
    elif form() == "wide":
        rows = ((it.at, it.node_id, it.sha256, it.verdict) for it in made)
        show_table(("AT", "NODE-ID", "SHA256", "RESULT"), rows)
    else:
        show_table(("AT", "NODE-ID", "RESULT"), ((it.at, it.node_id, it.verdict) for it in made))
    note(_promise(answer.result.max_age_ms))


def _promise(max_age_ms: int | None) -> str:
    if not max_age_ms:
        return "Nobody is told when the backups stop. --max-age sets that up."
    age = format_duration(max_age_ms / 1000)
    return f"After {age} without a complete backup, any channels in nefia alerts list are told."
