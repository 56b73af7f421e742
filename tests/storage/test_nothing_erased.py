"""Only a checksum can mark data as corrupt, and such data is kept and can be used again."""

import errno
import itertools
import os
import shutil
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from nefia.base.errors import (
    DataDamaged,
    DiskFailed,
    InvalidArgument,
    NefiaError,
    RecoveryRefused,
    unwrapped,
)
from nefia.raft.effects import Write
from nefia.raft.entries import EMPTY_BASE, Entry, EntryId, HardState
from nefia.state import codec
from nefia.state.records import Task
from nefia.storage import files
from nefia.storage.file_store import open_store
from nefia.storage.recovery import execute as act
from nefia.storage.recovery.plan import from_json, to_json
from nefia.storage.snapshot import file_store as snapshot_files
from nefia.storage.snapshot import format as snapshot_format
from nefia.storage.snapshot.interface import MAX_SET_ASIDE
from nefia.storage.startup import restore
from nefia.storage.wal import set_aside, stable_store
from tests.storage.recovery.plans import config_of
from tests.storage.sample_snapshots import MEMBERS, make
from tests.storage.stored_node import LAST, flip, names, node, raising, start

ALONE = act.RecoveryRequest(lost=("node-2",))


pytestmark = [pytest.mark.usefixtures("small_files"), pytest.mark.slow]


FAILURES = {
    "memory for records": (codec.RECORDS, "_parse_all", MemoryError(), "out_of_resources"),
    "memory for entries": (codec, "_structure_entries", MemoryError(), "out_of_resources"),
    "memory for metadata": (snapshot_format.INFOS, "_parse", MemoryError(), "out_of_resources"),
    "memory for the state": (stable_store._STATES, "_parse", MemoryError(), "out_of_resources"),
    "memory of the kernel": (os, "preadv", OSError(errno.ENOMEM, "no"), "out_of_resources"),
    "descriptors": (files, "open_regular", OSError(errno.EMFILE, "no"), "out_of_resources"),
    "permissions": (files, "open_regular", OSError(errno.EACCES, "no"), "permission"),
    "all reads of segments": (os, "preadv", OSError(errno.EIO, "no"), "disk_failed"),
    "all reads of the state": (files, "read_regular", OSError(errno.EIO, "no"), "disk_failed"),
    "a bug in records": (codec.RECORDS, "_parse_all", KeyError("bug"), "undecodable"),
    "a bug in entries": (codec, "_structure_entries", KeyError("bug"), "undecodable"),
    "a bug in metadata": (snapshot_format.INFOS, "_parse", KeyError("bug"), "undecodable"),
    "a bug in the state": (stable_store._STATES, "_parse", KeyError("bug"), "undecodable"),
    "a bug in a check": (Task, "check", InvalidArgument("bug"), "undecodable"),
}


@pytest.mark.parametrize("failure", FAILURES)
async def test_a_failure_of_the_environment_is_no_verdict_on_the_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: str
) -> None:
    data_dir = await node(tmp_path, 20)
    before = names(data_dir)
    owner, attribute, error, code = FAILURES[failure]
    with monkeypatch.context() as patched:
        patched.setattr(owner, attribute, raising(error))
        with pytest.raises(NefiaError) as raised:
            await start(data_dir)
        assert raised.value.code == code
        with pytest.raises(NefiaError) as raised:
            await act.recover(config_of(tmp_path, "node-1"), ALONE, plan_only=False)
        assert raised.value.code == code
    assert names(data_dir) == before
    assert await start(data_dir) == (HardState(2), 20, LAST)


@pytest.mark.parametrize(
    "lack", [MemoryError(), OSError(errno.EMFILE, "no"), RuntimeError("can't start new thread")]
)
def test_a_daemon_that_runs_out_of_resources_says_so(lack: Exception) -> None:
    error = unwrapped(ExceptionGroup("", [ExceptionGroup("", [lack])]))
    assert isinstance(error, DiskFailed)
    assert NefiaError.from_json(error.to_json()).code == "out_of_resources"


