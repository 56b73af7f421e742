"""Whichever node breaks, the services run on a node that is eligible to lead."""

from itertools import pairwise

import msgspec
import pytest
import trio
from attrs import evolve

from nefia.api.status import Status
from nefia.base.errors import CannotServe, NotLeader, NotMember, PeerUnreachable
from nefia.daemon.http.probes import not_serving
from nefia.raft.timing import Options
from nefia.state.cluster.placement import STRIKES
from nefia.state.commands import Remember
from tests.node.cluster import Cluster
from tests.node.moving import known, moved, run_on
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow


@pytest.fixture
async def services(nodes: Cluster, nursery: trio.Nursery) -> ServiceCluster:
    made = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3")
    await run_on(made, "n1")
    return made


@pytest.fixture
async def quiet_services(nodes: Cluster, nursery: trio.Nursery, monkeypatch) -> ServiceCluster:
    """Like `services`, with a quarter of the heartbeats and pings, for tests of many minutes."""
    monkeypatch.setattr("nefia.net.interfaces.MAX_PING_SECONDS", 4.0)
    options = Options(heartbeat_timeout=4.0, election_timeout=4.0, leader_lease=2.0)
    nodes.settings = evolve(nodes.settings, options=options, transport_timeout=40.0)
    made = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3")
    await run_on(made, "n1")
    return made


def moves(services: ServiceCluster) -> int:
    """Count how often the services have moved to another node."""
    nodes = [life.node for life in sorted(services.lives.lives, key=lambda life: life.begin)]
    return sum(one != other for one, other in pairwise(nodes))


async def test_every_member_knows_why_another_is_ineligible(services: ServiceCluster) -> None:
    services.links_down["n3"].set(True)
    await known(services, "n3", "UNFIT")
    for process in services.cluster.up.values():
        assert str(process.raft.eligibility["n3"].cause) == "the interface eth0 is down"
    services.links_down["n3"].set(False)
    await known(services, "n3", "SUSPECT")
    await trio.sleep(15)
    await known(services, "n3", "FIT")


@pytest.mark.release
async def test_a_leader_whose_clients_cannot_reach_it_makes_way(services: ServiceCluster) -> None:
    down = trio.current_time()
    services.links_down["n1"].set(True)
    assert await moved(services, down) < 0.3
    assert not services.lives.overlaps()


@pytest.mark.release
async def test_a_dead_interface_of_a_follower_moves_nothing(services: ServiceCluster) -> None:
    before = [*services.lives.lives]
    services.links_down["n2"].set(True)
    await trio.sleep(60)
    assert services.lives.lives == before
    services.cluster.crash("n1")
    await run_on(services, "n3")


@pytest.mark.release
async def test_a_suspect_successor_does_not_wait_for_the_leader_that_vanished(
    services: ServiceCluster,
) -> None:
    """The old leader's connection is still open, and its last report says that it is fit."""
    for name in ("n2", "n3"):
        services.links_down[name].set(True)
        await known(services, name, "UNFIT")
        services.links_down[name].set(False)
        await known(services, name, "SUSPECT")
    vanished = trio.current_time()
    services.cluster.isolate("n1")
    assert await moved(services, vanished) < 1.2


@pytest.mark.release
async def test_the_only_eligible_node_serves(nodes: Cluster, nursery: trio.Nursery) -> None:
    """The other nodes are a witness and a node whose guard never comes."""
    nodes.witnesses = {"witness"}
    services = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "witness")
    await run_on(services, "n1")
    services.guards["n1"].vanish()
    await run_on(services, "n2")
    led = len(nodes.leaderships)
    await trio.sleep(120)
    assert len(nodes.leaderships) == led, "and there it stays"
    services.links_down["n2"].set(True)
    await trio.sleep(120)
    assert {life.node for life in services.lives.running()} == {"n2"}, "it runs what it can"
    assert len(nodes.leaderships) == led, "nobody could do better"


