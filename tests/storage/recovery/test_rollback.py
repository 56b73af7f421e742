"""Entries that a leader overwrites or a node discards are kept, and `recover` can use them."""

import errno
from functools import partial

import pytest

from nefia.base.errors import DataDamaged, NotFound, RecoveryRefused
from nefia.raft.effects import Write
from nefia.raft.entries import EMPTY_BASE, Entry, EntryId, HardState, RepairState
from nefia.storage import files
from nefia.storage.file_store import open_store
from nefia.storage.recovery import execute
from nefia.storage.wal import set_aside, stable_store
from tests.storage.logs import loaded
from tests.storage.recovery.plans import config_of
from tests.storage.sample_snapshots import MEMBERS, described, make
from tests.storage.stored_node import LAST, flip, names, node, raising, start

pytestmark = [pytest.mark.usefixtures("small_files"), pytest.mark.slow]


async def written(data_dir, *writes):
    store = await open_store(data_dir, data_dir.name)
    for write in writes:
        await store.write(write)
    await store.close()


def overwrite(first, term=3):
    return Write(0, HardState(term), (Entry(first, term), Entry(first + 1, term)))


async def recover(data_dir, from_log, *, plan_only=False):
    request = execute.RecoveryRequest(lost=("node-2",), from_log=from_log)
    config = config_of(data_dir.parent, data_dir.name)
    return await execute.recover(config, request, plan_only=plan_only)


async def assert_rolled_back(data_dir, from_log, applied_index):
    before = names(data_dir)
    assert (await recover(data_dir, from_log, plan_only=True)).plan.winner.position == (2, LAST)
    assert names(data_dir) == before
    await recover(data_dir, from_log)
    hard_state, *indexes = await start(data_dir)
    assert (hard_state.repair, indexes) == (None, [applied_index, LAST + 1])
    payloads = [entry.payload for entry in loaded(data_dir / "raft.db").tail[-7:-1]]
    assert payloads == [b"<entry %02d>" % index for index in range(LAST - 5, LAST + 1)]


async def test_overwritten_entries_come_back(tmp_path):
    data_dir = await node(tmp_path, 20)
    await written(data_dir, overwrite(25))
    await start(data_dir)
    await assert_rolled_back(data_dir, "replaced-log-1", 20)
    assert "replaced-log-2" in names(data_dir), "the entries that were given up are kept in turn"


async def test_a_snapshot_of_the_abandoned_entries_is_not_used(tmp_path):
    data_dir = await node(tmp_path, 20)
    await written(data_dir, overwrite(25))
    store = await open_store(data_dir, "node-1")
    await make(store.snapshots, 26, term=3)
    await store.close()
    await assert_rolled_back(data_dir, str(data_dir / "replaced-log-1"), 20)


@pytest.mark.parametrize("snapshots", [(), (20,)])
@pytest.mark.parametrize("has_new_log", [False, True])
async def test_a_discarded_log_comes_back(tmp_path, snapshots, has_new_log):
    data_dir = await node(tmp_path, *snapshots)
    store = await open_store(data_dir, "node-1")
    for info in store.snapshots.available:
        await store.snapshots.discard(info)
    await store.write(Write(0, HardState(3, repair=RepairState(7)), snapshot=EMPTY_BASE))
    await store.close()
    if has_new_log:
        await written(data_dir, Write(0, entries=(Entry(1, 3, MEMBERS),)))
    else:
        with pytest.raises(DataDamaged) as raised:
            await recover(data_dir, None)
        assert "--from-log discarded-log-1" in raised.value.hint
    await assert_rolled_back(data_dir, "discarded-log-1", max(snapshots, default=0))


async def test_a_log_without_state_files_serves_other_members_and_comes_back(tmp_path):
    data_dir = await node(tmp_path, 20)
    for name in stable_store.NAMES:
        flip(data_dir / "raft.db" / name)
    await start(data_dir)
    store = await open_store(data_dir, "node-1")
    after = partial(store.set_aside_after, limit_bytes=1000)
    assert [entry.index for entry in await after(EntryId(term=2, index=LAST - 2))] == [
        LAST - 1,
        LAST,
    ]
    assert (
        await after(EntryId(term=1, index=LAST - 2))
        == await after(EntryId(term=2, index=LAST))
        == ()
    )
    await store.write(overwrite(25))
    await store.close()
    await assert_rolled_back(data_dir, "damaged-log-1", 20)


async def test_only_the_newest_overwritten_entries_are_kept(tmp_path):
    data_dir = await node(tmp_path)
    await written(data_dir, overwrite(LAST + 1))
    assert not list(data_dir.glob("replaced-*")), "an append overwrites nothing"
    await written(data_dir, *[overwrite(25, term) for term in range(4, 9)])
    assert len(list(data_dir.glob("replaced-*"))) == set_aside.MAX_LOGS


async def test_a_full_disk_does_not_prevent_overwriting(tmp_path, monkeypatch):
    data_dir = await node(tmp_path)
    before = names(data_dir)
    monkeypatch.setattr(files, "write_new", raising(OSError(errno.ENOSPC, "no")))
    await written(data_dir, overwrite(25))
    assert (names(data_dir), loaded(data_dir / "raft.db").last_index) == (before, 26)


async def test_unusable_logs_are_refused_and_nothing_changes(tmp_path):
    data_dir = await node(tmp_path, 20)
    await written(data_dir, Write(0, HardState(3), snapshot=EMPTY_BASE))
    await written(data_dir, Write(0, entries=(Entry(1, 3, MEMBERS), Entry(2, 3), Entry(3, 3))))
    await written(data_dir, overwrite(3, term=4), Write(0, snapshot=described(10, term=4).place))
    flip(data_dir / "snapshots" / "2-20" / "data")
    before = names(data_dir), loaded(data_dir / "raft.db")
    for name, error, message in [
        ("raft.db", NotFound, "is not a log that was set aside"),
        ("/elsewhere/replaced-log-1", NotFound, "is not a log that was set aside"),
        ("replaced-log-1", RecoveryRefused, "starts at entry 2"),
        ("discarded-log-1", RecoveryRefused, "needs a snapshot of entry 20"),
    ]:
        with pytest.raises(error, match=message):
            await recover(data_dir, name)
    assert (names(data_dir), loaded(data_dir / "raft.db")) == before
