"""`nefia backup`: write everything that a first node needs to one encrypted file.

That is a snapshot of the replicated state, nefia.yaml, the keys and the services' files. `nefia
restore` starts a new cluster from it.

A node can make a backup even if, say, it does not have the CA key. The cluster's record of that
backup then says what it *lacks*.
"""

import errno
import os
import pwd
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from io import BytesIO
from pathlib import Path
lazy import hashlib

import click
lazy from attrs import evolve

from nefia.api.backup_record import Lack
from nefia.api.backups import BackupMade
from nefia.api.cluster import GetStatus
from nefia.base.errors import (
    Conflict,
    DiskFailed,
    InvalidArgument,
    NefiaError,
    TooLarge,
)
from nefia.base.secret_files import OversizedFile, read_file
from nefia.base.text import format_size
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import timeout_option
from nefia.cli.output import is_data, line, note, show_data
from nefia.cli.snapshot import current_snapshot, outdated_copy
from nefia.tls.keystore import CA_KEY, OPERATOR_KEY, OPERATOR_PIN
lazy from nefia.api.remarks.daemon import CaKeyMissing
lazy from nefia.config import Config
lazy from nefia.config.files.named import with_named_files
lazy from nefia.config.files.reading import collect
lazy from nefia.config.migrations import carried_over
lazy from nefia.config.push.store import PushStore
lazy from nefia.config.service_files import MAX_FILE_BYTES, File, files_of
lazy from nefia.storage.backup import encryption
lazy from nefia.storage.backup.archive import MAX_BYTES, ArchivedFile, Backup, Manifest, pack
lazy from nefia.storage.backup.encryption import Encrypt, require_memory
lazy from nefia.storage.backup.keys import mismatched_keys
lazy from nefia.storage.backup.passphrase_mode import MAGIC
lazy from nefia.storage.backup.passphrases import Passphrase
lazy from nefia.storage.backup.recipients import parse_recipients
lazy from nefia.storage.snapshot.backup import (
    as_one_file,
    replacing,
    require_writable,
    summarize,
    user_errors,
)
lazy from nefia.tls.certificates import parse_certificates
lazy from nefia.tls.own_ca import belongs_on_member

MAX_SECRET_BYTES = 64 * 1024
"""The limit on a file with a passphrase or a key."""
STREAM = "-"
"""As the name of a backup, this means stdout or stdin."""
RECORD_SECONDS = 5.0
"""How long a finished backup waits for a leader to record it."""
_WITHOUT_BACKUP = "use nefia snapshot save, and copy the files separately"

passphrase_option = click.option(
    "--passphrase-file",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Read the passphrase from the first line of FILE, instead of asking for it.",
)


