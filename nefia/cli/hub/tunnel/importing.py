"""`nefia tunnel import`: copies the peers of a hub's file or of wg-easy into the cluster."""

import json
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import click
from msgspec import to_builtins

from nefia.api.hub import access
from nefia.api.hub import tunnels as api
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.errors import (
    EXIT_FAILED,
    InvalidArgument,
    NefiaError,
)
from nefia.base.text import format_second
from nefia.cli.confirmation import confirm
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.regrouping import note_regroupings
from nefia.cli.hub.tunnel.checks import check_imported
from nefia.cli.hub.tunnel.options import service_option
from nefia.cli.hub.tunnel.requests import NOT_IN_EFFECT, send
from nefia.cli.hub.wg_easy_options import env_option, variables_option
from nefia.cli.options import (
    timeout_option,
    yes_option,
)
from nefia.cli.output import (
    line,
    note,
    show,
)
from nefia.cli.paging import all_peers
lazy from nefia.cli.hub.tunnel import moving
lazy from nefia.config.tunnel.peer_names import numbered
lazy from nefia.config.tunnel.wg_quick import WireguardPeer, read_tunnel_file
lazy from nefia.hub import wg_easy
lazy from nefia.hub.wg_easy.plan import Plan, plan_import
lazy from nefia.hub.wg_easy.server import Server
lazy from nefia.state.tunnels.validation import MAX_ALLOWED_IPS, is_endpoint


@click.command("import", cls=NefiaCommand)
@click.argument("file", type=click.Path(path_type=Path))
@service_option
@click.option("--dry-run", is_flag=True, help="Show what would be imported, and change nothing.")
@env_option
@variables_option
@yes_option
@timeout_option
@pass_setup
def import_peers(
    setup: Setup, /, file: Path, service: str, dry_run: bool, yes: bool, **environment: Any
) -> int:
    """Import the peers of FILE, with their keys and addresses.

    FILE is a hub's wg-quick file, in which a comment such as `# laptop` names a [Peer]. Or it is
    wg-easy's wg0.json or wg-easy.db, which is shown first, and keeps its restrictions. Keys that
    the cluster already has, or has removed, are skipped, so it is safe to run this again.

    If FILE is the tunnel's own, the peers move: they are taken out of it, and that file alone is
    pushed, unless the servers have different versions of it.
    """
    if wg_easy.is_data(file) or any(environment.values()):
        server = wg_easy.read(file, **environment)
        status = _from_wg_easy(setup, server, service, dry_run=dry_run, yes=yes)
    else:
        if wg_easy.is_conf(file):
            note(
                "wg-easy has written this file. It lacks the expiries, the firewall's limits and "
                "the disabled clients, whose addresses count as free. wg0.json or wg-easy.db in "
                "the same directory has them."
            )
            confirm("Import the clients without their restrictions?", yes=yes or dry_run)
        status = _from_wg_quick(setup, file, service, dry_run=dry_run)
    if not dry_run:
        check_imported(setup, service)
    return status


def _from_wg_easy(setup: Setup, server: Server, service: str, *, dry_run: bool, yes: bool) -> int:
    page = all_peers(setup, service, removed=True).result
    rules = setup.call(access.AccessShow(service=service))
    plan = plan_import(server, page, rules, time.time())
    refused = _import(setup, plan.peers, service, dry_run=True)
    _preview(plan, refused)
    due = [each for each in plan.peers if each.public_key not in refused]
    if not dry_run:
        confirm("Import this?", yes=yes)
        try:
            _prepare(setup, plan, rules)
            late = _import(setup, due, service, dry_run=False)
        except NefiaError as error:
            error.changed = "unknown"
            note("The import is incomplete. Run it again to finish it.")
            raise
        _note_refused(due, late)
        refused |= late
    done = len(plan.peers) - len(refused)
    known = len(server.clients) - len(plan.peers)
    return _sum_up(done, known, refused, dry_run=dry_run, notes=plan.notes)


def _preview(plan: Plan, refused: dict[str, str]) -> None:
    for peer in (each for each in plan.peers if each.public_key not in refused):
        verb = "expires" if peer.expires_at > time.time() else "expired"
        terms = (
            ", ".join(peer.allowed_ips),
            "disabled" if peer.disabled else "",
            f"{verb} {format_second(peer.expires_at)}" if peer.expires_at else "",
            peer.group and f"group {peer.group}",
        )
        line(f"{peer.name}: {'; '.join(filter(None, terms))}")
    for group, rules in plan.groups.items():
        line(f"The group {group} may reach {access.described(rules)}.")
    for name, value in to_builtins(plan.defaults).items():
        shown = value if isinstance(value, int) else ", ".join(value) or "none"
        line(f"The default {name} for new files: {shown}.")
    for each in plan.notes:
        note(each)
    _note_refused(plan.peers, refused)


