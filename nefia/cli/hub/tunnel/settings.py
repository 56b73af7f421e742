"""`nefia tunnel show`, `set` and `defaults`: the settings of a peer and of a tunnel."""

from typing import Any

import click
from msgspec import to_builtins

from nefia.api.hub import tunnels as api
from nefia.api.hub.plain_settings import plain_settings
from nefia.base.text import format_days, ip_of
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.regrouping import (
    DRY_RUN,
    dry_run_option,
    end_key_option,
    keep_key_option,
    note_handover,
    note_regroupings,
)
from nefia.cli.hub.tunnel.checks import check_name_servers
from nefia.cli.hub.tunnel.handout import note_pitfalls
from nefia.cli.hub.tunnel.options import (
    NEVER,
    namesake_option,
    peer_argument,
    peer_options,
    period_option,
    service_option,
    settings,
)
from nefia.cli.hub.tunnel.requests import (
    describe_hub,
    note_access,
    note_obstacles,
    note_warnings,
    require_in_effect,
)
from nefia.cli.options import changing, reading_state
from nefia.cli.output import line, note, show, show_data, write_data
from nefia.config.tunnel.client_file import KEEPALIVE_SECONDS, ClientFile


@click.command("show", cls=NefiaCommand)
@peer_argument
@service_option
@reading_state
@pass_setup
def show_peer(setup: Setup, name: str, service: str) -> None:
    """Print a peer's configuration as it should be now, without its secret keys.

    nefia does not have the private key. If that is lost, run `nefia tunnel rotate`.
    """
    answer = setup.answer(api.TunnelShow(name=name, service=service))
    if not show_data(answer):
        write_data(answer.result.config, end="")
        note(_described(answer.result.peer))
        note_access(answer.result)
        check_name_servers(setup, service, answer.result.peer.public_key)


def _described(peer: api.Peer) -> str:
    facts = {
        "addresses": ", ".join(peer.allowed_ips),
        "DNS name": peer.dns_name,
        **plain_settings(peer),
        "person": peer.person,
        "expired" if peer.state == "expired" else "expires": peer.expires_at or NEVER,
        "outdated in its file": ", ".join(peer.outdated),
    }
    known = "; ".join(f"{name} {value}" for name, value in facts.items() if value)
    return f"{peer.name} is {peer.state}: {known}."


@click.command("set", cls=NefiaCommand)
@peer_argument
@service_option
@settings(
    api.PeerSetting,
    peer_options,
    unset="Delete this setting. The tunnel's default then applies, except for expires.",
)
@field_option(api.TunnelSet, "renews")
@field_option(api.TunnelSet, "file_updated")
@keep_key_option
@end_key_option
@namesake_option
@dry_run_option
@changing
@pass_setup
def set_peer(setup: Setup, /, allowed_ips: tuple[str, ...] | None, **asked: Any) -> None:
    """Change the given settings of a peer, and keep all others.

    A list replaces the former one, and an empty list such as --dns '' overrides the default.
    --owner is nefia person assign for the guest with exactly that name or address, who may be new.
    """
    request = api.TunnelSet(allowed_ips=allowed_ips or (), **asked)
    if not request.has_settings:
        raise click.UsageError("Give a setting to change, such as --expires 30d.")
    answer = setup.answer(request)
    peer = answer.result.peer
    if request.dry_run:
        show_data(answer)
        note_regroupings(answer.result.regroupings or ())
        note_access(answer.result)
        note_warnings(answer.result)
        note_handover(peer.name, answer.result.handover)
        note(DRY_RUN)
        return
    summary = _described(peer)
    if not answer.result.changed:
        summary += " Nothing was changed."
    show(answer, summary)
    note_handover(peer.name, answer.result.handover)
    unset_in_file = set(request.unset) & set(api.Client.__struct_fields__)
    in_file = request.client or allowed_ips or unset_in_file
    if answer.result.changed and in_file and not request.file_updated:
        note(f"Update the client's configuration too: nefia tunnel show {peer.name} prints it.")
    if request.client and request.client.routes:
        note_pitfalls(ClientFile.of(describe_hub(setup, request.service), peer.client))
    if peer.person and request.expires:
        note(
            f"To bind all devices of its owner, later ones too, use nefia person set {peer.person}."
        )
    note_obstacles(answer.result, is_renewed=bool(request.expires) or "expires" in request.unset)
    require_in_effect(setup, in_effect=answer.result.in_effect)
    check_name_servers(setup, request.service, peer.public_key)


@click.command(cls=NefiaCommand)
@service_option
@settings(
    api.DefaultSetting,
    period_option("--lifetime", "New peers expire after this long, such as 90d, or never."),
    period_option(
        "--reuse-addresses-after",
        "If no unused address is left, assign that of a peer removed this long ago, or never.",
    ),
    unset="Delete this default.",
)
@changing
@pass_setup
def defaults(setup: Setup, /, **asked: Any) -> None:
    """Show a tunnel's defaults, or change the given ones.

    They apply to every configuration that is printed from now on, unless its peer has settings of
    its own. Files that were handed out do not change: see `nefia tunnel list --outdated`.
    """
    request = api.TunnelSetDefaults(**asked)
    hub = describe_hub(setup, request.service)
    if request == api.TunnelSetDefaults(service=request.service):
        data = to_builtins(api.DefaultsResult(hub.service, hub.defaults, changed=False))
    else:
        answer = setup.answer(request)
        data = answer.json
        hub.defaults = answer.result.defaults
    if not show_data(data):
        for name, value in _listed(hub, hub.defaults).items():
            line(f"{name + ':':<23}{value}")
    if request.client:
        note_pitfalls(ClientFile.of(hub))
        if request.client.dns and not any(map(ip_of, request.client.dns)):
            note("warning: --dns replaces the whole list, so new files now have no name server.")
        check_name_servers(setup, hub.service)
        note("Devices keep their files. nefia tunnel list --outdated shows which need a new one.")


def _listed(hub: api.Hub, of: api.Defaults) -> dict[str, object]:
    client = of.client
    keepalive = KEEPALIVE_SECONDS if client.keepalive is None else client.keepalive
    return {
        "Tunnel": hub.service,
        "Routes": ", ".join(client.routes or ()) or "only the tunnel's networks",
        "DNS": ", ".join(client.dns or ()) or "none",
        "MTU": client.mtu or "as the hub's",
        "Keepalive": f"{keepalive}s" if keepalive else "none",
        "Lifetime": _period(of.lifetime_ms) or "unlimited",
        "Reuse addresses after": _period(of.reuse_addresses_after_ms) or NEVER,
    }


def _period(ms: int | None) -> str:
    if not ms:
        return ""
    return format_days(ms / 1000)
