"""`nefia person assign-many`: gives a list of devices to people.

The daemon makes one change of up to `MAX_ASSIGNMENTS` rows. A longer list is sent in such parts.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any, BinaryIO, TypeAlias

import click
from msgspec.structs import replace

from nefia.api.hub import assignments as api
from nefia.base.errors import Conflict, NefiaError
from nefia.base.spreadsheets import read_list
from nefia.base.text import listed, printable
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.regrouping import (
    AS_IF_DONE,
    drop_group_option,
    end_key_option,
    keep_key_option,
    note_handover,
    note_regroupings,
)
from nefia.cli.hub.tunnel.options import service_option
from nefia.cli.hub.tunnel.requests import require_in_effect, send
from nefia.cli.options import timeout_option
from nefia.cli.output import note, show_data, show_records
lazy from nefia.config.tunnel import assignment_list

MAX_ROWS = 10_000

Part: TypeAlias = tuple[api.Assignment, ...]


@click.command("assign-many", cls=NefiaCommand)
@click.argument("file", type=click.File("rb"))
@drop_group_option
@end_key_option
@keep_key_option
@service_option
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@timeout_option
@pass_setup
def assign_many(
    setup: Setup, /, file: BinaryIO, service: str, dry_run: bool, **options: bool
) -> None:
    """Give up to 10,000 peers to people, and add the people who are missing.

    FILE is a spreadsheet's CSV with the headings Device and Person, in any order and beside other
    columns. Without a header, each line has a device and then a person.
    A line without a person is skipped. If any other cannot be assigned, nothing changes.
    The options apply to each device that changes hands, as in nefia person assign.

    Each 200 lines are one change. If a longer list is interrupted, run the command again.
    """
    listed_rows, ignored = assignment_list.read(read_list(file), MAX_ROWS)
    if ignored:
        note(f"These titles and columns are ignored: {listed([*map(printable, ignored)])}.")
    rows = tuple(replace(each, **options) for each in listed_rows)
    answer = _preview(setup, rows, service)
    wrong = [each for each in answer.results if each.problem]
    if not wrong and not dry_run:
        answer = _assign(setup, rows, service)
    _report(answer, dry_run=dry_run, has_options=any(options.values()))
    if wrong:
        raise Conflict(f"{len(wrong)} of the devices cannot be assigned", changed=False)
    if not answer.changed:
        note("Nothing was changed.")
    require_in_effect(setup, in_effect=answer.in_effect)


def _parts(rows: Part) -> list[Part]:
    size = api.MAX_ASSIGNMENTS
    return [rows[first : first + size] for first in range(0, len(rows), size)]


def _preview(setup: Setup, rows: Part, service: str) -> api.Assigned:
    requests = [api.PersonAssignMany(part, service, dry_run=True) for part in _parts(rows)]
    preview = _joined([setup.call(each) for each in requests])
    counts = Counter(each.device for each in preview.results if not each.problem)
    if twice := [device for device, count in counts.items() if count > 1]:  # in different parts
        raise Conflict(f"the list has {listed(twice)} twice", changed=False)
    return preview


def _assign(setup: Setup, rows: Part, service: str) -> api.Assigned:
    answers: list[api.Assigned] = []
    for part in _parts(rows):
        try:
            answers.append(send(setup, api.PersonAssignMany(part, service)).result)
        except NefiaError as error:
            if any(each.changed for each in answers):
                done = _joined(answers)
                note_regroupings(done.regroupings)
                note(
                    f"The first {len(done.results)} of {len(rows)} devices are assigned. Running "
                    "the command again assigns the rest."
                )
                error.changed = error.changed or True
            raise
    return _joined(answers)


def _joined(answers: Sequence[api.Assigned]) -> api.Assigned:
    return api.Assigned(
        results=[result for each in answers for result in each.results],
        changed=any(each.changed for each in answers),
        in_effect=answers[-1].in_effect,
        regroupings=tuple([it for each in answers for it in each.regroupings]),
        may_reach={group: it for each in answers for group, it in each.may_reach.items()},
    )


def _report(answer: api.Assigned, *, dry_run: bool, has_options: bool) -> None:
    possible = [each for each in answer.results if not each.problem]
    if not show_data(answer):
        columns = "DEVICE PERSON ID FROM STATE GROUP EXPIRES-AT"
        show_records(columns, "ISSUER", map(_row_of, possible))
    if dry_run and any(each.changes for each in possible):
        note(AS_IF_DONE)
    note_regroupings(answer.regroupings)
    for each in possible:
        note_handover(each.device, each.handover)
    settled = [each.device for each in possible if not each.changes]
    if settled and has_options:
        note(
            f"warning: the options do not apply to {listed(settled)}, whose person stays the "
            "same. For such a device, give them to nefia person assign WHO DEVICE."
        )
    for each in answer.results:
        if each.problem:
            note(f"{each.device}: {each.problem}")


def _row_of(result: api.AssignmentResult) -> tuple[tuple[str | None, ...], tuple[Any]]:
    before = result.before
    after = result.after
    assert before is not None
    assert after is not None

    def change(old: str | None, new: str | None) -> str | None:
        return new if old == new else f"{old or 'none'} -> {new or 'none'}"

    who = "new" if result.is_new_person else result.person_id
    rights = (
        change(before.state, after.state),
        change(before.group, after.group),
        change(before.expires_at, after.expires_at),
    )
    return (result.device, after.person, who, before.person, *rights), (result.issuer,)
