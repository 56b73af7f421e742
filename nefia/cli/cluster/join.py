"""`nefia cluster invite` and `join`: a new machine comes into a cluster with TLS by one line."""

from __future__ import annotations

import os
import sys
from base64 import b64decode
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    InvalidConfiguration,
    Permission,
)
from nefia.base.text import format_address, parse_address
from nefia.cli.cluster.join_client import Answer, ask
from nefia.cli.config import note_lacking
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import argument_or_option, timeout_option
from nefia.cli.output import line, note
from nefia.tls.keystore import CA, CERT, KEY, MODES, read_secret, tls_paths, write_file, write_files

if TYPE_CHECKING:
    from nefia.tls.openssl import ec


PENDING_KEY = f".{KEY}.joining"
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


def _check(setup: Setup, config: Path) -> None:
    """Say what this machine still lacks, such as wg. Raises InvalidConfiguration."""
    from nefia.config.schema.top_level import tls_files
    from nefia.tls.credentials import load_credentials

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
