"""`nefia cluster invite` and `join`: add a new machine to an mTLS cluster with one command.

`invite` runs on a member, and prints a token. `join` runs on the new machine: it makes a key,
presents the token (`join_client`), and writes the certificate and the configuration that it gets
back. The node becomes a member later, once its daemon runs.
"""

import os
import re
import shlex
import socket
import stat
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
lazy import hashlib

import click
lazy from attrs import evolve
lazy from msgspec import to_builtins

from nefia.api.cluster import GetStatus, Invite
from nefia.base.encodings import decode_text
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    NoDaemon,
    Permission,
)
from nefia.base.secret_files import clean_lines
from nefia.base.text import WILDCARDS, format_address, parse_address, without_controls
from nefia.cli import units
from nefia.cli.cluster.join_client import ask
from nefia.cli.config import note_lacking
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import argument_or_option, if_needed_option, timeout_option
from nefia.cli.output import line, note, show, show_data
from nefia.cli.turns import turn_in
from nefia.tls.keystore import (
    CA,
    CERT,
    KEY,
    MODES,
    OPERATOR_KEY,
    OPERATOR_PIN,
    STATEMENTS,
    read_secret,
    tls_paths,
    write_file,
    write_files,
)
lazy from nefia.cli.feature_parts import command_parts
lazy from nefia.config import ClusterConfig, Config, find_config, place_of_config, resolve_state_dir
lazy from nefia.config.migrations import carried_over
lazy from nefia.config.parsing.writer import has_only_comments, with_cluster, with_section
lazy from nefia.config.schema.top_level import tls_files
lazy from nefia.config.service_files import File
lazy from nefia.config.validation.root_only import why_not_root_only
lazy from nefia.daemon.runtime import make_state_dir
lazy from nefia.provisioning.join_answer import JoinAnswer
lazy from nefia.provisioning.join_files import JoinedFiles, differs
lazy from nefia.services import machine_faults
lazy from nefia.services.virtual_ip import placement
lazy from nefia.storage.wal.log_files import DIRECTORY
lazy from nefia.storage.wal.stable_store import read_identity
lazy from nefia.tls.certificates import describe, private_key, private_key_pem
lazy from nefia.tls.context import require_working_files
lazy from nefia.tls.credentials import load_credentials
lazy from nefia.tls.invitation import Token, seal_key, unseal_key
lazy from nefia.tls.openssl import ec
lazy from nefia.tls.openssl import ec as curves
lazy from nefia.tls.operator_key import format_public_key, require_key

SPOOL = ".join-files"
"""While the command runs, this file beside nefia.yaml has the contents of large `files:`."""
PENDING_KEY = f".{KEY}.joining"
MAX_TOKEN_INPUT_BYTES = 4096
DIRECTORY_MODE = 0o755
"""The mode that the package gives the directory of nefia.yaml. A service's user must be able to
reach its files there, which have their own modes.
"""
HEADING = "# Written by nefia cluster join; raft: and services: are those of the cluster.\n"
JOINED_WITH = "# Joined with the invitation "
"""By this line, `--if-needed` recognizes its token, even after the CA was replaced."""
JOINED_CLUSTER = "# Joined the cluster "
"""This line names the cluster until the daemon has been added to it."""


@click.command(cls=NefiaCommand)
@argument_or_option("id", "The new node's id.", key="node_id")
@field_option(Invite, "witness")
@field_option(Invite, "force")
@timeout_option
@pass_setup
def invite(setup: Setup, node_id: str, witness: bool, force: bool) -> None:
    """Print the command with which a new machine joins.

    It is valid for one hour. Run this on a member that has the CA key, such as the one where `init
    --tls` ran.
    """
    sealed, passphrase = ("", b"") if witness else _sealed_operator_key(setup)
    answer = setup.answer(Invite(node_id, witness, sealed, force))
    token = evolve(Token.parse(answer.result.token), passphrase=passphrase)
    command = f"nefia cluster join {answer.result.address} --token {token}"
    show(answer.json | {"token": str(token)}, command)
    note(
        f"Run it on the machine that will be {node_id}, before {answer.result.expires_at}, then "
        "start nefia there. Anyone with this line can join in its place, so send it securely."
    )


def _sealed_operator_key(setup: Setup) -> tuple[str, bytes]:
    """Return the encrypted operator key and its passphrase, if this user may pass the key on."""
    path = find_config(setup.config, os.environ)
    if path is None or not os.path.exists(path.with_name(OPERATOR_PIN)):
        return "", b""
    try:
        if setup.state_dir and not (setup.config or os.environ.get("NEFIA_CONFIG")):
            raise InvalidArgument("--state-dir without --config may name another cluster's daemon")
        return seal_key(require_key(path.absolute().parent))
    except NefiaError as error:
        note(f"The new node gets no operator key, so it cannot push: {error.message}.")
        return "", b""


