"""The commands that list, remove, disable and enable peers."""

from typing import Any

import click

from nefia.api.hub import tunnels as api
from nefia.api.values import MAX_PAGE_RECORDS
from nefia.base.text import format_size
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.regrouping import DRY_RUN
from nefia.cli.hub.tunnel.options import peer_argument, service_option, with_days
from nefia.cli.hub.tunnel.requests import note_access, note_warnings, require_in_effect
from nefia.cli.options import (
    changing,
    reading_state,
)
from nefia.cli.output import (
    note,
    show,
    show_data,
    show_records,
)
from nefia.cli.paging import all_pages
from nefia.client.admin_client import Answer


@click.command(cls=NefiaCommand)
@peer_argument
@service_option
@field_option(api.TunnelRemove, "force")
@field_option(api.TunnelRemove, "dry_run")
@changing
@pass_setup
def remove(setup: Setup, /, **params: Any) -> None:
    """Remove a peer and revoke its key permanently, even if the tunnel's file lists it.

    NAME is the peer's name or public key.
    """
    answer = setup.answer(api.TunnelRemove(**params))
    if params["dry_run"]:
        _show_removal_to_come(answer)
    else:
        _show_changed(setup, answer, "removed", " Its key is revoked permanently.")


def _show_removal_to_come(answer: Answer[api.PeerResult]) -> None:
    peer = answer.result.peer
    if peer.state == "removed":
        show(answer, f"{peer.name} was removed already.")
    else:
        whose = f" of {peer.owner}" if peer.owner else ""
        revoked = f"its key {peer.public_key} revoked permanently"
        show(answer, f"{peer.name}{whose} would be removed, and {revoked}.")
    note_warnings(answer.result)
    note(DRY_RUN)


@click.command(cls=NefiaCommand)
@peer_argument
@service_option
@changing
@pass_setup
def disable(setup: Setup, /, **params: Any) -> None:
    """Block a peer until it is enabled. It keeps its key and its addresses."""
    _show_changed(setup, setup.answer(api.TunnelDisable(**params)), "disabled")


@click.command(cls=NefiaCommand)
@peer_argument
@service_option
@changing
@pass_setup
def enable(setup: Setup, /, **params: Any) -> None:
    """Admit a disabled peer again."""
    answer = setup.answer(api.TunnelEnable(**params))
    _show_changed(setup, answer, "enabled")
    note_access(answer.result)
    if answer.result.peer.state == "expired":
        note("The peer has expired. To renew it, run nefia tunnel set with --expires.")


@click.command(cls=NefiaCommand)
@peer_argument
@click.argument("new_name")
@service_option
@click.option("--keep-key", is_flag=True, hidden=True)
@changing
@pass_setup
def rename(setup: Setup, /, **params: Any) -> None:
    """Give a peer another name. It stays connected, and its file stays valid."""
    answer = setup.answer(api.TunnelRename(**params))
    show(answer, f"The peer is now called {answer.result.peer.name}.")


def _show_changed(setup: Setup, answer: Answer[api.PeerResult], state: str, more: str = "") -> None:
    done = f"is {state}" if answer.result.changed else f"was {state} already"
    show(answer, f"{answer.result.peer.name} {done}.{more}")
    note_warnings(answer.result)
    require_in_effect(setup, in_effect=answer.result.in_effect)


@click.command("list", cls=NefiaCommand)
@click.argument("search", default="")
@service_option
@field_option(api.TunnelList, "owner", default="", metavar="TEXT")
@field_option(api.TunnelList, "group", default="", metavar="NAME")
@field_option(api.TunnelList, "state")
@field_option(api.TunnelList, "expires_within", callback=with_days)
@field_option(api.TunnelList, "connected")
@field_option(api.TunnelList, "never_used")
@field_option(api.TunnelList, "order", "--sort")
@field_option(api.TunnelList, "outdated")
@field_option(api.TunnelList, "removed")
@reading_state
@pass_setup
def list_peers(setup: Setup, /, **filters: Any) -> None:
    """Show the peers with their addresses and expiry, when each was last seen, and its traffic.

    Each word of SEARCH is a part of a name, an owner, a group or an address, with or without
    accents. SEARCH may also be a whole public key.
    """
    request = api.TunnelList(limit=MAX_PAGE_RECORDS, **filters)
    answer = all_pages(setup, request)
    if show_data(answer):
        return
    peers = answer.result.peers
    # A column that is empty for all peers is left out.
    labels = [
        name
        for name in ("dns_name", "owner", "group", "outdated")
        if any(getattr(each, name) for each in peers)
    ]
    rows = ((_cells(peer, labels), (peer.source, peer.public_key)) for peer in peers)
    columns = "ALLOWED-IPS STATE EXPIRES-AT ENDPOINT LATEST-HANDSHAKE RECEIVED SENT"
    titles = " ".join(labels).upper().replace("_", "-")
    show_records(f"NAME {titles} {columns}", "SOURCE PUBLIC-KEY", rows)
    if not answer.result.hub.up:
        note("Traffic is not shown, because the node that answered does not run the hub.")


def _cells(peer: api.Peer, labels: list[str]) -> tuple[object, ...]:
    return (
        peer.name,
        *[",".join(peer.outdated) if it == "outdated" else getattr(peer, it) for it in labels],
        ",".join(peer.allowed_ips),
        peer.state,
        peer.expires_at,
        peer.endpoint,
        peer.latest_handshake,
        format_size(peer.received_bytes),
        format_size(peer.sent_bytes),
    )
