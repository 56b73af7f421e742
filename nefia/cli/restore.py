"""`nefia restore`: build a cluster's first node on a bare machine, from a backup.

The command decrypts the backup, and shows what comes back and what is lost. It refuses if this
machine has conflicting files, or if a node of the old cluster still answers. Only then does it
write the files, and the data directory of a new cluster with this node as its only member.
"""

import errno
import grp
import os
import pwd
import re
import shutil
import socket
import sys
import time
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO
lazy import hashlib
lazy from io import BytesIO

import click
lazy import trio
lazy from attrs import asdict, evolve

from nefia.api.cluster import GetStatus
from nefia.base.errors import (
    AddressUnavailable,
    Conflict,
    DataDamaged,
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    NoDaemon,
    Permission,
    RecoveryRefused,
)
from nefia.base.text import WILDCARDS, format_address, ip_of, parse_address
from nefia.cli.backup import (
    MAX_SECRET_BYTES,
    STREAM,
    passphrase,
    passphrase_option,
    read_limited,
    reading,
)
from nefia.cli.config import note_lacking
from nefia.cli.confirmation import confirm
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.output import line, note, show
from nefia.cli.snapshot import dated, described, named
from nefia.cli.snapshot.commands_of_hosts import about_commands
from nefia.cli.units import how_to_start
from nefia.tls.keystore import write_file
lazy from nefia.api.remarks.data import AFTER_RECOVERY
lazy from nefia.config import Config, place_of_config
lazy from nefia.config.data_places import has_places
lazy from nefia.config.files.data import DataRules, data_in
lazy from nefia.config.files.sets import FileSet, is_within
lazy from nefia.config.files.writing import check, install, overwritten
lazy from nefia.config.kinds import portal_hosts
lazy from nefia.config.loader import load_unchecked
lazy from nefia.config.migrations import carried_over
lazy from nefia.config.parsing.reader import yaml_text
lazy from nefia.config.parsing.writer import has_only_comments, with_cluster
lazy from nefia.config.privacy import OWNER_AND_GROUP, keep_private
lazy from nefia.config.push import DIRECTORY
lazy from nefia.config.service_files import directory_of
lazy from nefia.daemon.runtime import make_state_dir
lazy from nefia.node.cluster.from_backup import restore_cluster
lazy from nefia.storage import files
lazy from nefia.storage.backup.archive import ArchivedFile, Backup, Manifest, unpack
lazy from nefia.storage.backup.encryption import SealedFile
lazy from nefia.storage.backup.keys import with_new_keys
lazy from nefia.storage.backup.recipients import parse_identities
lazy from nefia.storage.backup.revived_keys import RevivedKey, revived_keys
lazy from nefia.storage.file_store import RESTORE_MARKER, open_store
lazy from nefia.storage.locking import DirectoryLock
lazy from nefia.storage.recovery.execute import DIAL_SECONDS, answering_members
lazy from nefia.storage.snapshot.backup import Summary, opened, summarize, user_errors

JOURNAL = ".restore-digests"
"""While a restore runs, this file beside nefia.yaml has the SHA-256 of each file that it writes.
If it is killed, the next restore may replace these files, whose keys were never used."""
REPLACED = "before-restore"
"""The directory, among the records of pushes, with what the services' `files:` have replaced."""
OWN_PLACES = ("", "state_dir", "cluster.data_dir")
"""The keys of nefia.yaml whose mistakes refuse a restore. "" stands for the file itself."""


