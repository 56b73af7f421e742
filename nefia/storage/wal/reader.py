"""What the files of a log hold, and what of it is missing. Nothing here changes a file."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from attrs import define, field

from nefia.base import errors
from nefia.raft.entries import Amnesia, Corruption, Entry
from nefia.state import codec
from nefia.storage import files
from nefia.storage.interface import Identity
from nefia.storage.wal import format as pieces
from nefia.storage.wal import stable_store
from nefia.storage.wal.format import SECTOR_BYTES, Found, Head, Scanned
from nefia.storage.wal.index import Place, Runs, Span
from nefia.storage.wal.stable_store import Segment, State, name_of


@define
class Course:
    """How far the pieces have come, which the next one goes on with.

    `sequence` is its number and `replaced` is what its `Head` says under these names. `end` is the
    last piece, as in `State`. `begun`: the number of the first piece in each segment.
    """

    sequence: int
    end: tuple[int, ...] = ()
    replaced: tuple[int, int] = (0, 0)
    begun: dict[int, int] = field(factory=dict)

    def add(self, place: Place, head: Head, last_index: int) -> None:
        """A piece that is whole. Before it the log went on to `last_index`."""
        self.sequence = head.sequence + 1
        self.end = (*place, *head)
        self.begun.setdefault(place.segment, head.sequence)
        if head.first <= last_index:
            self.replaced = head.sequence, min(head.first, self.replaced[1] or head.first)


class Replayed(NamedTuple):
    runs: Runs
    course: Course
    damage: Corruption | None
    is_corrupt: bool
    """Whether the files themselves have a flaw. A gap that was copied to sound files is none."""


class LogReader:
    """Reads and checks segments whole, and remembers those that it has read lately.

    For any thread: each may find forgotten what it has just read.
    """

    def __init__(self, path: Path, instance_id: str) -> None:
        self._path = path
        self._instance_id = instance_id
        self._lately: dict[int, dict[int, Found]] = {}
        """By segment, then by sector."""

    def numbers(self) -> Sequence[int]:
        """Of the segments that are there, whether they count or not."""
        # Not `glob`, which takes a directory that it cannot open for an empty one.
        stems = [each.stem for each in self._path.iterdir() if each.suffix == ".log"]
        return [int(stem) for stem in stems if stem.isdecimal()]

    def scan(self, number: int, sectors: int = 0, known: dict[int, Head] | None = None) -> Scanned:
        """See `pieces.scan`. Without `sectors` the file is as long as it should be."""
        try:
            data = b"".join(files.read_past_cache(self._path / name_of(number)))
        except FileNotFoundError:
            data = b""
        seed = pieces.seed_of(self._instance_id, number)
        scanned = pieces.scan(data, seed, sectors or len(data) // SECTOR_BYTES, known)
        self._lately[number] = {found.sector: found for found in scanned.pieces}
        return scanned

    def entries(self, spans: Sequence[Span]) -> Iterator[Entry]:
        for span in spans:
            yield from self._entries_of(span)

    def newest(self, spans: Sequence[Span]) -> Iterator[Entry]:
        """The same, the last one first."""
        for span in reversed(spans):
            yield from reversed(self._entries_of(span))

    def forget(self, remembered: int = 0) -> None:
        """Remember no more than so many segments."""
        for number in list(self._lately)[: max(0, len(self._lately) - remembered)]:
            self._lately.pop(number, None)

    def _entries_of(self, span: Span) -> Sequence[Entry]:
        """Raises DataDamaged if they can no longer be read."""
        number, sector = span.place
        found = self._lately.get(number, {}).get(sector)
        if found is None:
            there = self.scan(number).pieces
            found = next((each for each in there if each.sector == sector), None)
        if found is None or found.entries is None:
            raise errors.DataDamaged(
                f"{self._path} is damaged: entry {span.first} cannot be read", index=span.first
            )
        first = found.head.first
        return decoded(found)[span.first - first : span.last + 1 - first]


def decoded(found: Found) -> Sequence[Entry]:
    assert found.entries is not None
    try:
        return codec.decode_entries(found.entries)
    except codec.Malformed as error:
        raise files.undecodable(f"entry {found.head.first} of the log", error) from error


def replay(reader: LogReader, state: State) -> Replayed:
    """The log as its pieces have made it."""
    base, runs = state.base, Runs(state.base)
    course = Course(state.first_sequence)
    last: Found | None = None
    ends_clean, is_corrupt = True, False
    for segment in state.segments:
        scanned = reader.scan(segment.number, segment.sectors, _known(state, segment))
        ends_clean = scanned.ends_clean and (ends_clean or bool(scanned.pieces))
        for found in scanned.pieces:
            before, last, head = last, found, found.head
            if before is not None and before.entries is None and _extends(head, before.head):
                runs.terms_before[head.first, head.first_term] = before.head.last_term
            is_corrupt |= found.entries is None or head.sequence != course.sequence
            if found.entries is None:
                course.begun.setdefault(segment.number, head.sequence)
                continue
            if head.sequence != course.sequence and head.replaced_at >= course.sequence:
                runs.cut(head.replaced_from)  # by a piece that is lost
            place = Place(segment.number, found.sector)
            course.add(place, head, runs.last.last_index)
            if base is None or head.last > base.index:
                runs.add(place, head, () if head.is_plain else decoded(found))
            else:
                runs.cut(head.first)  # it may have replaced more than was compacted
    damage = _missing(runs, last, course, state) if ends_clean else END_DAMAGED
    if _is_old(reader, state, course, last):
        damage = STATE_OLD
    return Replayed(runs, course, damage, is_corrupt or isinstance(damage, Amnesia))


def _extends(head: Head, before: Head) -> bool:
    return (head.sequence, head.first) == (before.sequence + 1, before.last + 1)


def replay_set_aside(path: Path, identity: Identity) -> tuple[LogReader, Runs]:
    """All entries that can be read in the log that was set aside at `path`.

    If its state files are lost or outdated, every segment there counts.
    """
    reader = LogReader(path, identity.instance_id)
    state = stable_store.read(path)
    if state is not None and state.identity.instance_id == identity.instance_id:
        replayed = replay(reader, state)
        if replayed.damage != STATE_OLD:
            return reader, replayed.runs
    segments = tuple(Segment(number, 0) for number in sorted(reader.numbers()))
    return reader, replay(reader, State(identity, segments=segments)).runs


END_DAMAGED = Amnesia("the end of the log is damaged")
END_MISSING = Amnesia("the end of the log is missing")
STATE_MISSING = Amnesia("the state of the log is missing")
"""No file of the log counts then, for nothing says which do."""
STATE_OLD = Amnesia("the state of the log is older than its entries")


def _is_old(reader: LogReader, state: State, course: Course, last: Found | None) -> bool:
    """Whether there are entries of a term, or in a segment, that the state does not know yet.

    It does before the first of them is written. Only a segment that a crash has left half made has
    some all the same: it begins with the number of a piece that it was to replace, if there is one.
    """
    if last is not None and last.head.last_term > state.hard_state.term:
        return True
    if not course.begun:
        return False
    newest = max([each.number for each in state.segments], default=0)
    later = [reader.scan(number).pieces for number in reader.numbers() if number > newest]
    return any(found and found[0].head.sequence >= course.sequence for found in later)


def is_foreign(path: Path, state: State, noted: Identity) -> bool:
    """Whether `state` came from another node into the log at `path`, whose segments are of the one
    that is `noted` beside it."""
    if state.identity.instance_id == noted.instance_id:
        return False
    reader = LogReader(path, noted.instance_id)
    return any(reader.scan(number).pieces for number in reader.numbers())


def _known(state: State, segment: Segment) -> dict[int, Head]:
    """What the state says of pieces in this segment, by sector."""
    if not state.end or state.end[0] != segment.number:
        return {}
    return {state.end[1]: Head._make(state.end[2:])}


def _missing(runs: Runs, last: Found | None, course: Course, state: State) -> Corruption | None:
    """What is not there of a log whose last piece that begins is `last`."""
    durable = Head._make(state.end[2:]).sequence if state.end else 0
    if durable > (last.head.sequence if last else 0):
        return END_MISSING
    reached = runs.last.last_place
    if last is not None and last.entries is None:
        sequence = last.head.sequence
        if last.damaged or sequence <= durable or sequence != course.sequence:
            runs.cut(last.head.first)
            reached = last.head.place
        # Else it was never written whole, and nobody was told of it.
    return runs.gap(reached)
