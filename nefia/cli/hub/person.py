"""`nefia person`: sets and ends the access of people."""

from typing import Any, get_args

import click

from nefia.api.hub import assignments
from nefia.api.hub import people as api
from nefia.api.hub.access import described
from nefia.base.errors import Conflict
from nefia.base.text import listed
from nefia.cli.completion import peer_names
from nefia.cli.confirmation import confirm, with_losses_confirmed
from nefia.cli.field_options import field_option
from nefia.cli.framework import Group, NefiaCommand, Setup, pass_setup
from nefia.cli.hub.person_assign_many import assign_many
from nefia.cli.hub.person_move import move
from nefia.cli.hub.regrouping import (
    AS_IF_DONE,
    DRY_RUN,
    drop_group_option,
    dry_run_option,
    end_key_option,
    keep_key_option,
    note_handover,
    note_regroupings,
)
from nefia.cli.hub.tunnel.checks import check_name_servers
from nefia.cli.hub.tunnel.options import NEVER, not_empty, period_option, service_option
from nefia.cli.hub.tunnel.requests import note_obstacles, require_in_effect
from nefia.cli.options import changing, reading_state, yes_option
from nefia.cli.output import line, note, show, show_data, show_records, write_data
from nefia.cli.paging import all_pages
from nefia.client.admin_client import Answer
lazy from nefia.config.tunnel import assignment_list

_who = click.argument("who")
_device = click.argument("device", shell_complete=peer_names)
_namesake = click.option(
    "--namesake",
    is_flag=True,
    help="This is somebody else than the people with this or a like name.",
)
_SETTINGS = click.Choice([name.replace("_", "-") for name in get_args(api.PersonSetting)])


@click.group(cls=Group, commands=[assign_many, move])
def person() -> None:
    """Set and end the VPN access of people, with all their devices.

    WHO is an id from nefia person list, or a name or subject that one person has, and that
    nobody else has or had.
    """


@person.command("list", cls=NefiaCommand)
@field_option(api.PersonList, "search", default="", metavar="TEXT")
@field_option(api.PersonList, "state")
@reading_state
@pass_setup
def list_people(setup: Setup, search: str, state: api.Standing | None) -> None:
    """Show the staff, guests and administrators."""
    answer = all_pages(setup, api.PersonList(search, state))
    if not show_data(answer):
        rows = (
            (
                (it.id, it.name, it.state, it.devices, it.group or it.claimed_group, it.expires_at),
                (it.device_limit, it.issuer, it.subject),
            )
            for it in answer.result.people
        )
        show_records("ID NAME STATE DEVICES GROUP EXPIRES-AT", "LIMIT ISSUER SUBJECT", rows)


@person.command("show", cls=NefiaCommand)
@_who
@reading_state
@pass_setup
def show_person(setup: Setup, who: str) -> None:
    """Show what a person may reach and why, and the peers that they have admitted."""
    _report(setup.answer(api.PersonShow(who)))


@person.command(cls=NefiaCommand)
@click.argument("name")
@field_option(api.PersonAdd, "subject", default="", metavar="SUB")
@_namesake
@changing
@pass_setup
def add(setup: Setup, name: str, subject: str, namesake: bool) -> None:
    """Add a person to assign devices to. A sign-in or an invitation adds one by itself."""
    answer = setup.answer(api.PersonAdd(name, subject, namesake))
    _report(answer)
    if answer.result.existed:
        known = answer.result.person
        devices = ", ".join(each.name for each in answer.result.devices) or "none"
        note(
            f"warning: {known.name} ({known.id}) exists already, so nobody was added. "
            f"Their devices: {devices}. "
            f"If you mean somebody else, {'give another subject' if subject else 'add --namesake'}."
        )


@person.command("set", cls=NefiaCommand)
@_who
@field_option(api.PersonSet, "group", metavar="NAME", callback=not_empty)
@period_option("--expires", "All their access ends after this long, such as 30d, or never.")
@field_option(
    api.PersonSet, "device_limit", metavar="COUNT", note=f"From 0 to {api.MAX_DEVICE_LIMIT}."
)
@click.option("--unset", multiple=True, type=_SETTINGS, help="Delete this setting.")
@dry_run_option
@changing
@pass_setup
def set_person(
    setup: Setup, /, who: str, unset: tuple[str, ...], dry_run: bool, **given: Any
) -> None:
    """Change what binds all of a person's devices, later ones too."""
    cleared = []
    if given["expires"] == NEVER:
        cleared.append("expires")
    asked = {name: it for name, it in given.items() if it is not None and name not in cleared}
    if deleted := (*cleared, *(name.replace("-", "_") for name in unset)):
        asked["unset"] = deleted
    if not asked:
        raise click.UsageError("Give a setting to change, such as --expires 30d.")
    answer = setup.answer(api.PersonSet(who, dry_run=dry_run, **asked))
    note_regroupings(answer.result.regroupings)
    if dry_run:
        note(AS_IF_DONE)
    _report(answer)
    if dry_run:
        note(DRY_RUN)
        return
    if answer.result.regrouped:
        note(f"This has changed the group of these devices: {', '.join(answer.result.regrouped)}.")
    require_in_effect(setup, in_effect=answer.result.in_effect)
    if given["group"] is not None or "group" in unset:
        check_name_servers(setup, service="")


