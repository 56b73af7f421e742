"""The contract of `LogStore`, for the real store and the one in memory."""

from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing
from attrs import evolve

from nefia.base import errors
from nefia.raft.effects import Write
from nefia.raft.entries import (
    ENTRY_OVERHEAD_BYTES,
    Amnesia,
    Entry,
    EntryId,
    Gap,
    HardState,
    RepairState,
)
from nefia.storage.interface import Stored
from tests.storage.backends import (
    ALL_BYTES,
    VOTERS,
    AnyStore,
    Backend,
    FileBackend,
    MemoryBackend,
    base,
    command,
    commands,
    contents,
    reopened,
)
from tests.waiting import LIMIT_SECONDS

pytestmark = pytest.mark.slow


@pytest.fixture(params=["files", "memory"])
def backend(request: pytest.FixtureRequest, tmp_path: Path) -> Backend:
    return FileBackend(tmp_path) if request.param == "files" else MemoryBackend()


EMPTY = Stored(
    hard_state=HardState(),
    snapshot=None,
    first_index=1,
    last_index=0,
    term_starts=(),
    configurations=(),
    tail=(),
)


async def test_a_new_store_is_empty_and_has_an_identity(backend: Backend) -> None:
    store = await backend.open()
    assert await contents(store) == EMPTY
    assert store.identity.node_id == "node-1"
    assert store.identity.cluster_id == ""
    assert len(bytes.fromhex(store.identity.instance_id)) == 8
    with pytest.raises(KeyError):
        await store.read(1, 1, ALL_BYTES)
    await store.close()


async def test_the_identity_stays(backend: Backend) -> None:
    store = await backend.open()
    identity = store.identity
    store = await reopened(backend, store)
    assert store.identity == identity
    await store.close()


async def test_written_data_is_there_after_reopening(backend: Backend) -> None:
    store = await backend.open()
    entries = (Entry(1, 1, VOTERS), Entry(2, 1), command(3, 2), command(4, 2))
    await store.write(Write(1, hard_state=HardState(2, "node-2"), entries=entries))
    store = await reopened(backend, store)
    assert await contents(store) == Stored(
        hard_state=HardState(2, "node-2"),
        snapshot=None,
        first_index=1,
        last_index=4,
        term_starts=((1, 1), (3, 2)),
        configurations=((1, VOTERS),),
        tail=entries,
    )
    await store.close()


async def test_a_write_without_a_vote_leaves_the_vote(backend: Backend) -> None:
    store = await backend.open()
    await store.write(Write(1, hard_state=HardState(2, "node-2")))
    await store.write(Write(2, entries=commands(1, 2)))
    assert (await contents(store)).hard_state == HardState(2, "node-2")
    await store.close()


async def test_entries_replace_everything_from_the_first_of_them_on(backend: Backend) -> None:
    store = await backend.open()
    await store.write(Write(1, entries=(*commands(1, 4), Entry(5, 1, VOTERS), *commands(6, 9))))
    await store.write(Write(2, entries=commands(4, 5, term=3)))
    stored = await contents(store)
    assert stored.tail == (*commands(1, 3), *commands(4, 5, term=3))
    assert stored.term_starts == ((1, 1), (4, 3))
    assert stored.configurations == ()
    with pytest.raises(KeyError):
        await store.read(6, 9, ALL_BYTES)
    await store.close()


async def test_a_snapshot_replaces_the_log(backend: Backend) -> None:
    store = await backend.open()
    await store.write(Write(1, entries=commands(1, 9)))
    await store.write(Write(2, snapshot=base(20, 4)))
    store = await reopened(backend, store)
    stored = await contents(store)
    assert (stored.first_index, stored.last_index, stored.tail) == (21, 20, ())
    assert stored.snapshot == base(20, 4)
    await store.write(Write(3, entries=commands(21, 23, term=4)))
    assert await store.read(21, 99, ALL_BYTES) == commands(21, 23, term=4)
    await store.close()


async def test_a_snapshot_and_the_entries_behind_it_in_one_write(backend: Backend) -> None:
    store = await backend.open()
    await store.write(Write(1, entries=commands(1, 9)))
    await store.write(Write(2, snapshot=base(5), entries=commands(6, 7, term=2)))
    stored = await contents(store)
    assert (stored.first_index, stored.last_index) == (6, 7)
    assert stored.tail == commands(6, 7, term=2)
    await store.close()


