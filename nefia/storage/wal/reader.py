"""Replays the files of a log, and finds out what is missing. Nothing here changes a file.

The log's files are *segments*, and each write adds one numbered *frame* of entries to a segment.
The *state files* hold the term, the vote and the list of segments. A replay can find two kinds of
corruption. With a `Gap`, entries are missing, but the end of the log is known. With `Amnesia`, the
node cannot tell what it has acknowledged, or how it has voted.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from attrs import define, field

from nefia.base import errors
from nefia.raft.entries import Amnesia, Corruption, Entry, EntryId
from nefia.state import codec
from nefia.storage import files
from nefia.storage.interface import Identity
from nefia.storage.wal import format as wal_format
from nefia.storage.wal import stable_store
from nefia.storage.wal.format import SECTOR_BYTES, Frame, FrameHeader, SegmentScan
from nefia.storage.wal.index import Location, Runs, Span
from nefia.storage.wal.stable_store import Segment, StableState, name_of

CACHED_SEGMENTS = 2
"""The last segment in use and the spare one, which a start reads last and then needs again."""


@define
class WriteCursor:
    """The position in the sequence of frames at which the next frame is written."""

    sequence: int
    """The sequence number of the next frame."""
    end: tuple[int, ...] = ()
    """The last frame, as in `StableState.end`."""
    replaced: tuple[int, int] = (0, 0)
    """The `replaced_at` and `replaced_from` of the next frame's header."""
    begun: dict[int, int] = field(factory=dict)
    """The sequence number of the first frame in each segment."""

    def add(self, place: Location, head: FrameHeader, last_index: int) -> None:
        """Advance past a complete frame. Before it, the log ended at `last_index`."""
        self.sequence = head.sequence + 1
        self.end = (*place, *head)
        self.begun.setdefault(place.segment, head.sequence)
        if head.first <= last_index:
            self.replaced = head.sequence, min(head.first, self.replaced[1] or head.first)


class Replayed(NamedTuple):
    runs: Runs
    cursor: WriteCursor
    corruption: Corruption | None
    is_corrupt: bool
    """True if the files themselves are corrupt, unlike valid files to which a gap was copied."""


