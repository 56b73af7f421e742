"""`nefia tunnel`: manages the peers of a WireGuard hub, which are replicated to all nodes."""

from __future__ import annotations

import json
import os
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click
from attrs import frozen
from msgspec import to_builtins
from msgspec.structs import asdict

from nefia.admin import MAX_LINE_BYTES
from nefia.admin.client import Answer
from nefia.api import tunnels as api
from nefia.api.action import Change
from nefia.api.values import Duration
from nefia.base.encodings import decode_text
from nefia.base.errors import (
    EXIT_FAILED,
    Conflict,
    DiskFailed,
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    OutcomeUnknown,
    UnknownAction,
)
from nefia.base.text import MAX_PEER_NAME_CHARACTERS
from nefia.cli.backup import read_limited
from nefia.cli.completion import peer_names, service_names
from nefia.cli.framework import Group, Setup, new_request_id, pass_setup, with_retries
from nefia.cli.options import (
    F,
    api_duration,
    changing,
    if_needed_option,
    reading_state,
    timeout_option,
)
from nefia.cli.output import (
    is_data,
    line,
    note,
    show,
    show_data,
    show_qr_code,
    show_records,
    write_data,
)
from nefia.cli.paging import all_peers
from nefia.cli.tunnel_init import init
from nefia.cli.turns import turn_in

if TYPE_CHECKING:
    from nefia.config.tunnel.wg_quick import WireguardPeer

R = TypeVar("R")

KEEPALIVE_SECONDS = 25
"""The interval that wg(8) recommends. A new hub reaches a client only while its NAT mapping
lasts.
"""
MIN_MTU, MIN_IPV6_MTU, MAX_MTU = 576, 1280, 65535
EVERYTHING = ("0.0.0.0/0", "::/0")
"""A full tunnel has both IP versions, since IPv6 traffic would otherwise bypass an IPv4 tunnel."""
NOT_IN_EFFECT = (
    "The hub has not applied this yet. Run nefia cluster status on the leader for the cause."
)

_SERVICE = click.option(
    "--service",
    default="",
    metavar="NAME",
    shell_complete=service_names,
    help="The tunnel, if there are several.",
)


@click.group(cls=Group)
def tunnel() -> None:
    """Create a WireGuard hub and manage its peers, from any node."""


tunnel.add_command(init)


def _list_option(
    name: str, metavar: str, parse: Callable[[str], object], meaning: str
) -> Callable[[F], F]:
    """Declare an option that may be repeated, or have several values with commas."""

    def values(_: click.Context, __: click.Parameter, texts: tuple[str, ...]) -> list[str]:
        try:
            return [str(parse(word)) for text in texts for word in text.replace(",", " ").split()]
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return click.option(name, multiple=True, metavar=metavar, callback=values, help=meaning)


def _server_or_domain(word: str) -> object:
    """Parse a word of --dns. Raises ValueError."""
    from nefia.config.tunnel.wg_quick import is_name_server

    if is_name_server(word):
        return ip_address(word.replace("%", " "))  # This refuses a scope, as wg-quick does.
    if not re.fullmatch(r"~?(?:[A-Za-z0-9_-]{1,63}\.)*[A-Za-z0-9_-]{1,63}\.?", word):
        raise ValueError(f"{word!r} is neither an IP address nor a domain in ASCII")
    return word


def _with_days(
    context: click.Context, option: click.Parameter, text: str | None
) -> Duration | None:
    """Convert days to hours, the largest unit that the daemon knows."""
    hours = text and re.sub(r"^([0-9]{1,5})d", lambda days: f"{24 * int(days[1])}h", text)
    return api_duration(context, option, hours)


@frozen
class Client:
    """The settings of a client's file that do not depend on the peer."""

    hub: api.Hub
    routes: list[str]
    dns: list[str]
    mtu: int | None

    def config(self, peer: api.Peer, private_key: str, preshared_key: str) -> str:
        """Return the file for wg-quick(8). The keys are "" unless they were generated here."""
        own = {
            "PrivateKey": private_key or "<its own>",
            "Address": ", ".join(ip for ip in peer.allowed_ips if _is_address(ip)),
            "DNS": ", ".join(self.dns),
            "MTU": self.mtu or self.hub.mtu,
        }
        of_hub = {
            "PublicKey": self.hub.public_key,
            "PresharedKey": preshared_key or ("<as before>" if peer.has_preshared_key else ""),
            "Endpoint": self.hub.endpoint,
            "AllowedIPs": ", ".join(self.routes),
            "PersistentKeepalive": KEEPALIVE_SECONDS,
        }
        return "\n".join(
            f"[{title}]\n" + "".join(f"{key} = {value}\n" for key, value in values.items() if value)
            for title, values in (("Interface", own), ("Peer", of_hub))
        )


