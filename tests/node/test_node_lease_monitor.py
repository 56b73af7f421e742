"""Status says when a machine does not keep up with the fast profile (docs/operate/timeouts.md)."""

import pytest
import trio
from attrs import evolve

from nefia.base.errors import NoLeader
from nefia.diagnosis.why import degradations, explain
from nefia.node.monitors.lease_monitor import (
    ONE_PAUSE_SECONDS,
    WARN_AFTER,
    WINDOW_SECONDS,
    LeaseMonitor,
)
from nefia.raft.timing import Options
from tests.node.cluster import SETTINGS, Cluster

pytestmark = pytest.mark.slow

FAST = Options(heartbeat_timeout=0.35, election_timeout=0.35, leader_lease=0.15)


@pytest.mark.parametrize(("pause_seconds", "warns"), [(0.03, False), (0.11, True)])
async def test_a_leader_that_pauses_for_most_of_its_lease_says_so(
    nursery: trio.Nursery, pause_seconds: float, warns: bool
) -> None:
    cluster = Cluster(nursery, settings=evolve(SETTINGS, options=FAST))
    await cluster.form("n1", "n2", "n3")
    leader = cluster.up["n1"].node
    for _ in range(WARN_AFTER):
        assert not leader.status().warning
        cluster.pause("n1")
        await trio.sleep(pause_seconds)
        cluster.resume("n1")
        await trio.sleep(ONE_PAUSE_SECONDS)
    assert leader.leads
    assert ("leader_lease (150ms) is too short" in leader.status().warning) == warns


def test_one_pause_counts_once_and_old_ones_not_at_all() -> None:
    calls = LeaseMonitor(FAST.leader_lease)
    for now in (0.0, 0.01, 0.02, 10.0):
        calls.lease_replaced(now, now)
    assert not calls.warning(10.0)
    calls.lease_replaced(20.0, 19.0)
    assert calls.warning(20.0)
    assert not calls.warning(WINDOW_SECONDS + 1)


@pytest.mark.release
async def test_a_lease_that_came_back_is_a_notice(cluster: Cluster) -> None:
    leader, term = cluster.up["n1"].node, cluster.up["n1"].raft.term
    for times in ("once", "2 times", "3 times"):
        cluster.isolate("n1")
        await cluster.until(lambda: not leader.leads)
        assert "leads again at once if a majority answers" in " ".join(explain(leader.status()))
        cluster.heal()
        await trio.sleep(2)
        status = leader.status()
        assert (status.term, degradations(status)) == (term, [])
        assert f"came back without an election, {times} within" in status.notices[0]
    assert not leader.replica.lease_monitor.notice(trio.current_time() + WINDOW_SECONDS, 0.0)


@pytest.mark.parametrize("blocks_udp", [False, True])
async def test_the_notice_mentions_udp_unless_it_works(cluster: Cluster, blocks_udp: bool) -> None:
    leader = cluster.up["n1"].node
    cluster.net.blocks_udp = blocks_udp
    cluster.isolate("n1")
    await cluster.until(lambda: not leader.leads)
    cluster.heal()
    await trio.sleep(2)
    assert ("Raft port for UDP" in leader.status().notices[0]) == blocks_udp


async def test_a_change_during_a_lapse_is_told_of_the_lost_majority(cluster: Cluster) -> None:
    cluster.isolate("n1")
    await cluster.until(lambda: not cluster.up["n1"].node.leads)
    with pytest.raises(NoLeader, match="lost its majority a moment ago"):
        await cluster.up["n1"].node.forwarder.forward({"action": "members"})
