"""`nefia tunnel`: the peers of a WireGuard hub, kept once for all nodes."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

import click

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
)
from nefia.cli.completing import peer_names, service_names
from nefia.cli.framework import (
    REQUEST_ID_BYTES,
    F,
    Group,
    Setup,
    changing_state,
    pass_setup,
    reading_state,
    timeout_option,
)
from nefia.cli.output import PAGE_RECORDS, STRUCTURED, line, note, show_changed, show_objects

if TYPE_CHECKING:
    from nefia.config.wg_quick import HubPeer

LEADER_PATIENCE_SECONDS = 30.0
RETRY_SECONDS = 0.2
PASSING = (NoLeader, NotLeader, NoQuorum, OutcomeUnknown, ShuttingDown)
KEEPALIVE_SECONDS = 25
"""What wg(8) recommends behind NAT; a new hub can call a client only while the NAT knows it."""
COLUMNS = ("name", "allowed_ips", "state", "endpoint", "latest_handshake", "received", "sent")
WIDE_COLUMNS = (*COLUMNS, "source", "expires_at", "public_key")
NOT_IN_EFFECT = "This is not in effect on the hub: nefia cluster status on the leader says why."

_SERVICE = click.option(
    "--service", metavar="NAME", shell_complete=service_names, help="Which tunnel, of several."
)


@click.group(cls=Group)
def tunnel() -> None:
    """The peers of a WireGuard hub: added and removed on any node, for all of them."""


def _several(
    name: str, metavar: str, parse: Callable[[str], object], meaning: str
) -> Callable[[F], F]:
    """An option that may be repeated, or have commas."""

    def values(_: click.Context, __: click.Parameter, texts: tuple[str, ...]) -> list[str]:
        try:
            return [str(parse(word)) for text in texts for word in text.replace(",", " ").split()]
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return click.option(name, multiple=True, metavar=metavar, callback=values, help=meaning)


def _with_days(_: click.Context, __: click.Parameter, text: str | None) -> str | None:
    return text and re.sub(r"^([0-9]{1,5})d", lambda days: f"{24 * int(days[1])}h", text)


@tunnel.command()
@click.argument("name")
@_SERVICE
@click.option("--public-key", metavar="KEY", help="Of a client that has made its own key.")
@click.option("--preshared-key", is_flag=True, help="Make a preshared key too.")
@_several("--allowed-ips", "NETWORKS", ip_network, "Its addresses and the networks behind it.")
@_several("--route", "NETWORKS", ip_network, "What else the client sends through the hub.")
@_several("--dns", "ADDRESSES", ip_address, "The client's name servers.")
@click.option("--expires", metavar="DURATION", callback=_with_days, help="Such as 8h or 30d.")
@click.option(
    "--output",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Write the configuration to this new file, with mode 0600.",
)
@click.option("--qr", is_flag=True, help="Show the configuration as a code to photograph.")
@timeout_option
@pass_setup
def add(
    setup: Setup, /, output: Path | None, qr: bool, route: list[str], dns: list[str], **asked: Any
) -> None:
    """Add a peer, and print its configuration for wg-quick or an app.

    It gets the next free address. Its private key is made here, printed this once and kept nowhere.
    """
    from nefia.tls import tunnel_keys

    private_key = None
    if asked["public_key"] is None:
        private_key = tunnel_keys.new_private_key()
        asked["public_key"] = tunnel_keys.public_key_of(private_key)
    elif qr:
        raise click.UsageError("An app takes no code without a private key: leave out one option.")
    asked["preshared_key"] = tunnel_keys.new_preshared_key() if asked["preshared_key"] else None
    hub = _hub(setup, asked["service"], asked["timeout"])
    again = "run it again"
    if private_key:
        again += f"; if {asked['name']} is there already, whose key nobody has, remove it first"
    with _destination(output, again) as file:
        result = _add(setup, **asked)
        peer = result["peer"]
        text = _configuration(peer, hub, (private_key, asked["preshared_key"]), route, dns)
        if output or not qr:
            file.write(text)
            file.flush()
    if qr:
        _show_code(text)
    until = f" until {peer['expires_at']}" if peer["expires_at"] else ""
    note(f"{peer['name']} is a peer of {hub['service']}{until}: {', '.join(peer['allowed_ips'])}.")
    if private_key:
        note(f"Its private key is in {output or 'what was printed'}, and nowhere else.")
    if not result["in_effect"]:
        note(NOT_IN_EFFECT)


def _hub(setup: Setup, service: str | None, timeout: float | None) -> dict[str, Any]:
    """Before anything is changed. Raises InvalidConfiguration if a client could not be told."""
    ask = partial(setup.read, "tunnel_list", consistency=None, service=service, limit=1)
    hub: dict[str, Any] = _insisting(ask, timeout)["hub"]
    for key, hint in (
        ("endpoint", 'write endpoint: "host:port" into the service in nefia.yaml, and reload'),
        ("public_key", "write the PrivateKey into the tunnel's file"),
    ):
        if not hub[key]:
            raise InvalidConfiguration(f"the {key} of {hub['service']} is not known", hint=hint)
    return hub


def _add(setup: Setup, *, timeout: float | None, **params: Any) -> dict[str, Any]:
    """Nobody else could repeat it: another call of the command would make another key."""
    request_id = os.urandom(REQUEST_ID_BYTES).hex()
    ask = partial(setup.ask, "tunnel_add", request_id=request_id, forward=True, **params)
    return _insisting(ask, timeout)


def _insisting(ask: Callable[..., dict[str, Any]], timeout: float | None) -> dict[str, Any]:
    """Through changes of the leader. An outcome that was unknown once is so until it is heard."""
    deadline = time.monotonic() + (LEADER_PATIENCE_SECONDS if timeout is None else timeout)
    is_unknown = False
    while True:
        try:
            return ask(timeout=timeout)
        except NefiaError as error:
            is_unknown |= error.changed == "unknown"
            if not isinstance(error, PASSING) or time.monotonic() > deadline:
                if is_unknown and not isinstance(error, Conflict):
                    hint = "run it again"
                    raise OutcomeUnknown(error.message, changed="unknown", hint=hint) from None
                raise
        time.sleep(RETRY_SECONDS)


@contextmanager
def _destination(path: Path | None, again: str) -> Iterator[TextIO]:
    """Opened before the peer is added. `again`: what to do should nothing come to be there."""
    try:
        with _new_file(path) if path else nullcontext(sys.stdout) as file:
            yield file
    except OutcomeUnknown as error:
        raise OutcomeUnknown(error.message, changed=error.changed, hint=again) from None
    except OSError as error:
        what = f"the configuration could not be written: {error.strerror}"
        raise DiskFailed(what, changed=True, hint=again) from None
    except KeyboardInterrupt:
        note(f"\nInterrupted. Whether it was done is not known: {again}.")
        raise


@contextmanager
def _new_file(path: Path) -> Iterator[TextIO]:
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        hint = "name a file that is not there yet"
        raise InvalidArgument(f"{path} cannot be made: {error.strerror}", hint=hint) from None
    try:
        with os.fdopen(descriptor, "w") as file:
            yield file
            os.fsync(descriptor)
    except BaseException:
        path.unlink()
        raise


def _configuration(
    peer: dict[str, Any],
    hub: dict[str, Any],
    keys: tuple[str | None, str | None],
    routes: list[str],
    dns: list[str],
) -> str:
    """For wg-quick(8). `keys`: the private and the preshared one, as far as they were made here."""
    private_key, preshared_key = keys
    own = {
        "PrivateKey": private_key or "<its own>",
        "Address": ", ".join(ip for ip in peer["allowed_ips"] if ip_network(ip).num_addresses == 1),
        "DNS": ", ".join(dns),
    }
    of_hub = {
        "PublicKey": hub["public_key"],
        "PresharedKey": preshared_key or ("<as before>" if peer["has_preshared_key"] else ""),
        "Endpoint": hub["endpoint"],
        "AllowedIPs": ", ".join([*hub["networks"], *routes]),
        "PersistentKeepalive": KEEPALIVE_SECONDS,
    }
    return "\n".join(
        f"[{title}]\n" + "".join(f"{key} = {value}\n" for key, value in values.items() if value)
        for title, values in (("Interface", own), ("Peer", of_hub))
    )


def _show_code(text: str) -> None:
    import segno

    try:
        code = segno.make_qr(text, error="L")
    except ValueError:
        note("It is too long for a code.")
        line(text)
    else:
        code.terminal(compact=(sys.stdout.encoding or "").lower() == "utf-8")


@tunnel.command()
@click.argument("name", shell_complete=peer_names)
@_SERVICE
@click.option("--force", is_flag=True, help="Even a public key that the leader does not know.")
@changing_state
@pass_setup
def remove(setup: Setup, /, form: str, **params: Any) -> None:
    """Lock a peer out for good, by its name or public key; also one of the tunnel's file."""
    result = setup.change("tunnel_remove", **params)
    done = "is removed" if result["changed"] else "was removed already"
    show_changed(result, form, f"{result['peer']['name']} {done}: no hub lets its key in again.")
    if not result["in_effect"]:
        note(NOT_IN_EFFECT)


