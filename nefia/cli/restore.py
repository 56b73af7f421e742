"""`nefia restore`: build a cluster's first node on a bare machine, from a backup."""

from __future__ import annotations

import errno
import grp
import os
import pwd
import re
import shutil
import socket
import time
from collections.abc import Container, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from nefia.api.cluster import GetStatus
from nefia.base.errors import (
    AddressUnavailable,
    Conflict,
    DataDamaged,
    InvalidArgument,
    NoDaemon,
    Permission,
    RecoveryRefused,
)
from nefia.base.text import format_address, parse_address
from nefia.cli.backup import (
    MAX_SECRET_BYTES,
    passphrase,
    passphrase_option,
    read_limited,
    show_digest,
)
from nefia.cli.config import note_lacking
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.output import line, note, show
from nefia.cli.snapshot import confirm, dated, described, is_terminal, named
from nefia.tls.keystore import write_file

if TYPE_CHECKING:
    from nefia.config import Config
    from nefia.storage.backup.archive import ArchivedFile, Backup, Manifest
    from nefia.storage.snapshot.backup import Summary

WILDCARDS = ("0.0.0.0", "::")
JOURNAL = ".restore-digests"
"""While a restore runs, this file beside nefia.yaml has the SHA-256 of each file that it writes.
If it is killed, the next restore may replace these files, whose keys were never used."""


