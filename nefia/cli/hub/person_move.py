"""`nefia person move`: takes people to a new issuer, with their devices and restrictions."""

from collections.abc import Iterator
from typing import BinaryIO

import click
from msgspec import Struct

from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.people import Person, PersonList
from nefia.api.hub.provider_change import PersonMove
from nefia.api.hub.rechecks import RecheckList
from nefia.api.losses import LossCode
from nefia.base import spreadsheets
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, NotFound
from nefia.base.text import InvalidValue, listed, printable
from nefia.cli.confirmation import confirm, with_losses_confirmed
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.regrouping import DRY_RUN, note_regroupings
from nefia.cli.hub.tunnel.requests import require_in_effect
from nefia.cli.options import reading, yes_option
from nefia.cli.output import line, note, show
from nefia.cli.paging import all_pages
lazy from nefia.config.schema.portal import ISSUER


class Move(Struct):
    person: Person
    new_subject: str
    joins: Person | None
    """Who has the new identity already. The two become one person."""


class Plan(Struct):
    moves: list[Move]
    staying: list[Person]
    """The issuer's people whom the list leaves out."""


@click.command(cls=NefiaCommand)
@click.argument("issuer")
@click.argument("new_issuer")
@click.option(
    "--subjects",
    type=click.File("rb"),
    metavar="FILE",
    help="Move only these people: a CSV file with a subject and the new subject on each line.",
)
@field_option(PersonMove, "dry_run")
@yes_option
@reading
@pass_setup
def move(
    setup: Setup, issuer: str, new_issuer: str, subjects: BinaryIO | None, dry_run: bool, yes: bool
) -> None:
    """Move the people of ISSUER to NEW_ISSUER, with their devices, suspensions and restrictions.

    Everybody keeps their subject, unless --subjects gives another. Names and email addresses match
    nobody. Afterwards these people cannot sign in at ISSUER. To undo it, move them back.
    """
    _check_issuer(new_issuer)
    if issuer == new_issuer and subjects is None:
        raise click.UsageError("The issuers are the same. To change subjects, give --subjects.")
    given = _read_subjects(subjects) if subjects else None
    plan = _plan(_everybody(setup), issuer, new_issuer, given)
    for text in _preview(plan, issuer):
        line(text)
    for each in plan.moves:
        if each.joins:  # The devices of each of the two may get the other's group.
            asked = PersonMove(
                issuer, each.person.subject, new_issuer, each.new_subject, dry_run=True
            )
            note_regroupings(_effects(setup, asked))
    if (configured := setup.call(RecheckList(limit=1)).issuer) != new_issuer:
        note(
            f"The portal's issuer is {configured or 'not set'}. Moved people cannot sign in until "
            f"you push {new_issuer}."
        )
    if dry_run:
        note(DRY_RUN)
        show(plan)
        return
    confirm("Move these people?", yes=yes)
    in_effect = _perform(setup, plan.moves, issuer, new_issuer, yes=yes)
    show(plan, f"People moved to {new_issuer}: {len(plan.moves)}.")
    require_in_effect(setup, in_effect=in_effect)


def _everybody(setup: Setup) -> list[Person]:
    """The deleted people move too, or they could sign in at the new issuer."""
    people = all_pages(setup, PersonList()).result.people
    return people + all_pages(setup, PersonList(state="deleted")).result.people


def _effects(setup: Setup, dry_run: PersonMove) -> Regroupings:
    try:
        return setup.call(dry_run).regroupings
    except Conflict, InvalidArgument:  # The leader will refuse the move, and say why.
        return ()


def _check_issuer(text: str) -> None:
    try:
        ISSUER.convert(text)
    except InvalidValue as error:
        raise InvalidArgument(str(error)) from None


