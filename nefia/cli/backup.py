"""`nefia backup`: write everything that a first node needs to one encrypted file."""

from __future__ import annotations

import os
import pwd
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from nefia.api.cluster import GetStatus
from nefia.base.encodings import decode_text
from nefia.base.errors import Conflict, DiskFailed, InvalidArgument, TooLarge
from nefia.base.text import format_size
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import timeout_option
from nefia.cli.output import line, note, show_data
from nefia.cli.snapshot import current_snapshot
from nefia.tls.keystore import CA_KEY, OPERATOR_KEY, OPERATOR_PIN

if TYPE_CHECKING:
    from nefia.config import Config
    from nefia.storage.backup.archive import ArchivedFile, Manifest

MAX_SECRET_BYTES = 64 * 1024
"""The limit on a file with a passphrase or a key."""

passphrase_option = click.option(
    "--passphrase-file",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Read the passphrase from the first line of FILE, instead of asking for it.",
)


@click.command(cls=NefiaCommand)
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--recipient",
    "recipients",
    multiple=True,
    metavar="KEY",
    help="Encrypt for this age or SSH public key, instead of with a passphrase. Repeat it for "
    "several.",
)
@passphrase_option
@timeout_option
@pass_setup
def backup(
    setup: Setup, file: Path, recipients: tuple[str, ...], passphrase_file: Path | None
) -> None:
    """Back up the state, the configuration and all keys to one encrypted FILE.

    From it, `nefia restore` builds a first node on a bare machine. Run it as the daemon's user, on
    any node but a witness. An earlier backup in FILE is replaced once the new one is verified.
    """
    from nefia.storage.backup import archive, encryption
    from nefia.storage.snapshot.backup import as_one_file, replacing, summarize

    if recipients and passphrase_file:
        raise click.UsageError("--recipient and --passphrase-file cannot be used together.")
    config = setup.load()
    _require_replaceable(file)
    manifest = _manifest_of(config)
    keys = [*map(encryption.parse_recipient, recipients)]
    secret = keys or passphrase(passphrase_file, is_new=True)
    source, saved_ms = current_snapshot(setup, config.data_dir)
    if not (saved_ms and _has_pushed_files(setup)) and file.exists():
        raise Conflict(
            f"{file} may be newer than this backup would be",
            hint="run the command on a running node that has caught up, or choose another name",
        )
    # The files are read last, since a push may have replaced them while this node caught up.
    files = {path: _read(path) for path in _paths_of(setup.load(), manifest)}
    snapshot = b"".join(as_one_file(source, saved_ms))
    summary = summarize(snapshot)
    packed = archive.pack(archive.Backup(manifest, snapshot, files), int(time.time()))
    sealed = encryption.encrypt(packed, secret)
    if len(sealed) > archive.MAX_BYTES:
        raise TooLarge(
            f"the backup would be larger than {format_size(archive.MAX_BYTES)}",
            hint="use nefia snapshot save, and copy the files separately",
        )
    with replacing(file, [sealed]) as unfinished:
        if unfinished.read_bytes() != sealed:
            raise DiskFailed(f"the disk of {file} returned other data than was written", full=False)
    line(f"{file} has the state of {summary.date}, and these files:")
    for path in files:
        line(f"  {path}")
    digest = show_digest(sealed)
    show_data({"file": file, "date": summary.date, "files": [*files], "sha256": digest})
    if manifest.tls_files and all(path.name != CA_KEY for path in files):
        note("This node has no CA key. To keep the CA, run nefia backup on a node that has it.")


def show_digest(sealed: bytes) -> str:
    """Show and return a backup's digest, which tells it from one that another has made."""
    import hashlib

    digest = hashlib.sha256(sealed).hexdigest()
    line(f"SHA-256: {digest}")
    return digest


def _has_pushed_files(setup: Setup) -> bool:
    """Return False, and say so, if this node has not installed the newest pushed configuration."""
    versions = setup.call(GetStatus()).config_version
    if not versions or versions.node >= versions.cluster:
        return True
    note(f"This node has version {versions.node} of the configuration, not {versions.cluster}.")
    return False