@click.command(cls=NefiaCommand)
@click.argument("file", type=click.Path(allow_dash=True))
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
    help="Refuse FILE unless it has this SHA-256, which `nefia backup` has printed. A backup "
    "for a recipient's key needs it.",
)
@click.option("--dry-run", is_flag=True, help="Only check FILE and show what would be done.")
@click.option("--yes", is_flag=True, help="Confirm that all old nodes are off, without asking.")
@pass_setup
def restore(
    setup: Setup,
    file: str,
    identity: Path | None,
    passphrase_file: Path | None,
    addr: str | None,
    digest: str | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Build the first node of a new cluster from the backup in FILE.

    Use it on a bare machine when all nodes are lost. It writes the configuration, the services'
    files, the keys and the state. It overwrites only what a service's `files:` names, and keeps a
    copy of that. The old nodes must stay off. With - for FILE, it reads the backup from stdin.
    """
    shown = Path("the input" if file == STREAM else file)  # Only messages use it.
    with _source(file) as source:
        backup, digest = _open(source, shown, digest, identity, passphrase_file, dry_run=dry_run)
    manifest = backup.manifest
    summary = summarize(backup.snapshot)
    _show(shown, manifest, summary)
    files = with_new_keys(backup, summary, line) | _with_config(backup, addr)
    line(f"Files: {', '.join(map(str, files))}")
    if trees := [path for each in backup.file_sets for path in each.paths if path in each.entries]:
        line(f"The services' files, which replace this machine's: {', '.join(trees)}")
    keys = revived_keys(backup, summary, files)
    _show_keys(keys, manifest)
    result = {
        "changed": not dry_run,
        "node_id": manifest.node_id,
        "sha256": digest,
        "files": [*files, *trees],
        "keys": [*map(asdict, keys)],
        "snapshot": described(summary),
    }
    if dry_run:
        show(result, "The backup is valid. Nothing was changed.")
        return
    _require_bare(setup, manifest, files, addr)
    _require_off(summary)
    confirm("Are all old nodes off, and will they stay off?", yes=yes, refusal=RecoveryRefused)
    config, cluster_id, mistakes = _install(setup, backup, summary, files)
    done = f"Restored {config.node_id} as the first node of the new cluster {cluster_id}."
    show(result | {"cluster_id": cluster_id, "mistakes": mistakes}, done)
    if mistakes:
        note("\n".join(["nefia does not start until you have corrected this:", *mistakes]))
        note(f"Once nefia config check passes: {how_to_start()}, then add the other nodes.")
    else:
        note_lacking(config)
        _note_invalid(config, backup.file_sets)
        note(f"Next: {how_to_start()}, then add the other nodes.")
    _note_data(config)
    _note_portal(config)


def _note_data(config: Config) -> None:
    if any(map(has_places, config.services)):
        note(AFTER_RECOVERY)


def _note_portal(config: Config) -> None:
    for host in portal_hosts(config):
        # Browsers make passkeys only for a host name.
        option = "" if ip_of(host) else " --passkey"
        note(
            "The portal's passkeys and sign-ins are not restored. Once nefia runs, this prints a "
            f"new link to sign in: nefia portal login{option} NAME"
        )


@contextmanager
def _source(name: str) -> Iterator[BinaryIO]:
    if name != STREAM:
        with reading(Path(name)), Path(name).open("rb") as file:
            yield file
    elif sys.stdin.isatty():
        raise InvalidArgument(
            "stdin is a terminal, not a backup",
            hint="redirect it from the file, and give docker exec -i, but not -t",
        )
    else:
        yield sys.stdin.buffer


def _open(
    source: BinaryIO,
    file: Path,
    digest: str | None,
    identity: Path | None,
    passphrase_file: Path | None,
    *,
    dry_run: bool,
) -> tuple[Backup, str]:
    """Return the decrypted backup, and the file's SHA-256."""
    if digest is not None and not re.fullmatch(r"[0-9a-fA-F]{64}", digest.strip()):
        raise InvalidArgument("--sha256 must be the 64 hex digits that nefia backup has printed")
    sealed = SealedFile(source, file)
    try:
        packed = _decrypt(sealed, file, identity, passphrase_file)
    except NefiaError:
        if digest is not None:  # A wrong file explains a wrong key.
            _require_digest(file, sealed.digest(), digest)
        raise
    found = sealed.digest()
    _require_digest(file, found, digest)
    if digest is None and not (sealed.has_passphrase or dry_run):
        raise InvalidArgument(
            "anybody with the public key can make such a backup, and it decides what runs as root",
            hint="add --sha256 with the digest that nefia backup has printed. If that is lost, and "
            "nobody else could have replaced the file, give the digest that --dry-run shows",
        )
    return unpack(packed, str(file)), found


def _require_digest(file: Path, found: str, expected: str | None) -> None:
    line(f"SHA-256: {found}")
    if expected is not None and expected.strip().lower() != found:
        raise DataDamaged(
            f"{file} does not have the SHA-256 that --sha256 names",
            hint="it is another backup, corrupt or forged; use a copy that has that digest",
        )


def _decrypt(
    sealed: SealedFile, file: Path, identity: Path | None, passphrase_file: Path | None
) -> BytesIO:
    if not sealed.has_passphrase:
        if identity is None:
            raise InvalidArgument(
                f"{file} is encrypted for a recipient's key",
                hint="add --identity with the file of the private key",
            )
        content = read_limited(identity, MAX_SECRET_BYTES)
        return sealed.with_identities(parse_identities(content, str(identity)))
    if identity is not None:
        raise InvalidArgument(f"{file} has a passphrase", hint="leave out --identity")
    header = sealed.header()
    # This maps each way in which the passphrase may have been encoded to whether that garbles it.
    is_garbled = passphrase(passphrase_file, is_new=False).spellings()
    packed, spelling = sealed.with_passphrase(header, is_garbled)
    if is_garbled[spelling]:
        note(
            f"warning: {file} was made with a garbled passphrase, so any passphrase that differs "
            "only in its non-ASCII letters opens it too. Make a new backup, and destroy this one."
        )
    return packed


def _show(file: Path, manifest: Manifest, summary: Summary) -> None:
    info = summary.info
    active = {*summary.active_peers(time.time_ns() // 1_000_000)}
    counts = {each.kind: each.count for each in info.kinds}
    kept = [peer.name for peer in active]
    expired = [peer.name for peer in summary.active_peers(summary.utc_ms) if peer not in active]
    line(f"{file} was made on {manifest.node_id}, and has the state of {dated(summary)}.")
    line(f"It has {counts.get('session', 0)} sessions and {counts.get('task', 0)} tasks.")
    for sentence in about_commands(summary):
        line(sentence)
    if keys := counts.get("key_value"):
        line(f"Its key-value store has {keys} keys.")
    line(f"Tunnel peers, besides those in the tunnels' files: {named(sorted(kept))}.")
    if expired:
        line(f"Peers that have expired since, and are dropped: {named(sorted(expired))}.")
    line(
        "All later changes are lost: any other peer is dropped, and a peer that was removed since "
        "can connect again."
    )
    line(
        "Nothing newer is known, so the backup's rights apply: its access rules, groups, expiries "
        "and disabled keys. That can give back access that was taken away after the backup."
    )
    if counts.get("logged_connection") or counts.get("log_retention"):
        line(
            "The connection log comes back as it was, with entries that were deleted since. Repeat "
            "each later nefia tunnel log erase, keep or off."
        )
    others = sorted(info.place.configuration.ids - {manifest.node_id})
    line(f"Members that are dropped: {named(others)}.")


def _show_keys(keys: Sequence[RevivedKey], manifest: Manifest) -> None:
    if keys:
        line(f"Keys and secrets that come back: {', '.join(map(str, keys))}")
    for key in keys:
        if key.replaced:
            note(f"warning: {key.file} seems to have been replaced since: {key.replaced}.")
    if manifest.lacks_push:
        note(f"warning: {manifest.node_id} lacked the newest push, which may have replaced keys.")
    if keys or manifest.tls_files:
        line(
            "A backup cannot know what was replaced or revoked after it: all of that is valid "
            "again. Repeat such a change after the restore, with nefia cert rotate-ca, nefia cert "
            "operator-key --replace, or a new key or token in the service's file."
        )


def _mistakes(setup: Setup, path: Path) -> list[str]:
    """Return what this version refuses in the restored nefia.yaml, which may be an older one's.

    Raises InvalidConfiguration only if the restore itself would write to an unsafe place.
    """
    try:
        setup.load_from(path)
    except InvalidConfiguration as error:
        if any(each["key"] in OWN_PLACES for each in error.details.get("places", ())):
            raise
        return error.message.splitlines()
    return []


def _note_invalid(config: Config, sets: Sequence[FileSet]) -> None:
    """Run the validators. They cannot refuse a restore, since no better files are left."""
    for each in sets:
        try:
            check(config, [each])
        except NefiaError as error:
            note(f"warning: {error.message}")
            note(f"Fix that before you start nefia, or {each.service} may not start.")


# The files to write.


def _with_config(backup: Backup, addr: str | None) -> dict[Path, ArchivedFile]:
    """Return nefia.yaml without the old nodes, and with this machine's address."""
    manifest = backup.manifest
    path = Path(manifest.config)
    values: dict[str, object] = {"peers": []}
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
    try:
        content = path.read_bytes()
    except OSError:
        return os.path.lexists(path)
    if content == file.content or _digest(content) in _journaled(manifest):
        return False
    return not (str(path) == manifest.config and has_only_comments(content))


def _digest(content: bytes) -> bytes:
    return hashlib.sha256(content).hexdigest().encode()


def _journaled(manifest: Manifest) -> set[bytes]:
    """Return the digests of the files that killed restores may have left."""
    try:
        return {*Path(manifest.config).with_name(JOURNAL).read_bytes().split()}
    except OSError:
        return set()


def _require_no_data(data_dir: Path) -> None:
    """Raise unless the directory is empty, or has only the data of a killed restore."""
    names = {each.name for each in data_dir.glob("*")} - {"lost+found"}
    if names and RESTORE_MARKER not in names:
        raise Conflict(
            f"{data_dir} is not empty",
            hint="if it has a member's data, nefia cluster recover loses less. Otherwise move it "
            "away, and run the command again",
        )


def _require_off(summary: Summary) -> None:
    members = [each for each in summary.info.place.configuration.members if each.address]
    for member in trio.run(answering_members, members):
        raise RecoveryRefused(
            f"{member.id} is not off: something answers at {member.address}",
            hint="stop it and keep it off. If its data are intact, nefia cluster recover there "
            "loses less than this backup",
        )
    # A refusal would be wrong: the name server may have been lost together with the nodes.
    for member in members:
        if not trio.run(_resolves, member.address):
            note(
                f"warning: {member.id} may still run: its address {member.address} does not "
                "resolve here. Make sure that it is off."
            )


async def _resolves(address: str) -> bool:
    with trio.move_on_after(DIAL_SECONDS), suppress(OSError, ValueError):
        return bool(await trio.socket.getaddrinfo(*parse_address(address)))
    return False


# Writing.


def _install(
    setup: Setup, backup: Backup, summary: Summary, files: Mapping[Path, ArchivedFile]
) -> tuple[Config, str, list[str]]:
    """Write the files and the data directory. After a failure, nothing of either is left.

    Returns the configuration, the new cluster's id, and the configuration's mistakes.

    After a crash, `JOURNAL` and `RESTORE_MARKER` show the next run what it may replace.
    """
    journal = Path(backup.manifest.config).with_name(JOURNAL)
    left = _journaled(backup.manifest)
    digests = left | {_digest(file.content) for file in files.values()}
    with ExitStack() as undo:
        _write(journal, ArchivedFile(b"\n".join(sorted(digests)), 0o600), undo)
        for path, file in files.items():
            # Releases up to 0.9.0 let every user read nefia.yaml.
            mode = (
                file.mode & OWNER_AND_GROUP if path == Path(backup.manifest.config) else file.mode
            )
            _write(path, ArchivedFile(file.content, mode, file.user, file.group), undo, left)
        config = load_unchecked(
            Path(backup.manifest.config),
            state_dir=setup.state_dir,
            environ=os.environ,
            is_root=os.geteuid() == 0,
        )
        # Only nefia.yaml says for certain where the socket and the data are.
        with suppress(NoDaemon):
            setup.call(GetStatus())
            raise Conflict("the daemon is running", hint="stop it, and run the command again")
        _require_no_data(config.data_dir)
        if not config.state_dir.exists():
            undo.callback(shutil.rmtree, config.state_dir, ignore_errors=True)
        make_state_dir(config)
        carried_over.write(config.state_dir, backup.manifest.carried_over)
        mistakes = _mistakes(setup, Path(backup.manifest.config))
        with _marked_unfinished(config.data_dir, undo):
            cluster_id = trio.run(_write_data, config, backup, summary)
            _install_sets(config, backup.file_sets, undo)  # `undo` cannot reverse this step.
        undo.pop_all()
    keep_private(config)
    with suppress(OSError):
        journal.unlink()
    return config, cluster_id, mistakes


def _install_sets(config: Config, sets: Sequence[FileSet], undo: ExitStack) -> None:
    """Install the services' `files:`, after copying those that are replaced or deleted."""
    kept = directory_of(config) / DIRECTORY / REPLACED
    lost = overwritten(config, sets)
    _require_no_loss_of_data(config, sets, lost)
    for path, content in lost.items():
        _write(
            kept / path.lstrip("/"), ArchivedFile(bytes(content), 0o600), undo, directories=0o700
        )
    install(config, sets)
    if lost:
        note(f"This machine's versions of {named(sorted(lost))} are kept below {kept}.")


def _require_no_loss_of_data(config: Config, sets: Sequence[FileSet], lost: Iterable[str]) -> None:
    """A backup may hold data among its `files:`. That comes back, but never over this machine's."""
    here = [FileSet(each.service, each.paths, {}) for each in sets]
    real = [os.path.realpath(path) for path in lost]
    for data in data_in(here, DataRules.of(config.services)):
        if any(is_within(path, data.path) for path in real):
            raise Conflict(
                f"the backup would overwrite data on this machine: {data.path} {data.why}",
                hint="move it away, and run the command again",
            )


def _write(
    path: Path,
    file: ArchivedFile,
    undo: ExitStack,
    left: Container[bytes] = (),
    *,
    directories: int = 0o755,
) -> None:
    """Write a file with its directories and its owner, and add the reverse steps to `undo`.

    A file that has this content already is skipped, unless its digest is in `left`. A killed
    restore has written such a file, and may not have set its owner.
    """
    try:
        for directory in reversed(path.parents):
            if not directory.exists():
                directory.mkdir()
                undo.callback(directory.rmdir)
                directory.chmod(directories)  # By default a service of another user gets through.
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
    address = config.cluster.advertise_addr if config.cluster.enabled else ""
    store = await open_store(config.data_dir, config.node_id, restoring=True)
    try:
        with opened(backup.snapshot) as (_, records):
            now_ms = time.time_ns() // 1_000_000
            return await restore_cluster(store, summary, records, address, now_ms)
    finally:
        await store.close()