def _read_subjects(file: BinaryIO) -> dict[str, str]:
    """Return each subject's new subject."""
    text = spreadsheets.read_list(file)
    new_subjects: dict[str, str] = {}
    taken: set[str] = set()
    for number, cells in spreadsheets.rows(text, _separator(text)):
        if len(cells) != 2 or not all(cells):
            raise InvalidArgument(
                f"line {number} of the list is not two subjects",
                hint="put a comma, a semicolon or a tab between them, the same on every line",
            )
        old, new = cells
        if old in new_subjects or new in taken:
            twice = printable(old if old in new_subjects else new)
            raise InvalidArgument(f"the list names {twice} more than once")
        new_subjects[old] = new
        taken.add(new)
    return new_subjects


def _separator(text: str) -> str:
    """Return the one that makes two cells of the first row. Only a tab is never in a subject."""
    for separator in ",;\t":
        _, cells = next(spreadsheets.rows(text, separator), (0, []))
        if len(cells) == 2 and "\t" not in "".join(cells):
            return separator
    return ","


def _plan(people: list[Person], issuer: str, new_issuer: str, given: dict[str, str] | None) -> Plan:
    old = {each.subject: each for each in people if each.issuer == issuer}
    there = {each.subject: each for each in people if each.issuer == new_issuer}
    subjects = {each: each for each in old} if given is None else given
    if issuer == new_issuer and (both := sorted(subjects.keys() & {*subjects.values()})):
        raise InvalidArgument(f"the list has {listed([*map(printable, both)])} in both columns")
    moves = [Move(old[it], new, there.get(new)) for it, new in subjects.items() if it in old]
    if not moves:
        issuers = sorted({each.issuer for each in people if each.issuer})
        raise NotFound(
            f"nobody {'on the list ' if given is not None else ''}has the issuer {issuer}",
            hint=f"nefia person list -o wide shows issuers and subjects; there are: "
            f"{listed(issuers) or 'none'}",
        )
    if unknown := [printable(each) for each in subjects if each not in old]:
        note(f"Not known at {issuer}, or moved already: {listed(unknown)}.")
    if clashes := [_named(each.person) for each in moves if _has_two_groups(each)]:
        raise Conflict(
            f"{listed(clashes)} would have two groups, one of each identity",
            hint="give both the same with nefia person set",
        )
    # If the command is interrupted, a suspension is what must have moved.
    moves.sort(key=lambda each: each.person.state not in ("suspended", "deleted"))
    return Plan(moves, [each for subject, each in old.items() if subject not in subjects])


def _has_two_groups(move: Move) -> bool:
    return move.joins is not None and len({move.person.group, move.joins.group} - {None}) > 1


def _preview(plan: Plan, issuer: str) -> Iterator[str]:
    for each in plan.moves:
        joins = f", and becomes one person with {_named(each.joins)}" if each.joins else ""
        subject = printable(each.new_subject)
        yield f"{_named(each.person)} gets the subject {subject}{joins}: {_carried(each.person)}"
    for person in plan.staying:
        yield f"{_named(person)} is not on the list, and stays at {issuer}: {_carried(person)}"


def _carried(person: Person) -> str:
    facts = {
        "devices": person.devices,
        "group": person.group,
        "expires": person.expires_at,
        "device limit": person.device_limit,
    }
    shown = [f"{name} {value}" for name, value in facts.items() if value is not None]
    return ", ".join([person.state, *shown])


def _named(person: Person) -> str:
    return f"{person.name} ({person.id})"


def _perform(setup: Setup, moves: list[Move], issuer: str, new_issuer: str, *, yes: bool) -> bool:
    """Move one person at a time, and return whether the hubs have applied it all."""
    in_effect = True
    for done, each in enumerate(moves):
        # The operator has agreed to the preview. The leader refuses a joining that was not in it.
        accept = (LossCode.SEPARATE_PERSON.value,) if each.joins else ()
        subject = each.person.subject
        request = PersonMove(issuer, subject, new_issuer, each.new_subject, accept=accept)
        try:
            moved = with_losses_confirmed(setup.call, request, "Move them all the same?", yes=yes)
        except NefiaError:
            note(
                f"{done} of {len(moves)} people were moved before {_named(each.person)}. Running "
                "the command again moves the rest."
            )
            raise
        in_effect = moved.in_effect
    return in_effect
