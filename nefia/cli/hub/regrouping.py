"""Prints what a change of a group or a person does to the access of devices."""

import shlex
from collections.abc import Iterable

import click

from nefia.api.hub.access import case_advice
from nefia.api.hub.access_answers import Regrouping
from nefia.api.hub.tunnels import Handover
from nefia.cli.output import note

AS_IF_DONE = "Without --dry-run, this would be the result:"
DRY_RUN = "This was a dry run, so nothing was changed."

dry_run_option = click.option(
    "--dry-run", is_flag=True, help="Only show who would gain and lose what."
)
same_hands_option = click.option(
    "--keep-key", is_flag=True, help="Change the name, although the former user's file stays valid."
)


def note_regroupings(regroupings: Iterable[Regrouping]) -> None:
    for each in regroupings:
        for opening in each.openings:
            note(f"warning: {opening}.")
        if not each.is_newcomer:
            note(f"{each}:")
            for difference in each.differences:
                note(f"  {difference}")
            if not (each.differences or each.why_incomplete):
                note("  gains and loses nothing")
        if each.has_more_differences:
            note("There are more gains and losses. See nefia tunnel access show.")
        if each.group and each.similar_group:
            note(f"warning: {case_advice(each.group, each.similar_group)}")


def note_handover(device: str, who: str, handover: Handover) -> None:
    """Say what a device keeps on its way to `who`, or to nobody, and how to end that."""
    command = shlex.join(["nefia", "person", *(["assign", who] if who else ["unassign"]), device])
    if handover.own_group:
        note(
            f"{device} keeps its own group {handover.own_group}, which applies unless its person "
            f"has one. To delete it, run: {command} --drop-group"
        )
    if not handover.keeps_key:
        note(
            f"The old key of {device} is revoked, so it needs a new file: run nefia tunnel "
            f"reissue {device} for a link, or nefia tunnel rotate {device}."
        )
    elif handover.has_former_user:
        former = handover.former_person or "somebody else"
        note(
            f"{device} keeps its key, so a copy that {former} has of its "
            f"file works too. To revoke it, run: {command} --end-key"
        )
