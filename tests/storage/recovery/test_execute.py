"""Recovery on real data directories: exports, probes of members, and a crash at every step."""

import os
import shutil
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from types import FrameType
from typing import Any

import pytest
import trio
from attrs import evolve

from nefia.base.errors import (
    DataDamaged,
    DataInUse,
    DiskFailed,
    InvalidArgument,
    NotInitialized,
    OtherNode,
    RecoveryRefused,
)
from nefia.config import Config
from nefia.raft.configuration import RECOVERED, Configuration, Member
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.raft.timing import epoch_of
from nefia.state.records import Counters
from nefia.storage.file_store import FileStore, open_store
from nefia.storage.recovery import execute as act
from nefia.storage.recovery.plan import Ticket, to_json
from nefia.storage.snapshot.file_store import DATA_FILE
from nefia.storage.snapshot.format import Encoder, SnapshotOrigin
from nefia.storage.startup import restore
from nefia.storage.wal.log_files import DIRECTORY, LogFiles
from tests.storage.recovery.plans import config_of

pytestmark = pytest.mark.slow

KILLED = 9
STEPS = ("storage/files.py", "storage/wal/direct_writer.py")
MAX_STEPS = 200
TERM = 7


async def survivor(directory: Path, name: str, length: int, **addresses: str) -> Config:
    """Create a stopped node of the cluster of a, b and c, with this many entries in its log."""
    data_dir = directory / name
    store = await open_store(data_dir, name)
    await store.join("cafe")
    members = [
        Member(each, addresses.get(each, f"{each}.invalid:9700"), voter=True) for each in "abc"
    ]
    entries = (
        Entry(1, 1, Configuration(members)),
        *(Entry(index, TERM, b"%d" % index) for index in range(2, length + 1)),
    )
    await store.write(Write(1, hard_state=HardState(TERM, "c"), entries=entries))
    await store.close()
    return config_of(directory, name)


def state_of(config: Config) -> tuple[str, HardState, int, Configuration]:
    """Return (lineage, hard state, last index, configuration)."""
    log = LogFiles(config.cluster.data_dir / DIRECTORY)
    stored = log.load(0)
    assert stored.corruption is None
    newest = stored.configurations[-1][1]
    return log.identity.lineage, stored.hard_state, stored.last_index, newest


async def test_recovering_writes_lineage_term_and_configuration(tmp_path: Path) -> None:
    config = await survivor(tmp_path, "a", 20)
    other = await survivor(tmp_path, "b", 19)
    request = act.RecoveryRequest(lost=("b", "c"), reason="flood")
    before = state_of(config)
    shown: list[str] = []
    planned = await act.recover(
        config,
        request,
        plan_only=True,
        show=lambda survivors: shown.extend(each.node_id for each in survivors),
    )
    assert (planned.ticket, shown) == (None, ["a"])
    assert state_of(config) == before
    done = await act.recover(config, request, plan_only=False)
    lineage, hard_state, last_index, configuration = state_of(config)
    assert done.ticket == Ticket(lineage, TERM, 20)
    assert (epoch_of(hard_state.term), hard_state.vote, last_index) == (1, None, 21)
    assert [member.id for member in configuration.members] == ["a"]
    assert configuration.note.kind == RECOVERED
    assert configuration.note.utc_ms > 0
    assert state_of(other)[0] == "", "a survivor that is named as lost is left alone"


async def corrupted(config: Config) -> None:
    """Corrupt the log so that entry 21 is lost, and 22 is behind the gap."""
    data_dir = config.cluster.data_dir
    store = await open_store(data_dir, config.cluster.node_id)
    for index, payload in ((21, b"needle"), (22, b"behind")):
        await store.write(Write(2, entries=(Entry(index, TERM, payload),)))
    await store.close()
    for segment in (data_dir / DIRECTORY).glob("*.log"):
        segment.write_bytes(segment.read_bytes().replace(b"needle", b"noodle"))


async def test_a_corrupt_log_continues_with_its_remaining_entries(tmp_path: Path) -> None:
    config = await survivor(tmp_path, "a", 20)
    await corrupted(config)
    request = act.RecoveryRequest(lost=("b", "c"))
    done = await act.recover(config, request, plan_only=False)
    assert "entry 21" in done.plan.winner.missing
    _, hard_state, last_index, configuration = state_of(config)
    assert hard_state.repair is None
    assert last_index == 21
    assert configuration.ids == {"a"}


async def test_a_corrupt_log_makes_no_majority_and_is_repaired_as_a_learner(tmp_path: Path) -> None:
    config = await survivor(tmp_path, "a", 21)
    await corrupted(await survivor(tmp_path, "b", 20))
    request = act.RecoveryRequest(lost=("c",), data_dirs=(tmp_path / "b",))
    plan = (await act.recover(config, request, plan_only=True)).plan
    assert plan.configuration.voters == {"a"}
    b = plan.configuration.get("b")
    assert b is not None
    assert b.promote


