"""A node whose state differs from the majority's reports it and fetches another."""

import pytest

from nefia.base.errors import DataDamaged, NefiaError
from nefia.net.call import Call
from nefia.node.monitors import state_digest as comparing
from nefia.node.monitors.state_digest import (
    COMPARE_DIGESTS,
    VERSION,
    Digests,
    StateDigest,
    differing,
)
from nefia.node.replication.applier import MAX_DIGESTS
from tests.node.cluster import Cluster, Process

pytestmark = pytest.mark.slow

OFTEN_SECONDS = 2.0


@pytest.fixture(autouse=True)
def _often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparing, "COMPARE_SECONDS", OFTEN_SECONDS)


def doubts(process: Process) -> bool:
    return "differs from" in process.node.status().warning


def corrupt_state(cluster: Cluster, name: str) -> None:
    """Change one number of the state, as faulty memory would."""
    cluster.up[name].machine.service_lease.term += 7


async def kinds(cluster: Cluster, name: str) -> list[tuple[str, str]]:
    events = (await cluster.ask(name, "history"))["events"]
    return [(event["kind"], event["node_id"]) for event in events]


async def repaired(cluster: Cluster, name: str) -> None:
    await cluster.until(lambda: name in cluster.failures, 3 * OFTEN_SECONDS)
    assert isinstance(cluster.failures[name], DataDamaged)
    await cluster.restart(name)
    await cluster.until(lambda: cluster.is_calm() and len(cluster.digests()) == 1)
    assert name in cluster.up, "else it was wrong again"


@pytest.mark.parametrize("compacted", [False, True])
async def test_a_follower_fetches_its_state_again(cluster: Cluster, compacted: bool) -> None:
    await cluster.push("n1", 1)
    corrupt_state(cluster, "n3")
    if compacted:  # The snapshot is then wrong too.
        await cluster.ask("n3", "snapshot")
    await repaired(cluster, "n3")
    await cluster.push("n1", 2)
    await cluster.until(lambda: cluster.is_calm() and len(cluster.digests()) == 1)


@pytest.mark.release
async def test_a_leader_transfers_leadership_first(cluster: Cluster) -> None:
    await cluster.push("n1", 1)
    corrupt_state(cluster, "n1")
    await repaired(cluster, "n1")
    leader = await cluster.new_leader()
    assert leader != "n1"
    assert ("state_differs", "n1") in await kinds(cluster, leader)


@pytest.mark.release
async def test_no_node_discards_its_state_without_a_majority(nodes: Cluster) -> None:
    await nodes.form("n1", "n2")
    corrupt_state(nodes, "n2")
    await nodes.until(
        lambda: all("differs from" in each.node.status().warning for each in nodes.up.values()),
        3 * OFTEN_SECONDS,
    )
    assert not nodes.failures


def test_only_equal_indices_of_equal_versions_count() -> None:
    def digests(*known: tuple[int, str], version: str = "1") -> Digests:
        return Digests(version, tuple(StateDigest(*each) for each in known))

    own = digests((1024, "a"), (1500, "b"))
    same, other = digests((1024, "a"), (1501, "x")), digests((1024, "y"), (1500, "z"))
    assert differing(own, [same, same], 2) is None
    assert differing(own, [same, other], 2) is None
    assert differing(own, [other, other], 2) == 1024
    assert differing(own, [digests((1024, "y"), version="2")] * 2, 2) is None


async def test_a_long_query_is_refused(cluster: Cluster) -> None:
    """An honest query has about 30 digests. One with millions would take seconds to answer."""
    calls = cluster.up["n2"].node.calls
    honest = tuple(StateDigest(2**53 - n, "f" * 64) for n in range(MAX_DIGESTS + 1))
    assert (await calls.ask("n1", COMPARE_DIGESTS, Digests(VERSION, honest), 1)).known
    unbounded = Call(COMPARE_DIGESTS.number, Digests, Digests, level=1, max_bytes=2**20)
    with pytest.raises(NefiaError):
        await calls.ask("n1", unbounded, Digests(VERSION, 4 * honest), 1)
