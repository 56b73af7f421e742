"""Filling a gap in the log from another member, while the core keeps running on either side."""

from collections.abc import Awaitable, Callable
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.node.replication.log_repair import LogRepair, MissingEntries
from nefia.node.replication.replica import Replica
from nefia.raft.configuration import Configuration, Member
from nefia.raft.core import Raft
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState, RepairState
from nefia.raft.messages import AppendEntries
from nefia.raft.timing import Options
from nefia.storage.startup import log_of
from tests.storage.memory_store import Disk, MemoryStore, open_memory

pytestmark = pytest.mark.slow

VOTERS = Configuration((Member("n1", "a:1", voter=True), Member("n2", "b:1", voter=True)))
OLD = (Entry(1, 1, VOTERS), *[Entry(index, 1, b"old") for index in range(2, 10)])
NEW = tuple(Entry(index, 3, b"new") for index in range(4, 10))


async def opened(disk: Disk) -> tuple[Raft, MemoryStore]:
    """Open n1 on `disk`."""
    store = await open_memory(disk, "n1", TrioNodeClock(), "aa")
    stored = await store.load(1 << 20)
    raft = Raft(
        node_id="n1",
        options=Options(),
        random=Random(1),
        now=trio.current_time(),
        hard_state=stored.hard_state,
        log=log_of(stored),
    )
    return raft, store


def gaps_of(raft: Raft, store: MemoryStore, ask: Callable[..., Awaitable[Any]]) -> LogRepair:
    async def perform(action: Callable[[float], Any]) -> Any:
        return action(trio.current_time())

    replica = SimpleNamespace(raft=raft, ask=perform, end=lambda error: None)
    calls: Any = SimpleNamespace(ask=ask, serve=lambda *_: None)
    return LogRepair(cast(Replica, replica), store, TrioNodeClock(), calls)


def hear_leader(raft: Raft) -> Write:
    """Let n2 replace all entries from 4 on, and return the resulting write."""
    message = AppendEntries(
        sender="n2",
        recipient="n1",
        term=3,
        prev_log_index=3,
        prev_log_term=1,
        entries=NEW,
        commit_index=0,
        round=1,
    )
    raft.step(trio.current_time(), message)
    write = raft.take().write
    assert write is not None
    return write


@pytest.mark.parametrize("is_durable", [False, True])
async def test_fetched_entries_are_not_mixed_with_newer_ones_from_a_leader(
    is_durable: bool,
) -> None:
    disk = Disk()
    disk.entries, disk.hard_state = [*OLD], HardState(1, repair=RepairState(7, term=1, index=9))
    disk.spoil(4, 5)
    raft, store = await opened(disk)

    async def ask(*_: object) -> tuple[Entry, ...]:
        if raft.term == 1:
            write = hear_leader(raft)
            if is_durable:
                await store.write(write)
                raft.persisted(trio.current_time(), write.sequence)
        return tuple(OLD[3:6])

    with trio.move_on_after(4):
        await gaps_of(raft, store, ask).run()
    assert raft.term == 3
    assert not raft.halted
    assert disk.entries == [*OLD[:3], *(NEW if is_durable else ())]


async def test_entries_that_were_just_replaced_are_not_served() -> None:
    """The core has entry 9 of term 3, like the requester, but the disk does not have it yet."""
    disk = Disk()
    disk.entries, disk.hard_state = [*OLD], HardState(1)
    raft, store = await opened(disk)
    write = hear_leader(raft)

    async def ask(*_: object) -> bytes:
        raise AssertionError("nothing is missing here")

    gaps = gaps_of(raft, store, ask)
    question = MissingEntries(4, 9, 3)
    assert await gaps._answer("n2", question) == ()
    await store.write(write)
    assert await gaps._answer("n2", question) == NEW