def _prepare(setup: Setup, plan: Plan, present: access.AccessRules) -> None:
    """Set the defaults and the access rules."""
    service = present.service
    send(setup, api.TunnelSetDefaults(service=service, client=plan.defaults))
    if plan.default:
        send(setup, access.AccessSetDefault(plan.default, service=service))
    for group, rules in plan.groups.items():
        for ports in dict.fromkeys(rule.ports for rule in rules):
            to = tuple(rule.to for rule in rules if rule.ports == ports)
            send(setup, access.AccessAllow(group, to, (ports,) if ports else (), service))


def _from_wg_quick(setup: Setup, file: Path, service: str, *, dry_run: bool) -> int:
    try:
        hub = read_tunnel_file(file)
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or error
        raise InvalidArgument(f"{file} cannot be used: {why}") from None
    peers = _as_parameters(hub.peers)
    page = all_peers(setup, service, removed=True).result
    known = {each.public_key for each in page.peers if each.source == "cluster"}
    new = [peer for peer in hub.peers if peer.public_key not in known]
    refused = {peer.public_key: why for peer in new if (why := _why_not_imported(peer))}
    due = [each for key, each in peers.items() if key not in known and key not in refused]
    refused |= _import(setup, due, service, dry_run=dry_run)
    done = [each for each in due if each.public_key not in refused]
    for each in done:
        line(f"{each.name}: {', '.join(each.allowed_ips)}")
    _note_refused(peers.values(), refused)
    copied = peers.keys() - refused.keys()
    if copied and not dry_run and moving.is_own_file(setup, file, page.hub.service):
        moving.take_out(setup, file, copied)
    if hub.reserved:
        note("Peers that are commented out keep their addresses only while they are in the file.")
    return _sum_up(len(done), len(hub.peers) - len(new), refused, dry_run=dry_run)


def _note_refused(peers: Iterable[api.ImportedPeer], refused: dict[str, str]) -> None:
    names = {peer.public_key: peer.name for peer in peers}
    for key, why in refused.items():
        note(f"{names[key]} is not imported: {why}")


def _sum_up(done: int, known: int, refused: dict[str, str], *, dry_run: bool, **more: Any) -> int:
    verb = "to import" if dry_run else "imported"
    result = {"changed": bool(done) and not dry_run, "imported": done, "known": known}
    show(
        result | {"refused": refused} | more,
        f"{done} {verb}, {known} known already, {len(refused)} refused.",
    )
    return EXIT_FAILED if refused else 0


def _as_parameters(peers: Sequence[WireguardPeer]) -> dict[str, api.ImportedPeer]:
    """Return the parameters of `tunnel_add` by public key. Duplicate names get a number."""
    found = {}
    for peer, name in zip(peers, numbered([each.name for each in peers]), strict=True):
        found[peer.public_key] = api.ImportedPeer(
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
    setup: Setup, peers: list[api.ImportedPeer], service: str, *, dry_run: bool
) -> dict[str, str]:
    """Send the peers to the leader, and return the reason for each refused public key."""
    refused: dict[str, str] = {}
    parts = [*_parts(peers)]
    if dry_run and len(parts) > 1:
        note(
            f"Warning: the leader checks these peers in {len(parts)} separate parts. If peers of "
            "different parts overlap, only the import itself refuses the later peer."
        )
    for part in parts:
        is_last = part is parts[-1]
        request = api.TunnelImport(
            peers=tuple(part), service=service, wait=is_last, dry_run=dry_run
        )
        try:
            result = send(setup, request).result
        except NefiaError as error:
            if part is not parts[0] and not dry_run:
                error.changed = "unknown"
            raise
        refused |= result.refused
        note_regroupings(result.regroupings)
        if is_last and not (dry_run or result.in_effect):
            note(NOT_IN_EFFECT)
    return refused


def _parts(peers: list[api.ImportedPeer]) -> Iterator[list[api.ImportedPeer]]:
    """Split the peers into parts that each fit into one request."""
    part: list[api.ImportedPeer] = []
    size_bytes = 0
    for peer in peers:
        part.append(peer)
        size_bytes += len(json.dumps(to_builtins(peer)))
        if len(part) == api.MAX_IMPORTED_PEERS or size_bytes > MAX_LINE_BYTES // 2:
            yield part
            part = []
            size_bytes = 0
    if part:
        yield part
