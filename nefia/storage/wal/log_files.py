"""The write-ahead log of one node. The calls block, so `file_store` makes them in threads.

`<data-dir>/raft.db/` holds segments and two state files. A segment has a fixed length, and frames
are appended to it (`format`). The state files name the segments that belong to the log
(`stable_store`). Every change is one more frame or one new state, so it is atomic in a crash.

Nothing is ever written to a file of an earlier process, or to one on which a write has failed. Only
the last segment in use can hold data that never became durable. So opening the log copies that
segment's entries to a new one, and continues there.
"""

import math
import os
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from attrs import evolve
from outcome import Outcome, Value

from nefia.base import errors
from nefia.raft.effects import Write
from nefia.raft.entries import (
    EMPTY_BASE,
    ENTRY_OVERHEAD_BYTES,
    Corruption,
    Entry,
    EntryId,
    Gap,
    Loss,
    SnapshotMeta,
)
from nefia.raft.repair import tail_gap
from nefia.state import codec
from nefia.storage import files
from nefia.storage.interface import Identity, Stored
from nefia.storage.loss_file import LossFile, describe
from nefia.storage.wal import format as wal_format
from nefia.storage.wal import set_aside, stable_store
from nefia.storage.wal.direct_writer import File, open_file
from nefia.storage.wal.format import BLOCK_BYTES, SECTOR_BYTES, FrameHeader
from nefia.storage.wal.index import Location, Runs
from nefia.storage.wal.reader import STATE_MISSING, LogReader, is_foreign, replay, replay_set_aside
from nefia.storage.wal.set_aside import MAX_LOGS
from nefia.storage.wal.stable_store import (
    FORMAT_VERSION,
    Segment,
    StableState,
    StableStore,
    name_of,
)

DIRECTORY = "raft.db"

SEGMENT_BYTES = 4 * 1024 * 1024
"""The size of a new segment. It is filled with zeros, because syncing merely preallocated blocks
also writes the file system's journal. On ext4 that takes two thirds longer, and at times ten times
as long."""
COPIED_BYTES = 64 * 1024
"""A frame of copied entries ends with the entry that reaches this size."""
COPIED_SHARE = 8
"""One in this many bytes is reserved for the overhead of frames: a hundredth for the checksums, and
up to a block at the end of each frame."""
FIRST_SECTOR = BLOCK_BYTES // SECTOR_BYTES
"""The first frame starts here, after a block with the segment's header."""
MAX_QUICK_BYTES = 1024 * 1024
"""Entries of more than this size are not encoded in the event loop."""


class Append(NamedTuple):
    """An encoded frame that is ready to be written: `data` go to `offset` of `file`."""

    file: File
    offset: int
    data: bytes
    place: Location
    head: FrameHeader
    entries: Sequence[Entry]


class _Open(NamedTuple):
    """A segment that is open for writing."""

    segment: Segment
    file: File

    def close(self) -> None:
        os.close(self.file.fd)


def create(path: Path, identity: Identity) -> None:
    """Create the log of a new node. It is complete and durable before it gets its name."""
    unfinished = path.with_suffix(".new")
    files.remove(unfinished)
    files.make_directory(unfinished)
    StableStore(unfinished, StableState(identity)).close()
    files.rename(unfinished, path)
    files.sync_directory(path.parent)


