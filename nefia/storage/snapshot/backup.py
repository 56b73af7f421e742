"""A snapshot saved as one file, with its metadata followed by its data.

`nefia snapshot save` writes such a file. The archive of `nefia backup` (`storage.backup`) has one.
"""

import errno
import json
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from io import BytesIO
from pathlib import Path
from typing import BinaryIO

from attrs import frozen

from nefia.base.container import VOLUME, is_container
from nefia.base.errors import DataDamaged, InvalidArgument, NefiaError, NotFound, Permission
from nefia.base.text import format_second
from nefia.state.commands import OWN_QUEUE_PREFIX
from nefia.state.consistency import checked
from nefia.state.limits import MAX_UTC_MS
from nefia.state.records import (
    Counters,
    Detached,
    Event,
    PeerState,
    Task,
    TunnelAccess,
    TunnelPeer,
    UnusedNames,
)
from nefia.storage import files
from nefia.storage.snapshot.file_store import DATA_FILE, METADATA_FILE, SNAPSHOTS_DIRECTORY
from nefia.storage.snapshot.format import (
    METADATA_START,
    Records,
    SnapshotInfo,
    encode_metadata,
    read_metadata,
    read_records,
)

COPY_BYTES = 1024 * 1024


@frozen
class Summary:
    """What an operator has to know about a backup before restoring it."""

    info: SnapshotInfo
    utc_ms: int
    """When it was saved. If that is not recorded, it is `changed_ms`."""
    changed_ms: int
    """The UTC time of the state's last change, or 0 if the state has no history."""
    last_token: int
    peers: tuple[TunnelPeer, ...]
    policies: tuple[TunnelAccess | UnusedNames, ...] = ()
    commands: int = 0
    """How many unfinished tasks have a host and no handle (`state.queue.detached`)."""

    @property
    def date(self) -> str:
        return format_second(self.utc_ms / 1000) if self.utc_ms else "an unknown date"

    def cluster_ms_at(self, utc_ms: int) -> int:
        """Return the cluster time as if the cluster had run until `utc_ms`.

        Cluster time stands still in a backup, which would otherwise postpone every expiry.
        """
        passed_ms = max(utc_ms - self.changed_ms, 0) if self.changed_ms else 0
        return self.info.described.cluster_ms + passed_ms

    def active_peers(self, utc_ms: int) -> list[TunnelPeer]:
        """Return the peers that are neither removed nor expired at that time."""
        now_ms = self.cluster_ms_at(utc_ms)
        return [peer for peer in self.peers if peer.state(now_ms) is PeerState.ACTIVE]


def newest_in(data_dir: Path) -> Path:
    """Return the newest snapshot in a data directory. Raises NotFound, Permission, NewerFormat."""
    found: list[tuple[tuple[int, int], Path]] = []
    with user_errors(data_dir):
        for path in (data_dir / SNAPSHOTS_DIRECTORY).glob("[0-9]*-[0-9]*"):
            try:
                found.append((_metadata_of(path).order, path))
            except DataDamaged:
                continue
    if not found:
        raise NotFound(
            f"there is no snapshot in {data_dir}",
            hint="Only a running daemon can take one. Start it and run the command again, or run "
            "the command on a node whose daemon runs.",
        )
    return max(found)[1]


def save(source: Path, target: Path, saved_ms: int = 0) -> Summary:
    """Copy the snapshot in the directory `source` to the file `target`, and verify the copy.

    `saved_ms` is the UTC time at which the snapshot was the current state, or 0 if that is unknown.
    Raises like `replacing`, and DataDamaged and NewerFormat.
    """
    with replacing(target, as_one_file(source, saved_ms)) as unfinished:
        return summarize(unfinished)


def as_one_file(source: Path, saved_ms: int) -> Iterator[bytes]:
    """Yield the parts of the file that `save` writes."""
    with user_errors(source), (source / DATA_FILE).open("rb") as data:
        yield encode_metadata(_metadata_of(source), saved_ms)
        while part := data.read(COPY_BYTES):
            yield part


def require_writable(target: Path) -> None:
    """Raise InvalidArgument or NotFound unless `target` can be the name of a file."""
    if os.path.isdir(target):
        raise InvalidArgument(f"{target} is a directory", hint="Give the name of a file in it.")
    if not os.path.isdir(target.absolute().parent):
        raise NotFound(f"there is no directory {target.parent}", hint="Create it first.")