@pytest.mark.release
async def test_a_drained_node_stops_serving(services: ServiceCluster) -> None:
    cluster, asked = services.cluster, trio.current_time()
    assert await cluster.ask("n1", "drain", id="n1") == {"changed": True}
    assert await moved(services, asked) < 0.5
    for _ in range(20):
        leader = str(cluster.leader)
        cluster.crash(leader)
        await cluster.new_leader(leader)
        await trio.sleep(2)
        await cluster.restart(leader)
        await cluster.until(cluster.is_calm)
        await trio.sleep(2)
    since_then = [life for life in services.lives.lives if life.begin > asked]
    assert "n1" not in {life.node for life in since_then}
    await cluster.ask(str(cluster.leader), "resume", id="n1")
    await known(services, "n1", "FIT")
    assert not services.lives.overlaps()


@pytest.mark.release
async def test_the_only_node_with_the_newest_entries_leads_although_drained(
    services: ServiceCluster,
) -> None:
    cluster = services.cluster
    await cluster.ask("n1", "drain", id="n3")
    cluster.crash("n2")
    await cluster.push("n1", 1)
    cluster.cut("n1", "n2")
    await cluster.restart("n2")
    cluster.crash("n1")  # n2 lacks entries that n3 has.
    await cluster.until(lambda: cluster.leader == "n3" or bool(services.lives.running()))
    await run_on(services, "n2")
    assert "n3" not in {life.node for life in services.lives.lives}


@pytest.mark.release
async def test_the_last_eligible_node_is_not_drained(services: ServiceCluster) -> None:
    cluster = services.cluster
    for name in ("n2", "n3"):
        assert await cluster.ask("n1", "drain", id=name) == {"changed": True}
        assert await cluster.ask("n1", "drain", id=name) == {"changed": False}
    with pytest.raises(CannotServe, match="n1 is the last node"):
        await cluster.ask("n1", "drain", id="n1")
    for action in ("drain", "resume"):
        with pytest.raises(NotMember):
            await cluster.ask("n1", action, id="n4")
    await cluster.ask("n1", "drain", id="n1", force=True)
    await cluster.until(lambda: not services.lives.running())
    await trio.sleep(30)
    assert not services.lives.running()
    await cluster.ask(str(cluster.leader), "resume", id="n2")
    await run_on(services, "n2")


@pytest.mark.release
async def test_the_last_eligible_node_is_not_removed(services: ServiceCluster) -> None:
    cluster = services.cluster
    for name in ("n2", "n3"):
        await cluster.ask("n1", "drain", id=name)
    running = services.lives.running()
    for dry_run in (True, False):
        with pytest.raises(CannotServe, match="n1 is the last node"):
            await cluster.ask("n1", "remove_peer", id="n1", dry_run=dry_run)
    assert services.lives.running() == running
    assert (await cluster.ask("n1", "remove_peer", id="n1", force=True))["changed"]


@pytest.mark.release
async def test_a_transfer_to_an_ineligible_node_is_refused(
    services: ServiceCluster,
) -> None:
    before = [*services.lives.lives]
    services.links_down["n2"].set(True)
    await known(services, "n2", "UNFIT")
    with pytest.raises(CannotServe, match="the interface eth0 is down"):
        await services.cluster.ask("n1", "transfer_leader", to="n2")
    assert services.lives.running() == before


async def test_a_transfer_to_the_leader_changes_nothing(services: ServiceCluster) -> None:
    cluster, running = services.cluster, services.lives.running()
    raft = cluster.up["n1"].raft
    unchanged = {"leader_id": "n1", "term": raft.term, "phases": {}, "cut_short_by": ""}
    for asked in ("n1", "n2"):
        assert await cluster.ask(asked, "transfer_leader", to="n1", forward=True) == unchanged
    assert services.lives.running() == running
    assert not cluster.up["n1"].node.member_health.placement.passed_over
    with pytest.raises(NotLeader):
        await cluster.ask("n2", "transfer_leader", to="n2")


@pytest.mark.release
async def test_nothing_stops_for_a_successor_that_lags(services: ServiceCluster) -> None:
    cluster, before = services.cluster, [*services.lives.lives]
    cluster.disks["n2"].stall()
    await cluster.push("n1", 100)
    with pytest.raises(PeerUnreachable, match="the disk has stalled on n2"):
        await cluster.ask("n1", "transfer_leader", to="n2")
    assert services.lives.running() == before


