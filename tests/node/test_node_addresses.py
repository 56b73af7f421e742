"""Members at new addresses, a second machine with a member's identity, and a removed, dead node."""

from random import Random

import pytest
import trio
from attrs import evolve

from nefia.config import PeerConfig
from nefia.diagnosis.why import degradations, explain
from nefia.net.clones import WARNING_SECONDS
from nefia.node.node import Node, open_node
from tests.node.cluster import SETTINGS, Cluster, PausableClock
from tests.storage.memory_store import Disk, open_memory

pytestmark = pytest.mark.release

NAMES = ("n1", "n2", "n3")


def recorded(cluster: Cluster) -> dict[str, str]:
    members = cluster.up[cluster.leader].raft.log.configuration.members
    return {member.id: member.address for member in members}


async def restart_at(cluster: Cluster, name: str, address: str, peers: dict[str, str]) -> None:
    if name in cluster.up:
        cluster.crash(name)
    listed = tuple(PeerConfig(id=peer, address=at) for peer, at in peers.items())
    cluster.settings = evolve(cluster.settings, peers=listed)
    await cluster.start(name, address=address)


@pytest.mark.parametrize("lists_itself", [True, False])
async def test_all_nodes_get_new_addresses(cluster: Cluster, lists_itself: bool) -> None:
    new = {name: f"{name}:9800" for name in NAMES}
    for name in NAMES:
        cluster.crash(name)
    for name in NAMES:
        peers = {peer: at for peer, at in new.items() if lists_itself or peer != name}
        await restart_at(cluster, name, new[name], peers)
    leader = await cluster.new_leader(seconds=10)
    term = cluster.up[leader].raft.term
    await cluster.until(lambda: recorded(cluster) == new and cluster.is_calm(), 10)
    assert cluster.up[leader].raft.term == term

    for name in NAMES:
        await restart_at(cluster, name, new[name], {})
    await cluster.push(await cluster.new_leader(seconds=10), "without peers")


async def test_an_only_member_records_its_new_address(nodes: Cluster) -> None:
    await nodes.form("n1")
    await restart_at(nodes, "n1", "n1:9800", {"n1": "n1:9800"})
    await nodes.until(lambda: nodes.leader and recorded(nodes) == {"n1": "n1:9800"}, 10)


async def test_add_peer_brings_back_a_node_that_moved_without_its_log(cluster: Cluster) -> None:
    """It knows no member, so it cannot call the leader from its new address."""
    await cluster.push("n1", "before the move")
    cluster.crash("n3")
    cluster.disks["n3"].spoil(1, cluster.disks["n3"].last_index)
    await restart_at(cluster, "n3", "n3:9800", {})
    await trio.sleep(10)
    assert not cluster.up["n3"].raft.log.configuration.members

    await cluster.ask("n1", "add_peer", id="n3", addr="n3:9800")
    await cluster.until(lambda: cluster.is_calm() and len(cluster.digests()) == 1, 10)
    assert recorded(cluster)["n3"] == "n3:9800"
    cluster.crash("n1")
    await cluster.push(await cluster.new_leader("n1"), "with the vote of n3")


async def test_a_recorded_address_that_works_is_kept(cluster: Cluster) -> None:
    """n3 listens at both addresses, and n1 happens to reach it at the listed one first."""
    await restart_at(cluster, "n1", "n1:9700", {"n3": "n3:9800"})
    if await cluster.new_leader() != "n1":
        await cluster.until(cluster.is_calm)
        await cluster.ask(cluster.leader, "transfer_leader", to="n1")
    cluster.crash("n3")
    await trio.sleep(1)
    await restart_at(cluster, "n3", "n3:9800", {})
    await cluster.until(lambda: cluster.net.between("n1", "n3"))
    cluster.net.listeners["n3:9700"] = cluster.net.listeners["n3:9800"]
    await trio.sleep(10)
    assert (cluster.leader, recorded(cluster)["n3"]) == ("n1", "n3:9700")


async def test_a_stale_entry_in_peers_delays_no_failover(cluster: Cluster) -> None:
    for name in ("n2", "n3"):
        await restart_at(cluster, name, f"{name}:9700", {"n1": "silent:9700"})
        await cluster.until(cluster.is_calm)
    cluster.cut("n2", "silent")
    cluster.cut("n3", "silent")
    await trio.sleep(1)
    cluster.crash("n1")
    await cluster.new_leader("n1", seconds=0.3)


