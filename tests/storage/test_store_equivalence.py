"""The real store and the in-memory one behave the same, even with corruption."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random

import pytest

from nefia.raft.effects import Write
from nefia.raft.entries import Entry, Gap, HardState, RepairState
from nefia.storage.interface import Stored
from nefia.storage.wal import log_files
from tests.storage.backends import (
    VOTERS,
    AnyStore,
    FileBackend,
    MemoryBackend,
    base,
    commands,
    contents,
    reopened,
)

pytestmark = pytest.mark.release


def random_writes(random: Random, count: int) -> Iterator[Write]:
    """Generate plausible writes: appends, conflicts above the commit index, compactions, a
    snapshot."""
    first, last, term = 1, 0, 1
    for sequence in range(1, count + 1):
        term += random.random() < 0.3
        write = Write(sequence, hard_state=HardState(term, random.choice([None, "node-2"])))
        match random.randrange(8):
            case 0 if last > first + 4:
                first = random.randrange(first, last + 1) + 1
                write = Write(sequence, compact=base(first - 1, term))
            case 1 if random.random() < 0.3:
                first, last = last + 11, last + 10
                write = Write(sequence, snapshot=base(last, term))
            case kind:
                start = random.randrange(max(first, last - 3), last + 2) if kind < 4 else last + 1
                last = start + random.choice([0, 0, 2, 30])
                entries = list(commands(start, last, term))
                if random.random() < 0.1:
                    entries[0] = Entry(start, term, VOTERS)
                write = Write(sequence, write.hard_state, tuple(entries))
        yield write


@pytest.mark.parametrize("seed", range(4))
async def test_the_same_writes_leave_the_same_contents(seed: int, tmp_path: Path) -> None:
    real_place, simulated_place = FileBackend(tmp_path), MemoryBackend()
    real, simulated = await real_place.open(), await simulated_place.open()
    for write in random_writes(Random(seed), 60):
        await real.write(write)
        await simulated.write(write)
        if write.sequence % 20 == 0:
            real = await reopened(real_place, real)
            assert await contents(real) == await contents(simulated)
            assert await real.load(500) == await simulated.load(500)
    stored = await contents(real)
    if stored.tail:
        middle = (stored.first_index + stored.last_index) // 2
        assert await real.read(middle, middle + 5, 300) == await simulated.read(
            middle, middle + 5, 300
        )
    await real.close()
    await simulated.close()


async def do_something(random: Random, stores: Sequence[AnyStore], stored: Stored) -> None:
    """Do one thing that a node or its leader does to a log that may have a gap."""
    first, last, gap = stored.first_index, stored.last_index, stored.corruption
    term = stored.hard_state.term + 1
    repair_state = RepairState(1, gap.end.term, gap.end.index) if isinstance(gap, Gap) else None
    write: Write | None = Write(1, HardState(term, repair=repair_state))
    fill: tuple[Entry, ...] = ()
    match random.randrange(6):
        case 0 if isinstance(gap, Gap):
            fill = commands(gap.first, random.randint(gap.first, gap.behind.index))
            write = None
        case 1 if last > first:
            write = Write(1, compact=base(random.randint(first, last)))
        case 2 if isinstance(gap, Gap):
            place = random.randint(gap.first, gap.end.index + 2)
            behind = commands(place + 1, place + random.randrange(3))
            write = Write(1, snapshot=base(place), entries=behind)
        case 3 | 4 | 5:
            write = Write(1, entries=commands(last + 1, last + random.randint(1, 4)))
    for store in stores:
        if write is None:
            await store.fill(fill)
            continue
        # Give each entry its own frame, so that it can be corrupted alone.
        if write.entries and not write.snapshot:
            for entry in write.entries:
                await store.write(Write(1, entries=(entry,)))
        else:
            await store.write(write)


@pytest.mark.parametrize("seed", range(4))
async def test_corruption_leaves_the_same_contents(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_files, "COPIED_BYTES", 1)
    random = Random(seed)
    places = FileBackend(tmp_path), MemoryBackend()
    for round_ in range(25):
        stores = [await place.open() for place in places]
        for _ in range(4):
            found = [await contents(store) for store in stores]
            assert found[0] == found[1], (seed, round_)
            await do_something(random, stores, found[0])
        found = [await contents(store) for store in stores]
        assert found[0] == found[1], (seed, round_)
        for store in stores:
            await store.close()
        first, last = found[0].first_index, found[0].last_index
        if found[0].corruption is None and last > first and random.random() < 0.6:
            begin = random.randint(first, last)
            end = random.randint(begin, min(last, begin + 3))
            for place in places:
                place.spoil(begin, end)