@tunnel.command("list")
@_SERVICE
@click.option("--removed", is_flag=True, help="Those that were removed too.")
@reading_state
@pass_setup
def list_peers(setup: Setup, /, form: str, **params: Any) -> None:
    """Show the peers, with what the hub has heard of them since it came up."""
    result = _all_peers(setup, **params)
    if form in STRUCTURED:
        STRUCTURED[form](result)
        return
    show_objects(map(_row, result["peers"]), WIDE_COLUMNS if form == "wide" else COLUMNS)
    if not result["hub"]["up"]:
        note("There are no figures, since the node that has answered does not run the hub.")


def _all_peers(setup: Setup, **params: Any) -> dict[str, Any]:
    peers, cursor = [], ""
    while True:
        page = setup.read("tunnel_list", limit=PAGE_RECORDS, cursor=cursor, **params)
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
@click.option("--dry-run", is_flag=True, help="Only show the names that the peers would get.")
@timeout_option
@pass_setup
def import_peers(setup: Setup, /, file: Path, dry_run: bool, **params: Any) -> int:
    """Add the peers of FILE, a hub's file for wg-quick, as they are. It may be repeated.

    A comment such as `# laptop` at a [Peer] is its name. Keys that the cluster has already, or has
    removed, are passed over.
    """
    from nefia.config.wg_quick import read_hub

    try:
        peers = read_hub(file).peers
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or error
        raise InvalidArgument(f"{file} cannot be used: {why}") from None
    listed = _all_peers(setup, consistency=None, removed=True, **params)["peers"]
    known = {each["public_key"] for each in listed if each["source"] == "cluster"}
    new = [peer for peer in peers if peer.public_key not in known]
    done = 0
    for peer in new:
        try:
            _import(setup, peer, dry_run, params)
            done += 1
        except (Conflict, InvalidArgument) as error:
            note(f"{peer.name} is not imported: {error.message}")
        except NefiaError as error:
            error.changed = "unknown" if done else error.changed
            raise
    verb = "to import" if dry_run else "imported"
    line(f"{done} {verb}, {len(peers) - len(new)} known already, {len(new) - done} refused.")
    return EXIT_FAILED if done < len(new) else 0


def _import(setup: Setup, peer: HubPeer, dry_run: bool, params: dict[str, Any]) -> None:
    allowed_ips = [str(ip.network) for ip in peer.allowed_ips]
    if not allowed_ips:
        raise InvalidArgument("it has no AllowedIPs")
    if not dry_run:
        _add(
            setup,
            name=peer.name,
            public_key=peer.public_key,
            allowed_ips=allowed_ips,
            preshared_key=peer.preshared_key,
            endpoint=peer.endpoint.lower(),
            keepalive=int(peer.keepalive) if peer.endpoint and peer.keepalive.isdecimal() else 0,
            **params,
        )
    line(f"{peer.name}: {', '.join(allowed_ips)}")