@click.command(cls=NefiaCommand)
@click.argument("address")
@click.option(
    "--token",
    metavar="TOKEN",
    help="The token from `nefia cluster invite`. Without this option, it is prompted for or "
    "read from stdin.",
)
@click.option(
    "--addr",
    metavar="HOST:PORT",
    help="The address at which other nodes reach this one. By default, the one from which it "
    "connects.",
)
@click.option("--start", is_flag=True, help="Also enable and start nefia, and wait until it votes.")
@if_needed_option
@pass_setup
def join(
    setup: Setup, address: str, token: str | None, addr: str | None, start: bool, if_needed: bool
) -> None:
    """Join an mTLS cluster that has invited this machine.

    Writes this node's key, its certificate, nefia.yaml, the files that the services need, and the
    operator key.
    """
    if start:
        units.require_units(setup)
    given = Token.parse(token or _read_token())
    for each in (address, *([addr] if addr else [])):
        try:
            parse_address(each)
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
    config = place_of_config(setup.config, os.environ, is_root=os.geteuid() == 0).absolute()
    own = [config, *(config.with_name(name) for name in (CERT, KEY, CA))]
    if not os.path.lexists(config.parent):
        _require_safe(own)
        with suppress(OSError):  # The first write reports it.
            make_directory(config.parent)
    with turn_in(config.parent):
        # A start can fail or be interrupted after the join, so that line must work again.
        if (if_needed or start) and _is_taken(config):
            _show_joined(setup, setup.load_from(config), given, addr)
            if start:
                _start(setup)
            return
        _require_free([str(path) for path in own if _is_taken(path)])
        _require_safe(own)
        key = _own_key(config.with_name(PENDING_KEY))
        spool = config.with_name(SPOOL)
        with ExitStack() as cleanup:
            cleanup.callback(spool.unlink, missing_ok=True)
            answer, own_address = ask(address, given, key, addr, spool)
            _require_working(answer, key)
            _write_files(answer, given, config, own_address, setup.state_dir)
    line(f"This machine is {answer.node_id} of the cluster {answer.cluster_id}.")
    for remark in answer.remarks or ():
        note(f"warning: {without_controls(remark)}.")
    _check(setup, config, answer)
    joined = {"changed": True, "node_id": answer.node_id, "address": own_address}
    show_data(joined | {"cluster_id": answer.cluster_id})
    if start:
        _start(setup)
    else:
        then = "The node is then added automatically."
        note(f"Next: {units.how_to_start()}. {then}")


def _start(setup: Setup) -> None:
    waits = ["the cluster has not made this node a voter yet"]
    units.start(setup, lambda status: () if status.state in ("Follower", "Leader") else waits)
    note("nefia runs, and this node is a voter.")


def _show_joined(setup: Setup, config: Config, token: Token, addr: str | None) -> None:
    """Report that this machine has joined already, without sending the token.

    Raises Conflict if the earlier join does not fit this token or this address, and
    InvalidConfiguration.
    """

    def differs(what: str) -> Conflict:
        hint = "to join again, remove the node, and move its nefia.yaml, *.pem files and data away"
        return Conflict(f"this machine is set up already, but {what}", hint=hint)

    cluster = config.cluster
    cluster_id = cluster_of(config.data_dir)
    if not (cluster.enabled and cluster.tls_enabled):
        raise differs(f"{config.path} is not for a cluster with mTLS")
    text = decode_text(_read(Path(str(config.path))) or b"", "replace")
    if _mark_of(token) not in text:
        cas = load_credentials(tls_files(cluster)).cas
        if all(describe(ca).fingerprint != token.ca_fingerprint.hex() for ca in cas):
            raise differs(f"the token is from another CA than {cluster.tls_ca_file}")
        if JOINED_WITH in text and not cluster_id:  # A new invitation ends the earlier one.
            raise differs("it used another invitation, and has not been added to the cluster")
    if addr and parse_address(addr) != parse_address(cluster.advertise_addr):
        raise differs(f"its address is {cluster.advertise_addr}, not {addr}")
    with suppress(NoDaemon):
        if setup.call(GetStatus()).state == "Removed":
            raise differs(f"{config.node_id} was removed from the cluster")
    if not cluster_id:  # The earlier join may have failed for that.
        machine_faults.require_none(config)
    joined = {"changed": False, "node_id": config.node_id, "address": cluster.advertise_addr}
    done = f"This machine has joined already, as {config.node_id}; nothing was changed."
    if not cluster_id and (named := re.search(rf"{JOINED_CLUSTER}(\S+)\.$", text, re.MULTILINE)):
        cluster_id = named[1]
    show(joined | {"cluster_id": cluster_id or None}, done)