async def test_survivors_are_read_from_directories_and_summaries(tmp_path: Path) -> None:
    config = await survivor(tmp_path, "a", 20)
    other = await survivor(tmp_path, "b", 22)
    summary_file = tmp_path / "b.json"
    summary_file.write_text(to_json(await act.export(other)))
    for request in (
        act.RecoveryRequest(lost=("c",), data_dirs=(tmp_path / "b",)),
        act.RecoveryRequest(lost=("c",), summaries=(summary_file,)),
    ):
        with pytest.raises(RecoveryRefused, match="a, b are a majority"):
            await act.recover(config, request, plan_only=True)


async def test_another_survivor_follows_unless_its_log_is_newer(tmp_path: Path) -> None:
    config = await survivor(tmp_path, "b", 19)
    before = state_of(config)
    with pytest.raises(RecoveryRefused, match="newer than the winner"):
        await act.follow(config, Ticket("l1", TERM, 18))
    assert state_of(config) == before
    for _ in range(2):  # A second run changes nothing.
        await act.follow(config, Ticket("l1", TERM, 20))
        assert state_of(config) == ("l1", *before[1:])


ABSURD = 2**64 - 1


async def forge_term(config: Config, *, entry: bool) -> None:
    """Store a forged term that is the largest possible, and optionally an entry of that term."""
    store = await open_store(config.cluster.data_dir, config.cluster.node_id)
    last_index = (await store.load(0)).last_index
    entries = (Entry(last_index + 1, ABSURD, b"lie"),) if entry else ()
    await store.write(Write(1, hard_state=HardState(ABSURD), entries=entries))
    await store.close()


@pytest.mark.release
@pytest.mark.parametrize("entry", [False, True])
async def test_an_impossible_term_is_left_behind(tmp_path: Path, entry: bool) -> None:
    config, other = await survivor(tmp_path, "a", 20), await survivor(tmp_path, "b", 20)
    for each in (config, other):
        await forge_term(each, entry=entry)
    request = act.RecoveryRequest(lost=("c",), data_dirs=(other.cluster.data_dir,))
    done = await act.recover(config, request, plan_only=False)
    assert done.ticket is not None
    lineage, hard_state, last_index, _ = state_of(config)
    assert (epoch_of(hard_state.term), last_index) == (1, 21)
    if entry:
        with pytest.raises(RecoveryRefused, match="impossible terms"):
            await act.follow(other, done.ticket)
    else:
        await act.follow(other, done.ticket)
        assert state_of(other)[:2] == (lineage, HardState(TERM))


async def with_snapshot(config: Config, index: int, term: int) -> None:
    """Add a snapshot ahead of the log, as after a crash between the two steps of an install."""
    store = await open_store(config.cluster.data_dir, config.cluster.node_id)
    configuration = (await store.load(0)).configurations[0][1]
    place = SnapshotMeta(index, term, configuration, 1)
    encoder = Encoder([("counters", Counters(index, 1_000, 0, 0, 0, 0))])
    writer = await store.snapshots.create(SnapshotOrigin(place, "cafe", 1_000, "1.0"))
    while chunk := encoder.next_chunk():
        await writer.add(chunk)
    await writer.finish(encoder.kinds)
    await store.close()


async def test_a_snapshot_that_the_log_does_not_reach_counts(tmp_path: Path) -> None:
    """Else the next start would restart the log behind it, without the new configuration."""
    config = await survivor(tmp_path, "a", 20)
    await with_snapshot(config, 500, TERM + 1)
    before = state_of(config)
    request = act.RecoveryRequest(lost=("b", "c"))
    planned = (await act.recover(config, request, plan_only=True)).plan
    assert planned.winner.position == (TERM + 1, 500)
    assert state_of(config) == before
    await act.recover(config, request, plan_only=False)
    store = await open_store(config.cluster.data_dir, "a")
    hard_state, log, machine = await restore(store, Random(1))
    await store.close()
    assert (log.base_index, log.last_index, machine.applied_index) == (500, 501, 500)
    assert log.configuration.voters == {"a"}
    assert epoch_of(hard_state.term) == 1


async def test_a_log_without_its_snapshot_cannot_win(tmp_path: Path) -> None:
    config = await survivor(tmp_path, "a", 20)
    await with_snapshot(config, 500, TERM + 1)
    store = await open_store(config.cluster.data_dir, "a")
    await restore(store, Random(1))
    await store.close()
    (snapshot,) = (config.cluster.data_dir / "snapshots").iterdir()
    data = snapshot / DATA_FILE
    data.write_bytes(data.read_bytes()[:-1] + b"?")
    with pytest.raises(DataDamaged, match="no valid snapshot"):
        await act.recover(config, act.RecoveryRequest(lost=("b", "c")), plan_only=True)


@contextmanager
def listening() -> Iterator[str]:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


