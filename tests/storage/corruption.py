"""Corrupts the files of a log, and checks the log's diagnosis.

For a long run, use `python -m tests.storage.corruption --flips 20000 --seed 7`. `test_corruption`
runs a sample.
"""

import argparse
import logging
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import structlog

from nefia.raft.configuration import Configuration, Member
from nefia.raft.effects import Write
from nefia.raft.entries import Amnesia, Entry, EntryId, Gap, HardState, SnapshotMeta
from nefia.storage.interface import Identity, Stored
from nefia.storage.wal import log_files
from nefia.storage.wal.format import BLOCK_BYTES, SECTOR_BYTES
from nefia.storage.wal.log_files import DIRECTORY, LogFiles
from nefia.storage.wal.stable_store import IDENTITY_FILE, NAMES
from tests.storage.logs import ALL_BYTES

STATES = frozenset({IDENTITY_FILE, *[f"{DIRECTORY}/{name}" for name in NAMES]})
SMALL_SEGMENT_BYTES = 32 * 1024
VOTERS = Configuration((Member("node-1", "a:1", voter=True), Member("node-2", "b:1", voter=True)))

Files = dict[str, bytes]
"""The contents of a data directory by file name, such as `raft.db/state.1`."""
FileFault = Callable[[Files], Files]


class Case(NamedTuple):
    """A closed log: its contents, its files, older versions of them, and another node's files."""

    stored: Stored
    written: frozenset[Entry]
    """All entries that were ever written."""
    files: Files
    older: list[Files]
    others: Files


@contextmanager
def small_segments(size_bytes: int = SMALL_SEGMENT_BYTES) -> Iterator[None]:
    with patch.object(log_files, "SEGMENT_BYTES", size_bytes):
        yield


def files_in(log: Path) -> Files:
    """Return the files of the log, and those directly beside it."""
    found = [each for each in (*log.parent.iterdir(), *log.iterdir()) if each.is_file()]
    return {str(each.relative_to(log.parent)): each.read_bytes() for each in found}


def lay_out(files: Files, data_dir: Path) -> Path:
    """Write the files to `data_dir`, and return the path of the log."""
    shutil.rmtree(data_dir, ignore_errors=True)
    (data_dir / DIRECTORY).mkdir(parents=True)
    for name, data in files.items():
        (data_dir / name).write_bytes(data)
    return data_dir / DIRECTORY


def reopened(log: LogFiles, path: Path) -> LogFiles:
    log.close()
    log = LogFiles(path)
    assert log.corruption is None, log.corruption
    log.begin()
    return log


