"""`nefia cluster invite` and `join`: a new machine comes into a cluster with TLS by one line."""

from __future__ import annotations

import json
import os
import socket
import ssl
import sys
import time
from base64 import b64decode
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import click

from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    PeerUnreachable,
    Permission,
    TLSFailed,
)
from nefia.base.text import format_address, parse_address, printable
from nefia.cli.framework import NefiaCommand, Setup, argument_or_option, pass_setup, timeout_option
from nefia.cli.output import line, note
from nefia.tls.keystore import CA, CERT, KEY, MODES, read_secret, tls_paths, write_file, write_files

if TYPE_CHECKING:
    from nefia.config import Config
    from nefia.tls.invitation import Token
    from nefia.tls.openssl import ec

Answer: TypeAlias = dict[str, Any]
"""What the inviting member hands over; see `Inviter._hand_over`."""

PENDING_KEY = f".{KEY}.joining"
MAX_TOLD_CHARACTERS = 1000
WILDCARDS = ("0.0.0.0", "::")
HEADING = "# Written by nefia cluster join; raft: and services: are those of the cluster.\n"


@click.command(cls=NefiaCommand)
@argument_or_option("id", "The new node's id.", key="node_id")
@timeout_option
@pass_setup
def invite(setup: Setup, node_id: str, timeout: float | None) -> None:
    """Print the line by which a new machine joins, within an hour.

    On a member that holds the authority's key, as the one where `init --tls` was run.
    """
    invited = setup.ask("invite", id=node_id, timeout=timeout)
    line(f"nefia cluster join {invited['address']} --token {invited['token']}")
    note(
        f"Run it on the machine that is to be {node_id}, before {invited['expires_at']}, then "
        "start nefia there. Whoever has this line can join in its place: send it by a safe way."
    )


@click.command(cls=NefiaCommand)
@click.argument("address")
@click.option(
    "--token",
    metavar="TOKEN",
    help="As nefia cluster invite printed it; if left out, it is asked for or read from a pipe.",
)
@click.option(
    "--addr",
    metavar="HOST:PORT",
    help="Where other nodes dial this one; else the address by which it reaches them.",
)
@pass_setup
def join(setup: Setup, address: str, token: str | None, addr: str | None) -> None:
    """Make this machine a node of a cluster with TLS that has invited it.

    Writes its key, its certificate, nefia.yaml and the files that the services name.
    """
    from nefia.config import place_of_config
    from nefia.tls.invitation import Token

    given = Token.parse(token or _token_told())
    for each in (address, *([addr] if addr else [])):
        try:
            parse_address(each)
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
    config = place_of_config(setup.config, os.environ, is_root=os.geteuid() == 0).absolute()
    own = [config, *(config.with_name(name) for name in (CERT, KEY, CA))]
    _require_free([str(path) for path in own if _is_taken(path)])
    _require_safe(own)
    key = _own_key(config.with_name(PENDING_KEY))
    answer, own_address = ask(address, given, key, addr)
    _settle(answer, config, own_address, setup.state_dir)
    line(f"This machine is {answer['node_id']} of the cluster {answer['cluster_id']}.")
    _check(setup, config)
    note("Next: systemctl enable --now nefia, or nefia daemon. The node is then added by itself.")


def _is_taken(path: Path) -> bool:
    """Unless it is the nefia.yaml of mere comments that a package brings."""
    from nefia.config.parsing.writer import says_nothing

    content = _read(path)
    return os.path.lexists(path) and (content is None or not says_nothing(content))


def _token_told() -> str:
    """Arguments are seen by every user of the machine, and who is quick could join in its place."""
    if sys.stdin.isatty():
        return str(click.prompt("Token", hide_input=True))
    return sys.stdin.readline()


def _require_free(in_the_way: Sequence[str]) -> None:
    """Raises Conflict, which names all of it at once."""
    if in_the_way:
        raise Conflict(
            f"this machine is, or was, a node, or has other files: {', '.join(in_the_way)}",
            hint="move all of that away, or name another place with --config and --state-dir, and "
            "run the line again",
        )