class LogReader:
    """Reads and checks whole segments, and caches the recent ones.

    Any thread may use it, but another thread may empty the cache at any time.
    """

    def __init__(self, path: Path, instance_id: str) -> None:
        self._path = path
        self._instance_id = instance_id
        self._cache: dict[int, dict[int, Frame]] = {}
        """The cached frames by segment, and then by sector."""

    def numbers(self) -> Sequence[int]:
        """Return the numbers of all segment files, whether the state names them or not."""
        # `glob` would treat a directory that it cannot open as empty.
        stems = [each.stem for each in self._path.iterdir() if each.suffix == ".log"]
        return [int(stem) for stem in stems if stem.isdecimal()]

    def scan(
        self,
        number: int,
        sectors: int = 0,
        known: dict[int, FrameHeader] | None = None,
        start: int = 1,
    ) -> SegmentScan:
        """See `format.scan`. Without `sectors`, the file's length is taken to be correct."""
        self._cache.pop(number, None)
        self.forget(CACHED_SEGMENTS - 1)
        try:
            data = b"".join(files.read_past_cache(self._path / name_of(number)))
        except FileNotFoundError:
            data = b""
        seed = wal_format.seed_of(self._instance_id, number)
        scanned = wal_format.scan(data, seed, sectors or len(data) // SECTOR_BYTES, known, start)
        self._cache[number] = {found.sector: found for found in scanned.frames}
        return scanned

    def entries(self, spans: Sequence[Span]) -> Iterator[Entry]:
        for span in spans:
            # The frames before it would take megabytes, which Python may never give back.
            yield from self._entries_of(span, start=span.place.sector)

    def newest(self, spans: Sequence[Span]) -> Iterator[Entry]:
        """Yield the entries of `spans`, the last one first."""
        for span in reversed(spans):
            yield from reversed(self._entries_of(span))

    def forget(self, remembered: int = 0) -> None:
        """Shrink the cache to `remembered` segments."""
        for number in list(self._cache)[: max(0, len(self._cache) - remembered)]:
            self._cache.pop(number, None)

    def _entries_of(self, span: Span, start: int = 1) -> Sequence[Entry]:
        """Raises DataDamaged if the entries can no longer be read."""
        number, sector = span.place
        found = self._cache.get(number, {}).get(sector)
        if found is None or found.entries is None:  # It may have been cached during its write.
            there = self.scan(number, start=start).frames
            found = next((each for each in there if each.sector == sector), None)
        if found is None or found.entries is None:
            raise errors.DataDamaged(
                f"{self._path} is corrupt: entry {span.first} cannot be read", index=span.first
            )
        first = found.head.first
        return decoded(found)[span.first - first : span.last + 1 - first]


def decoded(found: Frame) -> Sequence[Entry]:
    assert found.entries is not None
    try:
        return codec.decode_entries(found.entries)
    except codec.Malformed as error:
        raise files.undecodable(f"entry {found.head.first} of the log", error) from error


def replay(reader: LogReader, state: StableState) -> Replayed:
    """Rebuild the index by replaying all frames in order."""
    base, runs = state.base, Runs(state.base)
    cursor = WriteCursor(state.first_sequence)
    last: Frame | None = None
    ends_clean, is_corrupt = True, False
    for segment in state.segments:
        scanned = reader.scan(segment.number, segment.sectors, _known(state, segment))
        ends_clean = scanned.ends_clean and (ends_clean or bool(scanned.frames))
        for found in scanned.frames:
            before, last, head = last, found, found.head
            if before is not None and before.entries is None and _extends(head, before.head):
                runs.terms_before[EntryId(head.first_term, head.first)] = before.head.last_term
            is_corrupt |= found.entries is None or head.sequence != cursor.sequence
            if found.entries is None:
                cursor.begun.setdefault(segment.number, head.sequence)
                continue
            if head.sequence != cursor.sequence and head.replaced_at >= cursor.sequence:
                runs.cut(head.replaced_from)  # A lost frame overwrote these.
            place = Location(segment.number, found.sector)
            cursor.add(place, head, runs.last.last_index)
            if base is None or head.last > base.index:
                runs.add(place, head, () if head.is_plain else decoded(found))
            else:
                runs.cut(head.first)  # It may have overwritten entries after the base.
    corruption = _missing(runs, last, cursor, state) if ends_clean else END_CORRUPT
    if _is_old(reader, state, cursor, last):
        corruption = STATE_OLD
    return Replayed(runs, cursor, corruption, is_corrupt or isinstance(corruption, Amnesia))


def _extends(head: FrameHeader, before: FrameHeader) -> bool:
    return (head.sequence, head.first) == (before.sequence + 1, before.last + 1)


def replay_set_aside(path: Path, identity: Identity) -> tuple[LogReader, Runs]:
    """Index all readable entries of the log that was set aside at `path`.

    If its state files are lost or outdated, all its segments are replayed.
    """
    reader = LogReader(path, identity.instance_id)
    state = stable_store.read(path)
    if state is not None and state.identity.instance_id == identity.instance_id:
        replayed = replay(reader, state)
        if replayed.corruption != STATE_OLD:
            return reader, replayed.runs
    segments = tuple(Segment(number, 0) for number in sorted(reader.numbers()))
    return reader, replay(reader, StableState(identity, segments=segments)).runs


END_CORRUPT = Amnesia("the end of the log is corrupt")
END_MISSING = Amnesia("the end of the log is missing")
STATE_MISSING = Amnesia("the state files of the log are corrupt or missing")
"""No segment can be trusted then, because nothing says which ones belong to the log."""
STATE_OLD = Amnesia("the state files of the log are older than its entries")


def _is_old(reader: LogReader, state: StableState, cursor: WriteCursor, last: Frame | None) -> bool:
    """Return True if there are entries of a term, or in a segment, that the state does not know.

    The state records both before the first such entry is written. The exception is a segment that a
    crash left half written. It starts with the sequence number of a frame that it was to replace,
    if there was one.
    """
    if last is not None and last.head.last_term > state.hard_state.term:
        return True
    if not cursor.begun:
        return False
    newest = max([each.number for each in state.segments], default=0)
    later = [reader.scan(number).frames for number in reader.numbers() if number > newest]
    return any(found and found[0].head.sequence >= cursor.sequence for found in later)


def is_foreign(path: Path, state: StableState, identity: Identity) -> bool:
    """Return True if `state` is another node's, while the segments belong to `identity`."""
    if state.identity.instance_id == identity.instance_id:
        return False
    reader = LogReader(path, identity.instance_id)
    return any(reader.scan(number).frames for number in reader.numbers())


def _known(state: StableState, segment: Segment) -> dict[int, FrameHeader]:
    """Return the frame headers that the state holds for this segment, by sector."""
    if not state.end or state.end[0] != segment.number:
        return {}
    return {state.end[1]: FrameHeader._make(state.end[2:])}


def _missing(
    runs: Runs, last: Frame | None, cursor: WriteCursor, state: StableState
) -> Corruption | None:
    """Return what the log lacks. `last` is its last frame, complete or not."""
    durable = FrameHeader._make(state.end[2:]).sequence if state.end else 0
    if durable > (last.head.sequence if last else 0):
        return END_MISSING
    reached = runs.last.end
    if last is not None and last.entries is None:
        sequence = last.head.sequence
        if last.corrupt or sequence <= durable or sequence != cursor.sequence:
            runs.cut(last.head.first)
            reached = last.head.end
        # Otherwise its write was torn, and it was never acknowledged.
    return runs.gap(reached)