@click.command(cls=NefiaCommand)
@click.argument("file", type=click.Path(allow_dash=True))
@click.option(
    "--recipient",
    "recipients",
    multiple=True,
    metavar="KEY",
    help="Encrypt for this age or SSH public key, instead of with a passphrase. For several keys, "
    "repeat the option, or give one key per line.",
)
@passphrase_option
@click.option(
    "--needs-copy",
    is_flag=True,
    help="Count the backup as complete only once nefia cluster backups --copied confirms its copy.",
)
@timeout_option
@pass_setup
def backup(
    setup: Setup,
    file: str,
    recipients: tuple[str, ...],
    passphrase_file: Path | None,
    needs_copy: bool,
) -> None:
    """Back up the state, the configuration and all keys to one encrypted FILE.

    From it, `nefia restore` builds a first node on a bare machine. Run it as the daemon's user, on
    any node but a witness. An earlier backup in FILE is replaced once the new one is verified.
    With - for FILE, the backup goes to stdout, and the report to stderr. The cluster records
    each backup: see `nefia cluster backups`.
    """
    if recipients and passphrase_file:
        raise click.UsageError("--recipient and --passphrase-file cannot be used together.")
    target = None if file == STREAM else Path(file)
    config = setup.load()
    if target:
        _require_replaceable(target)
    else:
        _require_free_stdout()
    manifest = _manifest_of(config)
    encrypt = _encryption(recipients, passphrase_file)
    source, saved_ms = current_snapshot(setup, config.data_dir)
    if _is_half_pushed(manifest) or (saved_ms and not _has_pushed_files(setup)):
        manifest = evolve(manifest, lacks_push=True)
    if (manifest.lacks_push or not saved_ms) and target and target.exists():
        raise Conflict(
            f"{target} may hold newer data than this node can back up, so it is not replaced",
            hint="run the command on a running node that has caught up, or choose another name",
        )
    # The files are read last, since a push may have replaced them while this node caught up.
    config = setup.load()
    files = {path: _read(path) for path in _paths_of(config, manifest)}
    file_sets = collect(config, missing_ok=True)
    snapshot = _snapshot(source, saved_ms)
    summary = summarize(snapshot)
    content = Backup(manifest, snapshot, files, file_sets)
    digest = _write(target, content, encrypt) if target else _write_to_stdout(content, encrypt)
    is_present = {path: path in each.entries for each in file_sets for path in each.paths}
    paths = [*files, *(Path(path) for path in is_present if is_present[path])]
    say = line if target else note
    say(f"{target or 'The backup'} has the state of {summary.date}, and these files:")
    for path in paths:
        say(f"  {path}")
    say(f"SHA-256: {digest}")
    optional = [path for it in config.services for path in with_named_files(it).optional_files]
    if missing := [path for path in is_present if not is_present[path] and path not in optional]:
        note(f"warning: files: names paths that this node does not have: {', '.join(missing)}.")
    mismatched = mismatched_keys(manifest, files)
    for why in mismatched.values():
        note(f"warning: {why}, so a restore treats it as missing.")
    has_ca_key = any(path.name == CA_KEY for path in files.keys() - mismatched)
    if manifest.tls_files and not has_ca_key:
        note("This node has no CA key. To keep the CA, run nefia backup on a node that has it.")
    is_lacking: dict[Lack, bool] = {
        "ca_key": not has_ca_key and _is_ca_key_expected(setup, config, manifest, files),
        "state": not saved_ms,
        "push": manifest.lacks_push,
        "files": bool(missing),
        "copy": needs_copy,
    }
    lacks = tuple(each for each in is_lacking if is_lacking[each])
    is_recorded = _record(setup, BackupMade(digest, lacks))
    written = {"file": target, "date": summary.date, "files": paths, "sha256": digest}
    show_data(written | {"lacks": lacks, "recorded": is_recorded})
    if manifest.lacks_push or not saved_ms:
        raise outdated_copy()


def _is_ca_key_expected(
    setup: Setup, config: Config, manifest: Manifest, files: Mapping[Path, ArchivedFile]
) -> bool:
    """Return False if the CA's key is kept outside the cluster, so that no backup can have it."""
    if manifest.tls_files is None:
        return False
    with suppress(NefiaError):
        if setup.call(GetStatus()).ca_key_on:
            return True
    if CaKeyMissing.code() in config.ignore_warnings:
        return False
    try:
        cas = parse_certificates(files[Path(manifest.tls_files[-1])].content)
    except ValueError:
        return True
    return any(map(belongs_on_member, cas))


def _record(setup: Setup, made: BackupMade) -> bool:
    """Tell the cluster about the backup, and return whether it was recorded.

    A backup matters most when the cluster is broken, so a failure here does not fail the command.
    """
    try:
        setup.call(made, timeout=setup.timeout or RECORD_SECONDS)
    except NefiaError as error:
        note(f"The backup is written, but the cluster could not record it: {error.message}.")
    else:
        return True
    return False


def _encryption(recipients: Sequence[str], passphrase_file: Path | None) -> Encrypt:
    if recipients:
        return encryption.for_recipients(parse_recipients(recipients))
    return encryption.with_passphrase(passphrase(passphrase_file, is_new=True).secret)


def _snapshot(source: Path, saved_ms: int) -> bytes:
    with user_errors(source):
        size_bytes = sum(each.stat().st_size for each in source.iterdir())
    _require_small(size_bytes)
    require_memory(size_bytes, "the backup", f"or {_WITHOUT_BACKUP}")
    whole = BytesIO()  # Joining the parts would take twice the memory.
    whole.writelines(as_one_file(source, saved_ms))
    return whole.getvalue()


def _require_small(size_bytes: int) -> None:
    if size_bytes > MAX_BYTES:
        raise TooLarge(
            f"the backup would be larger than {format_size(MAX_BYTES)}", hint=_WITHOUT_BACKUP
        )


