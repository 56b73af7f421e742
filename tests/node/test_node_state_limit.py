"""How a cluster chooses its state limit, and how its nodes report it."""

import weakref

import pytest
import trio
from attrs import evolve

from nefia.base.errors import Overloaded
from nefia.node.monitors.state_limit import derived_limit
from nefia.node.settings import SnapshotSettings
from nefia.state.cluster.events import shown
from nefia.state.codec import FEATURES
from tests.node.cluster import SETTINGS
from tests.node.old_data import at_level
from tests.waiting import eventually

pytestmark = pytest.mark.release

MIB = 2**20
PAYLOAD = "x" * 100_000


def having(nodes, memory_mib=512, limit_mib=None, **settings):
    """Set the memory and the configured limit of the nodes that start from now on."""
    nodes.settings = evolve(
        SETTINGS,
        memory=lambda: memory_mib * MIB,
        state_limit=limit_mib and limit_mib * MIB,
        **settings,
    )


async def limits(nodes):
    """Return all nodes' limits in MiB, after giving them time to change."""
    await trio.sleep(8)
    found = {process.machine.budget.limit_bytes for process in nodes.up.values()}
    return {each and each // MIB for each in found}


def warning(nodes, name):
    return nodes.up[name].node.status().warning


def reload(nodes, name, limit_mib):
    nodes.up[name].node.limiter.configure(limit_mib and limit_mib * MIB)


def history(nodes, kind):
    events = nodes.up["n1"].machine.history_after(0)
    return [(event.node_id, shown(event).detail) for event in events if event.kind == kind]


async def add(nodes, name):
    await nodes.start(name)
    await nodes.ask("n1", "add_peer", id=name, addr=f"{name}:9700")


async def fill(nodes):
    with pytest.raises(Overloaded, match="state_limit"):  # noqa: PT012
        for _ in range(100):
            await nodes.push("n1", PAYLOAD)


@pytest.mark.parametrize(
    ("memory_mib", "limit_mib"), [(100, 16), (256, 32), (512, 96), (4096, 992), (65536, 4096)]
)
def test_the_limit_derived_from_the_memory(memory_mib, limit_mib):
    assert derived_limit(memory_mib * MIB) == limit_mib * MIB


@pytest.mark.parametrize(("configured", "expected"), [(None, 96), (64, 64)])
async def test_a_new_cluster_has_a_limit(nodes, configured, expected):
    having(nodes, limit_mib=configured)
    await nodes.form("n1", "n2", "n3")
    assert await limits(nodes) == {expected}
    assert [warning(nodes, name) for name in nodes.up] == ["", "", ""]


@pytest.mark.slow
async def test_an_upgraded_cluster_has_none_until_it_is_set(nodes):
    having(nodes)
    with at_level(nodes, 2):
        await nodes.form("n1", "n2", "n3")
        for name in ("n3", "n2", "n1"):
            nodes.crash(name)
    for name in ("n3", "n2", "n1"):
        await nodes.restart(name)
    leader = await nodes.new_leader()
    assert await limits(nodes) == {None}
    assert nodes.up[leader].node.replica.feature_level == FEATURES
    reload(nodes, leader, 64)
    assert await limits(nodes) == {64}


@pytest.mark.parametrize("configured", [None, 32])
async def test_a_small_member_lowers_nothing_even_when_it_leads(nodes, configured):
    having(nodes, 4096)
    await nodes.form("n1", "n2")
    having(nodes, 256, configured)
    await add(nodes, "n3")
    await trio.sleep(3)
    await nodes.ask("n1", "transfer_leader", to="n3")
    assert await limits(nodes) == {992}
    lack = "it has 256MiB of memory, and the state_limit of 992MiB needs 2.1GiB"
    assert all(f"n3 is too small: {lack}" in warning(nodes, name) for name in nodes.up)
    assert history(nodes, "memory_low") == [("n3", lack)]


async def test_a_reload_of_the_leader_sets_any_limit(nodes):
    having(nodes)
    await nodes.form("n1", "n2", "n3")
    for limit_mib, expected in ((128, 128), (32, 32), (None, 32)):
        reload(nodes, "n1", limit_mib)
        assert await limits(nodes) == {expected}
    assert history(nodes, "state_limit") == [("n1", "set to 128MiB"), ("n1", "set to 32MiB")]


@pytest.mark.slow
async def test_restarts_lower_the_limit_once_all_voters_ask_for_it(nodes):
    having(nodes)
    await nodes.form("n1", "n2", "n3")
    assert await limits(nodes) == {96}
    having(nodes, limit_mib=32)
    for name, expected in (("n1", 96), ("n2", 96), ("n3", 32)):
        await nodes.restart(name)
        assert await limits(nodes) == {expected}
        assert ("but 96MiB is in force" in warning(nodes, name)) == (expected == 96)


async def test_every_node_warns_from_80_percent(nodes):
    having(nodes, limit_mib=4)
    await nodes.form("n1", "n2", "n3")
    seen = set()
    for _ in range(24):
        await nodes.push("n1", PAYLOAD)
        await trio.sleep(1)
        size = (await nodes.ask("n2", "status"))["state_size"]
        is_high = size["used_bytes"] >= 0.8 * size["limit_bytes"]
        assert ("% of its state_limit of 4MiB (tasks " in warning(nodes, "n2")) == is_high
        seen.add(is_high)
    assert seen == {False, True}
    assert len(history(nodes, "state_full")) == 1


async def test_a_state_without_a_limit_warns_before_it_fills_the_memory(nodes):
    having(nodes, 160)
    with at_level(nodes, 2):
        await nodes.form("n1")
        nodes.crash("n1")
    await nodes.restart("n1")
    await nodes.new_leader()
    for count in range(95):
        assert bool(warning(nodes, "n1")) == (count >= 88)
        await nodes.push("n1", PAYLOAD)
    assert "has no limit, and this node has 160MiB of memory" in warning(nodes, "n1")


async def test_refused_pushes_cost_no_entries(nodes):
    having(nodes, limit_mib=1)
    await nodes.form("n1", "n2", "n3")
    await nodes.push("n1", PAYLOAD, request_id="once")
    await fill(nodes)
    last_index = nodes.up["n1"].raft.log.last_index
    await fill(nodes)
    assert nodes.up["n1"].raft.log.last_index == last_index
    task = (await nodes.push("n1", PAYLOAD, request_id="once"))["task"]
    assert (task["id"], task["payload"]) == ("1", PAYLOAD)
    await nodes.ask("n1", "queue_remove", ids=["1"])
    await nodes.push("n1", PAYLOAD)


async def test_the_log_keeps_little_in_memory_under_a_small_limit(nodes):
    having(nodes, limit_mib=16)
    await nodes.form("n1", "n2", "n3")
    for _ in range(50):
        await nodes.push("n1", PAYLOAD)
    log = nodes.up["n2"].raft.log
    assert log.last_index - log.first_in_memory < 25


async def test_a_snapshot_brings_the_limit_and_frees_the_state_that_it_replaces(nodes):
    having(nodes, snapshots=SnapshotSettings(trailing_logs=1))
    await nodes.form("n1", "n2", "n3")
    former = weakref.ref(nodes.up["n3"].machine)
    tasks = weakref.ref(former()._queue)
    nodes.isolate("n3")
    reload(nodes, "n1", 200)
    await trio.sleep(5)
    for _ in range(5):
        await nodes.push("n1", 1)
    await nodes.ask("n1", "snapshot")
    nodes.heal()
    await eventually(lambda: nodes.up["n3"].machine is not former())
    assert await limits(nodes) == {200}
    assert former() is None
    assert tasks() is None


async def test_a_new_cluster_has_its_limit_with_its_first_change(nodes):
    having(nodes, limit_mib=1)
    await nodes.form("n1")
    await nodes.push("n1", 1)
    await trio.sleep(0.1)
    assert nodes.up["n1"].machine.budget.limit_bytes == MIB