@pytest.mark.release
async def test_the_preferred_node_leads_again(services: ServiceCluster) -> None:
    cluster = services.cluster
    services.prefer("n1", 80)
    cluster.crash("n1")
    await run_on(services, "n2")
    returned = trio.current_time()
    await cluster.restart("n1")
    await run_on(services, "n1")
    assert 14 < trio.current_time() - returned < 30
    count = moves(services)
    await cluster.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(120)
    assert moves(services) == count + 1, "an operator has taken it from there"
    cluster.crash("n2")
    await cluster.until(lambda: cluster.leader not in (None, "n2"))
    await run_on(services, "n1")
    assert not services.lives.overlaps()


@pytest.mark.slow
@pytest.mark.release
async def test_leadership_does_not_move_between_equal_nodes(quiet_services: ServiceCluster) -> None:
    services = quiet_services
    services.cluster.crash("n1")
    await run_on(services, "n2")
    await services.cluster.restart("n1")
    await trio.sleep(300)
    assert moves(services) == 1


@pytest.mark.parametrize("up_seconds", [16.0, 1.0])
@pytest.mark.slow
@pytest.mark.release
async def test_a_flapping_interface_rarely_moves_the_services(
    quiet_services: ServiceCluster, up_seconds: float
) -> None:
    services = quiet_services
    services.prefer("n1", 80)
    began = trio.current_time()
    while trio.current_time() < began + 600:
        services.links_down["n1"].set(True)
        await trio.sleep(1)
        services.links_down["n1"].set(False)
        await trio.sleep(up_seconds)
    assert 1 <= moves(services) <= 6
    assert not services.lives.overlaps()


@pytest.mark.release
async def test_a_service_is_stopped_on_whichever_node_leads(services: ServiceCluster) -> None:
    cluster = services.cluster
    answer = await cluster.ask("n1", "service_stop", name="a")
    assert answer["changed"]
    assert (answer["service"]["state"], answer["service"]["wanted"]) == ("stopped", False)
    assert [life.service for life in services.lives.running()] == ["b"]
    cluster.crash("n1")
    await cluster.until(lambda: len(services.lives.running()) == 1)
    await trio.sleep(5)
    assert [life.service for life in services.lives.running()] == ["b"]
    answer = await cluster.ask(str(cluster.leader), "service_start", name="a")
    assert answer["service"]["state"] == "running"
    assert len(services.lives.running()) == 2


@pytest.mark.release
async def test_a_failing_service_that_is_stopped_blocks_no_leader(
    services: ServiceCluster,
) -> None:
    stub = services.guards["n2"].services[0]
    stub.config, stub.broken = evolve(stub.config, on_failure="retry"), "it never starts"
    later = services.guards["n2"].services[1]
    later.config = evolve(later.config, requires=("a",))
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(3)
    await services.cluster.ask("n2", "service_stop", name="a")
    await trio.sleep(1)
    assert [life.service for life in services.lives.running()] == ["b"]


@pytest.mark.release
async def test_a_successor_whose_disk_hangs_is_passed_over(services: ServiceCluster) -> None:
    services.cluster.disks["n2"].stall()
    services.links_down["n1"].set(True)
    await trio.sleep(3)
    assert {life.node for life in services.lives.running()} == {"n3"}


async def test_an_operators_transfer_also_passes_over_a_hanging_disk(
    services: ServiceCluster,
) -> None:
    services.cluster.disks["n2"].stall()
    assert (await services.cluster.ask("n1", "transfer_leader"))["leader_id"] == "n3"


@pytest.mark.release
async def test_a_preferred_node_that_cannot_win_is_retried_with_backoff(
    nodes: Cluster, nursery: trio.Nursery
) -> None:
    services = ServiceCluster(nodes, nursery, ("a",))
    await nodes.form("n1", "n2", "n3", "n4")
    await trio.sleep(1)
    services.prefer("n2", 90)
    for other in ("n3", "n4"):
        nodes.cut("n2", other)
    services.prefer("n1", 60)
    await trio.sleep(100)
    strikes = nodes.up["n1"].node.member_health.placement.strikes
    assert {name: each.count for name, each in strikes.items()} == {"n2": 2}
    assert len(services.lives.lives) <= 5


