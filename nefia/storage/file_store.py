"""The `LogStore` of a real node. It runs the blocking calls of `wal.log_files` in threads."""

import os
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile

import outcome
import structlog
import trio
from outcome import Outcome, Value

from nefia.api.remarks.node import LostEntries
from nefia.base import errors
from nefia.base.clock import NodeClock, TrioNodeClock, sleep, tick
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, EntryId, Loss
from nefia.storage import files
from nefia.storage.commit_mark import MarkWriter, read_mark
from nefia.storage.interface import LOW_BYTES, NO_MARK, DiskSpace, Ended, Identity, Mark, Stored
from nefia.storage.io_thread import IoJob, IoThread, Then
from nefia.storage.locking import DirectoryLock
from nefia.storage.loss_file import describe
from nefia.storage.migrations.migration import migrate_if_needed
from nefia.storage.snapshot.file_store import SNAPSHOTS_DIRECTORY, FileSnapshots
from nefia.storage.wal import log_files
from nefia.storage.wal.direct_writer import DirectWriter
from nefia.storage.wal.log_files import MAX_QUICK_BYTES, Append, LogFiles
from nefia.storage.wal.stable_store import IDENTITY_FILE

RESTORE_MARKER = "restoring"
"""This file is in a data directory until `nefia restore` has completed it."""

INSTANCE_ID_BYTES = 8
CLOSE_TIMEOUT_SECONDS = 5.0
IDLE_SECONDS = 0.1
"""After this long without a write, the end of the log is recorded in the state files."""
RECORD_END_SECONDS = 1.0
"""While writes continue, the end is recorded at this interval."""

SPACE_CHECK_SECONDS = 5.0
"""The interval at which the file system's free space is measured."""
LOSSES_CHECK_SECONDS = 0.25
"""While there are warnings about lost entries, their file is checked at this interval."""

_log = structlog.get_logger("nefia.storage")


async def open_store(
    data_dir: Path, node_id: str | None, clock: NodeClock | None = None, *, restoring: bool = False
) -> FileStore:
    """Open the store of `node_id` in `data_dir`, or create it with a new instance id.

    If `node_id` is None, the store must exist and may belong to any node. A directory of log format
    3 is migrated first. Raises `DataInUse`, `DataDamaged`, `OldFormat`, `NewerFormat`, `OtherNode`,
    `Permission`, `DiskFailed` and `Undecodable`, none of which changes the directory. Only a caller
    that is `restoring` may open an unfinished restore. Any other gets `RecoveryRefused`.
    """
    store = FileStore(data_dir, node_id, clock or TrioNodeClock())
    try:
        await store.open(restoring=restoring)
    except BaseException:
        await store.close()
        raise
    return store