def make_directory(directory: Path) -> None:
    """Create the directory and its parents with `DIRECTORY_MODE`, whatever the umask is."""
    for each in reversed((directory, *directory.parents)):
        if not each.exists():
            each.mkdir(mode=DIRECTORY_MODE, exist_ok=True)
            each.chmod(DIRECTORY_MODE)


def _mark_of(token: Token) -> str:
    """Return the comment line by which nefia.yaml records the token that the node joined with."""
    return f"{JOINED_WITH}{hashlib.sha256(token.secret).hexdigest()[:16]}.\n"


def _is_taken(path: Path) -> bool:
    """Return whether a file is in the way. The package's comment-only nefia.yaml is not."""
    content = _read(path)
    return os.path.lexists(path) and (content is None or not has_only_comments(content))


def _read_token() -> str:
    """Read the token from the terminal or a pipe.

    An argument would be visible to every user of the machine, who could join in its place.
    """
    if sys.stdin.isatty():
        return str(click.prompt("Token", hide_input=True, err=True))

    # A mail client may have wrapped the token. Stop once it is whole, since a pipe may stay open.
    content = b""
    text = ""
    while len(content) < MAX_TOKEN_INPUT_BYTES:
        if not (more := sys.stdin.buffer.readline(MAX_TOKEN_INPUT_BYTES)):
            break
        content += more
        text = "\n".join(clean_lines(content))
        with suppress(InvalidArgument):
            return str(Token.parse(text))
    return text


def _require_free(conflicts: Sequence[str]) -> None:
    """Raise a Conflict that lists all conflicting files, if there are any."""
    if conflicts:
        raise Conflict(
            f"join would overwrite existing files: {', '.join(conflicts)}",
            hint="move them away, or choose other locations with --config and --state-dir, "
            "and run the command again",
        )


def _require_safe(paths: Iterable[Path]) -> None:
    """Raise Permission if another user could change a file that root is about to write."""
    if os.geteuid() != 0:
        return
    reasons = [why_not_root_only(path, is_made_by_us=True) for path in paths]
    if found := dict.fromkeys(filter(None, reasons)):
        raise Permission("; ".join(found), hint="fix that, and run the command again")


def _own_key(pending: Path) -> ec.EllipticCurvePrivateKey:
    """Return the key of an earlier attempt, whose answer may have been lost, or a new key.

    A token is valid for only one key. The key has a temporary name until its certificate arrives.
    It also stays if the answer is refused, as for a conflicting file or link: the token is bound to
    it by then, and the same command must work once the conflict is gone.
    """
    with suppress(Permission, ValueError):
        return private_key(read_secret(pending))
    key = curves.generate_private_key(curves.SECP256R1())
    write_file(pending, private_key_pem(key), MODES[KEY])
    return key


def _require_working(answer: JoinAnswer, key: ec.EllipticCurvePrivateKey) -> None:
    require_working_files(
        certificate=answer.certificate.encode(),
        key=private_key_pem(key),
        ca=answer.authority.encode(),
        what="the certificate from the inviting member",
        hint="replace its CA with nefia cert rotate-ca, and invite this machine again",
    )


def _write_files(
    answer: JoinAnswer, token: Token, config: Path, address: str, state_dir: str | None
) -> None:
    """Write all files, nefia.yaml last. Conflicts and unsafe paths are refused before any write."""
    for part in command_parts():
        part.require_joinable(answer)
    joined = JoinedFiles.of(answer)
    directory = config.parent
    for name, content in _operator_files(answer.trust, answer.sealed_key, token).items():
        joined.files[directory / name] = File(content, MODES[name])
    # A returning node has older statements. They are the daemon's, so they are no conflict.
    statements = joined.files.pop(directory / STATEMENTS, None)
    outline = _outline(config, state_dir)
    conflicts = [str(path) for path, file in joined.files.items() if differs(path, file)]
    if cluster_of(outline.data_dir) not in ("", answer.cluster_id):
        conflicts.append(f"{outline.data_dir} (it belongs to another cluster)")
    _require_free(conflicts)
    _require_safe(joined.places())
    joined.check(outline)
    text = _text_of(answer, directory, address, state_dir)
    for done in joined.write(outline):
        line(done)
    for path in joined.kept:
        note(f"warning: {path} differs from the inviting member's, and was kept.")
    make_state_dir(outline)
    carried_over.write(outline.state_dir, answer.carried_over)
    certificate = answer.certificate.encode()
    ca = answer.authority.encode()
    write_files(directory, {CA: ca, CERT: certificate}, replace=True)
    if statements:
        statements.write(directory / STATEMENTS)
    (directory / PENDING_KEY).rename(directory / KEY)
    heading = f"{HEADING}{_mark_of(token)}{JOINED_CLUSTER}{answer.cluster_id}.\n"
    write_file(config, (heading + text).encode(), 0o600)
    line(f"Wrote {config}, and {CERT}, {KEY} and {CA} beside it.")


