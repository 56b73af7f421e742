"""`nefia tunnel add` and `rotate`: the commands that give a peer a key."""

import os
import re
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import click

from nefia.api.hub import tunnels as api
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.encodings import decode_text
from nefia.base.errors import Conflict, InvalidArgument
from nefia.base.secret_files import UnusableFile, read_file, why_unusable
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup, with_retries
from nefia.cli.hub.tunnel.checks import check_name_servers
from nefia.cli.hub.tunnel.handout import Handout
from nefia.cli.hub.tunnel.options import (
    key_options,
    namesake_option,
    not_empty,
    peer_argument,
    peer_options,
    service_option,
    settings,
)
from nefia.cli.hub.tunnel.requests import (
    NOT_IN_EFFECT,
    describe_hub,
    note_obstacles,
    require_in_effect,
    send,
)
from nefia.cli.options import if_needed_option, timeout_option
from nefia.cli.output import note, show
from nefia.cli.paging import all_peers
from nefia.cli.turns import turn_in
from nefia.client.admin_client import Answer
from nefia.config.tunnel.client_file import ClientFile, require_reachable
from nefia.config.tunnel.client_routes import simplified
lazy from nefia.state.tunnels.validation import is_key
lazy from nefia.tls.tunnel_keys import public_key_of


@click.command(cls=NefiaCommand)
@click.argument("name")
@service_option
@field_option(api.TunnelAdd, "person", default="", metavar="WHO", callback=not_empty)
@namesake_option
@key_options
@settings(api.PeerSetting, peer_options)
@if_needed_option
@timeout_option
@pass_setup
def add(
    setup: Setup,
    /,
    public_key: str | None,
    preshared_key: bool,
    output: Path | None,
    qr: bool,
    allowed_ips: tuple[str, ...] | None,
    **asked: Any,
) -> None:
    """Add a peer, and print its configuration for wg-quick or an app.

    The peer gets the next free address, and the tunnel's defaults for what is not given. Its
    private key is generated here and printed once; nefia does not store it.

    With --person, it is that person's device: it has their group, and stops when they leave.
    --owner does the same for the guest with exactly that name or address, and adds a new one.
    Without either, it is a machine, with a --group of its own.
    """
    handout = Handout.new(public_key, output, preshared_key=preshared_key, qr=qr)
    request = api.TunnelAdd(
        public_key=handout.public_key,
        preshared_key=handout.preshared_key,
        allowed_ips=allowed_ips or (),
        **asked,
    )
    hub = describe_hub(setup, request.service)
    client = request.client
    require_reachable(hub)
    with turn_in(output.parent) if request.if_needed and output else nullcontext():
        if request.if_needed and output and os.path.lexists(output):
            answer = _peer_of_file(
                setup, request, output, hub, client, has_own_key=not handout.private_key
            )
        else:
            answer = _add(setup, request, handout, hub)
    peer = answer.result.peer
    until = f" until {peer.expires_at}" if peer.expires_at else ""
    what = f"{peer.name} is a peer of {hub.service}{until}: {', '.join(peer.allowed_ips)}."
    if request.if_needed and not answer.result.changed:
        show(answer.json | {"config": None})
        note(f"{what} Nothing was changed, and its configuration is not written again.")
    else:
        note(what)
        if peer.person:
            note(f"It belongs to {peer.owner} ({peer.person}).")
        elif request.owner:
            note("warning: Its owner is only a label. Bind it with nefia person assign.")
        if peer.dns_name:
            note(f"Its DNS name is {peer.dns_name}.")
        handout.explain(peer)
    note_obstacles(answer.result)
    if not answer.result.in_effect:
        note(NOT_IN_EFFECT)
    check_name_servers(setup, hub.service, answer.result.peer.public_key)


def _add(
    setup: Setup, request: api.TunnelAdd, handout: Handout, hub: api.Hub
) -> Answer[api.PeerResult]:
    """Add the peer and write its configuration, unless `--if-needed` finds it."""
    again = "run it again"
    if handout.private_key:
        again += f"; if {request.name} exists already, its key is lost, so rotate it instead"
    with handout.opened(again) as deliver:
        answer = send(setup, request)
        if request.if_needed and not answer.result.changed:
            _require_same(answer.result, but="public_key" if handout.private_key else "")
        else:
            peer = answer.result.peer
            deliver(answer, ClientFile.of(hub, request.client, peer.client, group=peer.group))
    return answer