async def test_a_compacted_log_begins_behind_its_base(backend: Backend) -> None:
    store = await backend.open()
    await store.write(Write(1, entries=(Entry(1, 1, VOTERS), *commands(2, 9))))
    await store.write(Write(2, compact=base(6)))
    for _ in range(2):
        stored = await contents(store)
        assert (stored.first_index, stored.last_index) == (7, 9)
        assert stored.snapshot == base(6)
        assert stored.term_starts == ((7, 1),)
        assert stored.configurations == ()
        assert stored.tail == commands(7, 9)
        with pytest.raises(KeyError):
            await store.read(6, 9, ALL_BYTES)
        store = await reopened(backend, store)
    await store.close()


async def test_compaction_through_the_last_entry_keeps_the_place(backend: Backend) -> None:
    store = await backend.open()
    last = 300
    await store.write(Write(1, entries=commands(1, last)))
    await store.write(Write(2, compact=base(last)))
    stored = await contents(store)
    assert (stored.first_index, stored.last_index, stored.tail) == (last + 1, last, ())
    await store.write(Write(3, entries=commands(last + 1, last + 2, term=2)))
    store = await reopened(backend, store)
    stored = await contents(store)
    assert stored.tail == commands(last + 1, last + 2, term=2)
    assert stored.term_starts == ((last + 1, 2),)
    await store.close()


async def test_replaced_entries_do_not_return_after_a_compaction(backend: Backend) -> None:
    store = await backend.open()
    await store.write(Write(1, entries=commands(1, 9)))
    await store.write(Write(2, entries=commands(4, 5, term=2)))
    await store.write(Write(3, compact=base(5, term=2)))
    store = await reopened(backend, store)
    stored = await contents(store)
    assert (stored.first_index, stored.last_index, stored.tail) == (6, 5, ())
    await store.close()


async def test_a_snapshot_entries_and_a_compaction_in_one_write(backend: Backend) -> None:
    store = await backend.open()
    await store.write(Write(1, snapshot=base(5), entries=commands(6, 9), compact=base(7)))
    stored = await contents(store)
    assert (stored.snapshot, stored.tail) == (base(7), commands(8, 9))
    await store.close()


async def test_read_returns_at_least_one_entry_and_then_keeps_the_limit(backend: Backend) -> None:
    store = await backend.open()
    entries = tuple(command(index, size_bytes=100) for index in range(1, 10))
    await store.write(Write(1, entries=entries))
    each = ENTRY_OVERHEAD_BYTES + 100
    assert await store.read(3, 9, 1) == entries[2:3]
    assert await store.read(3, 9, 2 * each) == entries[2:4]
    assert await store.read(3, 9, 3 * each - 1) == entries[2:4]
    assert await store.read(3, 5, ALL_BYTES) == entries[2:5]
    assert await store.read(8, 50, ALL_BYTES) == entries[7:]
    for outside in (0, 10):
        with pytest.raises(KeyError):
            await store.read(outside, outside + 3, ALL_BYTES)
    await store.close()


async def test_load_returns_the_newest_entries_within_the_limit(backend: Backend) -> None:
    store = await backend.open()
    entries = tuple(command(index, size_bytes=100) for index in range(1, 10))
    await store.write(Write(1, entries=entries))
    each = ENTRY_OVERHEAD_BYTES + 100
    for limit_bytes, count in ((0, 0), (each - 1, 0), (each, 1), (3 * each, 3), (ALL_BYTES, 9)):
        stored = await store.load(limit_bytes)
        assert stored.tail == entries[9 - count :]
        assert stored.term_starts == ((1, 1),)
    await store.close()


async def test_large_entries(backend: Backend) -> None:
    store = await backend.open()
    entries = tuple(Entry(i, 1, Random(i).randbytes(256 * 1024)) for i in range(1, 6))
    await store.write(Write(1, entries=entries))
    store = await reopened(backend, store)
    assert (await contents(store)).tail == entries
    await store.close()


async def test_a_cluster_is_joined_once(backend: Backend) -> None:
    store = await backend.open()
    await store.join("cluster-a")
    await store.join("cluster-a")
    with pytest.raises(errors.OtherCluster):
        await store.join("cluster-b")
    store = await reopened(backend, store)
    assert store.identity.cluster_id == "cluster-a"
    with pytest.raises(errors.OtherCluster):
        await store.join("cluster-b")
    await store.close()


async def test_another_node_is_refused_and_the_right_one_still_let_in(backend: Backend) -> None:
    store = await backend.open()
    await store.write(Write(1, entries=commands(1, 3)))
    await store.close()
    with pytest.raises(errors.OtherNode, match="node-1"):
        await backend.open("node-2")
    store = await backend.open()
    assert (await contents(store)).last_index == 3
    await store.close()