@click.command(cls=NefiaCommand)
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--identity",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="The age or SSH private key of one of the backup's recipients.",
)
@passphrase_option
@click.option(
    "--addr",
    metavar="HOST:PORT",
    help="This machine's address, if it is not that of the node that made the backup.",
)
@click.option(
    "--sha256",
    "digest",
    metavar="DIGEST",
    help="Refuse FILE unless it has this SHA-256, which `nefia backup` has printed.",
)
@click.option("--dry-run", is_flag=True, help="Only check FILE and show what would be done.")
@click.option("--yes", is_flag=True, help="Confirm that all old nodes are off, without asking.")
@pass_setup
def restore(
    setup: Setup,
    file: Path,
    identity: Path | None,
    passphrase_file: Path | None,
    addr: str | None,
    digest: str | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Build the first node of a new cluster from the backup in FILE.

    Use it on a bare machine when all nodes are lost. It writes the configuration, the services'
    files, the keys and the state, and overwrites nothing. The old nodes must stay off.
    """
    from nefia.storage.backup.keys import with_new_keys
    from nefia.storage.snapshot.backup import summarize

    backup, digest = _open(file, digest, identity, passphrase_file)
    manifest, summary = backup.manifest, summarize(backup.snapshot)
    _show(file, manifest, summary)
    files = with_new_keys(backup, summary, line) | _with_config(backup, addr)
    line(f"Files: {', '.join(map(str, files))}")
    result = {
        "changed": not dry_run,
        "node_id": manifest.node_id,
        "sha256": digest,
        "files": [*files],
        "snapshot": described(summary),
    }
    if dry_run:
        show(result, "The backup is valid. Nothing was changed.")
        return
    _require_bare(setup, manifest, files, addr)
    _require_off(summary)
    if not yes:
        if not is_terminal():
            raise RecoveryRefused(
                "the restore needs confirmation, but this is not a terminal",
                hint="if all old nodes are off and will stay off, add --yes",
            )
        confirm("Are all old nodes off, and will they stay off?")
    config, cluster_id = _install(setup, backup, summary, files)
    done = f"Restored {config.node_id} as the first node of the new cluster {cluster_id}."
    show(result | {"cluster_id": cluster_id}, done)
    note_lacking(config)
    note("Next: systemctl enable --now nefia (or nefia daemon), then add the other nodes.")


def _open(
    file: Path, digest: str | None, identity: Path | None, passphrase_file: Path | None
) -> tuple[Backup, str]:
    """Return the decrypted backup, and the file's SHA-256."""
    from nefia.storage.backup import archive, encryption

    if digest is not None and not re.fullmatch(r"[0-9a-fA-F]{64}", digest.strip()):
        raise InvalidArgument("--sha256 must be the 64 hex digits that nefia backup has printed")
    sealed = read_limited(file, archive.MAX_BYTES)
    if not sealed.startswith(encryption.MAGIC):
        raise DataDamaged(
            f"{file} is not a file of nefia backup, or its beginning is corrupt",
            hint="for a file of nefia snapshot save, use nefia snapshot restore",
        )
    found = show_digest(sealed)
    if digest is not None and digest.strip().lower() != found:
        raise DataDamaged(
            f"{file} does not have the SHA-256 that --sha256 names",
            hint="it is another backup, corrupt or forged; use a copy that has that digest",
        )
    if encryption.has_passphrase(sealed):
        if identity is not None:
            raise InvalidArgument(f"{file} has a passphrase", hint="leave out --identity")
        packed = encryption.decrypt(sealed, passphrase(passphrase_file, is_new=False), str(file))
    elif identity is None:
        raise InvalidArgument(
            f"{file} is encrypted for a recipient's key",
            hint="add --identity with the file of the private key",
        )
    else:
        keys = encryption.parse_identities(read_limited(identity, MAX_SECRET_BYTES), str(identity))
        packed = encryption.decrypt(sealed, keys, str(file))
        if digest is None:
            note(
                "warning: anybody with the public key can make such a backup, and it decides what "
                "runs as root. To prove that it is yours, add --sha256."
            )
    return archive.unpack(packed, str(file)), found


def _show(file: Path, manifest: Manifest, summary: Summary) -> None:
    info, active = summary.info, {*summary.active_peers(time.time_ns() // 1_000_000)}
    counts = {each.kind: each.count for each in info.kinds}
    kept = [peer.name for peer in active]
    expired = [peer.name for peer in summary.active_peers(summary.utc_ms) if peer not in active]
    line(f"{file} was made on {manifest.node_id}, and has the state of {dated(summary)}.")
    line(f"It has {counts.get('session', 0)} sessions and {counts.get('task', 0)} tasks.")
    line(f"Tunnel peers, besides those in the tunnels' files: {named(sorted(kept))}.")
    if expired:
        line(f"Peers that have expired since, and are dropped: {named(sorted(expired))}.")
    line(
        "All later changes are lost: any other peer is dropped, and a peer that was removed since "
        "can connect again."
    )
    others = sorted(info.place.configuration.ids - {manifest.node_id})
    line(f"Members that are dropped: {named(others)}.")


# The files to write.


def _with_config(backup: Backup, addr: str | None) -> dict[Path, ArchivedFile]:
    """Return nefia.yaml without the old nodes, and with this machine's address."""
    from attrs import evolve

    from nefia.config.parsing.reader import yaml_text
    from nefia.config.parsing.writer import with_cluster

    manifest = backup.manifest
    path, values = Path(manifest.config), dict[str, object](peers=[])
    if not manifest.advertise_addr:
        if addr:
            raise InvalidArgument("the backup is of a node without a cluster, so it has no address")
        return {}
    if addr:
        try:
            host, port = parse_address(addr)
        except ValueError as error:
            raise InvalidArgument(f"--addr {error}") from None
        if (bound := parse_address(manifest.bind_addr)[0]) not in WILDCARDS:
            bound = host if _is_local(host) else WILDCARDS[":" in host]
        values |= {"bind_addr": format_address(bound, port), "advertise_addr": addr}
    text = with_cluster(yaml_text(backup.files[path].content), values)
    return {path: evolve(backup.files[path], content=text.encode())}


def _is_local(host: str) -> bool:
    try:
        family, _, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family) as probe:
            probe.bind(address)
    except OSError as error:
        return not isinstance(error, socket.gaierror) and error.errno != errno.EADDRNOTAVAIL
    return True


# Checks.


def _require_bare(
    setup: Setup, manifest: Manifest, files: Mapping[Path, ArchivedFile], addr: str | None
) -> None:
    """Raise unless this machine can take the files without losing anything."""
    from nefia.config import place_of_config

    path = place_of_config(setup.config, os.environ, is_root=os.geteuid() == 0)
    if os.path.abspath(path) != manifest.config:
        raise InvalidArgument(
            f"the backup's configuration belongs at {manifest.config}, and nefia would read {path}",
            hint=f"add --config {manifest.config}, here and for the daemon",
        )
    if conflicts := [str(path) for path, file in files.items() if _is_taken(path, file, manifest)]:
        raise Conflict(
            f"restore would overwrite existing files: {', '.join(conflicts)}",
            hint="move them away, and run the command again. To roll a running cluster back, use "
            "nefia snapshot restore",
        )
    if setup.state_dir is None:
        _require_no_data(Path(manifest.data_dir))
    # An address that `--addr` gives may belong to a router in front of this machine.
    if manifest.bind_addr and not addr:
        host = parse_address(manifest.bind_addr)[0]
        if host in WILDCARDS:
            host = parse_address(manifest.advertise_addr)[0]
        if not _is_local(host):
            raise AddressUnavailable(
                f"{manifest.node_id} had the address {host}, which this machine does not have",
                hint="add --addr HOST:PORT with the address at which other nodes reach this one",
            )


def _is_taken(path: Path, file: ArchivedFile, manifest: Manifest) -> bool:
    """Return whether something else is at `path`. The package's empty nefia.yaml does not count."""
    from nefia.config.parsing.writer import has_only_comments

    try:
        content = path.read_bytes()
    except OSError:
        return os.path.lexists(path)
    if content == file.content or _digest(content) in _journaled(manifest):
        return False
    return not (str(path) == manifest.config and has_only_comments(content))


def _digest(content: bytes) -> bytes:
    import hashlib

    return hashlib.sha256(content).hexdigest().encode()


def _journaled(manifest: Manifest) -> set[bytes]:
    """Return the digests of the files that killed restores may have left."""
    try:
        return {*Path(manifest.config).with_name(JOURNAL).read_bytes().split()}
    except OSError:
        return set()


def _require_no_data(data_dir: Path) -> None:
    """Raise unless the directory is empty, or has only the data of a killed restore."""
    from nefia.storage.file_store import RESTORE_MARKER

    names = {each.name for each in data_dir.glob("*")} - {"lost+found"}
    if names and RESTORE_MARKER not in names:
        raise Conflict(
            f"{data_dir} is not empty",
            hint="if it has a member's data, nefia cluster recover loses less. Otherwise move it "
            "away, and run the command again",
        )


def _require_off(summary: Summary) -> None:
    import trio

    from nefia.storage.recovery.execute import answering_members

    members = [each for each in summary.info.place.configuration.members if each.address]
    for member in trio.run(answering_members, members):
        raise RecoveryRefused(
            f"{member.id} is not off: something answers at {member.address}",
            hint="stop it and keep it off. If its data are intact, nefia cluster recover there "
            "loses less than this backup",
        )


# Writing.


def _install(
    setup: Setup, backup: Backup, summary: Summary, files: Mapping[Path, ArchivedFile]
) -> tuple[Config, str]:
    """Write the files and the data directory. After a failure, nothing of either is left.

    After a crash, `JOURNAL` and `RESTORE_MARKER` show the next run what it may replace.
    """
    import trio

    from nefia.daemon.runtime import make_state_dir
    from nefia.storage.backup.archive import ArchivedFile

    journal, left = Path(backup.manifest.config).with_name(JOURNAL), _journaled(backup.manifest)
    digests = left | {_digest(file.content) for file in files.values()}
    with ExitStack() as undo:
        _write(journal, ArchivedFile(b"\n".join(sorted(digests)), 0o600), undo)
        for path, file in files.items():
            _write(path, file, undo, left)
        config = setup.load_from(Path(backup.manifest.config))
        # Only nefia.yaml says for certain where the socket and the data are.
        with suppress(NoDaemon):
            setup.call(GetStatus())
            raise Conflict("the daemon is running", hint="stop it, and run the command again")
        _require_no_data(config.data_dir)
        if not config.state_dir.exists():
            undo.callback(shutil.rmtree, config.state_dir, ignore_errors=True)
        make_state_dir(config)
        with _marked_unfinished(config.data_dir, undo):
            cluster_id = trio.run(_write_data, config, backup, summary)
        undo.pop_all()
    with suppress(OSError):
        journal.unlink()
    return config, cluster_id


def _write(path: Path, file: ArchivedFile, undo: ExitStack, left: Container[bytes] = ()) -> None:
    """Write a file unless it is there. One that a killed restore has `left` may lack its owner."""
    try:
        for directory in reversed(path.parents):
            if not directory.exists():
                directory.mkdir()
                undo.callback(directory.rmdir)
                directory.chmod(0o755)  # A service may run as another user.
        if not path.exists():
            undo.callback(path.unlink, missing_ok=True)
        elif (before := path.read_bytes()) == file.content and _digest(before) not in left:
            return
        else:
            undo.callback(write_file, path, before, path.stat().st_mode & 0o777)
        write_file(path, file.content, file.mode)
        if file.user or file.group:
            user = pwd.getpwnam(file.user).pw_uid if file.user else -1
            group = grp.getgrnam(file.group).gr_gid if file.group else -1
            os.chown(path, user, group, follow_symlinks=False)
    except Permission as error:
        raise Permission(error.message, hint="run the command as root") from None
    except OSError as error:
        raise Permission(f"{path} cannot be written: {error.strerror}") from None
    except KeyError:
        raise Permission(
            f"{path} belonged to {file.user}:{file.group}, which this machine does not know",
            hint="create that user or group, and run the command again",
        ) from None


@contextmanager
def _marked_unfinished(data_dir: Path, undo: ExitStack) -> Iterator[None]:
    """Provide an empty data directory, which no daemon opens until the block has succeeded."""
    from nefia.storage import files
    from nefia.storage.file_store import RESTORE_MARKER
    from nefia.storage.locking import DirectoryLock
    from nefia.storage.snapshot.backup import user_errors

    marker = data_dir / RESTORE_MARKER

    def empty() -> None:
        for path in data_dir.glob("*"):
            if path.name not in ("lost+found", RESTORE_MARKER):
                files.remove(path)

    def remove() -> None:
        with suppress(OSError):
            empty()
            marker.unlink(missing_ok=True)
            data_dir.rmdir()

    with user_errors(data_dir):
        if marker.exists():
            DirectoryLock(data_dir).release()  # It raises if that restore is still running.
        undo.callback(remove)
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        marker.touch(0o600)
        for directory in (data_dir, data_dir.parent):
            files.sync_directory(directory)
        empty()
        yield
        marker.unlink()
        files.sync_directory(data_dir)


async def _write_data(config: Config, backup: Backup, summary: Summary) -> str:
    from nefia.node.cluster.from_backup import restore_cluster
    from nefia.storage.file_store import open_store
    from nefia.storage.snapshot.backup import opened

    address = config.cluster.advertise_addr if config.cluster.enabled else ""
    store = await open_store(config.data_dir, config.node_id, restoring=True)
    try:
        with opened(backup.snapshot) as (_, records):
            now_ms = time.time_ns() // 1_000_000
            return await restore_cluster(store, summary, records, address, now_ms)
    finally:
        await store.close()
