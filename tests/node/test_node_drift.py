"""A node whose configuration differs from the leader's shows, and gets the services last."""

import pytest
import trio

from nefia.api.remarks.causes import DaemonStopping
from nefia.base.errors import CannotServe
from nefia.diagnosis.why import degradations
from tests.diagnosis.statuses import received
from tests.node.configurations import configure
from tests.node.moving import run_on
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow

OLD = {"cluster.raft.max_pool": "3", "services[0].address": "old"}
NEW = OLD | {"services[0].address": "new"}


@pytest.fixture
async def services(nodes, nursery):
    """A virtual IP has been changed on all nodes but n2."""
    made = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3")
    await run_on(made, "n1")
    await configure(nodes, n1=NEW, n2=OLD, n3=NEW)
    return made


async def test_missing_services_are_counted_instead_of_their_keys(services):
    cluster = services.cluster
    bare = {"cluster.raft.max_pool": "3"}
    more = OLD | {"services[1].name": "b", "services[1].run": "b"}
    await configure(cluster, n2=bare, n3=more)
    answer = await cluster.ask("n1", "members")
    assert [each["config_drift"] for each in answer["members"]] == [
        None,
        "the number of services (0, and 1 on the leader)",
        "the number of services (2, and 1 on the leader), services[0].address",
    ]
    assert "nefia config push" in answer["warning"]


async def test_the_leader_and_members_name_the_forgotten_node(services):
    cluster = services.cluster
    [problem] = degradations(received(await cluster.ask("n1", "status")))
    assert problem.startswith("configuration of n2 differs from leader n1: services[0].address;")
    answer = await cluster.ask("n3", "members")
    assert [each["config_drift"] for each in answer["members"]] == [
        None,
        "services[0].address",
        None,
    ]
    assert answer["warning"] == problem
    await configure(cluster, n2=NEW)
    assert degradations(received(await cluster.ask("n1", "status"))) == []


@pytest.mark.parametrize("cause", ["operator", "sigterm", "link", "failure", "crash"])
@pytest.mark.release
async def test_the_services_pass_it_over(services, cause):
    cluster = services.cluster
    services.prefer("n2", 90)
    await trio.sleep(0.1)
    match cause:
        case "operator":
            await cluster.ask("n1", "transfer_leader")
        case "sigterm":
            await cluster.leave("n1")
        case "link":
            services.links_down["n1"].set(True)
        case "failure":
            services.guards["n1"].services[0].broken = "it cannot"
            services.guards["n1"].services[0].fail()
        case "crash":
            cluster.crash("n1")
    await run_on(services, "n3")
    assert [each.node_id for each in cluster.leaderships] == ["n1", "n3"]


@pytest.mark.release
@pytest.mark.parametrize("flaw", ["drift", "suspicion"])
async def test_its_timeout_ends_last_when_the_leader_falls_silent(services, flaw):
    cluster = services.cluster
    if flaw == "suspicion":
        await configure(cluster, n2=NEW)
        for is_down in (True, False):
            services.links_down["n2"].set(is_down)
            await trio.sleep(0.1)
    for _ in range(10):  # Each heartbeat draws new timeouts.
        await trio.sleep(0.1)
        assert cluster.up["n2"].raft.election.due > cluster.up["n3"].raft.election.due
    cluster.isolate("n1")
    await run_on(services, "n3")
    assert [each.node_id for each in cluster.leaderships] == ["n1", "n3"]


@pytest.mark.release
async def test_neither_its_priority_nor_a_suspect_alternative_gives_it_the_services(
    services, monkeypatch
):
    monkeypatch.setattr("nefia.state.cluster.placement.FIRST_FAILBACK_MS", 1000)
    cluster = services.cluster
    services.prefer("n2", 90)
    await trio.sleep(3)
    for is_down in (True, False):
        services.links_down["n3"].set(is_down)
        await trio.sleep(0.5)
    services.links_down["n1"].set(True)
    await run_on(services, "n3")
    assert [each.node_id for each in cluster.leaderships] == ["n1", "n3"]


@pytest.mark.release
async def test_it_is_refused_by_name_unless_no_other_node_is_eligible(services):
    cluster = services.cluster
    with pytest.raises(CannotServe, match=r"n2 differs from .* change: services\[0\].address"):
        await cluster.ask("n1", "transfer_leader", to="n2")
    assert len(services.lives.lives) == 2
    await cluster.ask("n1", "drain", id="n3")
    await cluster.ask("n1", "transfer_leader", to="n2")
    await run_on(services, "n2")


@pytest.mark.release
async def test_a_witness_that_has_to_lead_passes_it_over_too(nodes, nursery):
    nodes.witnesses = {"n4"}
    services = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3", "n4")
    await run_on(services, "n1")
    await configure(nodes, n1=NEW, n2=OLD, n3=NEW)
    services.prefer("n2", 90)
    for name in ("n1", "n3"):  # The drifting node is the first to catch up with the witness.
        nodes.disks[name].write_latency = lambda: 0.05
    await nodes.up["n1"].node._transfers.transfer("n4", DaemonStopping(), is_detour=True)
    await nodes.until(services.lives.running)
    assert "n2" not in [each.node_id for each in nodes.leaderships]


async def test_a_witness_differs_only_by_its_timeouts(nodes):
    nodes.witnesses = {"n3"}
    await nodes.form("n1", "n2", "n3")
    await configure(nodes, n1=NEW, n2=NEW, n3={"cluster.raft.max_pool": "3"})
    assert [each.node.drift_monitor.warning for each in nodes.up.values()] == [None] * 3
    await configure(nodes, n3={"cluster.raft.max_pool": "4"})
    assert "n3 differs from leader n1: cluster.raft" in str(
        nodes.up["n1"].node.drift_monitor.warning
    )
    assert "a push does not copy these keys" in str(nodes.up["n1"].node.drift_monitor.warning)