async def test_a_second_store_is_refused_until_the_first_is_closed(backend: Backend) -> None:
    store = await backend.open()
    with pytest.raises(errors.DataInUse):
        await backend.open()
    store = await reopened(backend, store)
    await store.close()


async def test_closing_twice_is_closing_once(backend: Backend) -> None:
    store = await backend.open()
    await store.close()
    await store.close()


async def test_a_cancelled_write_is_carried_out_in_its_turn(backend: Backend) -> None:
    store = await backend.open()
    for index in range(1, 6):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(store.write, Write(index, entries=(command(index),)))
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
    await store.write(Write(6, entries=(command(6),)))
    store = await reopened(backend, store)
    assert (await contents(store)).tail == commands(1, 6)
    await store.close()


# Corruption.


async def one_by_one(backend: Backend, last: int) -> None:
    store = await backend.open()
    await store.write(Write(0, hard_state=HardState(1)))
    for entry in commands(1, last):
        await store.write(Write(entry.index, entries=(entry,)))
    await store.close()


async def test_the_log_goes_up_to_a_gap(backend: Backend) -> None:
    await one_by_one(backend, 9)
    backend.spoil(4, 5)
    store = await backend.open()
    repair_state = RepairState(5, term=1, index=9)
    for _ in range(2):  # The entries behind the gap survive any restart.
        stored = await contents(store)
        assert (stored.tail, stored.last_index) == (commands(1, 3), 3)
        assert stored.corruption == Gap(
            4, end=EntryId(term=1, index=9), behind=EntryId(term=1, index=6)
        )
        await store.write(Write(1, hard_state=HardState(2, "node-1", repair=repair_state)))
        store = await reopened(backend, store)
    await store.fill(commands(4, 4))
    assert (await contents(store)).corruption == Gap(
        5, end=EntryId(term=1, index=9), behind=EntryId(term=1, index=6)
    )
    store = await reopened(backend, store)
    await store.fill(commands(5, 7))
    for _ in range(2):
        stored = await contents(store)
        assert (stored.tail, stored.corruption) == (commands(1, 9), None)
        assert stored.hard_state == HardState(2, "node-1", repair=repair_state)
        store = await reopened(backend, store)
    await store.close()


async def test_entries_that_a_leader_sends_into_a_gap_replace_the_rest(backend: Backend) -> None:
    await one_by_one(backend, 9)
    backend.spoil(4, 5)
    store = await backend.open()
    await store.write(Write(1, hard_state=HardState(3)))
    await store.write(Write(2, entries=commands(4, 6, term=3)))
    store = await reopened(backend, store)
    stored = await contents(store)
    assert (stored.tail, stored.corruption) == ((*commands(1, 3), *commands(4, 6, term=3)), None)
    await store.close()


@pytest.mark.parametrize(
    ("at", "term", "kept"), [(7, 1, 9), (7, 2, 7), (5, 1, 9), (5, 2, 5), (12, 1, 12)]
)
async def test_a_snapshot_that_reaches_over_a_gap_loses_nothing(
    backend: Backend, at: int, term: int, kept: int
) -> None:
    await one_by_one(backend, 9)
    backend.spoil(4, 5)
    store = await backend.open()
    await store.write(Write(1, hard_state=HardState(3)))
    await store.write(Write(2, snapshot=base(at, term)))
    reached = kept >= 9 or term == 2
    gap = (
        None
        if reached
        else Gap(at + 1, end=EntryId(term=1, index=9), behind=EntryId(term=1, index=9))
    )
    assert (await contents(store)).corruption == gap
    store = await reopened(backend, store)
    stored = await contents(store)
    assert (stored.snapshot, stored.corruption) == (base(at, term), None)
    assert stored.tail == commands(at + 1, kept)
    await store.close()


async def test_a_snapshot_inside_a_gap_keeps_what_is_behind_the_gap(backend: Backend) -> None:
    await one_by_one(backend, 9)
    backend.spoil(4, 5)
    store = await backend.open()
    await store.write(Write(1, hard_state=HardState(3)))
    await store.write(Write(2, snapshot=base(4)))
    store = await reopened(backend, store)
    assert (await contents(store)).corruption == Gap(
        5, end=EntryId(term=1, index=9), behind=EntryId(term=1, index=6)
    )
    await store.fill(commands(5, 6))
    assert (await contents(store)).tail == commands(5, 9)
    await store.close()