def _write(file: Path, content: Backup, encrypt: Encrypt) -> str:
    """Replace `file` once the disk returns the new backup, and return its SHA-256."""
    written = hashlib.sha256()
    with replacing(file, ()) as unfinished, unfinished.open("r+b") as target:

        def write(part: bytes) -> None:
            written.update(part)
            target.write(part)

        encrypt(pack(content, int(time.time())), write)
        _require_small(target.tell())
        target.flush()
        os.fsync(target.fileno())
        # Drop it from the cache, so that the verification reads the disk.
        os.posix_fadvise(target.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        target.seek(0)
        if hashlib.file_digest(target, "sha256").digest() != written.digest():
            raise DiskFailed(f"the disk of {file} returned other data than was written", full=False)
    return written.hexdigest()


def _require_free_stdout() -> None:
    if is_data():
        raise click.UsageError("With - for FILE, stdout has the backup, so leave out -o.")
    if sys.stdout.isatty():
        raise InvalidArgument(
            "stdout is a terminal, which would garble the backup",
            hint="redirect it to a file, and give docker exec or ssh no -t",
        )


def _write_to_stdout(content: Backup, encrypt: Encrypt) -> str:
    """Return the SHA-256 of what was written. Only the receiver can verify its copy."""
    written = hashlib.sha256()
    size_bytes = 0

    def write(part: bytes) -> None:
        nonlocal size_bytes
        size_bytes += len(part)
        _require_small(size_bytes)
        written.update(part)
        sys.stdout.buffer.write(part)

    try:
        encrypt(pack(content, int(time.time())), write)
        sys.stdout.buffer.flush()
    except OSError as error:
        raise DiskFailed(
            f"the backup is incomplete, since stdout cannot be written: {error.strerror}",
            full=error.errno == errno.ENOSPC,
        ) from None
    return written.hexdigest()


def _is_half_pushed(manifest: Manifest) -> bool:
    """Return True, and say so, if this node's files are of two versions."""
    if is_half := PushStore(Path(manifest.config)).is_interrupted():
        note("This node has installed only a part of the newest push.")
    return is_half


def _has_pushed_files(setup: Setup) -> bool:
    """Return False, and say so, if this node has not installed the newest pushed configuration."""
    versions = setup.call(GetStatus()).config_version
    if not versions or versions.node >= versions.cluster:
        return True
    note(f"This node has version {versions.node} of the configuration, not {versions.cluster}.")
    return False


def _require_replaceable(file: Path) -> None:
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
    cluster = config.cluster
    tls_files = None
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
        carried_over=carried_over.read(config),
    )


def _paths_of(config: Config, manifest: Manifest) -> list[Path]:
    config_file = Path(manifest.config)
    paths = [config_file, *files_of(config)]
    if manifest.tls_files:
        cert, key, ca = map(Path, manifest.tls_files)
        paths += [cert, key, ca]
        keys = [
            ca.with_name(CA_KEY),
            config_file.with_name(OPERATOR_KEY),
            config_file.with_name(OPERATOR_PIN),
        ]
        paths += filter(os.path.exists, keys)
    return [*dict.fromkeys(Path(os.path.abspath(path)) for path in paths)]


def _read(path: Path) -> ArchivedFile:
    content = read_limited(path, MAX_FILE_BYTES)
    uid = path.stat().st_uid
    user = ""
    with suppress(KeyError):  # An id without a name means nothing on another machine.
        user = "" if uid == os.geteuid() else pwd.getpwuid(uid).pw_name
    copy = File.read(path)  # Its mode is safe in the open directories that a restore creates.
    return ArchivedFile(content, copy.mode, user, copy.group)


def read_limited(path: Path, max_bytes: int) -> bytes:
    """Like `read_file`, but raise NotFound, Permission, InvalidArgument and TooLarge."""
    try:
        with reading(path):
            return read_file(path, max_bytes)
    except OversizedFile as error:
        raise TooLarge(f"{path} {error}") from None


def reading(path: Path) -> AbstractContextManager[None]:
    """Return a context that turns the errors of reading `path` into a command's errors."""
    if os.path.isdir(path):
        raise InvalidArgument(f"{path} is a directory")
    return user_errors(path)


def passphrase(file: Path | None, *, is_new: bool) -> Passphrase:
    """Return the passphrase from `file`, or from the terminal, and warn of what is odd in it."""
    if file is not None:
        given = Passphrase.saved(read_limited(file, MAX_SECRET_BYTES))
        if not given.secret or (is_new and given.is_heading):
            raise InvalidArgument(
                f"the first line of {file} is {'a comment' if given.secret else 'empty'}",
                hint="put the passphrase there",
            )
    elif os.isatty(0):
        typed = click.prompt("Passphrase", hide_input=True, confirmation_prompt=is_new, err=True)
        given = Passphrase.typed(typed)
    else:
        raise InvalidArgument(
            "a passphrase is needed, but stdin is not a terminal",
            hint="add --passphrase-file FILE" + (", or --recipient KEY" if is_new else ""),
        )
    for doubt in given.doubts():
        note(f"warning: the passphrase{f' in {file}' if file else ''} {doubt}.")
    return given
