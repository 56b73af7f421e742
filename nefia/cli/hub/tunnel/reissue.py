"""`nefia tunnel reissue`: makes links with which devices get a new key and a new file."""

import click

from nefia.api.hub import grants as api
from nefia.api.hub.tunnels import Peer, TunnelList
from nefia.api.values import MAX_PAGE_RECORDS, Duration
from nefia.base.errors import Conflict, NotFound
from nefia.cli.completion import peer_names
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.tunnel.options import service_option, with_days
from nefia.cli.hub.tunnel.requests import (
    PORTAL_DOWN,
    note_obstacle_of_link,
    require_in_effect,
    send,
)
from nefia.cli.options import timeout_option
from nefia.cli.output import is_data, line, note, show, show_data
from nefia.cli.paging import all_pages


@click.command(cls=NefiaCommand)
@click.argument("name", required=False, shell_complete=peer_names)
@service_option
@field_option(api.TunnelReissue, "valid", callback=with_days)
@field_option(api.TunnelReissue, "lost")
@click.option("--outdated", is_flag=True, help="Make one for each device with an outdated file.")
@timeout_option
@pass_setup
def reissue(
    setup: Setup, name: str | None, service: str, valid: Duration | None, lost: bool, outdated: bool
) -> None:
    """Print a link with which the owner of NAME gets a new key and file in the portal.

    The old key works until the link is used. The device keeps its address, person, group and
    expiry, and stays disabled if it is.
    """
    if bool(name) == outdated or (lost and outdated):
        raise click.UsageError("Give a device's NAME, perhaps with --lost, or else --outdated.")
    if name is None:
        _reissue_outdated(setup, service, valid)
        return
    answer = send(setup, api.TunnelReissue(name, service, valid, lost))
    invited = answer.result
    show(answer, invited.url)
    link = invited.invitation
    device = link.device or link.name
    note(f"Until {link.expires_at}, whoever opens this link first gets a new key for {device}.")
    note("Its old key is revoked." if lost else "Its old key works until then.")
    if invited.replaced:
        note("The earlier link for this device no longer works.")
    require_in_effect(setup, in_effect=invited.in_effect)
    _note_obstacles([invited])


def _reissue_outdated(setup: Setup, service: str, valid: Duration | None) -> None:
    """Print each link as soon as it is made, since none can be shown again."""
    listing = TunnelList(service=service, limit=MAX_PAGE_RECORDS, outdated=True)
    peers = all_pages(setup, listing).result.peers
    links = all_pages(setup, api.TunnelInvitations(service, MAX_PAGE_RECORDS)).result.invitations
    linked = {each.replaces for each in links}
    made = []
    try:
        for peer in peers:
            if invited := _link_for(setup, peer, linked, service, valid):
                made.append(invited)
                if not is_data():
                    whose = invited.invitation.person_name or peer.owner or "-"
                    line(f"{peer.name} {invited.url} {whose}")
    finally:
        show_data({"invited": made})
    note(f"Links were made for {len(made)} of {len(peers)} devices with an outdated file.")
    _note_obstacles(made)


def _link_for(
    setup: Setup, peer: Peer, linked: set[str | None], service: str, valid: Duration | None
) -> api.Invited | None:
    if peer.public_key in linked:
        note(f"{peer.name} has an open link already.")
    elif peer.state in ("disabled", "expired"):
        note(f"{peer.name} gets no link, since it is {peer.state}.")
    else:
        try:
            return send(setup, api.TunnelReissue(peer.public_key, service, valid)).result
        except (Conflict, NotFound) as error:
            note(f"{peer.name} gets no link: {error.message}")
    return None


def _note_obstacles(made: list[api.Invited]) -> None:
    for warning in dict.fromkeys(warning for each in made for warning in each.warnings):
        note(f"warning: {warning}")
    for each in made:
        note_obstacle_of_link(each)
    if not all(each.portal_runs for each in made):
        note(PORTAL_DOWN)