@person.command(cls=NefiaCommand)
@_who
@changing
@pass_setup
def suspend(setup: Setup, who: str) -> None:
    """End a person's connections, sign-ins and invitations, and keep them out until resume."""
    answer = setup.answer(api.PersonSuspend(who))
    _report(answer)
    require_in_effect(setup, in_effect=answer.result.in_effect)
    _require_none_left_open(answer.result)


@person.command(cls=NefiaCommand)
@_who
@changing
@pass_setup
def resume(setup: Setup, who: str) -> None:
    """Admit a suspended, removed or deleted person again."""
    answer = setup.answer(api.PersonResume(who))
    _report(answer)
    if (resumed := answer.result.person).state == "expired":
        note(f"Their access has expired. Run nefia person set {resumed.id} --expires DURATION.")
    require_in_effect(setup, in_effect=answer.result.in_effect)


@person.command(cls=NefiaCommand)
@_who
@field_option(api.PersonRemove, "dry_run")
@changing
@pass_setup
def remove(setup: Setup, who: str, dry_run: bool) -> None:
    """Suspend a person, and revoke the keys of all their devices permanently.

    The peers that they have admitted for others are listed and stay.
    """
    answer = setup.answer(api.PersonRemove(who, dry_run=dry_run))
    if dry_run:
        _show_removal_to_come(answer)
        return
    _report(answer)
    note("Their keys are revoked. A peer that was never assigned to them stays, whatever its name.")
    note("Their logged connections stay. `nefia tunnel log erase WHO` deletes those.")
    require_in_effect(setup, in_effect=answer.result.in_effect)
    _require_none_left_open(answer.result)


def _show_removal_to_come(answer: Answer[api.PersonDetail]) -> None:
    detail = answer.result
    lines = [f"{detail.person.name} ({detail.person.id}) would be suspended."]
    lines += [f"{it.name} of {it.service} would lose its key for good." for it in detail.devices]
    if detail.invitations:
        lines.append(f"These invitations would end: {', '.join(detail.invitations)}.")
    if detail.admitted:
        lines.append(f"Peers that they have admitted would stay: {listed(detail.admitted)}.")
    show(answer, *lines)
    for warning in detail.warnings:
        note(f"warning: {warning}")
    if detail.left_open:
        note(
            "warning: they may have one of these devices, which would go on working, since its "
            f"owner is only a label: {listed(detail.left_open)}."
        )
    note(DRY_RUN)


def _require_none_left_open(detail: api.PersonDetail) -> None:
    """A label gives a device to nobody, so nefia cannot limit it. But that is no success."""
    if detail.left_open:
        raise Conflict(
            f"{detail.person.name} is suspended, but may have one of these devices, whose owner is "
            f"only a label: {listed(detail.left_open)}",
            changed=True,
            hint="give each to its user with nefia person assign or nefia person merge; for a "
            "machine, run nefia tunnel set DEVICE --unset owner",
        )


@person.command(cls=NefiaCommand)
@_who
@click.argument("name")
@_namesake
@field_option(api.PersonRename, "keep_key")
@changing
@pass_setup
def rename(setup: Setup, who: str, name: str, namesake: bool, keep_key: bool) -> None:
    """Give a person another name. Their id and their access stay as they are.

    While they are not active, nobody is added or invited under a former name either.
    """
    _report(setup.answer(api.PersonRename(who, name, namesake, keep_key)))


@person.command(cls=NefiaCommand)
@_who
@yes_option
@changing
@pass_setup
def delete(setup: Setup, who: str, yes: bool) -> None:
    """Take a person who has no devices off the list, and end their sign-ins and invitations.

    An active guest is forgotten. Anybody else stays refused under their subject and their names,
    until resume. So run remove first for somebody who has left.
    """
    question = f"Delete {who} all the same?"
    answer = with_losses_confirmed(setup.answer, api.PersonDelete(who), question, yes=yes)
    deleted = answer.result.person
    show(answer, f"{deleted.name} ({deleted.id}) is deleted.")
    _note_ended_invitations(answer.result)


