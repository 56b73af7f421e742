"""`nefia tunnel`: manages the peers of a WireGuard hub, which are replicated to all nodes."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

import click

from nefia.admin import MAX_IMPORTED_PEERS, MAX_LINE_BYTES
from nefia.base.errors import (
    EXIT_FAILED,
    Conflict,
    DiskFailed,
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    NoLeader,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    ShuttingDown,
    UnknownAction,
)
from nefia.base.text import MAX_PEER_NAME_CHARACTERS
from nefia.cli.completion import peer_names, service_names
from nefia.cli.framework import REQUEST_ID_BYTES, Group, Setup, pass_setup
from nefia.cli.options import F, changing, reading_state, timeout_option
from nefia.cli.output import line, note, show, show_data, show_objects, show_qr_code
from nefia.cli.tunnel_init import init

if TYPE_CHECKING:
    from nefia.config.tunnel.wg_quick import WireguardPeer

LEADER_WAIT_SECONDS = 30.0
RETRY_SECONDS = 0.2
TRANSIENT_ERRORS = (NoLeader, NotLeader, NoQuorum, OutcomeUnknown, ShuttingDown)
KEEPALIVE_SECONDS = 25
"""The interval that wg(8) recommends. A new hub reaches a client only while its NAT mapping
lasts.
"""
PAGE_PEERS = 1000
MIN_MTU, MIN_IPV6_MTU, MAX_MTU = 576, 1280, 65535
EVERYTHING = ("0.0.0.0/0", "::/0")
"""A full tunnel has both IP versions, since IPv6 traffic would otherwise bypass an IPv4 tunnel."""
COLUMNS = ("name", "allowed_ips", "state", "endpoint", "latest_handshake", "received", "sent")
WIDE_COLUMNS = (*COLUMNS, "source", "expires_at", "public_key")
NOT_IN_EFFECT = (
    "The hub has not applied this yet. Run nefia cluster status on the leader for the cause."
)

_SERVICE = click.option(
    "--service",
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


def _with_days(_: click.Context, __: click.Parameter, text: str | None) -> str | None:
    """Convert days to hours, the largest unit that the daemon knows."""
    return text and re.sub(r"^([0-9]{1,5})d", lambda days: f"{24 * int(days[1])}h", text)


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
    **asked: Any,
) -> None:
    """Add a peer, and print its configuration for wg-quick or an app.

    The peer gets the next free address. Its private key is generated here and printed once; nefia
    does not store it.
    """
    from nefia.tls import tunnel_keys

    private_key = None
    if asked["public_key"] is None:
        private_key = tunnel_keys.new_private_key()
        asked["public_key"] = tunnel_keys.public_key_of(private_key)
    elif qr:
        raise click.UsageError("--qr needs the private key, so it excludes --public-key.")
    asked["preshared_key"] = tunnel_keys.new_preshared_key() if asked["preshared_key"] else None
    hub = _describe_hub(setup, asked["service"], asked["timeout"])
    routes = (
        [*EVERYTHING]
        if full_tunnel
        else [*hub["networks"], *_excluding_hub(hub["endpoint"], route)]
    )
    if mtu and mtu < MIN_IPV6_MTU and any(":" in network for network in routes):
        raise click.UsageError(f"IPv6 needs an --mtu of at least {MIN_IPV6_MTU}.")
    own = {"DNS": ", ".join(dns), "MTU": mtu or hub.get("mtu")}
    again = "run it again"
    if private_key:
        again += f"; if {asked['name']} exists already, its key is lost, so remove it first"
    with _destination(output, again) as file:
        result = _add(setup, **asked)
        peer = result["peer"]
        text = _client_config(peer, hub, (private_key, asked["preshared_key"]), routes, own)
        if output or not qr:
            file.write(text)
            file.flush()
    if qr:
        _show_code(text)
    until = f" until {peer['expires_at']}" if peer["expires_at"] else ""
    note(f"{peer['name']} is a peer of {hub['service']}{until}: {', '.join(peer['allowed_ips'])}.")
    if private_key:
        note(f"Its private key is in {output or 'the output above'}. There is no other copy.")
    if full_tunnel and not dns:
        note("Without --dns, the client uses its local name server, outside the tunnel.")
    if not any(ip_network(ip).num_addresses == 1 for ip in peer["allowed_ips"]):
        note("Its configuration has no Address, since --allowed-ips names no single address.")
    if not result["in_effect"]:
        note(NOT_IN_EFFECT)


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


def _describe_hub(setup: Setup, service: str | None, timeout: float | None) -> dict[str, Any]:
    """Ask for the hub's key and endpoint. Raises InvalidConfiguration if either is unknown.

    This comes before the peer is added, so that a failure changes nothing.
    """
    ask = partial(setup.read, "tunnel_list", consistency=None, service=service, limit=1)
    hub: dict[str, Any] = _with_retries(ask, timeout)["hub"]
    for key, hint in (
        ("endpoint", 'write endpoint: "host:port" into the service in nefia.yaml, and reload'),
        ("public_key", "write the PrivateKey into its file; if a hook sets it, start the tunnel"),
    ):
        if not hub[key]:
            raise InvalidConfiguration(f"the {key} of {hub['service']} is not known", hint=hint)
    return hub


def _add(setup: Setup, *, timeout: float | None, **params: Any) -> dict[str, Any]:
    """Add the peer, with retries. The user cannot retry: another run would generate another key."""
    request_id = os.urandom(REQUEST_ID_BYTES).hex()
    ask = partial(setup.ask, "tunnel_add", request_id=request_id, forward=True, **params)
    return _with_retries(ask, timeout)


def _with_retries(ask: Callable[..., dict[str, Any]], timeout: float | None) -> dict[str, Any]:
    """Retry through a failover. An unknown outcome stays unknown until an attempt is answered."""
    deadline = time.monotonic() + (LEADER_WAIT_SECONDS if timeout is None else timeout)
    is_unknown = False
    while True:
        try:
            return ask(timeout=timeout)
        except NefiaError as error:
            is_unknown |= error.changed == "unknown"
            if not isinstance(error, TRANSIENT_ERRORS) or time.monotonic() > deadline:
                if is_unknown and not isinstance(error, Conflict):
                    hint = "run it again"
                    raise OutcomeUnknown(error.message, changed="unknown", hint=hint) from None
                raise
        time.sleep(RETRY_SECONDS)


@contextmanager
def _destination(path: Path | None, again: str) -> Iterator[TextIO]:
    """Open the output before the peer is added. `again` is the hint if nothing gets written."""
    try:
        with _new_file(path) if path else nullcontext(sys.stdout) as file:
            yield file
    except OutcomeUnknown as error:
        raise OutcomeUnknown(error.message, changed=error.changed, hint=again) from None
    except OSError as error:
        what = f"the configuration could not be written: {error.strerror}"
        raise DiskFailed(what, changed=True, hint=again) from None
    except KeyboardInterrupt:
        note(f"\nInterrupted. The peer may or may not have been added: {again}.")
        raise


@contextmanager
def _new_file(path: Path) -> Iterator[TextIO]:
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        hint = "name a new file in a directory that exists and that you may write to"
        raise InvalidArgument(f"{path} cannot be created: {error.strerror}", hint=hint) from None
    try:
        with os.fdopen(descriptor, "w") as file:
            yield file
            os.fsync(descriptor)
    except BaseException:
        path.unlink()
        raise


def _client_config(
    peer: dict[str, Any],
    hub: dict[str, Any],
    keys: tuple[str | None, str | None],
    routes: list[str],
    more: dict[str, Any],
) -> str:
    """Return a client's file for wg-quick(8).

    `keys` are the private and the preshared key, where they were generated here. `more` has further
    settings for [Interface].
    """
    private_key, preshared_key = keys
    own = {
        "PrivateKey": private_key or "<its own>",
        "Address": ", ".join(ip for ip in peer["allowed_ips"] if ip_network(ip).num_addresses == 1),
        **more,
    }
    of_hub = {
        "PublicKey": hub["public_key"],
        "PresharedKey": preshared_key or ("<as before>" if peer["has_preshared_key"] else ""),
        "Endpoint": hub["endpoint"],
        "AllowedIPs": ", ".join(routes),
        "PersistentKeepalive": KEEPALIVE_SECONDS,
    }
    return "\n".join(
        f"[{title}]\n" + "".join(f"{key} = {value}\n" for key, value in values.items() if value)
        for title, values in (("Interface", own), ("Peer", of_hub))
    )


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
    result = setup.change("tunnel_remove", **params)
    done = "is removed" if result["changed"] else "was removed already"
    show(result, f"{result['peer']['name']} {done}. Its key is revoked permanently.")
    if not result["in_effect"]:
        note(NOT_IN_EFFECT)


@tunnel.command()
@click.argument("name", shell_complete=peer_names)
@_SERVICE
@changing
@pass_setup
def disable(setup: Setup, /, **params: Any) -> None:
    """Block a peer until it is enabled. It keeps its key and its addresses."""
    _show_switched(setup.change("tunnel_disable", **params), "disabled")


@tunnel.command()
@click.argument("name", shell_complete=peer_names)
@_SERVICE
@changing
@pass_setup
def enable(setup: Setup, /, **params: Any) -> None:
    """Admit a disabled peer again."""
    result = setup.change("tunnel_enable", **params)
    _show_switched(result, "enabled")
    if result["peer"]["state"] == "expired":
        note("The peer has expired. To renew it, add it again with its name and --public-key.")


def _show_switched(result: dict[str, Any], state: str) -> None:
    done = f"is {state}" if result["changed"] else f"was {state} already"
    show(result, f"{result['peer']['name']} {done}.")
    if not result["in_effect"]:
        note(NOT_IN_EFFECT)


@tunnel.command("list")
@_SERVICE
@click.option("--removed", is_flag=True, help="Also list removed peers.")
@reading_state
@pass_setup
def list_peers(setup: Setup, /, form: str, **params: Any) -> None:
    """Show the peers, where and when each was last seen, and its traffic through this hub."""
    result = _all_peers(setup, **params)
    if show_data(result):
        return
    show_objects(map(_row, result["peers"]), WIDE_COLUMNS if form == "wide" else COLUMNS)
    if not result["hub"]["up"]:
        note("Traffic is not shown, because the node that answered does not run the hub.")


def _all_peers(setup: Setup, **params: Any) -> dict[str, Any]:
    peers, cursor = [], ""
    while True:
        page = setup.read("tunnel_list", limit=PAGE_PEERS, cursor=cursor, **params)
        peers += page["peers"]
        if not (cursor := page.pop("cursor")):
            return page | {"peers": peers}


def _row(peer: dict[str, Any]) -> dict[str, Any]:
    traffic = {way: _size(peer[f"{way}_bytes"]) for way in ("received", "sent")}
    return peer | traffic | {"allowed_ips": ",".join(peer["allowed_ips"])}


def _size(count: int) -> str:
    power = min(max(count.bit_length() - 1, 0) // 10, 4)
    return f"{count / 1024**power:.1f}{' KMGT'[power]}iB" if power else f"{count}B"


@tunnel.command("import")
@click.argument("file", type=click.Path(path_type=Path))
@_SERVICE
@click.option("--dry-run", is_flag=True, help="Show what would be imported, and change nothing.")
@timeout_option
@pass_setup
def import_peers(setup: Setup, /, file: Path, dry_run: bool, **params: Any) -> int:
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
    listed = _all_peers(setup, consistency=None, removed=True, **params)["peers"]
    known = {each["public_key"] for each in listed if each["source"] == "cluster"}
    new = [peer for peer in hub.peers if peer.public_key not in known]
    refused = {peer.public_key: why for peer in new if (why := _why_not_imported(peer))}
    due = [each for key, each in peers.items() if key not in known and key not in refused]
    refused |= _import(setup, due, params, dry_run=dry_run)
    done = [each for each in due if each["public_key"] not in refused]
    if done:
        line("\n".join(f"{each['name']}: {', '.join(each['allowed_ips'])}" for each in done))
    for key, why in refused.items():
        note(f"{peers[key]['name']} is not imported: {why}")
    if hub.reserved:
        note("Peers that are commented out keep their addresses only while they are in the file.")
    verb, old = "to import" if dry_run else "imported", len(hub.peers) - len(new)
    line(f"{len(done)} {verb}, {old} known already, {len(refused)} refused.")
    return EXIT_FAILED if refused else 0


def _as_parameters(peers: Sequence[WireguardPeer]) -> dict[str, dict[str, Any]]:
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
        found[peer.public_key] = {
            "name": name,
            "public_key": peer.public_key,
            "allowed_ips": [*dict.fromkeys(str(ip.network) for ip in peer.allowed_ips)],
            "preshared_key": peer.preshared_key,
            "endpoint": peer.endpoint.lower(),
            "keepalive": int(peer.keepalive) if peer.keepalive and not peer.error else 0,
        }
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
    setup: Setup, peers: list[dict[str, Any]], params: dict[str, Any], *, dry_run: bool
) -> dict[str, str]:
    """Send the peers to the leader, and return the reason for each refused public key."""
    refused: dict[str, str] = {}
    parts = [*_parts(peers)]
    for part in parts:
        is_last = part is parts[-1]
        ask = partial(
            setup.ask, "tunnel_import", peers=part, wait=is_last, dry_run=dry_run, forward=True
        )
        try:
            try:
                result = _with_retries(partial(ask, service=params["service"]), params["timeout"])
            except UnknownAction:  # The daemon or the leader runs version 0.1.
                if dry_run:
                    note("The leader runs version 0.1 and cannot check names and networks yet.")
                    break
                refused |= _import_singly(setup, part, params)
                continue
        except NefiaError as error:
            error.changed = error.changed if part is parts[0] or dry_run else "unknown"
            raise
        refused |= result["refused"]
        if is_last and not (dry_run or result["in_effect"]):
            note(NOT_IN_EFFECT)
    return refused


def _parts(peers: list[dict[str, Any]]) -> Iterator[list[dict[str, Any]]]:
    """Split the peers into parts that each fit into one request."""
    part: list[dict[str, Any]] = []
    size_bytes = 0
    for peer in peers:
        part.append(peer)
        size_bytes += len(json.dumps(peer))
        if len(part) == MAX_IMPORTED_PEERS or size_bytes > MAX_LINE_BYTES // 2:
            yield part
            part, size_bytes = [], 0
    if part:
        yield part


def _import_singly(
    setup: Setup, peers: list[dict[str, Any]], params: dict[str, Any]
) -> dict[str, str]:
    refused = {}
    for number, peer in enumerate(peers):
        try:
            _add(
                setup, **peer | {"keepalive": peer["keepalive"] * bool(peer["endpoint"])}, **params
            )
        except (Conflict, InvalidArgument) as error:
            refused[peer["public_key"]] = error.message
        except NefiaError as error:
            error.changed = "unknown" if number > len(refused) else error.changed
            raise
    return refused