def _require_same(found: api.PeerResult, but: str = "") -> None:
    """Raise Conflict if the peer differs from what was asked, in any setting except `but`."""
    differences = (each for each in found.differences or () if each.setting != but)
    if how := "; ".join(f"{each.setting} is {each.has}, not {each.asked}" for each in differences):
        raise Conflict(
            f"the peer {found.peer.name} exists, but differs from what was asked: {how}",
            hint="see nefia tunnel set, enable, rotate and remove",
        )


def _peer_of_file(
    setup: Setup,
    asked: api.TunnelAdd,
    path: Path,
    hub: api.Hub,
    client: api.ClientParams | None,
    *,
    has_own_key: bool,
) -> Answer[api.PeerResult]:
    """Return the peer for which an earlier run has written `path`. Raises Conflict."""
    try:
        has = _values_in(decode_text(read_file(path, MAX_LINE_BYTES), "replace"))
    except (OSError, UnusableFile) as error:
        raise InvalidArgument(f"{path} {why_unusable(error)}") from None
    if not has_own_key:
        private_key = has.get("PrivateKey", "")
        asked.public_key = public_key_of(private_key) if is_key(private_key) else ""
    page = with_retries(lambda: all_peers(setup, asked.service), setup.timeout).result
    if all(each.public_key != asked.public_key for each in page.peers):
        raise Conflict(
            f"{path} exists, but its key belongs to no peer of {page.hub.service}",
            hint=f"move the file away; if the key of {asked.name} is lost, also remove that peer",
        )
    answer = send(setup, asked)
    file = ClientFile.of(hub, client, answer.result.peer.client, group=answer.result.peer.group)
    wanted = _values_in(file.text(answer.result.peer))
    compared = ["Address", "DNS", "PublicKey", "Endpoint", "AllowedIPs"]
    if file.mtu:
        compared.append("MTU")
    if client and client.keepalive is not None:
        compared.append("PersistentKeepalive")
    if found := "; ".join(
        f"{name} is {has.get(name, 'none')}, not {wanted.get(name, 'none')}"
        for name in compared
        if has.get(name) != wanted.get(name)
    ):
        raise Conflict(f"{path} differs from what was asked: {found}", hint="edit the file")
    _require_same(answer.result)
    return answer


def _values_in(text: str) -> dict[str, str]:
    values = dict(re.findall(r"(?m)^(\w+) *= *(.*?)\s*$", text))
    if routes := values.get("AllowedIPs"):  # Version 0.2 also wrote routes that add nothing.
        values["AllowedIPs"] = ", ".join(simplified(routes.split(", ")))
    return values


@click.command(cls=NefiaCommand)
@peer_argument
@service_option
@key_options
@timeout_option
@pass_setup
def rotate(
    setup: Setup,
    name: str,
    service: str,
    public_key: str | None,
    preshared_key: bool,
    output: Path | None,
    qr: bool,
) -> None:
    """Give a peer a new key, revoke the old one, and print the new configuration.

    The peer keeps its name, addresses, settings and expiry. The old key is locked out at once and
    for good, even if the tunnel's file lists it. A preshared key is replaced too, unless
    --public-key is given.
    """
    asked = api.TunnelShow(name=name, service=service)
    old = with_retries(lambda: setup.call(asked), setup.timeout)
    # A file with a new private key must be complete, and the old preshared key is never shown.
    if old.peer.has_preshared_key and public_key is None:
        preshared_key = True
    handout = Handout.new(public_key, output, preshared_key=preshared_key, qr=qr)
    request = api.TunnelRotate(
        name=old.peer.public_key,
        service=service,
        public_key=handout.public_key,
        preshared_key=handout.preshared_key,
    )
    with handout.opened(f"run nefia tunnel rotate {old.peer.name} again") as deliver:
        answer = send(setup, request)
        peer = answer.result.peer
        deliver(answer, ClientFile.of(old.hub, peer.client, group=peer.group))
    note(f"{peer.name} has a new key. Its old key is revoked permanently.")
    if old.peer.source == "file":
        note("It is now a peer of the cluster, so its entry in the tunnel's file is ignored.")
    handout.explain(peer)
    note_obstacles(answer.result)
    require_in_effect(setup, in_effect=answer.result.in_effect)
    check_name_servers(setup, service, answer.result.peer.public_key)