def _is_address(network: str) -> bool:
    return ip_network(network).num_addresses == 1


@tunnel.command()
@click.argument("name")
@_SERVICE
@click.option("--public-key", metavar="KEY", help="Use the client's own key instead of a new one.")
@click.option("--preshared-key", is_flag=True, help="Also generate a preshared key.")
@_list_option("--allowed-ips", "NETWORKS", ip_network, "The peer's addresses and networks.")
@_list_option("--route", "NETWORKS", ip_network, "More networks to reach through the hub.")
@click.option("--full-tunnel", is_flag=True, help="The client sends all its traffic to the hub.")
@_list_option("--dns", "LIST", _server_or_domain, "The client's name servers and search domains.")
@click.option(
    "--mtu",
    type=click.IntRange(MIN_MTU, MAX_MTU),
    metavar="BYTES",
    help="The client's MTU, instead of the hub's.",
)
@click.option(
    "--expires",
    metavar="DURATION",
    callback=_with_days,
    help="Admit the peer for this long, such as 8h or 30d.",
)
@click.option(
    "--output",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Write the configuration to this new file, with mode 0600.",
)
@click.option("--qr", is_flag=True, help="Show the configuration as a QR code.")
@if_needed_option
@timeout_option
@pass_setup
def add(
    setup: Setup,
    /,
    output: Path | None,
    qr: bool,
    route: list[str],
    full_tunnel: bool,
    dns: list[str],
    mtu: int | None,
    public_key: str | None,
    preshared_key: bool,
    **asked: Any,
) -> None:
    """Add a peer, and print its configuration for wg-quick or an app.

    The peer gets the next free address. Its private key is generated here and printed once; nefia
    does not store it.
    """
    from nefia.tls import tunnel_keys

    if qr and public_key is not None:
        raise click.UsageError("--qr needs the private key, so it excludes --public-key.")
    private_key = tunnel_keys.new_private_key() if public_key is None else ""
    request = api.TunnelAdd(
        public_key=tunnel_keys.public_key_of(private_key) if public_key is None else public_key,
        preshared_key=tunnel_keys.new_preshared_key() if preshared_key else "",
        **asked,
    )
    hub = _describe_hub(setup, request.service)
    routes = (
        EVERYTHING if full_tunnel else (*hub.networks, *_excluding_hub(hub.endpoint or "", route))
    )
    if mtu and mtu < MIN_IPV6_MTU and any(":" in network for network in routes):
        raise click.UsageError(f"IPv6 needs an --mtu of at least {MIN_IPV6_MTU}.")
    client = Client(hub, [*routes], dns, mtu)
    with turn_in(output.parent) if request.if_needed and output else nullcontext():
        if request.if_needed and output and os.path.lexists(output):
            answer = _peer_of_file(setup, request, output, client, has_own_key=not private_key)
        else:
            answer = _add(setup, request, private_key, client, output, qr=qr)
    peer = answer.result.peer
    until = f" until {peer.expires_at}" if peer.expires_at else ""
    what = f"{peer.name} is a peer of {hub.service}{until}: {', '.join(peer.allowed_ips)}."
    if request.if_needed and not answer.result.changed:
        show(answer.json | {"config": None})
        note(f"{what} Nothing was changed, and its configuration is not written again.")
    else:
        note(what)
        if private_key:
            note(f"Its private key is in {output or 'the output above'}. There is no other copy.")
        if full_tunnel and not dns:
            note("Without --dns, the client uses its local name server, outside the tunnel.")
        if not any(map(_is_address, peer.allowed_ips)):
            note("Its configuration has no Address, since --allowed-ips names no single address.")
    if not answer.result.in_effect:
        note(NOT_IN_EFFECT)


def _add(
    setup: Setup,
    request: api.TunnelAdd,
    private_key: str,
    client: Client,
    path: Path | None,
    *,
    qr: bool,
) -> Answer[api.PeerResult]:
    """Add the peer and write its configuration, unless `--if-needed` finds it."""
    again = "run it again"
    if private_key:
        again += f"; if {request.name} exists already, its key is lost, so remove it first"
    with _destination(path, again) as write:
        answer = _send(setup, request)
        peer = answer.result.peer
        if request.if_needed and not answer.result.changed:
            _require_same(answer.result, but="public_key" if private_key else "")
            return answer
        text = client.config(peer, private_key, request.preshared_key)
        if path or not (qr or is_data()):
            write(text)
        show(answer.json | {"config": None if path else text})
        sys.stdout.flush()
    if qr:
        _show_code(text)
    return answer


