"""The commands that make, list and revoke invitations."""

from typing import Any

import click

from nefia.api.hub import grants as api
from nefia.api.hub.tunnels import PeerSetting
from nefia.api.values import MAX_PAGE_RECORDS
from nefia.base.errors import NotFound
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.regrouping import note_regroupings
from nefia.cli.hub.tunnel.options import (
    namesake_option,
    not_empty,
    profile_options,
    service_option,
    settings,
    with_days,
)
from nefia.cli.hub.tunnel.requests import PORTAL_DOWN, note_obstacle_of_link, send
from nefia.cli.options import changing, reading_state, timeout_option
from nefia.cli.output import note, show, show_data, show_records
from nefia.cli.paging import all_pages


@click.command(cls=NefiaCommand)
@click.argument("name")
@service_option
@field_option(api.TunnelInvite, "valid", callback=with_days)
@field_option(api.TunnelInvite, "person", default="", metavar="WHO", callback=not_empty)
@namesake_option
@settings(PeerSetting, profile_options)
@timeout_option
@pass_setup
def invite(setup: Setup, /, unset: tuple[str, ...], **asked: Any) -> None:
    """Print a link with which one person adds the peer NAME in the portal.

    It needs --person, or --owner for the guest with exactly that name or address, who may be new.
    The link works once, and replaces the same person's open invitation of this name. --expires
    counts from its use.
    """
    answer = send(
        setup, api.TunnelInvite(unset=("expires",) if "expires" in unset else (), **asked)
    )
    invited = answer.result
    for warning in invited.warnings:
        note(f"warning: {warning}")
    note_regroupings(invited.regroupings)
    for excess in invited.excesses:
        note(f"warning: {excess}")
    if invited.excesses:
        who = invited.invitation.person
        note(f"To bind all of this person's devices, run nefia person set {who}.")
    show(answer, invited.url)
    until = invited.invitation.expires_at
    note(f"Until {until}, whoever opens this link first can add {invited.invitation.name}.")
    note_obstacle_of_link(invited)
    if invited.replaced:
        note("The earlier link for this name no longer works.")
    if not invited.portal_runs:
        note(PORTAL_DOWN)


@click.command(cls=NefiaCommand)
@service_option
@reading_state
@pass_setup
def invitations(setup: Setup, service: str) -> None:
    """Show the invitations that are still open."""
    answer = all_pages(setup, api.TunnelInvitations(service, MAX_PAGE_RECORDS))
    if not show_data(answer):
        rows = (
            (
                (each.name, each.owner, each.group, each.expires_at, each.invited_by),
                (each.person_name, each.replaces),
            )
            for each in answer.result.invitations
        )
        show_records("NAME OWNER GROUP EXPIRES-AT INVITED-BY", "PERSON REPLACES", rows)


@click.command(cls=NefiaCommand)
@click.argument("name")
@service_option
@changing
@pass_setup
def uninvite(setup: Setup, name: str, service: str) -> None:
    """Revoke an open invitation, so that its link no longer works."""
    answer = setup.answer(api.TunnelUninvite(name, service))
    if not answer.result.revoked:
        hint = f"see nefia tunnel invitations; if it was used, run nefia tunnel remove {name}"
        raise NotFound(f"there is no open invitation of {name}", hint=hint)
    show(answer, f"The invitation of {name} is revoked.")