async def test_drained_while_it_waits_for_a_guard(nodes: Cluster, nursery: trio.Nursery) -> None:
    services = ServiceCluster(nodes, nursery)
    await nodes.form("n1")
    await run_on(services, "n1")
    services.guards["n1"].vanish()
    await trio.sleep(2)
    before = len(services.lives.lives)
    await nodes.ask("n1", "drain", id="n1")
    await trio.sleep(2)
    services.guards["n1"].return_()
    await trio.sleep(5)
    assert len(services.lives.lives) == before


async def test_drain_answers_when_nothing_runs(nodes: Cluster, nursery: trio.Nursery) -> None:
    services = ServiceCluster(nodes, nursery)
    await nodes.form("n1")
    await run_on(services, "n1")
    await nodes.ask("n1", "drain", id="n1", force=True)
    assert not services.lives.running()


@pytest.mark.release
async def test_a_node_that_has_just_started_neither_gets_the_lead_nor_counts_as_failed(
    services: ServiceCluster,
) -> None:
    cluster = services.cluster
    await cluster.ask("n1", "drain", id="n3")
    cluster.crash("n2")
    services.guards["n2"].vanish()
    services.links_down["n1"].set(True)
    await trio.sleep(5)
    before = services.lives.running()
    await cluster.restart("n2")
    await trio.sleep(5)
    assert services.lives.running() == before
    assert "n2" not in cluster.up["n1"].node.member_health.placement.strikes


@pytest.mark.release
async def test_a_refused_transfer_forgives_nothing(services: ServiceCluster) -> None:
    services.links_down["n2"].set(True)
    await trio.sleep(1)
    with pytest.raises(CannotServe):
        await services.cluster.ask("n1", "transfer_leader", to="n2")
    assert "n2" in services.cluster.up["n1"].node.member_health.placement.strikes


@pytest.mark.release
async def test_a_transfer_to_a_recently_failed_node_is_not_undone(services: ServiceCluster) -> None:
    await services.cluster.ask("n1", "drain", id="n3")
    for is_down in (True, False):
        services.links_down["n2"].set(is_down)
        await trio.sleep(1)
    await services.cluster.ask("n1", "transfer_leader")
    await trio.sleep(5)
    assert services.cluster.leader == "n2"


@pytest.mark.release
async def test_a_service_that_the_leader_adds_is_missed_on_others(services: ServiceCluster) -> None:
    cluster = services.cluster
    await trio.sleep(2)
    cluster.up["n1"].node.member_health.update(services=("a", "b", "c"))
    await known(services, "n2", "UNFIT")
    cluster.crash("n1")
    await trio.sleep(5)
    status = await cluster.ask(str(cluster.leader), "status")
    assert not_serving(msgspec.convert(status, Status)) == [
        f"service c is down: leader {cluster.leader} does not have it"
    ]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    "lie",
    ['{"count": -9}', '{"count": 9999}', f'{{"suspect_until_ms": {10**400}}}'],
    ids=["negative", "many", "for ever"],
)
async def test_strikes_that_no_leader_has_counted_crash_no_node(
    services: ServiceCluster, lie: str
) -> None:
    await services.cluster.up["n1"].node.replica.change(Remember(STRIKES, "n2", lie))
    await trio.sleep(6)
    for name in ("n2", "n1"):
        services.links_down[name].set(True)
        await trio.sleep(1)
    await run_on(services, "n3")


async def test_a_lost_lease_and_a_slow_clean_up_are_one_strike(services: ServiceCluster) -> None:
    cluster = services.cluster
    cluster.pause("n1")
    leader = await cluster.new_leader("n1")
    await trio.sleep(0.5)
    cluster.resume("n1")
    services.guards["n1"].vanish()
    await trio.sleep(3)
    strikes = cluster.up[leader].node.member_health.placement.strikes["n1"]
    assert (strikes.count, bool(strikes.suspect_until_ms)) == (1, True)


async def test_a_new_voter_relieves_an_ineligible_leader(
    nodes: Cluster, nursery: trio.Nursery
) -> None:
    services = ServiceCluster(nodes, nursery)
    services.links_down["n1"].set(True)
    await nodes.form("n1")
    await run_on(services, "n1")
    assert nodes.up["n1"].node.member_health.placement.served == "n1", (
        "a crash now would be its fault"
    )
    await nodes.start("n2")
    await nodes.ask("n1", "add_peer", id="n2", addr="n2:9700", wait=False)
    await run_on(services, "n2")