async def test_a_member_that_answers_forbids_it(tmp_path: Path) -> None:
    """That includes one that accepts but never replies, like a stopped process."""
    with listening() as address:
        config = await survivor(tmp_path, "a", 20, c=address)
        before = state_of(config)
        request = act.RecoveryRequest(lost=("b", "c"))
        planned = await act.recover(config, request, plan_only=True)
        assert [member.id for member in planned.answering] == ["c"]
        with pytest.raises(RecoveryRefused, match=f"c is not off: something answers at {address}"):
            await act.recover(config, request, plan_only=False)
        assert state_of(config) == before
    await act.recover(config, request, plan_only=False)


async def test_a_member_answers_at_its_last_address_while_no_name_resolves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dial = act.TcpNetwork.dial

    async def without_names(network, address):
        if not address.startswith("127."):
            raise OSError("Temporary failure in name resolution")
        return await dial(network, address)

    monkeypatch.setattr(act.TcpNetwork, "dial", without_names)
    with listening() as address:
        ip, _, port = address.partition(":")
        config = await survivor(tmp_path, "a", 20, c=f"c.example:{port}")
        request = act.RecoveryRequest(lost=("b", "c"))
        assert not (await act.recover(config, request, plan_only=True)).answering
        with pytest.raises(RecoveryRefused, match="c is not off"):
            await act.recover(config, request, plan_only=False, last_ips={"c.example": [ip]})


async def test_a_directory_without_a_cluster_in_use_or_of_another_node_is_refused(
    tmp_path: Path,
) -> None:
    with pytest.raises(NotInitialized):
        await act.export(config_of(tmp_path, "a"))
    assert not (tmp_path / "a").exists()
    config = await survivor(tmp_path, "a", 3)
    store = await open_store(tmp_path / "a", "a")
    with pytest.raises(DataInUse):
        await act.recover(config, act.RecoveryRequest(lost=("b", "c")), plan_only=True)
    await store.close()
    stranger = evolve(config, cluster=evolve(config.cluster, node_id="b"))
    with pytest.raises(OtherNode):
        await act.export(stranger)
    fresh = await open_store(tmp_path / "d", "d")
    await fresh.close()
    with pytest.raises(NotInitialized):
        await act.export(config_of(tmp_path, "d"))
    request = act.RecoveryRequest(lost=("b", "c"), summaries=(tmp_path / "missing.json",))
    with pytest.raises(InvalidArgument):
        await act.recover(config, request, plan_only=True)


def die_at(step: int) -> None:
    """Simulate `kill -9` at that file operation, counted from 1."""
    left = step

    def count(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal left
        if frame.f_code.co_filename.endswith(STEPS):
            left -= 1
            if left == 0:
                os._exit(KILLED)

    sys.settrace(count)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_crash_at_any_step_leaves_the_old_or_the_new(tmp_path: Path) -> None:
    """All steps before `LogFiles.recover` only read, and none follows it."""
    config = trio.run(survivor, tmp_path, "a", 3)
    before = state_of(config)
    request = act.RecoveryRequest(lost=("b", "c"))
    plan = trio.run(partial(act.recover, config, request, plan_only=True)).plan
    sound = tmp_path / "sound"
    shutil.copytree(config.cluster.data_dir, sound)
    outcomes = set()
    for step in range(1, MAX_STEPS):
        shutil.rmtree(config.cluster.data_dir)
        shutil.copytree(sound, config.cluster.data_dir)
        child = os.fork()
        if child == 0:
            log = LogFiles(config.cluster.data_dir / DIRECTORY)
            log.begin()
            die_at(step)
            log.recover("l1", plan.write)
            sys.settrace(None)
            os._exit(0)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        after = state_of(config)
        assert after in (before, ("l1", plan.write.hard_state, 4, plan.configuration))
        outcomes.add(after == before)
        if status == 0:
            assert after != before
            break
        assert status == KILLED
    else:
        pytest.fail("it never came to its end")
    assert outcomes == {True, False}


async def test_a_recovery_that_fails_leaves_a_node_that_is_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node has forgotten its votes, and the old cluster may come back."""
    config = await survivor(tmp_path, "a", 20)
    await with_snapshot(config, 500, TERM + 1)
    shutil.rmtree(config.cluster.data_dir / DIRECTORY)

    async def fail(*_: object) -> None:
        raise DiskFailed("planted", full=True)

    monkeypatch.setattr(FileStore, "recover", fail)
    with pytest.raises(DiskFailed):
        await act.recover(config, act.RecoveryRequest(lost=("b", "c")), plan_only=False)
    stored = LogFiles(config.cluster.data_dir / DIRECTORY).load(0)
    repair_state = stored.hard_state.repair
    assert repair_state is not None
    assert repair_state.has_amnesia


async def test_a_snapshot_is_enough_where_the_log_is_gone(tmp_path: Path) -> None:
    config = await survivor(tmp_path, "a", 20)
    await with_snapshot(config, 500, TERM + 1)
    shutil.rmtree(config.cluster.data_dir / DIRECTORY)
    request = act.RecoveryRequest(lost=("b", "c"))
    plan = (await act.recover(config, request, plan_only=False)).plan
    assert plan.winner.position == (TERM + 1, 500)
    assert plan.winner.missing
    assert state_of(config)[2] == 501