class FileStore:
    """A `LogStore` in a data directory. Use `open_store` to create one.

    One thread writes and another reads, so a write that hangs does not block reads. A cancelled
    caller stops waiting, but its write is still carried out, in order. A plain append is encoded in
    the event loop, and written by a third thread (`direct_writer`).
    """

    wrote: Callable[[float], None] = staticmethod(lambda seconds: None)
    """Called with the seconds from the start of each write until it was known to be durable."""

    def __init__(self, data_dir: Path, node_id: str | None, clock: NodeClock) -> None:
        self._data_dir = data_dir
        self._node_id = node_id
        self._clock = clock
        self._writer = IoThread("log writer")
        self._reader = IoThread("log reader")
        self._opened = ExitStack()  # Only the writing thread uses it.
        self._snapshots = FileSnapshots(data_dir / SNAPSHOTS_DIRECTORY)
        self._closed = False
        self._written = trio.Event()
        self._direct: DirectWriter | None = None
        self._maintenance_jobs = 0
        """The number of maintenance jobs in the writing thread. Appends go on beside them."""
        self._files: LogFiles
        self._space = DiskSpace(LOW_BYTES, LOW_BYTES)  # A placeholder until it is measured.
        self.commit_mark = NO_MARK
        self._marks = MarkWriter(data_dir, lambda: self.identity)
        self._has_lost = trio.Event()

    @property
    def identity(self) -> Identity:
        return self._files.identity

    @property
    def snapshots(self) -> FileSnapshots:
        return self._snapshots

    async def load(self, tail_bytes: int) -> Stored:
        return await self._do(self._reader, partial(self._files.load, tail_bytes))

    @property
    def space(self) -> DiskSpace:
        return self._space

    def _measure_space(self) -> None:
        found = os.statvfs(self._data_dir)
        free_bytes = found.f_bavail * found.f_frsize
        room = DiskSpace(free_bytes, found.f_blocks * found.f_frsize, str(self._data_dir))
        if room.is_low and not self._space.is_low:
            _log.warning("disk_low", data_dir=str(self._data_dir), free_bytes=room.free_bytes)
        self._space = room

    async def _watch_space(self) -> None:
        """Measure the free space, and free the memory that the last read from disk has taken."""
        while True:
            await tick(self._clock, SPACE_CHECK_SECONDS)
            self._files.drop_cache()
            with suppress(errors.NefiaError):
                await self._do(self._reader, self._measure_space)

    def mark_committed(self, mark: Mark) -> None:
        self._marks.set(mark)

    @property
    def losses(self) -> tuple[LostEntries, ...]:
        return self._files.losses.warnings

    def record_loss(self, loss: Loss) -> None:
        self._begin_maintenance(partial(self._files.losses.add, describe(loss)))
        self._has_lost.set()

    async def _watch_losses(self) -> None:
        while True:
            if not self.losses:
                await self._has_lost.wait()
                self._has_lost = trio.Event()
            await sleep(self._clock, LOSSES_CHECK_SECONDS)
            await self._begin_maintenance(self._files.losses.refresh).wait()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._record_ends)
            nursery.start_soon(self._watch_space)
            nursery.start_soon(self._watch_losses)
            with suppress(OSError):  # Without it, the writing thread does all writes.
                self._direct = DirectWriter(2 * MAX_QUICK_BYTES)
            task_status.started()
            if self._direct is not None:
                try:
                    await self._direct.run()
                finally:
                    self._writer.begin(self._direct.close)
                    self._direct = None

    async def _record_ends(self) -> None:
        while True:
            await self._written.wait()
            due = self._clock.now() + RECORD_END_SECONDS
            while self._written.is_set() and self._clock.now() < due:
                self._written = trio.Event()
                await sleep(self._clock, IDLE_SECONDS)
            await self._begin_maintenance(self._files.record_end).wait()

    def _begin_maintenance(self, work: Callable[[], None]) -> IoJob[None]:

        def done(_: Outcome[None]) -> None:
            self._maintenance_jobs -= 1

        self._maintenance_jobs += 1
        return self._writer.begin(_quietly(work), done)

    def begin_write(self, write: Write, ended: Ended) -> None:
        self._written.set()
        if write.loss is not None:
            self._has_lost.set()
        tell = partial(self._tell, ended, time.perf_counter())
        # An append may bypass the writing thread only if that has nothing but maintenance jobs.
        direct = self._direct if self._writer.unfinished == self._maintenance_jobs else None
        addition = self._files.addition(write) if direct is not None else None
        if direct is None or addition is None:
            self._writer.begin(partial(self._files.write, write), tell)
            return
        added = partial(self._added, addition, tell)
        if not direct.begin(addition.file, addition.data, addition.offset, added):
            self._writer.begin(partial(self._files.add, addition), tell)

    def _added(self, addition: Append, tell: Then[None], result: Outcome[None]) -> None:
        tell(outcome.capture(self._files.added, result, addition))

    def _tell(self, ended: Ended, began: float, result: Outcome[None]) -> None:
        if isinstance(result, Value):
            self.wrote(time.perf_counter() - began)
            if self._files.wants_spare and not (self._maintenance_jobs or self._closed):
                self._begin_maintenance(self._files.prepare_spare)
            ended(None)
            return
        try:
            with self._errors():
                result.unwrap()
        except Exception as error:
            ended(error)

    async def write(self, write: Write) -> None:
        self._written.set()
        await self._do(self._writer, partial(self._files.write, write))

    async def test_write(self) -> None:
        def write() -> None:
            with suppress(OSError), TemporaryFile(dir=self._data_dir, buffering=0) as file:
                file.write(b"\0")
                os.fdatasync(file)

        await trio.to_thread.run_sync(write, abandon_on_cancel=True)

    async def read(self, first: int, last: int, limit_bytes: int) -> tuple[Entry, ...]:
        return await self._do(self._reader, partial(self._files.read, first, last, limit_bytes))

    async def fill(self, entries: Sequence[Entry]) -> None:
        await self._do(self._writer, partial(self._files.fill, entries))

    async def salvageable(self) -> Sequence[Entry]:
        return await self._do(self._reader, self._files.salvageable)

    async def set_aside_after(self, entry: EntryId, limit_bytes: int) -> tuple[Entry, ...]:
        read = partial(self._files.set_aside_after, entry, limit_bytes)
        return await self._do(self._reader, read)

    async def term_before(self, entry: EntryId) -> int | None:
        return await self._do(self._reader, partial(self._files.term_before, entry))

    async def join(self, cluster_id: str, lineage: str = "") -> None:
        if self.identity.cluster_id == cluster_id:
            return
        if self.identity.cluster_id:
            raise errors.OtherCluster(
                f"{self._data_dir} belongs to cluster {self.identity.cluster_id}, not {cluster_id}"
            )
        await self._do(self._writer, partial(self._files.join, cluster_id, lineage))

    async def recover(self, lineage: str, write: Write) -> None:
        """Switch to a new `lineage` of the same cluster, atomically with `write`.

        Only `nefia.storage.recovery` calls it, while no daemon runs.
        """
        await self._do(self._writer, partial(self._files.recover, lineage, write))

    async def close(self) -> None:
        """Finish the queued work and release the directory, even if the caller is cancelled.

        It waits at most `CLOSE_TIMEOUT_SECONDS` for a disk that hangs. The directory then stays
        locked until the threads finish or the process ends.
        """
        if self._closed:
            return
        self._closed = True
        deadline = self._clock.now() + CLOSE_TIMEOUT_SECONDS
        with self._clock.deadline_scope(deadline) as scope:
            scope.shield = True
            async with trio.open_nursery() as nursery:  # None waits for another.
                nursery.start_soon(self._reader.run, self._marks.close)
                nursery.start_soon(self._snapshots.close)
                nursery.start_soon(self._writer.run, self._opened.close)
        self._writer.stop()
        self._reader.stop()

    # Opening.

    async def open(self, *, restoring: bool) -> None:
        """Only `open_store` calls this."""
        await self._do(self._writer, partial(self._open, restoring))
        with self._errors():
            await self._snapshots.open()

    def _open(self, restoring: bool) -> None:
        if not restoring and os.path.lexists(self._data_dir / RESTORE_MARKER):
            raise errors.RecoveryRefused(
                f"nefia restore has not finished writing {self._data_dir}",
                hint="stop the daemon, and run nefia restore again",
            )
        path = self._data_dir / log_files.DIRECTORY
        if not self._data_dir.is_dir():
            _make_directory(self._data_dir)
        self._opened.callback(DirectoryLock(self._data_dir).release)
        self._opened.callback(self._snapshots.wait_until_closed)
        migrate_if_needed(self._data_dir, self._node_id)
        if not (path.exists() or self._is_known()):
            assert self._node_id is not None, "a new directory needs a node id"
            instance_id = secrets.token_hex(INSTANCE_ID_BYTES)
            log_files.create(path, Identity(self._node_id, instance_id, cluster_id=""))
        opened = LogFiles(path)
        self._opened.callback(opened.close)
        self._opened.callback(_quietly(opened.record_end))
        found = opened.identity.node_id
        if self._node_id not in (None, found):
            raise errors.OtherNode(
                f"{self._data_dir} belongs to node {found}, and this node is {self._node_id}",
                hint="Check node_id and data_dir in nefia.yaml.",
            )
        self._node_id = found
        if opened.may_begin:
            opened.begin()
        self._files = opened
        self.commit_mark = read_mark(self._data_dir, opened.identity)
        self._measure_space()

    def _is_known(self) -> bool:
        """Return True if the directory once had a log. Then this is not a new node."""
        left = (SNAPSHOTS_DIRECTORY, IDENTITY_FILE)
        return any((self._data_dir / name).exists() for name in left)

    # Errors.

    async def _do[T](self, thread: IoThread, work: Callable[[], T]) -> T:
        await trio.lowlevel.checkpoint_if_cancelled()
        with self._errors():
            return await thread.begin(work).wait()

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except errors.DataDamaged as error:
            error.hint = self._how_to_rejoin()
            raise
        except PermissionError as error:
            raise errors.Permission(f"{error.filename}: {error.strerror}") from error
        except (OSError, MemoryError) as error:
            raise files.disk_failed(self._data_dir, error) from error

    def _how_to_rejoin(self) -> str:
        node_id = self._node_id or "ID"
        return (
            "Nothing was repaired, because the missing data may have been acknowledged. To rejoin,"
            f" run `nefia cluster remove-peer --id {node_id}` on the leader, move"
            f" {self._data_dir} away on this node, and then run on the leader"
            f" `nefia cluster add-peer --id {node_id} --addr ADDRESS`."
        )


def _quietly(work: Callable[[], None]) -> Callable[[], None]:
    """Wrap a maintenance job so that it does not raise. The next write reports the failure."""

    def perform() -> None:
        with suppress(errors.NefiaError):
            work()

    return perform


def _make_directory(path: Path) -> None:
    """Create the directory, and make its entry in the parent durable."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.mkdir(mode=0o700)
    files.sync_directory(path.parent)