def _require_same(found: api.PeerResult, but: str = "") -> None:
    """Raise Conflict if the peer differs from what was asked, in any setting except `but`."""
    differences = (each for each in found.differences or () if each.setting != but)
    if how := "; ".join(f"{each.setting} is {each.has}, not {each.asked}" for each in differences):
        raise Conflict(
            f"the peer {found.peer.name} exists, but differs from what was asked: {how}",
            hint="enable or remove it, or change it with its --public-key and without --if-needed",
        )


def _peer_of_file(
    setup: Setup, asked: api.TunnelAdd, path: Path, client: Client, *, has_own_key: bool
) -> Answer[api.PeerResult]:
    """Return the peer for which an earlier run has written `path`. Raises Conflict."""
    from nefia.state.tunnels.validation import is_key
    from nefia.tls.tunnel_keys import public_key_of

    def settings(text: str) -> dict[str, str]:
        return dict(re.findall(r"(?m)^(\w+) *= *(.*?)\s*$", text))

    has = settings(decode_text(read_limited(path, MAX_LINE_BYTES), "replace"))
    if not has_own_key:
        asked.public_key = public_key_of(key) if is_key(key := has.get("PrivateKey", "")) else ""
    page = with_retries(lambda: all_peers(setup, asked.service), setup.timeout).result
    if all(each.public_key != asked.public_key for each in page.peers):
        raise Conflict(
            f"{path} exists, but its key belongs to no peer of {page.hub.service}",
            hint=f"move the file away; if the key of {asked.name} is lost, also remove that peer",
        )
    answer = _send(setup, asked)
    _require_same(answer.result)
    wanted = settings(client.config(answer.result.peer, "", ""))
    compared = (
        "Address",
        "DNS",
        "PublicKey",
        "Endpoint",
        "AllowedIPs",
        *["MTU"] * bool(client.mtu),
    )
    if found := "; ".join(
        f"{name} is {has.get(name, 'none')}, not {wanted.get(name, 'none')}"
        for name in compared
        if has.get(name) != wanted.get(name)
    ):
        raise Conflict(f"{path} differs from what was asked: {found}", hint="edit the file")
    return answer


def _excluding_hub(endpoint: str, routes: list[str]) -> Iterator[str]:
    """Yield the routes without the hub's own address, which cannot be reached through the tunnel.

    wg-quick and the apps exclude it only from a default route.
    """
    try:
        hub: Any = ip_network(endpoint.rpartition(":")[0].strip("[]"))
    except ValueError:  # The endpoint is a host name.
        hub = None
    for network in map(ip_network, routes):
        if hub and network.prefixlen and hub.network_address in network:
            yield from map(str, sorted(network.address_exclude(hub)))
        else:
            yield str(network)


def _describe_hub(setup: Setup, service: str) -> api.Hub:
    """Ask for the hub's key and endpoint. Raises InvalidConfiguration if either is unknown.

    This comes before the peer is added, so that a failure changes nothing.
    """
    hub = with_retries(
        lambda: setup.call(api.TunnelList(service=service, limit=1)), setup.timeout
    ).hub
    if not hub.endpoint:
        hint = 'write endpoint: "host:port" into the service in nefia.yaml, and reload'
        raise InvalidConfiguration(f"the endpoint of {hub.service} is not known", hint=hint)
    if not hub.public_key:
        hint = "write the PrivateKey into its file; if a hook sets it, start the tunnel"
        raise InvalidConfiguration(f"the public_key of {hub.service} is not known", hint=hint)
    return hub


def _send(setup: Setup, request: Change[R]) -> Answer[R]:
    """Make a change with retries, since another run would generate another key."""
    attempt = partial(setup.answer, request, request_id=new_request_id())
    return with_retries(attempt, setup.timeout, decisive=(Conflict,))