@person.command(cls=NefiaCommand)
@_who
@_device
@drop_group_option
@end_key_option
@keep_key_option
@service_option
@dry_run_option
@changing
@pass_setup
def assign(setup: Setup, /, who: str, device: str, **options: Any) -> None:
    """Give an existing peer to a person, so that its access ends with theirs.

    It gets that person's group, and keeps its expiry. A device that leaves a person loses its key,
    and needs --end-key if it works. A machine needs --keep-key or --end-key. Its group must be the
    person's, or becomes that of a guest who has none, unless you give --drop-group.
    """
    if not who:  # An unset variable in a script must not free a leaver's device.
        raise click.UsageError("WHO is empty. To free a peer, use nefia person unassign.")
    _hand_over(setup, api.PersonAssign(device, who=who, **options))


@person.command(cls=NefiaCommand)
@click.argument("guest")
@click.argument("into")
@dry_run_option
@yes_option
@changing
@pass_setup
def merge(setup: Setup, guest: str, into: str, dry_run: bool, yes: bool) -> None:
    """Make one person of two entries for one human.

    The devices of GUEST go to INTO, and keep their keys. The stricter of each limit applies, also a
    suspension. Both must have the same group. GUEST is forgotten, and that cannot be undone.
    """
    if dry_run:
        note(AS_IF_DONE)
    else:
        confirm(f"Are {guest} and {into} one human, who is to have all their keys?", yes=yes)
    answer = setup.answer(api.PersonMerge(guest, into=into, dry_run=dry_run))
    _report(answer)
    if dry_run:
        note(DRY_RUN)
    require_in_effect(setup, in_effect=answer.result.in_effect)


def _hand_over(setup: Setup, request: api.PersonAssign) -> None:
    answer = setup.answer(request)
    result = answer.result
    verb = "would belong" if request.dry_run else "belongs"
    show(answer, f"{result.peer.name} {verb} to {request.who or 'nobody'}.")
    if request.who and not request.dry_run:
        check_name_servers(setup, request.service, result.peer.public_key)
    if request.dry_run:
        note(AS_IF_DONE)
    note_obstacles(result)
    note_handover(result.peer.name, result.handover)
    if request.dry_run:
        note(DRY_RUN)
    require_in_effect(setup, in_effect=result.in_effect)


@person.command(cls=NefiaCommand)
@service_option
@reading_state
@pass_setup
def unassigned(setup: Setup, service: str) -> None:
    """Print the machines, each with its owner label, as a list for assign-many."""
    answer = setup.answer(assignments.PersonUnassigned(service))
    if not show_data(answer):
        write_data(assignment_list.write(answer.result.suggestions), end="")
        if more := answer.result.count - len(answer.result.suggestions):
            note(f"There are {more} more. Assign these, and run the command again.")


@person.command(cls=NefiaCommand)
@_device
@drop_group_option
@end_key_option
@keep_key_option
@service_option
@dry_run_option
@changing
@pass_setup
def unassign(setup: Setup, /, device: str, **options: Any) -> None:
    """Make a person's device a machine, which belongs to nobody.

    It loses its key, and needs --end-key if it works. It reaches nothing until it gets a group.
    """
    _hand_over(setup, api.PersonAssign(device, who="", **options))


def _report(answer: Answer[api.PersonDetail]) -> None:
    detail = answer.result
    who = answer.result.person
    if not show_data(answer):
        by_whom = " by the provider" if who.state == "refused" else ""
        line(f"{who.name} ({who.id}) is {who.state}{by_whom}.")
        facts = {
            "Formerly": ", ".join(who.former_names) or None,
            "Group": who.group,
            "Expires": who.expires_at,
            "Device limit": who.device_limit,
            "Sign-ins": detail.sign_ins,
            "Invitations": ", ".join(detail.invitations) or 0,
            "Devices": who.devices,
        }
        for name, value in facts.items():
            if value is not None:
                line(f"{name + ':':<14}{value}")
        for device in detail.devices:
            line(f"  {device.name} of {device.service} {_access_of(device)}.")
        if detail.admitted:
            more = detail.admitted_count - len(detail.admitted)
            names = ", ".join(detail.admitted)
            if more:
                names += f" and {more} more"
            line(f"They have admitted these peers, which do not end with them: {names}.")
    for warning in detail.warnings:
        note(f"warning: {warning}")
    _note_ended_invitations(detail)


def _note_ended_invitations(detail: api.PersonDetail) -> None:
    if names := ", ".join(detail.ended_invitations):
        note(f"The open invitations to and by them no longer work: {names}.")


def _access_of(device: api.PersonDevice) -> str:
    if device.state != "active":
        return f"is {device.state}"
    if device.group == api.LOST and device.may_reach is not None:
        return "has lost its group, and reaches nothing until it gets one"
    reach = "everything" if device.may_reach is None else described(device.may_reach)
    why = (
        f"in the {device.group_from}'s group {device.group}" if device.group else "without a group"
    )
    until = f", until {device.expires_at}" if device.expires_at else ""
    if device.own_group not in (None, device.group):
        why += f", which overrides its own group {device.own_group}"
    if device.needs_file:
        return f"needs a new file, and may then reach {reach}, {why}{until}"
    return f"may reach {reach}, {why}{until}"
