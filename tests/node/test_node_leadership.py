"""The leadership scope: it ends with the lease, and no two nodes are in it at once."""

from random import Random

import pytest
import trio
from attrs import evolve

from nefia.base.errors import CannotServe, NefiaError
from tests.node.cluster import Cluster, Leadership, overlapping
from tests.node.random_faults import faults
from tests.node.simulated import run_seed

pytestmark = pytest.mark.slow

LEASE_SECONDS = 0.5


def last_leadership(cluster: Cluster, name: str) -> Leadership:
    return next(one for one in reversed(cluster.leaderships) if one.node_id == name)


async def test_it_ends_with_the_lease(cluster: Cluster) -> None:
    """The lease counts from the last answered heartbeat, sent at most 100 ms before the
    partition.
    """
    cut_at = trio.current_time()
    cluster.isolate("n1")
    await trio.sleep(0.3)
    assert cluster.up["n1"].raft.lease_end <= cut_at + LEASE_SECONDS
    await trio.sleep(0.3)
    assert cluster.up["n1"].raft.leader is None, "without a quorum it steps down"
    await cluster.new_leader("n1")
    ((begin, end),) = last_leadership(cluster, "n1").periods
    assert begin < cut_at
    assert LEASE_SECONDS - 0.15 <= end - cut_at <= LEASE_SECONDS


async def test_it_ends_before_leadership_is_transferred(cluster: Cluster) -> None:
    cluster.pause_at_timeout_now("n2")
    with trio.move_on_after(0.1):  # n2 wins later or never, and n1 does not wait for that.
        await cluster.ask("n1", "transfer_leader", to="n2")
    assert "n2" in cluster.paused
    leader = cluster.up["n1"].raft.leader
    assert leader is not None, "it still waits for n2"
    assert leader.transfer_sent
    assert last_leadership(cluster, "n1").periods[-1][1] <= trio.current_time() - 0.09


@pytest.mark.release
async def test_a_transfer_that_outlasts_its_request_is_not_called_aborted(cluster: Cluster) -> None:
    raft = cluster.up["n1"].raft
    raft.options = evolve(raft.options, election_timeout=15.0)

    async def leave_n2_behind(reason: str) -> bool:
        cluster.disks["n2"].stall()
        await cluster.push("n1", "late")
        return False

    cluster.up["n1"].node.services.stand_down = leave_n2_behind
    with pytest.raises(NefiaError) as failed:
        await cluster.ask("n1", "transfer_leader", to="n2")
    cluster.disks["n2"].release()
    await cluster.until(lambda: cluster.leader == "n2", 1)
    assert failed.value.changed == "unknown"


@pytest.mark.release
async def test_it_lasts_through_changes_of_the_members(cluster: Cluster) -> None:
    before = len(cluster.leaderships)
    await cluster.ask("n1", "remove_peer", id="n3")
    await cluster.ask("n1", "remove_peer", id="n2")
    await trio.sleep(10)
    assert len(cluster.leaderships) == before
    assert last_leadership(cluster, "n1").periods[-1][1] > trio.current_time()


@pytest.mark.release
async def test_a_frozen_leader_does_not_act_when_it_wakes(cluster: Cluster) -> None:
    cluster.pause("n1")
    await cluster.new_leader("n1")
    woken_at = trio.current_time()
    cluster.resume("n1")
    await trio.sleep(1)
    assert last_leadership(cluster, "n1").periods[-1] == [woken_at, woken_at]
    assert overlapping(cluster.leaderships) == []


async def _fault_mix(seed: int) -> None:
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, seed=seed)
        await cluster.form("n1", "n2", "n3")
        await faults(cluster, Random(seed), 30)
        assert overlapping(cluster.leaderships) == []
        assert len({one.term for one in cluster.leaderships}) > 2, "the mix has moved nothing"
        nursery.cancel_scope.cancel()


@pytest.mark.release
@pytest.mark.parametrize("seed", range(5))
def test_leadership_scopes_never_overlap(seed: int) -> None:
    run_seed(_fault_mix, seed)


# A node with `may_lead: false`.


async def form_with_witness(nodes: Cluster) -> None:
    nodes.witnesses = {"n3"}
    await nodes.form("n1", "n2", "n3")


@pytest.mark.release
async def test_a_witness_leaves_the_lead_to_others(nodes: Cluster) -> None:
    await form_with_witness(nodes)
    for leader, other in 3 * [("n1", "n2"), ("n2", "n1")]:
        nodes.crash(leader)
        assert await nodes.new_leader(leader) == other
        await nodes.restart(leader)
        await nodes.until(nodes.is_calm)


@pytest.mark.release
async def test_a_witness_also_defers_when_the_leader_falls_silent(nodes: Cluster) -> None:
    await form_with_witness(nodes)
    nodes.isolate("n1")
    assert await nodes.new_leader("n1") == "n2"
    nodes.heal()
    await nodes.until(nodes.is_calm)


@pytest.mark.release
async def test_a_witness_leads_when_nobody_else_can_and_then_transfers_leadership(
    nodes: Cluster,
) -> None:
    await form_with_witness(nodes)
    nodes.crash("n2")
    await nodes.push("n1", 1)
    with pytest.raises(CannotServe, match="it is a witness"):
        await nodes.ask("n1", "transfer_leader", to="n3")
    nodes.cut("n1", "n2")
    await nodes.restart("n2")
    nodes.crash("n1")  # n2 lacks entries that n3 has, so only n3 can win.
    assert await nodes.new_leader("n1") in ("n2", "n3")
    await nodes.until(lambda: nodes.leader == "n2")
    await trio.sleep(3)
    assert nodes.leader == "n2"