def _require_replaceable(file: Path) -> None:
    from nefia.storage.backup.encryption import MAGIC
    from nefia.storage.snapshot.backup import require_writable, user_errors

    require_writable(file)
    with user_errors(file):
        if not file.exists():
            return
        if file.is_file():
            with file.open("rb") as existing:
                if existing.read(len(MAGIC)) in (MAGIC, b""):
                    return
    raise Conflict(f"{file} exists and is not a backup", hint="choose another name")


def _manifest_of(config: Config) -> Manifest:
    from nefia.storage.backup.archive import Manifest

    cluster, tls_files = config.cluster, None
    if cluster.enabled and not cluster.may_lead:
        raise InvalidArgument(
            f"{config.node_id} is a witness, from which no working node could be restored",
            hint="run nefia backup on a node that can run the services",
        )
    if cluster.enabled and cluster.tls_enabled:
        paths = cluster.tls_cert_file, cluster.tls_key_file, cluster.tls_ca_file
        cert, key, ca = (os.path.abspath(str(path)) for path in paths)
        tls_files = cert, key, ca
    return Manifest(
        config=os.path.abspath(str(config.path)),
        data_dir=os.path.abspath(config.data_dir),
        node_id=config.node_id,
        bind_addr=cluster.bind_addr if cluster.enabled else "",
        advertise_addr=cluster.advertise_addr if cluster.enabled else "",
        tls_files=tls_files,
    )


def _paths_of(config: Config, manifest: Manifest) -> list[Path]:
    from nefia.config.service_files import files_of

    paths = [Path(manifest.config), *files_of(config)]
    if manifest.tls_files:
        paths += map(Path, manifest.tls_files)
        keys = [paths[-1].with_name(CA_KEY), *map(paths[0].with_name, (OPERATOR_KEY, OPERATOR_PIN))]
        paths += filter(os.path.exists, keys)
    return [*dict.fromkeys(Path(os.path.abspath(path)) for path in paths)]


def _read(path: Path) -> ArchivedFile:
    from nefia.config.service_files import File
    from nefia.storage.backup.archive import MAX_BYTES, ArchivedFile

    content, uid, user = read_limited(path, MAX_BYTES), path.stat().st_uid, ""
    with suppress(KeyError):  # An id without a name means nothing on another machine.
        user = "" if uid == os.geteuid() else pwd.getpwuid(uid).pw_name
    copy = File.read(path)  # Its mode is safe in the open directories that a restore creates.
    return ArchivedFile(content, copy.mode, user, copy.group)


def read_limited(path: Path, max_bytes: int) -> bytes:
    """Read a file or a pipe. Raises NotFound, Permission, InvalidArgument and TooLarge."""
    from nefia.storage.snapshot.backup import COPY_BYTES, user_errors

    if os.path.isdir(path):
        raise InvalidArgument(f"{path} is a directory")
    content = bytearray()
    with user_errors(path), path.open("rb") as file:
        while part := file.read(COPY_BYTES):
            content += part
            if len(content) > max_bytes:
                raise TooLarge(f"{path} is larger than {format_size(max_bytes)}")
    return bytes(content)


def passphrase(file: Path | None, *, is_new: bool) -> str:
    """Return the passphrase from `file`, or from the terminal."""
    if file is not None:
        text = decode_text(read_limited(file, MAX_SECRET_BYTES), "replace")
        if first := text.partition("\n")[0].removesuffix("\r"):
            return first
        raise InvalidArgument(f"the first line of {file} is empty")
    if not os.isatty(0):
        raise InvalidArgument(
            "a passphrase is needed, but stdin is not a terminal",
            hint="add --passphrase-file FILE" + (", or --recipient KEY" if is_new else ""),
        )
    return str(click.prompt("Passphrase", hide_input=True, confirmation_prompt=is_new, err=True))
