"""Durable log writes, measured in the writing thread and from the event loop.

`--basetemp` must be on a real disk, or a sync costs nothing.
"""

from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
import trio

from benchmarks.micro.samples import BATCHES, Benchmark, batch, entries
from nefia.raft.effects import Write
from nefia.storage.file_store import open_store
from nefia.storage.interface import Identity
from nefia.storage.wal.log_files import DIRECTORY, LogFiles, create

pytestmark = pytest.mark.benchmark(group="store")

WRITES = 50


def writes(payload: bytes, entries_each: int = 1) -> Iterator[Write]:
    """Yield consecutive writes, as a leader makes them."""
    for sequence in count(1):
        first = 1 + (sequence - 1) * entries_each
        yield Write(sequence, entries=tuple(entries(first, entries_each, payload)))


@pytest.fixture
def log(tmp_path: Path) -> Iterator[LogFiles]:
    path = tmp_path / DIRECTORY
    create(path, Identity("node-1", "instance", "cluster"))
    opened = LogFiles(path)
    opened.begin()
    yield opened
    opened.close()


@pytest.mark.parametrize("size", BATCHES)
def test_one_entry_of_a_batch(benchmark: Benchmark, log: LogFiles, size: int) -> None:
    due = writes(batch(size))
    benchmark(lambda: log.write(next(due)))
    assert log.load(1 << 20).last_index == next(due).sequence - 1


@pytest.mark.parametrize("entries_each", BATCHES)
def test_many_entries_at_once(benchmark: Benchmark, log: LogFiles, entries_each: int) -> None:
    due = writes(batch(1), entries_each)
    benchmark(lambda: log.write(next(due)))
    assert log.load(1 << 20).last_index == (next(due).sequence - 1) * entries_each


@pytest.mark.parametrize("writes_each", [0, WRITES])
def test_writes_from_the_event_loop(benchmark: Benchmark, tmp_path: Path, writes_each: int) -> None:
    """This includes opening a store. The cost above `log.write` is the round trip to the thread."""
    runs = count()

    async def write() -> int:
        store = await open_store(tmp_path / str(next(runs)), "node-1")
        due = writes(batch(1))
        for _ in range(writes_each):
            await store.write(next(due))
        stored = await store.load(1 << 20)
        await store.close()
        return stored.last_index

    assert benchmark(trio.run, write) == writes_each


def test_read_entries_for_a_follower(benchmark: Benchmark, log: LogFiles) -> None:
    log.write(next(writes(batch(1), 1000)))
    assert len(benchmark(log.read, 1, 1000, 1 << 20)) == 1000