async def test_entries_that_come_with_a_snapshot_replace_those_behind_a_gap(
    backend: Backend,
) -> None:
    await one_by_one(backend, 9)
    backend.spoil(4, 5)
    store = await backend.open()
    await store.write(Write(1, hard_state=HardState(3)))
    await store.write(Write(2, snapshot=base(6), entries=commands(7, 8, term=3)))
    store = await reopened(backend, store)
    assert (await contents(store)).tail == commands(7, 8, term=3)
    await store.close()


async def test_the_last_entries_may_be_missing_though_it_is_known_how_far_they_went(
    backend: Backend,
) -> None:
    await one_by_one(backend, 9)
    backend.spoil(8, 9)
    store = await backend.open()
    assert (await contents(store)).corruption == Gap(
        8, end=EntryId(term=1, index=9), behind=EntryId(term=1, index=9)
    )
    await store.fill(commands(8, 9))
    stored = await contents(store)
    assert (stored.tail, stored.corruption) == (commands(1, 9), None)
    await store.close()


async def test_a_gap_is_filled_with_only_the_entries_that_it_lacks(backend: Backend) -> None:
    await one_by_one(backend, 9)
    backend.spoil(5, 6)
    store = await backend.open()
    forged = [evolve(each, payload=b"other") for each in commands(1, 9)]
    await store.fill([*forged[:4], *commands(5, 6), *forged[6:]])
    store = await reopened(backend, store)
    stored = await contents(store)
    assert (stored.tail, stored.corruption) == (commands(1, 9), None)
    await store.close()


async def test_a_missing_end_is_noticed(backend: Backend) -> None:
    await one_by_one(backend, 9)
    backend.cut(6)
    store = await backend.open()
    stored = await contents(store)
    assert stored.tail == commands(1, 6)
    assert isinstance(stored.corruption, Amnesia)
    await store.write(Write(1, hard_state=HardState(2)))
    store = await reopened(backend, store)
    assert (await contents(store)).corruption is None, "a node that has recorded it continues"
    await store.close()


# A failed write.


@pytest.fixture
def broken(backend: Backend, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int], None]]:
    """Return a function that makes every later write fail with an error number."""

    def break_disk(number: int) -> None:
        if isinstance(backend, MemoryBackend):
            backend.disk.fail(full=number == FULL)
            return

        def fail(*_: object) -> None:
            raise OSError(number, "planted")

        writers = (
            "files.write_at",
            "wal.stable_store.StableStore.write",
        )
        for call in writers:
            monkeypatch.setattr(f"nefia.storage.{call}", fail)

    yield break_disk
    if isinstance(backend, MemoryBackend):
        backend.disk.repair()


FULL = 28  # ENOSPC
BROKEN = 5  # EIO


@pytest.mark.parametrize("number", [FULL, BROKEN])
async def test_after_a_failed_write_all_are_refused_until_reopened(
    backend: Backend,
    broken: Callable[[int], None],
    monkeypatch: pytest.MonkeyPatch,
    number: int,
) -> None:
    store = await backend.open()
    await store.write(Write(1, entries=commands(1, 3)))
    broken(number)
    for _ in range(2):
        with pytest.raises(errors.DiskFailed) as caught:
            await store.write(Write(2, entries=commands(4, 5)))
        assert caught.value.details["full"] is (number == FULL)
        if isinstance(backend, MemoryBackend):
            backend.disk.repair()
        monkeypatch.undo()
    with pytest.raises(errors.DiskFailed):
        await store.join("cluster-a")
    assert await store.read(1, 3, ALL_BYTES) == commands(1, 3)
    store = await reopened(backend, store)
    assert store.identity.cluster_id == ""
    await store.write(Write(3, entries=commands(4, 4)))
    assert (await contents(store)).tail == commands(1, 4)
    await store.close()


async def written(store: AnyStore, write: Write) -> Exception | None:
    """Return the result that `begin_write` reports."""
    ends: list[Exception | None] = []
    told = trio.Event()

    def ended(error: Exception | None) -> None:
        ends.append(error)
        told.set()

    async with trio.open_nursery() as nursery:
        await nursery.start(store.run)
        store.begin_write(write, ended)
        with trio.fail_after(LIMIT_SECONDS):
            await told.wait()
        nursery.cancel_scope.cancel()
    [end] = ends
    return end


async def test_a_write_that_is_begun_reports_its_end(
    backend: Backend, broken: Callable[[int], None]
) -> None:
    store = await backend.open()
    assert await written(store, Write(1, entries=commands(1, 3))) is None
    assert await store.read(1, 9, ALL_BYTES) == commands(1, 3)
    broken(BROKEN)
    assert isinstance(await written(store, Write(2, entries=commands(4, 5))), errors.DiskFailed)
    await store.close()