def live(path: Path, random: Random, writes: int, older: list[Files]) -> Iterator[Entry]:
    """Write a random log as a node would, and yield each entry that is written."""
    log_files.create(path, Identity("node-1", random.randbytes(8).hex(), "cluster-a"))
    log = LogFiles(path)
    log.begin()
    first, last, term = 1, 0, 1
    log.write(Write(0, HardState(term)))
    for sequence in range(1, writes + 1):
        kind = random.random()
        start, hard_state = last + 1, None
        if kind < 0.08:
            term += 1
            hard_state = HardState(term, random.choice(["node-1", "node-2", None]), 900)
        if kind < 0.04 and last > first + 3:
            start = last - random.randrange(3)  # An old leader's entries are replaced.
        last = start + random.choice([0, 0, 0, 1, 9])
        entries = [
            Entry(index, term, random.randbytes(random.choice([20, 150, 900])))
            for index in range(start, last + 1)
        ]
        if kind > 0.97:
            entries[0] = Entry(start, term, VOTERS)
        yield from entries
        log.write(Write(sequence, hard_state, tuple(entries)))
        if random.random() < 0.04:
            log = reopened(log, path)
        if log.wants_spare:
            log.prepare_spare()
        if random.random() < 0.1:
            log.record_end()
        if sequence % (writes // 3) == 0:
            first = (first + last) // 2
            held = log.read(first, first, 1)[0]
            log.write(Write(sequence, compact=SnapshotMeta(first, held.term, VOTERS, 1)))
        if random.random() < 0.1:
            older.append(files_in(path))
    log.record_end()
    log.close()


def add_to(path: Path) -> frozenset[Entry]:
    """Add some writes just before the process exits."""
    log = reopened(LogFiles(path), path)
    stored = log.load(0)
    last, term = stored.last_index, stored.hard_state.term
    entries = [Entry(last + number, term, bytes(700 * number)) for number in range(1, 4)]
    for entry in entries:
        log.write(Write(1, entries=(entry,)))
    log.close()
    return frozenset(entries)


def make_case(directory: Path, seed: int, writes: int = 120, *, at_rest: bool = True) -> Case:
    """Build a case. Unless it is `at_rest`, the end of the log is not yet recorded elsewhere."""
    random = Random(seed)
    path, other = directory / "one" / DIRECTORY, directory / "other" / DIRECTORY
    path.parent.mkdir()
    other.parent.mkdir()
    older: list[Files] = []
    with small_segments():
        written = frozenset(live(path, random, writes, older))
        for _ in live(other, random, writes, []):
            pass
        if not at_rest:
            written |= add_to(path)
    found = LogFiles(path)
    assert found.corruption is None
    stored = found.load(ALL_BYTES)
    return Case(stored, written, files_in(path), older, files_in(other))


# Kinds of corruption. Each maps the sound files to corrupt ones.


def flipped(name: str, bit: int) -> FileFault:
    def corrupt(files: Files) -> Files:
        data = bytearray(files[name])
        data[bit // 8] ^= 1 << bit % 8
        return files | {name: bytes(data)}

    return corrupt


def replaced(name: str, data: bytes | None) -> FileFault:
    """Replace a file's contents. None deletes the file."""

    def corrupt(files: Files) -> Files:
        rest = {each: content for each, content in files.items() if each != name}
        return rest if data is None else rest | {name: data}

    return corrupt


def sector_set(name: str, sector: int, data: bytes) -> FileFault:
    def corrupt(files: Files) -> Files:
        content = bytearray(files[name])
        content[sector * SECTOR_BYTES : sector * SECTOR_BYTES + len(data)] = data
        return files | {name: bytes(content)}

    return corrupt


def sector_of(data: bytes, sector: int) -> bytes:
    return data[sector * SECTOR_BYTES : (sector + 1) * SECTOR_BYTES]


def used_sectors(data: bytes) -> int:
    return -(-len(data.rstrip(b"\0")) // SECTOR_BYTES)


def header_bits(case: Case) -> Iterator[tuple[str, FileFault]]:
    """Flip each bit at the start of each file."""
    for name, data in case.files.items():
        begins = [0] if name in STATES else [0, BLOCK_BYTES]
        size = min(len(data.rstrip(b"\0")), 400) if name in STATES else 66
        for begin in begins:
            for bit in range(begin * 8, min(begin + size, len(data)) * 8):
                yield f"bit {bit} of {name}", flipped(name, bit)


def random_bits(case: Case, random: Random, count: int) -> Iterator[tuple[str, FileFault]]:
    names = sorted(case.files)
    for _ in range(count):
        name = random.choice(names)
        bit = random.randrange(8 * len(case.files[name]))
        yield f"bit {bit} of {name}", flipped(name, bit)


def bits_of_the_end(case: Case, random: Random, count: int) -> Iterator[tuple[str, FileFault]]:
    """Flip random bits of the newest frames."""
    name = max(set(case.files) - STATES)
    end = used_sectors(case.files[name]) * SECTOR_BYTES
    for _ in range(count):
        bit = random.randrange(8 * (end - 4 * SECTOR_BYTES), 8 * end)
        yield f"bit {bit} of {name}", flipped(name, bit)


def sectors(case: Case, random: Random) -> Iterator[tuple[str, FileFault]]:
    """Replace each used sector by zeros, by an older version, and by another sector."""
    for name, data in case.files.items():
        for at in range(used_sectors(data)):
            yield f"sector {at} of {name} zeroed", sector_set(name, at, bytes(SECTOR_BYTES))
            for files in random.sample(case.older, min(3, len(case.older))):
                if (old := files.get(name)) and sector_of(old, at) != sector_of(data, at):
                    yield (
                        f"sector {at} of {name} as it was",
                        sector_set(name, at, sector_of(old, at)),
                    )
            source = random.choice(sorted(case.files))
            other = random.randrange(used_sectors(case.files[source]))
            what = sector_of(case.files[source], other)
            yield f"sector {other} of {source} at {at} of {name}", sector_set(name, at, what)


def whole_files(case: Case, random: Random) -> Iterator[tuple[str, FileFault]]:
    """Truncate, delete, roll back or swap whole files, or replace them by another node's."""
    names = sorted(case.files)
    for name, data in case.files.items():
        yield f"{name} missing", replaced(name, None)
        yield f"{name} empty", replaced(name, b"")
        yield f"{name} zeroed", replaced(name, bytes(len(data)))
        for size in (1, SECTOR_BYTES, random.randrange(len(data)), len(data) - 1):
            yield f"{name} cut to {size}", replaced(name, data[:size])
        for number, files in enumerate(case.older):
            if name in files and files[name] != data:
                yield f"{name} as it was at {number}", replaced(name, files[name])
        for other, content in case.others.items():
            yield f"{name} is {other} of another node", replaced(name, content)
        for other in names:
            if other > name:
                both = replaced(name, case.files[other]), replaced(other, data)
                yield f"{name} and {other} swapped", lambda f, both=both: both[1](both[0](f))  # type: ignore[misc]


# Checking the diagnosis.


def judge(case: Case, path: Path) -> str:
    """Return the log's diagnosis of its files. Raises AssertionError if it is wrong."""
    log = LogFiles(path)
    found, sound = log.load(ALL_BYTES), case.stored
    assert found.hard_state == sound.hard_state, "term or vote forgotten"
    assert found.snapshot == sound.snapshot
    if found.corruption is None:
        assert found == sound, "something is silently missing"
        return "whole"
    assert set(found.tail) <= case.written
    assert [each.index for each in found.tail] == list(
        range(found.first_index, found.last_index + 1)
    )
    if isinstance(found.corruption, Amnesia):
        return "forgotten"
    gap = found.corruption
    assert isinstance(gap, Gap)
    assert gap.end == EntryId(sound.tail[-1].term, sound.tail[-1].index)
    assert gap.first == found.last_index + 1
    assert found.tail == sound.tail[: len(found.tail)]
    behind = sound.tail[gap.behind.index - sound.first_index]
    assert gap.behind == EntryId(behind.term, behind.index)
    return "gap"


def repair(case: Case, path: Path) -> None:
    """Fill the gaps of a corrupt log from a sound one, a few entries at a time."""
    sound = case.stored
    log = LogFiles(path)
    log.write(Write(1, hard_state=sound.hard_state))
    while isinstance(log.corruption, Gap):
        begin = log.corruption.first - sound.first_index
        log.fill(sound.tail[begin : begin + 20])
    assert log.load(ALL_BYTES) == sound
    assert reopened(log, path).load(ALL_BYTES) == sound


def sweep(
    case: Case, corruptions: Iterator[tuple[str, FileFault]], directory: Path
) -> tuple[Counter[str], list[str]]:
    """Return how often each diagnosis was made, and the cases that were diagnosed wrongly."""
    data_dir = directory / "damaged"
    path = lay_out(case.files, data_dir)
    judged: Counter[str] = Counter()
    wrong: list[str] = []
    for name, corrupt in corruptions:
        files = corrupt(case.files)
        changed = [
            each for each in {*files, *case.files} if files.get(each) != case.files.get(each)
        ]
        for each in changed:
            (data_dir / each).unlink(missing_ok=True)
            if each in files:
                (data_dir / each).write_bytes(files[each])
        try:
            judged[judge(case, path)] += 1
        except Exception as error:
            wrong.append(f"{name}: {type(error).__name__}: {error}")
        for each in changed:
            (data_dir / each).unlink(missing_ok=True)
            if each in case.files:
                (data_dir / each).write_bytes(case.files[each])
    return judged, wrong


def all_corruptions(case: Case, random: Random, flips: int) -> Iterator[tuple[str, FileFault]]:
    yield from header_bits(case)
    yield from random_bits(case, random, flips)
    yield from sectors(case, random)
    yield from whole_files(case, random)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--flips", type=int, default=5000, help="random bits")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    with tempfile.TemporaryDirectory() as directory:
        case = make_case(Path(directory), options.seed)
        corruptions = all_corruptions(case, Random(options.seed), options.flips)
        judged, wrong = sweep(case, corruptions, Path(directory))
    print(f"seed {options.seed}: {dict(judged)}, wrong: {len(wrong)}")
    print("\n".join(wrong[:40]))
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
