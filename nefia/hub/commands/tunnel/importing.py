"""`nefia tunnel import`: copies the peers of a hub's file into the replicated state."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click
from msgspec import to_builtins
from msgspec.structs import asdict

from nefia.admin import MAX_LINE_BYTES
from nefia.api import tunnels as api
from nefia.base.errors import (
    EXIT_FAILED,
    Conflict,
    InvalidArgument,
    NefiaError,
    UnknownAction,
)
from nefia.base.text import MAX_PEER_NAME_CHARACTERS
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import (
    timeout_option,
)
from nefia.cli.output import (
    line,
    note,
    show,
)
from nefia.cli.paging import all_peers
from nefia.hub.commands.tunnel.options import service_option
from nefia.hub.commands.tunnel.requests import NOT_IN_EFFECT, send

if TYPE_CHECKING:
    from nefia.config.tunnel.wg_quick import WireguardPeer


@click.command("import", cls=NefiaCommand)
@click.argument("file", type=click.Path(path_type=Path))
@service_option
@click.option("--dry-run", is_flag=True, help="Show what would be imported, and change nothing.")
@timeout_option
@pass_setup
def import_peers(setup: Setup, file: Path, service: str, dry_run: bool) -> int:
    """Import the peers of FILE, a hub's wg-quick file, with their keys and addresses.

    A comment such as `# laptop` at a [Peer] becomes its name. Keys that the cluster already has, or
    has removed, are skipped, so it is safe to run this again.
    """
    from nefia.config.tunnel.wg_quick import read_tunnel_file

    try:
        hub = read_tunnel_file(file)
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or error
        raise InvalidArgument(f"{file} cannot be used: {why}") from None
    peers = _as_parameters(hub.peers)
    listed = all_peers(setup, service, removed=True).result.peers
    known = {each.public_key for each in listed if each.source == "cluster"}
    new = [peer for peer in hub.peers if peer.public_key not in known]
    refused = {peer.public_key: why for peer in new if (why := _why_not_imported(peer))}
    due = [each for key, each in peers.items() if key not in known and key not in refused]
    refused |= _import(setup, due, service, dry_run=dry_run)
    done = [each for each in due if each.public_key not in refused]
    for each in done:
        line(f"{each.name}: {', '.join(each.allowed_ips)}")
    for key, why in refused.items():
        note(f"{peers[key].name} is not imported: {why}")
    if hub.reserved:
        note("Peers that are commented out keep their addresses only while they are in the file.")
    verb, old = "to import" if dry_run else "imported", len(hub.peers) - len(new)
    result = {"changed": bool(done) and not dry_run, "imported": len(done), "known": old}
    show(
        result | {"refused": refused},
        f"{len(done)} {verb}, {old} known already, {len(refused)} refused.",
    )
    return EXIT_FAILED if refused else 0


def _as_parameters(peers: Sequence[WireguardPeer]) -> dict[str, api.NewPeer]:
    """Return the parameters of `tunnel_add` by public key. Duplicate names get a number."""
    found, taken, seen = {}, {peer.name for peer in peers}, Counter[str]()
    for peer in peers:
        name = peer.name
        seen[peer.name] += 1
        while seen[peer.name] > 1 and name in taken:
            suffix = f"-{seen[peer.name]}"
            name = peer.name[: MAX_PEER_NAME_CHARACTERS - len(suffix)] + suffix
            seen[peer.name] += name in taken
        taken.add(name)
        found[peer.public_key] = api.NewPeer(
            name=name,
            public_key=peer.public_key,
            allowed_ips=tuple(dict.fromkeys(str(ip.network) for ip in peer.allowed_ips)),
            preshared_key=peer.preshared_key,
            endpoint=peer.endpoint.lower(),
            keepalive=int(peer.keepalive) if peer.keepalive and not peer.error else 0,
        )
    return found


def _why_not_imported(peer: WireguardPeer) -> str:
    """Return the reason to refuse a peer without asking the leader, or ""."""
    from nefia.state.tunnels.validation import MAX_ALLOWED_IPS, is_endpoint

    if peer.error:
        return f"it has {peer.error}"
    if not peer.allowed_ips:
        return "it has no AllowedIPs"
    if len(peer.allowed_ips) > MAX_ALLOWED_IPS:
        return f"it has more than {MAX_ALLOWED_IPS} AllowedIPs; leave it in the file"
    if peer.endpoint and not is_endpoint(peer.endpoint.lower()):
        return "its Endpoint is a host name; leave it in the file"
    return ""


def _import(
    setup: Setup, peers: list[api.NewPeer], service: str, *, dry_run: bool
) -> dict[str, str]:
    """Send the peers to the leader, and return the reason for each refused public key."""
    refused: dict[str, str] = {}
    parts = [*_parts(peers)]
    for part in parts:
        is_last = part is parts[-1]
        request = api.TunnelImport(
            peers=tuple(part), service=service, wait=is_last, dry_run=dry_run
        )
        try:
            try:
                result = send(setup, request).result
            except UnknownAction:  # The daemon or the leader runs version 0.1.
                if dry_run:
                    note("The leader runs version 0.1 and cannot check names and networks yet.")
                    break
                refused |= _import_singly(setup, part, service)
                continue
        except NefiaError as error:
            error.changed = error.changed if part is parts[0] or dry_run else "unknown"
            raise
        refused |= result.refused
        if is_last and not (dry_run or result.in_effect):
            note(NOT_IN_EFFECT)
    return refused


def _parts(peers: list[api.NewPeer]) -> Iterator[list[api.NewPeer]]:
    """Split the peers into parts that each fit into one request."""
    part: list[api.NewPeer] = []
    size_bytes = 0
    for peer in peers:
        part.append(peer)
        size_bytes += len(json.dumps(to_builtins(peer)))
        if len(part) == api.MAX_IMPORTED_PEERS or size_bytes > MAX_LINE_BYTES // 2:
            yield part
            part, size_bytes = [], 0
    if part:
        yield part


def _import_singly(setup: Setup, peers: list[api.NewPeer], service: str) -> dict[str, str]:
    refused = {}
    for number, peer in enumerate(peers):
        peer.keepalive *= bool(peer.endpoint)
        try:
            send(setup, api.TunnelAdd(**asdict(peer), service=service))
        except (Conflict, InvalidArgument) as error:
            refused[peer.public_key] = error.message
        except NefiaError as error:
            error.changed = "unknown" if number > len(refused) else error.changed
            raise
    return refused
