"""Which node leads after a fault, and how soon. Times are simulated."""

from contextlib import suppress
from itertools import pairwise

import pytest
import trio

from nefia.base.errors import NefiaError, OutcomeUnknown, PeerUnreachable
from tests.node.cluster import Cluster
from tests.waiting import TRIO_POLL_SECONDS

pytestmark = pytest.mark.slow

LEASE_SECONDS = 0.5
HEARTBEAT_TIMEOUT_SECONDS = 1.0
CRASH_SECONDS = 0.3
SILENCE_SECONDS = 1.3


async def change_after(cluster: Cluster, old: str, limit_seconds: float) -> None:
    """Check that another node acknowledges the next change within the limit."""
    with trio.move_on_after(limit_seconds) as limit:
        leader = await cluster.new_leader(old)
        await cluster.push(leader, f"after {old}")
    assert not limit.cancelled_caught, f"no other node acknowledged within {limit_seconds} s"


async def test_failover_after_a_crash_takes_300_ms(cluster: Cluster) -> None:
    for _ in range(5):
        old = cluster.leader
        assert old is not None
        cluster.crash(old)
        await change_after(cluster, old, CRASH_SECONDS)
        await cluster.restart(old)
        await cluster.until(cluster.is_calm)
        await trio.sleep(2)


async def test_failover_after_a_silent_partition_takes_1300_ms(cluster: Cluster) -> None:
    for _ in range(3):
        old = cluster.leader
        assert old is not None
        cluster.isolate(old)
        await change_after(cluster, old, SILENCE_SECONDS)
        cluster.heal()
        await cluster.until(cluster.is_calm)


@pytest.mark.release
async def test_a_frozen_leader_is_replaced_and_follows(cluster: Cluster) -> None:
    for _ in range(3):
        old = cluster.leader
        assert old is not None
        cluster.pause(old)
        await change_after(cluster, old, SILENCE_SECONDS)
        await trio.sleep(5)
        cluster.resume(old)
        await cluster.until(cluster.is_calm, 5)
        assert cluster.leader != old


async def test_a_short_freeze_costs_no_leader(cluster: Cluster) -> None:
    """The freeze outlasts the lease but not the heartbeat timeout, so n1 may lead again at once."""
    cluster.pause("n1")
    await trio.sleep(0.7)
    cluster.resume("n1")
    await cluster.new_leader(seconds=SILENCE_SECONDS)
    await cluster.until(cluster.is_calm)


async def test_a_one_way_partition_moves_nothing(cluster: Cluster) -> None:
    term = cluster.up["n1"].raft.term
    for stream in cluster.net.between("n2", "n1"):
        stream.reset()
    await trio.sleep(5)
    assert (cluster.leader, cluster.up["n1"].raft.term) == ("n1", term)


@pytest.mark.release
async def test_a_partition_between_two_followers_moves_nothing(cluster: Cluster) -> None:
    term = cluster.up["n1"].raft.term
    cluster.cut("n2", "n3")
    await trio.sleep(30)
    assert (cluster.leader, cluster.up["n1"].raft.term) == ("n1", term)


@pytest.mark.release
async def test_a_follower_that_hears_no_leader_disturbs_nobody(cluster: Cluster) -> None:
    """Pre-vote and stickiness let a fully connected majority keep its leader."""
    term = cluster.up["n1"].raft.term
    cluster.cut("n1", "n3")
    await trio.sleep(30)
    cluster.heal()
    await trio.sleep(5)
    assert (cluster.leader, cluster.up["n1"].raft.term) == ("n1", term)
    assert cluster.is_calm()


@pytest.mark.release
async def test_a_leader_whose_disk_hangs_transfers_leadership(cluster: Cluster) -> None:
    cluster.disks["n1"].stall()
    await cluster.push("n1", "two others store it, so it is committed none the less")
    await change_after(cluster, "n1", 2 * HEARTBEAT_TIMEOUT_SECONDS + 0.3)
    await trio.sleep(30)
    assert cluster.leader != "n1"
    cluster.disks["n1"].release()
    await cluster.until(cluster.is_calm)
    assert cluster.failures == {}


async def unknown_to_its_client(cluster: Cluster, name: str, request_id: str) -> None:
    with pytest.raises(OutcomeUnknown):
        await cluster.push(name, "perhaps", request_id=request_id)


@pytest.mark.parametrize("full", [True, False])
async def test_a_leader_whose_write_fails_transfers_leadership_at_once(
    nursery: trio.Nursery, cluster: Cluster, full: bool
) -> None:
    cluster.disks["n1"].fail(full=full)
    nursery.start_soon(unknown_to_its_client, cluster, "n1", "r")
    await change_after(cluster, "n1", 0.1)
    await cluster.until(lambda: "n1" in cluster.failures)
    assert cluster.failures["n1"].details["full"] is full
    cluster.disks["n1"].repair()
    await cluster.restart("n1")
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1


async def test_a_node_with_a_failed_disk_acknowledges_nothing_more(cluster: Cluster) -> None:
    cluster.crash("n3")
    cluster.disks["n2"].fail()
    with trio.move_on_after(5):
        await cluster.push("n1", "not by a majority")
        pytest.fail("n1 alone has stored it")
    assert set(cluster.failures) == {"n2"}


@pytest.mark.release
async def test_a_followers_hanging_disk_stops_nothing(cluster: Cluster) -> None:
    cluster.disks["n2"].stall()
    term = cluster.up["n1"].raft.term
    for number in range(20):
        with trio.fail_after(0.1):
            await cluster.push("n1", number)
        await trio.sleep(0.5)
    assert (cluster.leader, cluster.up["n1"].raft.term) == ("n1", term)
    cluster.disks["n2"].release()
    await cluster.until(cluster.is_calm, 5)
    assert len(cluster.digests()) == 1