async def test_a_snapshot_that_cannot_be_read_for_a_while_stays_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data_dir = await node(tmp_path, 20)
    before = names(data_dir)
    with monkeypatch.context() as patched:
        patched.setattr(snapshot_files, "read_metadata", raising(OSError(errno.EIO, "no")))
        store = await open_store(data_dir, "node-1")
        _, log, machine = await restore(store, Random(1))
    assert (machine.applied_index, log.last_index, names(data_dir)) == (0, LAST, before)
    assert await store.snapshots.reinstate()
    assert [info.id for info in store.snapshots.available] == ["2-20"]
    await store.close()


async def test_a_snapshot_with_a_large_unreadable_part_does_not_stop_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = await open_store(await node(tmp_path, 20), "node-1")
    monkeypatch.setattr(snapshot_files, "read_records", raising(OSError(errno.EIO, "no")))
    monkeypatch.setattr(snapshot_files, "_matches_checksum", raising(files.Lost(errno.EIO, "no")))
    _, log, machine = await restore(store, Random(1))
    await store.close()
    assert (machine.applied_index, log.last_index) == (0, LAST)


async def test_corrupt_snapshots_are_kept_until_a_sound_one_is_durable(tmp_path: Path) -> None:
    data_dir = await node(tmp_path, 18, 19, 20)
    for path in (data_dir / "snapshots").iterdir():
        flip(path / "metadata.json")
    assert await start(data_dir) == (HardState(2), 0, LAST)
    assert len(os.listdir(data_dir / "snapshots")) == 3 > MAX_SET_ASIDE
    store = await open_store(data_dir, "node-1")
    await make(store.snapshots, 25)
    await store.snapshots.prune(2)
    await store.close()
    assert set(os.listdir(data_dir / "snapshots")) == {"2-25", "damaged-2-19", "damaged-2-20"}


async def test_a_snapshot_that_was_misread_is_reinstated(tmp_path: Path) -> None:
    data_dir = await node(tmp_path, 20)
    flip(data_dir / "snapshots" / "2-20" / "data")
    assert await start(data_dir) == (HardState(2), 0, LAST)
    flip(data_dir / "snapshots" / "damaged-2-20" / "data")
    assert await start(data_dir) == (HardState(2), 20, LAST)


@pytest.mark.parametrize("index", [25, LAST])
async def test_entries_that_were_misread_are_reinstated(tmp_path: Path, index: int) -> None:
    data_dir = await node(tmp_path, 20)
    (segment,) = (data_dir / "raft.db").glob("*.log")
    offset = segment.read_bytes().index(b"<entry %02d>" % index)
    flip(segment, offset)
    for _ in range(set_aside.MAX_LOGS + 1):
        assert (await start(data_dir))[1:] == (20, index - 1)
    assert "damaged-log-1" in names(data_dir)
    flip(data_dir / "damaged-log-1" / segment.name, offset)
    assert (await start(data_dir))[1:] == (20, LAST)


async def test_corrupt_logs_do_not_fill_the_disk(tmp_path: Path) -> None:
    data_dir = await node(tmp_path)
    for _ in range(set_aside.MAX_LOGS + 2):
        (segment,) = (data_dir / "raft.db").glob("*.log")
        flip(segment, segment.read_bytes().index(b"<entry %02d>" % 25))
        store = await open_store(data_dir, "node-1")
        await store.fill([Entry(25, 2, b"<entry 25>")])
        await store.close()
    assert len(list(data_dir.glob("damaged-log-*"))) == set_aside.MAX_LOGS


async def test_the_head_of_a_corrupt_frame_says_which_entry_is_lost(tmp_path: Path) -> None:
    data_dir = await node(tmp_path)
    store = await open_store(data_dir, "node-1")  # Opening copies all entries into one frame.
    await store.write(Write(0, HardState(3), (Entry(LAST + 1, 3),)))
    await store.close()
    (segment,) = (data_dir / "raft.db").glob("*.log")
    flip(segment, segment.read_bytes().index(b"<entry %02d>" % LAST))
    await start(data_dir)
    store = await open_store(data_dir, "node-1")
    assert await store.term_before((await store.load(0)).corruption.behind) == 2
    assert await store.term_before(EntryId(term=4, index=LAST + 1)) is None
    await store.close()