class LogFiles:
    """An open log, for at most one writing and one reading thread.

    Methods raise `DiskFailed` or `DataDamaged`. After a failed write all further ones are refused,
    because it is unknown what the disk has kept. A new `LogFiles` reads the files again.
    """

    def __init__(self, path: Path) -> None:
        """Read and check all files without changing them. Call `begin` next."""
        self.losses = LossFile(path.parent)
        self.losses.refresh()
        self._path = path
        self._failure: errors.DiskFailed | None = None
        self._identity_file = stable_store.read_identity(path)
        """The identity in the file beside the log."""
        state = stable_store.read(path)
        if (
            state is not None
            and self._identity_file is not None
            and is_foreign(path, state, self._identity_file)
        ):
            state = None
        identity = state.identity if state is not None else self._identity_file
        if identity is None:
            raise errors.DataDamaged(f"{path} is corrupt or missing, and so is the identity file")
        self._state = state or StableState(identity)
        self._state_files: StableStore | None = None
        self._open: _Open | None = None
        self._spare: _Open | None = None
        """The next segment, which is prepared ahead of time."""
        self._spare_refused = False
        self._full: deque[_Open] = deque()
        """Segments that the writing thread has yet to close, since close(2) can wait for a disk."""
        self._sector = 0
        """The sector of the open segment at which the next frame starts."""
        self._reader = LogReader(path, self.identity.instance_id)
        self._runs, self._cursor, found, is_corrupt = replay(self._reader, self._state)
        self._found = found if state is not None else STATE_MISSING
        """The corruption that was found when the files were read."""
        self._terms_before: dict[EntryId, int] | None = None
        self._must_set_aside = state is None or (found is not None and is_corrupt)
        """True while the files are corrupt and have not been set aside and replaced yet."""

    @property
    def identity(self) -> Identity:
        return self._state.identity

    @property
    def corruption(self) -> Corruption | None:
        """The corruption that was found and is not repaired yet. Corrupt files stay untouched until
        the first write."""
        if isinstance(self._found, Gap):
            return self._runs.gap(self._found.end)
        return self._found

    # Opening.

    @property
    def may_begin(self) -> bool:
        """True if nothing is missing, or if `HardState.repair` already records what is."""
        corruption, repair = self.corruption, self._state.hard_state.repair
        if isinstance(corruption, Gap):
            return repair is not None and repair.end >= corruption.end
        return corruption is None

    def begin(self, added: Sequence[Entry] = (), **changes: Any) -> None:
        """Continue the log in new files, with the `added` entries and `changes` of the stable
        state.

        If the log is corrupt, its files are set aside first, and all readable entries are copied,
        including those after a gap.
        """
        with self._writing():
            if not self._path.is_dir():
                files.make_directory(self._path)
                files.sync_directory(self._path.parent)
            if self._must_set_aside:
                set_aside.keep_log(self._path, files.ASIDE_PREFIX)
            log, behind = self._runs.log, self._runs.behind
            in_use = [each for each in self._state.segments if each.number in self._cursor.begun]
            kept = in_use[:-1] if self.corruption is None else []
            spans = log.spans(log.first_in(in_use[-1].number) if kept else log.first_index)
            there = tuple(self._reader.entries(spans))
            rest = self._reader.entries([span for run in behind for span in run.spans()])
            self._renew(kept, (*there, *added, *rest), **changes)
            if self._must_set_aside:
                self._must_set_aside = False
                set_aside.prune_logs(self._path, files.ASIDE_PREFIX, self.losses.names)
        if self._runs.behind and not isinstance(self._found, Gap):
            # The hard state records the amnesia. Only a gap remains to be repaired here.
            self._found = self._runs.gap(self._runs.last.end)

    def _renew(self, kept: Sequence[Segment], entries: Sequence[Entry], **changes: Any) -> None:
        """Write `entries` to a new segment after the `kept` ones.

        These segments become the log, and `changes` take effect, in one atomic step.
        """
        cursor = self._cursor
        begun = {each.number: cursor.begun.pop(each.number) for each in kept}
        cursor.sequence = min(cursor.begun.values(), default=cursor.sequence)
        cursor.begun = begun
        cursor.replaced = min(cursor.replaced[0], cursor.sequence), cursor.replaced[1]
        if cursor.end and cursor.end[0] not in begun:
            cursor.end = ()
        if entries:
            self._runs.cut(entries[0].index)
        self._close_segments()
        self._open = self._new_segment(sum([entry.size_bytes for entry in entries]))
        self._sector = FIRST_SECTOR
        for batch in _batches(entries):
            addition = self._addition(batch)
            assert addition is not None, "a new segment has room for all"
            self.add(addition)
        segments = *kept, self._open.segment
        first_sequence = begun.get(segments[0].number, cursor.sequence)
        self._change(segments=segments, first_sequence=first_sequence, end=cursor.end, **changes)
        self._remove_others()

    def _new_segment(self, needed_bytes: int, *, gently: bool = False) -> _Open:
        """Create a zeroed segment with room for `needed_bytes` and `SEGMENT_BYTES` more."""
        taken = [each.number for each in self._state.segments]
        if self._must_set_aside:  # Valid segments that the state does not name must stay for now.
            taken += self._reader.numbers()
        number = 1 + max(taken, default=0)
        needed_bytes += needed_bytes // COPIED_SHARE
        size_bytes = SEGMENT_BYTES + needed_bytes + -needed_bytes % BLOCK_BYTES
        segment = Segment(number, size_bytes)
        path = self._path / name_of(number)
        self._reader.forget()  # It may have cached a crash's leftover with the same number.
        fd = files.open_new(path)
        try:
            files.append(fd, self._segment_header(number))
            files.append_zeros(fd, size_bytes - BLOCK_BYTES, gently=gently)
        except OSError:
            files.remove(path)  # Free its space for other writes.
            raise
        finally:
            os.close(fd)
        files.sync_directory(self._path)
        return _Open(segment, open_file(path))

    def _segment_header(self, number: int) -> bytes:
        text = f"nefia log {FORMAT_VERSION}\nsegment {number} of {self.identity.node_id}\n"
        return text.encode().ljust(BLOCK_BYTES, b"\0")

    def _change(self, **changes: Any) -> None:
        """Durably apply `changes` to the stable state."""
        state = evolve(self._state, **changes)
        with self._writing():
            if self._state_files is None:
                self._state_files = StableStore(self._path, state)
            else:
                self._state_files.write(state)
        self._state = self._state_files.state
        if self._identity_file != self.identity:
            with self._writing():
                stable_store.write_identity(self._path, self.identity)
            self._identity_file = self.identity

    def _remove_others(self) -> None:
        """Delete the files that the state does not name. Directories there are not ours, and
        stay.
        """
        self._close_full_segments()  # An open file would keep its space.
        names = {name_of(each.number) for each in self._state.segments}
        for each in self._path.iterdir():
            if each.name not in names and each.name not in stable_store.NAMES and not each.is_dir():
                files.remove(each)

    def _close_segments(self) -> None:
        for opened in (self._open, self._spare):
            if opened is not None:
                opened.close()
        self._open = self._spare = None
        self._close_full_segments()

    def _close_full_segments(self) -> None:
        while self._full:
            self._full.popleft().close()

    def close(self) -> None:
        """Close the files. Durability does not depend on it."""
        self._close_segments()
        if self._state_files is not None:
            self._state_files.close()

    # Reading.

    def load(self, tail_bytes: int) -> Stored:
        """See `LogStore.load`."""
        index = self._runs.log
        tail: deque[Entry] = deque()
        first = max(index.first_index, index.last_index - _most_entries(tail_bytes))
        for entry in self._reader.newest(index.spans(first)):
            tail_bytes -= entry.size_bytes
            if tail_bytes < 0:
                break
            tail.appendleft(entry)
        self._reader.forget()
        return Stored(
            hard_state=self._state.hard_state,
            snapshot=self._state.base,
            first_index=index.first_index,
            last_index=index.last_index,
            term_starts=index.term_starts,
            configurations=index.configurations,
            tail=tuple(tail),
            corruption=self.corruption,
        )

    def read(self, first: int, last: int, limit_bytes: int) -> tuple[Entry, ...]:
        """See `LogStore.read`."""
        found: tuple[Entry, ...] = ()
        index, last = self._runs.log, min(last, first + _most_entries(limit_bytes))
        try:
            found = _limited(self._reader.entries(index.spans(first, last)), limit_bytes)
        except errors.DataDamaged:
            if index is self._runs.log and first >= index.first_index:
                raise
            # It was compacted meanwhile, or a snapshot has replaced the whole log.
        self._reader.forget(1)
        if not found:
            raise KeyError(first)
        return found

    def drop_cache(self) -> None:
        """Free the segment that `read` keeps for its next call, which takes megabytes."""
        self._reader.forget()

    # Writing.

    def write(self, write: Write) -> None:
        """See `LogStore.write`."""
        with self._writing():
            changes: dict[str, Any] = (
                {} if write.hard_state is None else {"hard_state": write.hard_state}
            )
            # The files are corrupt, and were left as they were found.
            if self._state_files is None:
                self.begin(**changes)
            if write.snapshot is not None:
                if (write.snapshot == EMPTY_BASE or write.loss) and self._runs.last.last_index:
                    self._discard(write.loss)
                if write.entries:
                    self._runs.cut(write.entries[0].index)
                behind = tuple(self._reader.entries(self._runs.spans_after(write.snapshot)))
                self._runs = Runs(write.snapshot)
                self._renew((), behind + write.entries, base=write.snapshot, **changes)
                set_aside.prune_logs(self._path, files.DISCARDED_PREFIX, self.losses.names)
            else:
                if changes:
                    self._change(**changes)
                if write.entries:
                    self._keep_replaced(write.entries, write.loss)
                    self._append(write.entries)
            if write.compact is not None:
                self._compact(write.compact)

    def _discard(self, loss: Loss | None) -> None:
        """Set the whole log aside. The next state goes to new files, because these are kept."""
        self._record(loss, set_aside.keep_log(self._path, files.DISCARDED_PREFIX))
        self.close()
        self._state_files = None
        self._runs.cut(self._runs.log.first_index)

    def _keep_replaced(self, new: Sequence[Entry], loss: Loss | None) -> None:
        """Set aside the entries that `new` cuts off, and the one before for their place."""
        log = self._runs.log
        first = new[0].index
        if first > log.last_index:
            return
        entries = tuple(self._reader.entries(log.spans(max(first - 1, log.first_index))))
        self._reader.forget()
        if loss is None and entries == tuple(new):
            return  # A bootstrap writes its entry twice: before the cluster id, and through Raft.
        body = codec.encode_entries(entries)
        head = wal_format.header_of(entries, 1, (0, 0), len(body))
        frame = wal_format.seal(
            head, body, wal_format.seed_of(self.identity.instance_id, 1), FIRST_SECTOR
        )
        segment = self._segment_header(1) + frame
        self._record(loss, set_aside.keep_replaced(self._path, name_of(1), segment))
        set_aside.prune_logs(self._path, set_aside.REPLACED_PREFIX, self.losses.names)

    def _record(self, loss: Loss | None, kept: Path | None) -> None:
        """Record a loss while the log still has its entries, so that no crash can hide it."""
        if loss is not None:
            entries: Sequence[Entry] = ()
            with suppress(KeyError):  # They are compacted.
                first = max(loss.first, self._runs.log.first_index)
                entries = self.read(first, loss.last, MAX_QUICK_BYTES)
            self.losses.add(describe(loss, entries, kept))

    def addition(self, write: Write) -> Append | None:
        """Return the one append that makes `write` durable, or None if it needs the method `write`.

        It does not block, so the event loop may call it while no thread writes.
        """
        if (
            self._failure is not None
            or self._open is None
            or not write.entries
            or write.entries[0].index <= self._runs.log.last_index
            or write.hard_state is not None
            or write.snapshot is not None
            or write.compact is not None
            or sum([entry.size_bytes for entry in write.entries]) > MAX_QUICK_BYTES
        ):
            return None
        return self._addition(write.entries)

    def _addition(self, entries: Sequence[Entry]) -> Append | None:
        """Encode a frame for the open segment. Returns None if there is no room."""
        assert entries[-1].index - entries[0].index == len(entries) - 1, "a gap"
        body = codec.encode_entries(entries)
        head = wal_format.header_of(
            entries, self._cursor.sequence, self._cursor.replaced, len(body)
        )
        if not self._find_room(head.sectors):
            return None
        assert self._open is not None
        segment, file = self._open
        seed = wal_format.seed_of(self.identity.instance_id, segment.number)
        sealed = wal_format.seal(head, body, seed, self._sector)
        sealed += bytes(-len(sealed) % (file.unit * SECTOR_BYTES))
        place = Location(segment.number, self._sector)
        return Append(file, self._sector * SECTOR_BYTES, sealed, place, head, entries)

    def _find_room(self, sectors: int) -> bool:
        """Make sure that the open segment has room, by switching to the spare one if necessary."""
        assert self._open is not None
        if self._sector + sectors <= self._open.segment.sectors:
            return True
        if self._spare is None or FIRST_SECTOR + sectors > self._spare.segment.sectors:
            return False
        self._full.append(self._open)
        self._open, self._spare, self._sector = self._spare, None, FIRST_SECTOR
        return True

    def _append(self, entries: Sequence[Entry]) -> None:
        addition = self._addition(entries)
        if addition is None:
            self._make_spare(sum([entry.size_bytes for entry in entries]))
            addition = self._addition(entries)
            assert addition is not None
        self.add(addition)

    def add(self, addition: Append) -> None:
        """Write the frame. It is durable when this returns."""
        with self._writing():
            addition.file.write(addition.data, addition.offset)
        self.added(Value(None), addition)

    def added(self, result: Outcome[None], addition: Append) -> None:
        """Account for a frame whose write ended with `result`. Raises the same errors as `add`."""
        with self._writing():
            result.unwrap()
        head, place = addition.head, addition.place
        self._cursor.add(place, head, self._runs.last.last_index)
        self._runs.add(place, head, addition.entries)
        self._sector += len(addition.data) // SECTOR_BYTES

    def _compact(self, base: SnapshotMeta) -> None:
        """Start the log after `base`, and delete the segments that hold only earlier entries."""
        assert self._open is not None
        self._runs.log.compact(base.index, base.term)
        cursor = self._cursor
        newest = cursor.end[0] if cursor.end else self._open.segment.number
        first = self._runs.log.first_segment or newest
        kept = tuple([each for each in self._state.segments if each.number >= first])
        cursor.begun = {number: begun for number, begun in cursor.begun.items() if number >= first}
        first_sequence = cursor.begun.get(first, cursor.sequence)
        self._change(base=base, segments=kept, first_sequence=first_sequence, end=cursor.end)
        self._remove_others()

    def join(self, cluster_id: str, lineage: str) -> None:
        """See `LogStore.join`."""
        with self._writing():
            joined = evolve(self.identity, cluster_id=cluster_id, lineage=lineage)
            self._change(identity=joined)

    def fill(self, entries: Sequence[Entry]) -> None:
        """See `LogStore.fill`."""
        log, behind = self._runs.log, self._runs.behind
        end = behind[0].first_index if behind else math.inf
        added = [each for each in entries if log.last_index < each.index < end]
        hard_state = self._state.hard_state
        if added and added[-1].term > hard_state.term:  # The node has lost its term too.
            hard_state = evolve(hard_state, term=added[-1].term, vote=None)
        self.begin(added, hard_state=hard_state)

    def salvageable(self) -> Sequence[Entry]:
        """See `LogStore.salvageable`."""
        repair, log = self._state.hard_state.repair, self._runs.log
        gap = (
            self.corruption
            if isinstance(self.corruption, Gap)
            else tail_gap(repair, log.last_index)
        )
        if repair is None or not (gap or repair.has_amnesia):
            return ()
        # Without a known entry to reach, an older log could bring back replaced entries.
        for reader, runs in self._set_aside_logs(MAX_LOGS if gap else 1):
            if spans := runs.continuation(log, gap.behind if gap else None):
                return tuple(reader.entries(spans))
        return ()

    def set_aside_after(self, entry: EntryId, limit_bytes: int) -> tuple[Entry, ...]:
        """See `LogStore.set_aside_after`."""
        for reader, runs in self._set_aside_logs(1):
            return _limited(reader.entries(runs.spans_following(entry)), limit_bytes)
        return ()

    def term_before(self, entry: EntryId) -> int | None:
        """See `LogStore.term_before`."""
        if self._terms_before is None:
            found = [runs.terms_before.items() for _, runs in self._set_aside_logs(MAX_LOGS)]
            self._terms_before = dict(chain(*found))
        return self._terms_before.get(entry)

    def _set_aside_logs(self, count: int) -> Iterator[tuple[LogReader, Runs]]:
        """Yield the readable parts of the newest `count` corrupt logs that were set aside."""
        for path in set_aside.kept_logs(self._path, files.ASIDE_PREFIX)[:count]:
            with suppress(files.Lost, errors.NewerFormat, errors.Undecodable):
                yield replay_set_aside(path, self.identity)

    def recover(self, lineage: str, write: Write) -> None:
        """See `FileStore.recover`."""
        changes: dict[str, Any] = {"identity": evolve(self.identity, lineage=lineage)}
        if write.hard_state is not None:
            changes["hard_state"] = write.hard_state
        if write.entries:
            self._runs.cut(write.entries[0].index)
        self.begin(write.entries, **changes)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Record a failure of the block, and refuse to run it after an earlier failure."""
        if self._failure is not None:
            raise type(self._failure)(
                f"Refused, since an earlier write failed. {self._failure.message}",
                full=self._failure.details["full"],
            )
        try:
            yield
        except (OSError, MemoryError) as error:
            self._failure = files.disk_failed(self._path, error)
            raise self._failure from error
        except errors.DiskFailed:
            raise  # An inner block has recorded it.
        except Exception as error:
            # The index in memory may be ahead of the files, and must not be written to the state.
            self._failure = errors.DiskFailed(str(error), full=False)
            raise

    # Maintenance jobs. They run in the writing thread while appends go on.

    def record_end(self) -> None:
        """Record the end of the log in the state files, so that its loss can be detected."""
        end = self._cursor.end
        if end != self._state.end and self._state_files is not None:
            self._change(end=end)

    @property
    def wants_spare(self) -> bool:
        """True if `prepare_spare` is due."""
        if self._open is None or self._spare is not None or self._spare_refused:
            return False
        return self._sector > self._open.segment.sectors // 2

    def prepare_spare(self) -> None:
        """Prepare the next segment, so that appends do not run into a full disk.

        If there is no room for it, the write that needs the segment reports that.
        """
        try:
            self._make_spare(0)
        except OSError, MemoryError:
            self._spare_refused = True

    def _make_spare(self, needed_bytes: int) -> None:
        """Create the spare segment. It replaces an earlier one that is too small."""
        self._close_full_segments()
        spare = self._new_segment(needed_bytes, gently=not needed_bytes)
        too_small, self._spare = self._spare, None
        if too_small is not None:
            too_small.close()
        kept = [each for each in self._state.segments if not too_small or each != too_small.segment]
        try:
            self._change(segments=(*kept, spare.segment))
        except BaseException:
            spare.close()
            raise
        # Not earlier: frames in a segment that the state does not name are lost.
        self._spare = spare
        self._spare_refused = False


def _most_entries(size_bytes: int) -> int:
    """Return how many entries can fit into this size. A long log has too many to locate all."""
    return size_bytes // ENTRY_OVERHEAD_BYTES


def _limited(entries: Iterable[Entry], limit_bytes: int) -> tuple[Entry, ...]:
    """Return the first entry, and those after it that fit into `limit_bytes` with it."""
    found: list[Entry] = []
    for entry in entries:
        limit_bytes -= entry.size_bytes
        if found and limit_bytes < 0:
            break
        found.append(entry)
    return tuple(found)


def _batches(entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
    """Split the entries into one batch per frame. No batch spans a gap."""
    begin = size_bytes = 0
    for end, entry in enumerate(entries, 1):
        size_bytes += entry.size_bytes
        is_last = end == len(entries) or entries[end].index > entry.index + 1
        if size_bytes >= COPIED_BYTES or is_last:
            yield entries[begin:end]
            begin, size_bytes = end, 0