def _require_safe(paths: Iterable[Path]) -> None:
    """Raises Permission where another user could change what root is about to write there."""
    from nefia.config.validation.ownership import why_others_decide

    if os.geteuid() != 0:
        return
    reasons = [why_others_decide(path, is_made_by_us=True) for path in paths]
    if found := dict.fromkeys(filter(None, reasons)):
        raise Permission("; ".join(found), hint="mend that, and run the line again")


def _own_key(pending: Path) -> ec.EllipticCurvePrivateKey:
    """A new one, or that of a first try, whose answer was lost: a token is good for one key.

    It has a name of its own until there is a certificate for it.
    """
    from nefia.tls.certificates import in_clear, private_key
    from nefia.tls.openssl import ec as curves

    with suppress(Permission, ValueError):
        return private_key(read_secret(pending))
    key = curves.generate_private_key(curves.SECP256R1())
    write_file(pending, in_clear(key), MODES[KEY])
    return key


# The exchange (`nefia.tls.invitation`).


class Line:
    """A connection that is bounded in time as a whole, and in the bytes of each line."""

    def __init__(self, tls: ssl.SSLSocket, seconds: float) -> None:
        self._tls = tls
        self._deadline = time.monotonic() + seconds

    def send(self, message: dict[str, str]) -> None:
        self._tls.sendall(json.dumps(message).encode() + b"\n")

    def receive(self, most_bytes: int) -> Answer:
        """Raises OSError and ValueError for what is no answer."""
        received = bytearray()
        while not received.endswith(b"\n"):
            self._tls.settimeout(max(0.001, self._deadline - time.monotonic()))
            data = self._tls.recv(64 * 1024)
            received += data
            if not data or len(received) > most_bytes:
                raise ValueError("no whole answer came")
        answer = json.loads(received)
        if not isinstance(answer, dict) or not isinstance(answer.get("error", {}), dict):
            raise ValueError("it is no answer")
        if "error" in answer:
            # It may come from anyone: nothing of it may steer a terminal.
            told = {
                name: "".join(filter(str.isprintable, str(text)))[:MAX_TOLD_CHARACTERS]
                for name, text in answer["error"].items()
                if name in ("code", "message", "hint")
            }
            raise NefiaError.from_json(told | {"changed": False})
        return answer


