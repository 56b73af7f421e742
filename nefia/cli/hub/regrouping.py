"""Prints what a change of a group or a person does to the access of devices."""

from collections.abc import Iterable

from msgspec import UnsetType

from nefia.api.hub.access import case_advice
from nefia.api.hub.access_answers import Regrouping
from nefia.api.hub.people import PersonAssign
from nefia.api.hub.tunnels import Handover
from nefia.cli.field_options import field_option
from nefia.cli.output import note

AS_IF_DONE = "Without --dry-run, this would be the result:"
DRY_RUN = "This was a dry run, so nothing was changed."

dry_run_option = field_option(PersonAssign, "dry_run")
drop_group_option = field_option(PersonAssign, "drop_group")
end_key_option = field_option(PersonAssign, "end_key")
keep_key_option = field_option(PersonAssign, "keep_key")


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


def note_handover(device: str, handover: Handover | UnsetType | None) -> None:
    if handover and not handover.keeps_key:
        note(
            f"The old key of {device} is revoked, so it needs a new file: run nefia tunnel "
            f"rotate {device}. With a portal, nefia tunnel reissue {device} gives a link instead."
        )