def _outline(path: Path, state_dir: str | None) -> Config:
    """Return a configuration with only this node's own places, while there is no nefia.yaml."""
    state = resolve_state_dir(state_dir, None, os.environ, is_root=os.geteuid() == 0)
    cluster = ClusterConfig(enabled=True, data_dir=state / "cluster")
    return Config(path=path, state_dir=state, cluster=cluster)


def _text_of(answer: JoinAnswer, directory: Path, address: str, state_dir: str | None) -> str:
    """Return the new node's nefia.yaml."""
    bind_host = answer.bind_host
    port = parse_address(address)[1]
    values = {
        "enabled": True,
        "node_id": answer.node_id,
        "bind_addr": format_address(bind_host, port) if bind_host in WILDCARDS else address,
        "advertise_addr": address,
        "peers": to_builtins(answer.peers),
        "tls_enabled": True,
        **tls_paths(directory),
    }
    text = answer.shared
    if answer.http:
        text = with_section(text, "http", to_builtins(answer.http))
    return with_cluster(text, values, Path(state_dir).absolute() if state_dir else None)


def _operator_files(trust: Mapping[str, str], sealed: str, token: Token) -> dict[str, bytes]:
    """Return the pinned key, what it has signed so far, and the key itself if it was sent."""
    files = {name: trust[name].encode() for name in (OPERATOR_PIN, STATEMENTS) if name in trust}
    if sealed:
        key = unseal_key(sealed, token)
        # Any user of the member's admin socket can seal a key, but only root can pin one.
        if format_public_key(key.public_key()) not in "".join(trust.get(OPERATOR_PIN, "").split()):
            raise Permission(
                "the invitation brings an operator key that the inviting member does not trust",
                hint="see `nefia cert operator-key` there, and invite this machine again",
            )
        files[OPERATOR_KEY] = private_key_pem(key)
    return files


def cluster_of(data_dir: Path) -> str:
    """Return the id of the cluster whose data the directory has, or ""."""
    found = read_identity(data_dir / DIRECTORY)
    return found.cluster_id if found else ""


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except OSError:
        return None


def _check(setup: Setup, config: Path, answer: JoinAnswer) -> None:
    """Report what this machine still lacks, such as wg. Raises InvalidConfiguration."""
    try:
        loaded = setup.load_from(config)
        attachments = dict(answer.attachments or {})
        attachments[loaded.node_id] = placement.own_attachments(loaded)
        machine_faults.require_none(loaded, *placement.compared(attachments))
    except InvalidConfiguration as error:
        raise InvalidConfiguration(
            error.message,
            changed=True,
            hint="fix this, then run nefia daemon: the node is added automatically once it runs",
        ) from None
    note_lacking(loaded)
    if loaded.http.listen and (why := _why_not_free(loaded.http.listen)):
        note(
            f"warning: the daemon could not listen on {loaded.http.listen} now: {why}. Change "
            f"http.listen in {config} before you start it."
        )
    if not config.parent.stat().st_mode & stat.S_IXOTH and any(
        user for user, _ in (each.account for each in loaded.services)
    ):
        raise Permission(
            f"a service's user cannot reach its files in {config.parent}, and a push from here "
            "would close them on all nodes",
            changed=True,
            hint=f"run chmod 0755 {shlex.quote(str(config.parent))}, and then start nefia",
        )
    if due := load_credentials(tls_files(loaded.cluster)).warning(datetime.now(UTC)):
        note(f"warning: {due}")


def _why_not_free(address: str) -> str:
    host, port = parse_address(address)
    try:
        family, *_, place = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(place)
    except OSError as error:
        return str(error.strerror)
    return ""