@contextmanager
def _reached(address: str) -> Iterator[ssl.SSLSocket]:
    """Raises PeerUnreachable. Who is there is for `require_authority` to find out."""
    from nefia.tls.invitation import EXCHANGE_SECONDS

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with (
            socket.create_connection(parse_address(address), EXCHANGE_SECONDS) as connection,
            context.wrap_socket(connection) as tls,
        ):
            yield tls
    except ConnectionRefusedError:
        raise PeerUnreachable(
            f"{address}: nothing listens there",
            hint="an invitation is good for an hour, and for one machine: run nefia cluster invite "
            "again if it is over",
        ) from None
    except (OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        why = printable(getattr(error, "strerror", None) or str(error))
        raise PeerUnreachable(
            f"{address} does not answer as a member that invites: {why}",
            hint="look at the address and at the firewall, and run the line again",
        ) from None


def ask(
    address: str, token: Token, key: ec.EllipticCurvePrivateKey, own_address: str | None
) -> tuple[Answer, str]:
    """What the member hands over, and the address under which this machine is known to it."""
    from nefia.tls.invitation import (
        EXCHANGE_SECONDS,
        JOIN,
        MAX_ANSWER_BYTES,
        MAX_GREETING_BYTES,
        WELCOME,
        ask_for_certificate,
        is_proved,
        prove,
        require_authority,
        require_version,
    )

    request = ask_for_certificate(key)
    with _reached(address) as tls:
        talk = Line(tls, EXCHANGE_SECONDS)
        greeting = talk.receive(MAX_GREETING_BYTES)
        leaf = tls.getpeercert(binary_form=True) or b""
        require_authority(token, leaf, [str(pem).encode() for pem in greeting["presented"]])
        require_version(greeting)
        if own_address is None:
            own_address = format_address(tls.getsockname()[0], int(greeting["port"]))
        said = (leaf, request, own_address.encode())
        proof = prove(token.secret, JOIN, *said)
        talk.send({"request": request.decode(), "address": own_address, "proof": proof})
        answer = talk.receive(MAX_ANSWER_BYTES)
        text = str(answer["answer"]).encode()
        if not is_proved(answer["proof"], token.secret, WELCOME, *said, text):
            raise TLSFailed("who answers there does not know the token; nothing of it was used")
        handed: Answer = json.loads(text)
        return handed, own_address


# What is written.


def _settle(answer: Answer, config: Path, address: str, state_dir: str | None) -> None:
    """All files, nefia.yaml last. Raises Conflict and Permission before anything is written."""
    from nefia.config.parsing.writer import with_cluster

    files = {Path(e["path"]): (b64decode(e["content"]), e["mode"]) for e in answer["files"]}
    others = [str(p) for p, (ours, _) in files.items() if os.path.lexists(p) and _read(p) != ours]
    _require_free(others + _data_of_another(answer["cluster_id"], state_dir))
    _require_safe(files)
    for path, (content, mode) in files.items():
        if not path.exists():
            write_file(path, content, mode)
            line(f"Wrote {path}.")
    directory = config.parent
    certificate, authority = answer["certificate"].encode(), answer["authority"].encode()
    write_files(directory, {CA: authority, CERT: certificate}, replace=True)
    (directory / PENDING_KEY).rename(directory / KEY)
    bind_host, port = answer["bind_host"], parse_address(address)[1]
    values = {
        "enabled": True,
        "node_id": answer["node_id"],
        "bind_addr": format_address(bind_host, port) if bind_host in WILDCARDS else address,
        "advertise_addr": address,
        "peers": answer["peers"],
        "tls_enabled": True,
        **tls_paths(directory),
    }
    state = Path(state_dir).absolute() if state_dir else None
    text = with_cluster(answer["shared"], values, state)
    write_file(config, (HEADING + text).encode(), answer["shared_mode"])
    line(f"Wrote {config}, and {CERT}, {KEY} and {CA} beside it.")


def _data_of_another(cluster_id: str, state_dir: str | None) -> list[str]:
    """The data directory, if a node of another cluster has left it there."""
    from nefia.config import resolve_state_dir
    from nefia.storage.wal.log_files import DIRECTORY
    from nefia.storage.wal.stable_store import read_identity

    is_root = os.geteuid() == 0
    data = resolve_state_dir(state_dir, None, os.environ, is_root=is_root) / "cluster"
    found = read_identity(data / DIRECTORY)
    return (
        [f"{data}, of a node of another cluster"]
        if (found and found.cluster_id not in ("", cluster_id))
        else []
    )


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except OSError:
        return None


def note_lacking(config: Config) -> None:
    """Programs, scripts and interfaces are a machine's own, and may come later: no mistakes."""
    from nefia.config.schema.services import AddressConfig
    from nefia.config.validation.programs import lacking

    if missing := lacking(config):
        note(
            f"The services run what this machine does not have yet: {', '.join(missing)}. Install "
            "it before this node leads."
        )
    addresses = [each for each in config.services if isinstance(each, AddressConfig)]
    named = {name for each in addresses for name in (each.interface, each.flows_interface) if name}
    if absent := {name for name in named if not _has_interface(name)}:
        note(
            "The services name interfaces that this machine does not have now: "
            f"{', '.join(sorted(absent))}. See ip link."
        )


def _has_interface(name: str) -> bool:
    """`name` may be an altname, which only netlink looks up."""
    from nefia.guard.linux.netlink import NETLINK_ROUTE, Netlink

    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        return netlink.find_link(name) is not None


def _check(setup: Setup, config: Path) -> None:
    """Say what this machine still lacks, such as wg. Raises InvalidConfiguration."""
    from nefia.tls.credentials import load_credentials, tls_files

    try:
        loaded = setup.load_from(config)
    except InvalidConfiguration as error:
        raise InvalidConfiguration(
            error.message,
            changed=True,
            hint="mend this, and run nefia daemon: the node is added by itself once that runs",
        ) from None
    note_lacking(loaded)
    if due := load_credentials(tls_files(loaded.cluster)).warning(datetime.now(UTC)):
        note(f"warning: {due}")