async def test_an_outage_is_logged_once_for_each_address(cluster: Cluster) -> None:
    events: list[str] = []
    cluster.crash("n3")
    await restart_at(cluster, "n2", "n2:9700", {"n3": "n3:9800"})
    node = cluster.up["n2"].node
    node.report = lambda level, event, **details: events.append(event)
    await trio.sleep(20)
    assert events.count("peer_unreachable") == 2
    [told] = [each for each in explain(node.status()) if each.startswith("n3")]
    assert "nothing listens there; n3:9800: nothing listens there" in told


async def test_a_removed_dead_node_is_not_dialled(cluster: Cluster) -> None:
    cluster.crash("n3")
    await trio.sleep(2)
    await cluster.ask("n1", "remove_peer", id="n3")
    await trio.sleep(2)
    cluster.net.dials.clear()
    await trio.sleep(10)
    assert "n3:9700" not in {address for _, address in cluster.net.dials}


@pytest.fixture(autouse=True)
def _name_machines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give streams in memory a remote address, as TCP has."""
    monkeypatch.setattr("nefia.net.acceptor.remote_name", lambda s: f"{s.incoming.source}:40000")


async def start_clone(cluster: Cluster, name: str, advertised: str) -> Node:
    """Run a copy of the node's disk on the machine `clone`."""
    original, disk = cluster.disks[name], Disk()
    disk.identity, disk.hard_state = original.identity, original.hard_state
    disk.entries = [*original.entries]
    clock, network = PausableClock(), cluster.net.of("clone")
    node = await open_node(
        settings=evolve(SETTINGS, address=advertised),
        store=await open_memory(disk, name, clock, "unused"),
        clock=clock,
        network=network,
        random=Random(2),
        answer=None,
    )
    cluster.nursery.start_soon(node.run, await network.listen("clone:9700"))
    return node


@pytest.mark.parametrize(("name", "own_address"), [("n1", True), ("n2", False)])
async def test_a_clone_is_refused_and_named(cluster: Cluster, name: str, own_address: bool) -> None:
    before = cluster.up["n1"].raft.term, recorded(cluster)
    lanes = cluster.net.between(name, "n3")
    clone = await start_clone(cluster, name, "clone:9700" if own_address else f"{name}:9700")
    await trio.sleep(4)
    assert (cluster.up["n1"].raft.term, recorded(cluster)) == before
    assert not any(lane.closed for lane in lanes)
    named = f"a second machine, at clone, runs as {name}, whose recorded address is {name}:9700"
    assert named in " ".join(degradations(cluster.up["n3"].node.status()))
    assert named in " ".join(explain(clone.status()))

    cluster.cut("clone", "n3")
    await trio.sleep(WARNING_SECONDS + 1)
    assert not degradations(cluster.up["n3"].node.status())


async def test_a_known_clone_does_not_replace_a_member_that_is_down(cluster: Cluster) -> None:
    clone = await start_clone(cluster, "n2", "clone:9700")
    await trio.sleep(2)
    cluster.crash("n2")
    await trio.sleep(10)
    assert clone.status().leader_id is None


async def test_the_recorded_address_wins_over_a_clone_that_came_first(cluster: Cluster) -> None:
    cluster.crash("n2")
    clone = await start_clone(cluster, "n2", "clone:9700")
    await cluster.until(lambda: clone.replica.raft.leader_id == "n1")
    await cluster.start("n2")
    await trio.sleep(5)
    await cluster.push("n1", "for the original")
    await cluster.until(cluster.is_calm, 1)
    assert clone.status().leader_id is None
    assert recorded(cluster)["n2"] == "n2:9700"


async def test_a_quick_reboot_is_not_taken_for_a_clone(cluster: Cluster) -> None:
    """The connections of the earlier process still look open when the new one dials."""
    for source, target, near, _ in cluster.net.streams:
        if "n2" in (source, target):
            for pipe in (near.incoming, near.outgoing):
                pipe.source, pipe.target = "silent", "silent"
    cluster.cut("silent", "silent")
    await cluster.restart("n2")
    await cluster.until(lambda: cluster.net.between("n2", "n1"), 0.1)
    await cluster.until(cluster.is_calm, 5)
    assert not any(each.node.status().warning for each in cluster.up.values())