async def test_replaced_entries_of_an_older_log_are_not_taken_back(tmp_path: Path) -> None:
    data_dir = await node(tmp_path)
    shutil.copytree(data_dir / "raft.db", data_dir / "damaged-log-1")
    store = await open_store(data_dir, "node-1")
    await store.write(Write(0, HardState(3), (Entry(25, 3, b"<replaced>"),)))
    await store.write(Write(0, entries=(Entry(26, 3),)))
    await store.close()
    (segment,) = (data_dir / "raft.db").glob("*.log")
    flip(segment, segment.read_bytes().index(b"<replaced>"))
    assert (await start(data_dir))[2] == 24


@pytest.mark.parametrize("snapshots", [(), (20,)])
@pytest.mark.parametrize("starts_first", [False, True])
async def test_entries_outlive_the_state_files(
    tmp_path: Path, snapshots: tuple[int, ...], starts_first: bool
) -> None:
    data_dir = await node(tmp_path, *snapshots)
    for name in stable_store.NAMES:
        flip(data_dir / "raft.db" / name)
    if starts_first:
        hard_state, _, last_index = await start(data_dir)
        assert (hard_state.repair.has_amnesia, hard_state.term, last_index) == (True, 2, LAST)
    done = await act.recover(config_of(tmp_path, "node-1"), ALONE, plan_only=False)
    assert done.ticket.last_index == LAST
    assert (await start(data_dir))[2] == LAST + 1


@pytest.mark.parametrize("what", ["state files", "entry"])
@pytest.mark.parametrize("call", ["write", "fsync", "rename", "link"])
async def test_a_repair_that_fails_at_any_step_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, what: str, call: str
) -> None:
    """Each start fails one step later than the previous one, on the files that it left."""
    data_dir = await node(tmp_path, 20)
    (segment,) = (data_dir / "raft.db").glob("*.log")
    offset = segment.read_bytes().index(b"<entry 25>")
    if what == "entry":
        flip(segment, offset)
    else:
        for name in stable_store.NAMES:
            flip(data_dir / "raft.db" / name)
    real, left = getattr(os, call), 0

    def failing(*arguments, **options):
        nonlocal left
        left -= 1
        if left == 0:
            raise OSError(errno.ENOSPC, "no")
        return real(*arguments, **options)

    with monkeypatch.context() as patched:
        patched.setattr(os, call, failing)
        for step in itertools.count(1):
            left = step
            with suppress(DiskFailed):
                await start(data_dir)
                break
    assert step > 1
    assert [path.name for path in data_dir.glob("*-log-*")] == ["damaged-log-1"]
    if what == "entry":
        flip(data_dir / "damaged-log-1" / segment.name, offset)
    assert (await start(data_dir))[1:] == (20, LAST)


@pytest.mark.parametrize("is_back_in_place", [False, True])
async def test_a_snapshot_that_recover_left_out_never_replaces_the_new_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_back_in_place: bool
) -> None:
    data_dir = await node(tmp_path, 10, 20)
    snapshots, read = data_dir / "snapshots", snapshot_files.read_metadata

    def fail_newest(file, where):
        if where.endswith("2-20"):
            raise OSError(errno.EIO, "no")
        return read(file, where)

    with monkeypatch.context() as patched:
        patched.setattr(snapshot_files, "read_metadata", fail_newest)
        await act.recover(config_of(tmp_path, "node-1"), ALONE, plan_only=False)
    assert set(os.listdir(snapshots)) == {"2-10", "discarded-2-20"}
    if is_back_in_place:
        (snapshots / "discarded-2-20").rename(snapshots / "2-20")
    assert (await start(data_dir))[1:] == (10, 11)


async def test_a_plan_and_an_export_change_no_file_of_a_corrupt_node(tmp_path: Path) -> None:
    data_dir, config = await node(tmp_path, 20), config_of(tmp_path, "node-1")
    for name in stable_store.NAMES:
        flip(data_dir / "raft.db" / name)
    (data_dir / "snapshots" / "2-20").rename(data_dir / "snapshots" / "damaged-2-20")

    def contents() -> dict[Path, bytes | bool]:
        return {path: path.is_file() and path.read_bytes() for path in data_dir.rglob("*")}

    before = contents()
    assert (await act.export(config)).last_index == LAST
    assert (await act.recover(config, ALONE, plan_only=True)).plan.winner.last_index == LAST
    assert contents() == before