@contextmanager
def replacing(target: Path, parts: Iterable[bytes]) -> Iterator[Path]:
    """Write a durable file, which the block verifies. Only then does it replace `target`.

    Raises InvalidArgument, NotFound, DiskFailed and Permission.
    """
    require_writable(target)
    unfinished = target.with_name(f".{target.name}.new")
    try:
        with user_errors(target):
            files.write_new(unfinished, parts)
            with unfinished.open("rb") as file:
                # Drop it from the cache, so that the verification reads the disk.
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            yield unfinished
            files.rename(unfinished, target)
            files.sync_directory(target.absolute().parent)
    except BaseException:
        with suppress(OSError):
            files.remove(unfinished)
        raise


def summarize(source: Path | bytes) -> Summary:
    """Read and check a whole snapshot, as `opened` finds it. Raises the errors of `save`."""
    peers, last_token, utc_ms = [], 0, 0
    policies: list[TunnelAccess | UnusedNames] = []
    commands: set[int] = set()
    with opened(source) as (info, records):
        for _, record in records:
            if type(record) is Task:  # Most records are, and `match` is slow.
                if record.host and not record.is_finished and record.queue[0] != OWN_QUEUE_PREFIX:
                    commands.add(record.number)
                continue
            match record:
                case Detached() if record.handle:
                    commands.discard(record.number)
                case Counters():
                    last_token = record.last_token
                case Event() if record.utc_ms:  # The newest event dates the state's last change.
                    utc_ms = record.utc_ms - record.time_ms + info.described.cluster_ms
                case TunnelPeer():
                    peers.append(record)
                case TunnelAccess() | UnusedNames():
                    policies.append(record)
    with _metadata_file(source) as file:
        saved_ms = json.loads(file.readline()).get("saved_ms")
    is_time = isinstance(saved_ms, int) and 0 < saved_ms <= MAX_UTC_MS
    changed_ms = utc_ms if 0 < utc_ms <= MAX_UTC_MS else 0
    dated_ms = saved_ms if is_time else changed_ms
    return Summary(
        info, dated_ms, changed_ms, last_token, tuple(peers), tuple(policies), len(commands)
    )


@contextmanager
def opened(source: Path | bytes, *, check: bool = True) -> Iterator[tuple[SnapshotInfo, Records]]:
    """Yield a snapshot's description and its records, which are checked as they are read.

    `source` is a snapshot's directory, a backup file or the content of one. Without `check`, only
    the checksums are verified, which suffices after `summarize` and takes a third of the time.
    """
    where = str(source) if isinstance(source, Path) else "the backup's snapshot"
    with user_errors(Path(where)), ExitStack() as stack:
        file = stack.enter_context(_metadata_file(source))
        try:
            info = read_metadata(file, where)
        except DataDamaged:
            if isinstance(source, Path) and source.is_file():
                _require_snapshot(source)
            raise
        if isinstance(source, Path) and source.is_dir():
            file = stack.enter_context((source / DATA_FILE).open("rb", COPY_BYTES))
        records = read_records(file, info, where)
        yield info, checked(records) if check else records


def _require_snapshot(path: Path) -> None:
    """Raise DataDamaged for a file that does not even begin like a snapshot."""
    with path.open("rb") as file:
        beginning = file.read(COPY_BYTES).lstrip()
    if not beginning.startswith(METADATA_START):
        raise DataDamaged(
            f"{path} is not a snapshot, or its beginning is lost",
            hint="use a file of nefia snapshot save, or the file snapshot of an unpacked backup",
        ) from None


def _metadata_file(source: Path | bytes) -> BinaryIO:
    if isinstance(source, bytes):
        return BytesIO(source)
    return (source / METADATA_FILE if source.is_dir() else source).open("rb", COPY_BYTES)


def _metadata_of(path: Path) -> SnapshotInfo:
    with _metadata_file(path) as file:
        return read_metadata(file, str(path))


@contextmanager
def user_errors(path: Path) -> Iterator[None]:
    """Turn errors of the file system into errors for the user."""
    try:
        yield
    except NefiaError:
        raise
    except FileNotFoundError as error:
        raise NotFound(f"{error.filename}: there is no such file") from error
    except PermissionError as error:
        raise Permission(
            f"{error.filename}: {error.strerror}",
            hint="Run this command as the user that runs the daemon.",
        ) from error
    except OSError as error:
        if (
            error.errno == errno.EROFS
            and is_container()
            and not path.resolve().is_relative_to(VOLUME)
        ):
            raise InvalidArgument(
                f"{path} is outside {VOLUME}, and the rest of the container is read-only",
                hint=f"name a file in {VOLUME}. For a file on the host, nefia backup - writes to "
                "stdout",
            ) from error
        raise files.disk_failed(path, error) from error