async def test_the_cluster_continues_after_all_nodes_are_killed_at_once(cluster: Cluster) -> None:
    for number in range(5):
        await cluster.push("n1", number)
    await cluster.until(cluster.is_calm)
    (digest,) = cluster.digests()
    term = cluster.up["n1"].raft.term
    for name in ("n1", "n2", "n3"):
        cluster.crash(name)
    for name in ("n1", "n2", "n3"):
        await cluster.start(name)
    await cluster.new_leader(seconds=2)
    await cluster.until(cluster.is_calm)
    assert cluster.digests() != {digest}  # The new term's no-op changes the applied index.
    assert all(process.raft.term > term for process in cluster.up.values())
    leader = cluster.leader
    assert leader is not None
    tasks = (await cluster.ask(leader, "queue_list"))["tasks"]
    assert [task["payload"] for task in tasks] == list(range(5))


# Leadership transfer (dissertation 3.10).


async def test_leadership_goes_to_the_transfer_target(cluster: Cluster) -> None:
    term = cluster.up["n1"].raft.term
    given = await cluster.ask("n1", "transfer_leader", to="n3")
    assert (given["leader_id"], given["term"]) == ("n3", term + 1)
    assert list(given["phases"]) == ["record_ms", "stop_ms", "catch_up_ms", "election_ms"]
    assert 0 <= sum(given["phases"].values()) < 100
    assert await cluster.new_leader("n1") == "n3"


async def test_a_transfer_to_a_node_that_is_down_changes_nothing(cluster: Cluster) -> None:
    cluster.crash("n3")
    await cluster.push("n1", 1)
    with pytest.raises(PeerUnreachable) as refused:
        await cluster.ask("n1", "transfer_leader", to="n3")
    assert refused.value.changed is False
    await cluster.push("n1", 2)


async def test_a_transfer_to_a_frozen_node_changes_nothing(cluster: Cluster) -> None:
    """The leader must first replicate the entry that records the transfer, so it does not transfer
    to a node that has all other entries but is gone."""
    cluster.pause("n3")
    with pytest.raises(PeerUnreachable) as refused:
        await cluster.ask("n1", "transfer_leader", to="n3")
    assert refused.value.changed is False
    assert cluster.leader == "n1"


async def test_a_transfer_to_a_node_that_freezes_names_the_leader(cluster: Cluster) -> None:
    """n3 has all entries and is told to campaign, but never does."""
    cluster.pause_at_timeout_now("n3")
    with trio.fail_after(5):
        given = await cluster.ask("n1", "transfer_leader", to="n3")
    assert given["leader_id"] == await cluster.new_leader("n1") == "n2"


async def test_a_leader_that_has_to_lead_again_after_a_transfer_says_so(
    nursery: trio.Nursery, cluster: Cluster
) -> None:
    cluster.pause_at_timeout_now("n3")
    nursery.start_soon(_delay_campaign, cluster, "n2")
    with trio.fail_after(5):
        with pytest.raises(PeerUnreachable) as refused:
            await cluster.ask("n1", "transfer_leader", to="n3")
    assert "n3 did not become the leader" in refused.value.message
    assert await cluster.new_leader() == "n1"


async def _delay_campaign(cluster: Cluster, name: str) -> None:
    """Campaign later than the former leader, which steps down after a second."""
    cluster.up[name].raft.election.on_resigned = lambda message: None
    await trio.sleep(1.2)
    cluster.up[name].raft.election.due += 5


@pytest.mark.release
async def test_a_leader_that_leaves_costs_less_than_200_ms(cluster: Cluster) -> None:
    """It transfers leadership and says goodbye, so that no peer takes it for crashed."""
    acknowledged: list[float] = []
    done = False

    async def push_all_the_time() -> None:
        while not done:
            if leader := cluster.leader:
                with suppress(NefiaError):
                    await cluster.push(leader, 1)
                    acknowledged.append(trio.current_time())
            await trio.sleep(TRIO_POLL_SECONDS)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(push_all_the_time)
        await trio.sleep(1)
        term = cluster.up["n1"].raft.term
        await cluster.leave("n1")
        await trio.sleep(3)
        done = True
    assert max(b - a for a, b in pairwise(acknowledged)) < 0.2
    leader = cluster.leader
    assert leader is not None
    assert cluster.up[leader].raft.term == term + 1
    assert not any(process.raft.election.leader_lost for process in cluster.up.values())


async def test_a_follower_that_leaves_moves_nothing(cluster: Cluster) -> None:
    term = cluster.up["n1"].raft.term
    await cluster.leave("n3")
    await trio.sleep(5)
    assert (cluster.leader, cluster.up["n1"].raft.term) == ("n1", term)


# The watchdog's pulse comes from the replica's loop, and from nothing else.


async def test_a_running_node_has_a_pulse(cluster: Cluster) -> None:
    for process in cluster.up.values():
        with trio.fail_after(0.1):
            await process.node.replica.pulse()


async def test_a_node_whose_loop_is_stuck_has_no_pulse(cluster: Cluster) -> None:
    node = cluster.up["n2"].node
    cluster.crash("n2")
    with trio.move_on_after(30.0) as patience:
        await node.replica.pulse()
    assert patience.cancelled_caught


async def test_a_deposed_leader_counts_the_time_without_one_from_its_own_end(
    cluster: Cluster,
) -> None:
    await cluster.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(5)
    cluster.isolate("n2")
    await trio.sleep(2)
    assert 1000 < cluster.up["n2"].node.status().last_contact_ms < 2000