@pytest.mark.parametrize("has_links", [True, False])
async def test_the_logs_that_are_set_aside_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool
) -> None:
    if not has_links:
        monkeypatch.setattr(os, "link", raising(OSError(errno.EPERM, "no")))
    data_dir = await node(tmp_path)
    store = await open_store(data_dir, "node-1")
    for term in range(3, 8):
        await store.write(Write(0, HardState(term), snapshot=EMPTY_BASE))
        await store.write(Write(0, entries=(Entry(1, term, MEMBERS),)))
    await store.close()
    kept = sorted(data_dir.glob("*-log-*"))
    assert [path.name for path in kept] == [f"discarded-log-{number}" for number in (3, 4, 5)]
    assert [stable_store.read(path).hard_state.term for path in kept] == [4, 5, 6]


async def test_recover_uses_a_discarded_snapshot_as_a_last_resort(tmp_path: Path) -> None:
    data_dir, config = await node(tmp_path, 20), config_of(tmp_path, "node-1")
    store = await open_store(data_dir, "node-1")
    await store.snapshots.discard(store.snapshots.available[0])
    await store.close()
    assert (await act.recover(config, ALONE, plan_only=True)).plan.winner.last_index == LAST
    assert (await start(data_dir))[1] == 0, "neither a plan nor a start uses it"
    await act.recover(config, ALONE, plan_only=False)
    assert (await start(data_dir))[1:] == (20, LAST + 1)


async def test_recover_goes_on_from_an_older_snapshot_and_keeps_the_log(tmp_path: Path) -> None:
    data_dir = await node(tmp_path, 10, 20)
    flip(data_dir / "snapshots" / "2-20" / "data")
    done = await act.recover(config_of(tmp_path, "node-1"), ALONE, plan_only=False)
    assert "no valid snapshot has entries 11 to 20" in done.plan.winner.missing
    hard_state, *indexes = await start(data_dir)
    assert (hard_state.repair, indexes) == (None, [10, 11])
    assert "discarded-log-1" in names(data_dir)


async def test_recover_gives_up_no_log_that_a_survivor_can_repair(tmp_path: Path) -> None:
    flip(await node(tmp_path, 20) / "snapshots" / "2-20" / "data")
    await node(tmp_path, name="node-2", last=22)
    summary = tmp_path / "node-1.json"
    summary.write_text(to_json(await act.export(config_of(tmp_path, "node-1"))))
    assert from_json(summary.read_text(), "it").needs_index == 20
    request = act.RecoveryRequest(summaries=(summary,))
    with pytest.raises(RecoveryRefused, match="node-2 can supply one"):
        await act.recover(config_of(tmp_path, "node-2"), request, plan_only=True)
    with pytest.raises(DataDamaged, match="node-1 has no usable data"):
        await act.recover(config_of(tmp_path, "node-1"), ALONE, plan_only=True)
    alone = act.RecoveryRequest(lost=("node-1",))
    done = await act.recover(config_of(tmp_path, "node-2"), alone, plan_only=False)
    with pytest.raises(RecoveryRefused, match="newer than the winner's"):
        await act.follow(config_of(tmp_path, "node-1"), done.ticket)


async def test_a_log_that_no_survivor_can_repair_follows_the_winner(tmp_path: Path) -> None:
    data_dir = await node(tmp_path, 20)
    flip(data_dir / "snapshots" / "2-20" / "data")
    await node(tmp_path, name="node-2", last=15)
    request = act.RecoveryRequest(data_dirs=(data_dir,))
    done = await act.recover(config_of(tmp_path, "node-2"), request, plan_only=False)
    assert done.plan.configuration.voters == {"node-2"}
    await act.follow(config_of(tmp_path, "node-1"), done.ticket)
    hard_state, *indexes = await start(data_dir)
    assert (hard_state.repair.has_amnesia, indexes) == (True, [0, 0])
    assert {"discarded-log-1", "discarded-2-20"} <= names(data_dir)
