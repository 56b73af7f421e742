"""A node whose wall clock is wrong shows in the status, and gives way if it runs a hub."""

from functools import partial

import pytest
import trio
from attrs import evolve

from nefia.net.link import REFRESH_SECONDS
from tests.node.cluster import Cluster

pytestmark = pytest.mark.release

NOW_MS = 1_800_000_000_000
NOTICED_SECONDS = 2 * REFRESH_SECONDS + 5


async def set_clocks(cluster: Cluster, *, has_hub: bool = True, **ahead_seconds: float) -> None:
    def clock_of(name: str) -> int:
        return NOW_MS + round(1000 * ahead_seconds.get(name, 0))

    def check(name, skew, welcome, **_):
        welcome = evolve(welcome, utc_ms=clock_of(welcome.node_id))
        type(skew).check(skew, welcome, utc_ms=clock_of(name), round_trip_seconds=0)

    for name, process in cluster.up.items():
        process.node.clock_judge.set_needed(is_needed=has_hub)
        skew = process.node._clock_skew
        skew.check = partial(check, name, skew)
    await trio.sleep(NOTICED_SECONDS)


def said(cluster: Cluster) -> set[tuple[str, ...]]:
    """Return the levels of each node's remarks on clocks. Equal ones count once."""
    statuses = (process.node.status() for process in cluster.up.values())
    return {tuple(r.level for r in it.remarks if r.code.startswith("clocks_")) for it in statuses}


async def test_a_hub_that_is_far_behind_gives_way(cluster: Cluster) -> None:
    await set_clocks(cluster, n1=-3600)
    assert cluster.leader in ("n2", "n3")
    assert said(cluster) == {("warning",)}
    status = cluster.up["n2"].node.status()
    assert "the clock of n1 is 1h behind that of n2" in status.warning
    assert str(cluster.up["n2"].raft.eligibility["n1"].cause) == "its clock is 1h behind"
    await set_clocks(cluster)
    assert said(cluster) == {()}
    assert cluster.up["n2"].raft.eligibility["n1"].cause is None


@pytest.mark.parametrize("ahead_seconds", [-60, 60])
async def test_a_failover_prefers_the_right_clock(cluster: Cluster, ahead_seconds: int) -> None:
    await set_clocks(cluster, n2=ahead_seconds)
    cluster.crash("n1")
    await trio.sleep(NOTICED_SECONDS)
    assert cluster.leader == "n3"


async def test_a_wrong_clock_leads_if_no_other_node_can(cluster: Cluster) -> None:
    await set_clocks(cluster, n2=-60)
    cluster.up["n3"].node.member_health.update(reason="it has no wg")
    await trio.sleep(1)
    cluster.crash("n1")
    await trio.sleep(NOTICED_SECONDS)
    assert cluster.leader == "n2"
    assert cluster.up["n2"].raft.eligibility["n2"].ability.is_eligible


@pytest.mark.parametrize(
    ("clocks", "level"),
    [
        ({"n1": 3600}, "warning"),
        ({"n1": -60, "n2": 60}, "warning"),
        ({"n1": -3}, "notice"),
        ({"n1": -3600, "has_hub": False}, "notice"),
    ],
    ids=["a move would strand clients", "no majority agrees", "slightly behind", "no hub"],
)
async def test_the_leader_stays(cluster: Cluster, clocks: dict, level: str) -> None:
    term = cluster.up["n1"].raft.term
    await set_clocks(cluster, **clocks)
    assert (cluster.leader, cluster.up["n1"].raft.term) == ("n1", term)
    assert said(cluster) == {(level,)}


async def test_a_wrong_clock_does_not_hand_back_to_a_passed_over_node(cluster: Cluster) -> None:
    await set_clocks(cluster, n2=-60)
    cluster.up["n3"].node.member_health.update(reason="it has no wg")
    await cluster.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(NOTICED_SECONDS)
    assert cluster.leader == "n2"