@contextmanager
def _destination(path: Path | None, again: str) -> Iterator[Callable[[str], object]]:
    """Open the output before the peer is added. `again` is the hint if nothing gets written."""
    try:
        with _new_file(path) if path else nullcontext(partial(write_data, end="")) as write:
            yield write
    except OutcomeUnknown as error:
        raise OutcomeUnknown(error.message, changed=error.changed, hint=again) from None
    except OSError as error:
        what = f"the configuration could not be written: {error.strerror}"
        raise DiskFailed(what, changed=True, hint=again) from None
    except KeyboardInterrupt:
        note(f"\nInterrupted. The peer may or may not have been added: {again}.")
        raise


@contextmanager
def _new_file(path: Path) -> Iterator[Callable[[str], None]]:
    """Create a file, and yield the function that writes it. Unless that succeeds, none is left."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        hint = "name a new file in a directory that exists and that you may write to"
        raise InvalidArgument(f"{path} cannot be created: {error.strerror}", hint=hint) from None
    with os.fdopen(descriptor, "w") as file, ExitStack() as undo:
        undo.callback(path.unlink)

        def write(text: str) -> None:
            file.write(text)
            file.flush()
            os.fsync(descriptor)
            undo.pop_all()

        yield write


def _show_code(text: str) -> None:
    try:
        show_qr_code(text)
    except ValueError:
        note("The configuration is too long for a QR code.")
        line(text)


@tunnel.command()
@click.argument("name", shell_complete=peer_names)
@_SERVICE
@click.option("--force", is_flag=True, help="Revoke even a key that the leader does not know.")
@changing
@pass_setup
def remove(setup: Setup, /, **params: Any) -> None:
    """Remove a peer and revoke its key permanently, even if the tunnel's file lists it.

    NAME is the peer's name or public key.
    """
    answer = setup.answer(api.TunnelRemove(**params))
    _show_changed(answer, "removed", " Its key is revoked permanently.")


@tunnel.command()
@click.argument("name", shell_complete=peer_names)
@_SERVICE
@changing
@pass_setup
def disable(setup: Setup, /, **params: Any) -> None:
    """Block a peer until it is enabled. It keeps its key and its addresses."""
    _show_changed(setup.answer(api.TunnelDisable(**params)), "disabled")


@tunnel.command()
@click.argument("name", shell_complete=peer_names)
@_SERVICE
@changing
@pass_setup
def enable(setup: Setup, /, **params: Any) -> None:
    """Admit a disabled peer again."""
    _show_changed(answer := setup.answer(api.TunnelEnable(**params)), "enabled")
    if answer.result.peer.state == "expired":
        note("The peer has expired. To renew it, add it again with its name and --public-key.")


def _show_changed(answer: Answer[api.PeerResult], state: str, more: str = "") -> None:
    done = f"is {state}" if answer.result.changed else f"was {state} already"
    show(answer, f"{answer.result.peer.name} {done}.{more}")
    if not answer.result.in_effect:
        note(NOT_IN_EFFECT)


@tunnel.command("list")
@_SERVICE
@click.option("--removed", is_flag=True, help="Also list removed peers.")
@reading_state
@pass_setup
def list_peers(setup: Setup, service: str, removed: bool) -> None:
    """Show the peers, where and when each was last seen, and its traffic through this hub."""
    if show_data(answer := all_peers(setup, service, removed=removed)):
        return
    rows = (
        (
            (
                p.name,
                ",".join(p.allowed_ips),
                p.state,
                p.endpoint,
                p.latest_handshake,
                *_traffic(p),
            ),
            (p.source, p.expires_at, p.public_key),
        )
        for p in answer.result.peers
    )
    columns = "NAME ALLOWED-IPS STATE ENDPOINT LATEST-HANDSHAKE RECEIVED SENT"
    show_records(columns, "SOURCE EXPIRES-AT PUBLIC-KEY", rows)
    if not answer.result.hub.up:
        note("Traffic is not shown, because the node that answered does not run the hub.")


def _traffic(peer: api.Peer) -> tuple[str, str]:
    return _size(peer.received_bytes), _size(peer.sent_bytes)


def _size(count: int) -> str:
    power = min(max(count.bit_length() - 1, 0) // 10, 4)
    return f"{count / 1024**power:.1f}{' KMGT'[power]}iB" if power else f"{count}B"


@tunnel.command("import")
@click.argument("file", type=click.Path(path_type=Path))
@_SERVICE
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
                result = _send(setup, request).result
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
            _send(setup, api.TunnelAdd(**asdict(peer), service=service))
        except (Conflict, InvalidArgument) as error:
            refused[peer.public_key] = error.message
        except NefiaError as error:
            error.changed = "unknown" if number > len(refused) else error.changed
            raise
    return refused
