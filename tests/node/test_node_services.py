"""Which node runs the leader's services, from when and until when."""

import pytest
import trio
from attrs import evolve

from nefia.base.errors import NefiaError, PeerUnreachable, ServiceFailed
from nefia.node.placement.leadership_transfer import LeadershipTransfer
from nefia.raft.timing import first_of_next_epoch
from nefia.services.interface import Remains
from nefia.services.turn import NO_GUARD, Turn
from nefia.state.commands import BeginRestore, EndRestore
from tests.node.cluster import Cluster
from tests.node.moving import moved
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow

TENURE_SECONDS = 1.0
"""The lease plus the stop budget, with the default settings."""


@pytest.fixture
async def services(nodes: Cluster, nursery: trio.Nursery) -> ServiceCluster:
    made = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3")
    await nodes.until(lambda: len(made.lives.running()) == 2)
    return made


async def test_the_leader_runs_them_in_order(services: ServiceCluster) -> None:
    assert [(life.node, life.service) for life in services.lives.lives] == [
        ("n1", "a"),
        ("n1", "b"),
    ]
    shown = services.cluster.up["n1"].node.status().services
    assert [(each.name, each.state) for each in shown] == [("a", "running"), ("b", "running")]
    shown = services.cluster.up["n2"].node.status().services
    assert [each.state for each in shown] == ["stopped", "stopped"]


async def test_they_get_the_term_and_the_reason(services: ServiceCluster) -> None:
    tenure = services.guards["n1"].services[0].tenures[0]
    raft = services.cluster.up["n1"].raft
    environment = tenure.environment("leader")
    assert environment["NEFIA_TERM"] == str(raft.term)
    assert environment["NEFIA_NODE_ID"] == "n1"
    assert environment["NEFIA_CLUSTER_ID"] == services.cluster.up["n1"].node.cluster_id
    assert environment["NEFIA_REASON"]


async def test_after_a_crash_they_wait_for_lease_and_stop_budget(services: ServiceCluster) -> None:
    crashed = trio.current_time()
    services.cluster.crash("n1")
    took = await moved(services, crashed)
    assert not services.lives.overlaps()
    assert TENURE_SECONDS * 0.8 < took < TENURE_SECONDS * 1.1 + 0.2
    old = services.lives.lives[0]
    assert old.end <= crashed + 0.5 + 0.25 + 0.1, "the guard ends what the daemon cannot"


@pytest.mark.parametrize("remains", Remains)
@pytest.mark.release
async def test_a_service_is_stopped_only_once_it_is_gone(services: ServiceCluster, remains) -> None:
    """A slow `on_demote` is no failure of fencing."""
    node, guard = services.cluster.up["n1"].node, services.guards["n1"]
    guard.remains["a"], guard.is_deaf = remains, True
    await moved(services, trio.current_time())
    await trio.sleep(TENURE_SECONDS)
    status = node.status()
    assert [each.state for each in status.services] == ["stopping", "stopped"]
    said = [status.warning, status.services[0].error or ""]
    has_failed = ["fencing has failed, and a may still run" in each for each in said]
    assert has_failed == [remains is Remains.SERVICE] * 2
    await trio.sleep(10)
    elsewhere = services.cluster.up["n3"].node.status().warning
    assert ("n1 could not fence its services" in elsewhere) == (remains is Remains.SERVICE)
    guard.remains.clear()
    guard.on_remains()
    assert [each.state for each in node.status().services] == ["stopped", "stopped"]
    assert "fencing" not in node.status().warning
    await services.cluster.until(lambda: not services.cluster.up["n3"].node.status().warning)


async def test_a_restarted_daemon_does_not_call_them_stopped(services: ServiceCluster) -> None:
    services.cluster.crash("n2")
    services.guards["n2"].remains["a"] = Remains.SERVICE
    await services.cluster.start("n2")
    await trio.sleep(TENURE_SECONDS)
    status = services.cluster.up["n2"].node.status()
    assert [each.state for each in status.services] == ["stopping", "stopped"]
    assert "fencing has failed, and a may still run" in status.warning


async def test_a_planned_transfer_waits_for_nothing(services: ServiceCluster) -> None:
    asked = trio.current_time()
    answer = await services.cluster.ask("n1", "transfer_leader")
    took = await moved(services, asked)
    assert not services.lives.overlaps()
    assert took < 0.3
    assert answer["phases"].keys() == {"record_ms", "stop_ms", "catch_up_ms", "election_ms"}
    first = [life for life in services.lives.lives if life.node == "n1"]
    assert [life.service for life in sorted(first, key=lambda life: life.end)] == ["b", "a"]


async def test_a_stopped_daemon_switches_its_services_over(services: ServiceCluster) -> None:
    asked = trio.current_time()
    await services.cluster.leave("n1")
    assert await moved(services, asked) < 0.4
    assert not services.lives.overlaps()


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seconds", [0.5, 2.5], ids=["while they stop", "afterwards"])
@pytest.mark.parametrize("request_", [{"to": "n2"}, {"id": "n1"}], ids=["transfer", "removal"])
async def test_a_cancelled_request_leaves_no_leader_without_services(
    services: ServiceCluster, request_: dict[str, str], seconds: float, monkeypatch
) -> None:
    """A request is cancelled when its client has gone, as after Ctrl-C."""

    async def hang(*_, **__) -> None:
        await trio.sleep_forever()

    node, asked = services.cluster.up["n1"].node, trio.current_time()
    for service in services.guards["n1"].services:
        service.stop_seconds = 1.0
    monkeypatch.setattr(LeadershipTransfer, "_run_transfer", hang)
    monkeypatch.setattr(type(node.membership), "_change", hang)
    with trio.move_on_after(seconds):
        if "to" in request_:
            await node.placement_requests.transfer(request_["to"], "")
        else:
            await node.membership.remove(request_["id"])
    assert await moved(services, asked) < 4
    assert not services.lives.overlaps()
    stopped = [life.end - asked for life in services.lives.lives if life.begin < asked]
    assert sorted(stopped) == pytest.approx([1, 2], abs=0.2), "each had its graceful stop"


async def test_a_crash_during_a_planned_stop_releases_nothing(services: ServiceCluster) -> None:
    for service in services.guards["n1"].services:
        service.stop_seconds = 5.0
    services.cluster.begin("n1", "transfer_leader")
    await trio.sleep(1)
    crashed = trio.current_time()
    services.cluster.crash("n1")
    await moved(services, crashed)
    assert not services.lives.overlaps()


async def test_a_removed_leader_stops_them_first(services: ServiceCluster) -> None:
    asked = trio.current_time()
    await services.cluster.ask("n1", "remove_peer", id="n1")
    await moved(services, asked)
    assert not services.lives.overlaps()
    assert services.guards["n1"].services[0].life is not None


async def test_a_frozen_leader_has_none_left_when_its_successor_starts(
    services: ServiceCluster,
) -> None:
    frozen = trio.current_time()
    services.cluster.pause("n1")
    await moved(services, frozen)
    services.cluster.resume("n1")
    await trio.sleep(5)
    assert not services.lives.overlaps()
    assert len(services.lives.running()) == 2


async def test_an_isolated_leader_stops_them_itself(services: ServiceCluster) -> None:
    services.guards["n1"].is_deaf = False
    cut = trio.current_time()
    services.cluster.isolate("n1")
    await moved(services, cut)
    assert not services.lives.overlaps()
    old = [life for life in services.lives.lives if life.node == "n1"]
    assert all(life.end < cut + 0.5 + 0.25 + 0.1 for life in old)


async def test_without_the_wait_two_nodes_run_them_at_once(
    nodes: Cluster, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This removes the mechanism, to show that the crash fast path alone is not safe."""

    async def no_wait(self: Turn) -> None:
        pass

    monkeypatch.setattr(Turn, "await_previous_tenures", no_wait)
    services = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3")
    await nodes.until(lambda: len(services.lives.running()) == 2)
    crashed = trio.current_time()
    nodes.crash("n1")
    await moved(services, crashed)
    assert services.lives.overlaps()


async def test_a_service_that_fails_is_restarted(services: ServiceCluster) -> None:
    stub = services.guards["n1"].services[0]
    stub.fail()
    await services.cluster.until(lambda: len(services.lives.running()) == 2)
    assert [life.service for life in services.lives.lives] == ["a", "b", "a"]
    shown = services.cluster.up["n1"].node.status().services[0]
    assert shown.error.partition(";")[0] == "a has ended by itself"
    assert shown.failures == 1
    events = (await services.cluster.ask("n1", "history"))["events"]
    details = [event["detail"] for event in events if event["kind"] == "service_failed"]
    assert f"a failed: {shown.error}" in details


async def test_without_its_guard_a_leader_waits_for_the_next(services: ServiceCluster) -> None:
    guard = services.guards["n1"]
    guard.vanish()
    await trio.sleep(0.8)
    assert services.lives.running() == []
    node = services.cluster.up["n1"].node
    assert {each.error for each in node.services.status()} == {NO_GUARD}
    guard.return_()
    await services.cluster.until(lambda: len(services.lives.running()) == 2)
    assert {life.node for life in services.lives.running()} == {"n1"}
    assert {each.error for each in node.services.status()} == {None}


async def test_without_any_guard_it_transfers_leadership(services: ServiceCluster) -> None:
    lost = trio.current_time()
    services.guards["n1"].vanish()
    await moved(services, lost)
    assert {life.node for life in services.lives.running()}.isdisjoint({"n1"})
    assert not services.lives.overlaps()


async def test_a_guard_that_is_not_told_ends_the_tenure(services: ServiceCluster) -> None:
    """The daemon acts only up to the lease end that the guard has acknowledged."""
    deaf = trio.current_time()
    services.guards["n1"].is_deaf = True
    await moved(services, deaf)
    assert not services.lives.overlaps()
    assert {life.node for life in services.lives.running()}.isdisjoint({"n1"})


async def test_a_transfer_that_fails_begins_a_new_term(services: ServiceCluster) -> None:
    cluster = services.cluster
    term = cluster.up["n1"].raft.term
    cluster.pause_at_timeout_now("n2")
    answer = await cluster.ask("n1", "transfer_leader", to="n2")
    assert answer["leader_id"] != "n2"
    await cluster.until(lambda: len(services.lives.running()) == 2)
    assert all(life.term > term for life in services.lives.running())
    assert not services.lives.overlaps()


async def test_a_released_tenure_is_acquired_again(services: ServiceCluster) -> None:
    machine = services.cluster.up["n1"].machine
    assert machine.service_lease.held
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    await services.cluster.until(lambda: len(services.lives.running()) == 2)
    machine = services.cluster.up["n2"].machine
    assert (machine.service_lease.term, machine.service_lease.held) == (
        services.cluster.up["n2"].raft.term,
        True,
    )


async def test_a_guard_that_refuses_a_term_makes_it_resign(services: ServiceCluster) -> None:
    """The guard has already ended that term. It accepts the next one."""
    cluster = services.cluster
    services.guards["n2"].refuses_next = True
    await cluster.ask("n1", "transfer_leader", to="n2")
    await cluster.until(lambda: len(services.lives.running()) == 2)
    assert not services.lives.overlaps()
    assert not services.guards["n2"].refuses_next


async def test_a_restore_stops_them_gracefully(services: ServiceCluster) -> None:
    """The new epoch is a leadership transfer to the same node, with a term above all earlier
    ones.
    """
    cluster, restored = services.cluster, trio.current_time()
    node = cluster.up["n1"].node
    first = first_of_next_epoch(node.replica.raft.term)
    await node.replica.change(BeginRestore("r", 0, 0, 0, 0, 0))
    await node.replica.change(EndRestore("r", 0, first))
    await moved(services, restored)
    assert not services.lives.overlaps()
    assert {life.node for life in services.lives.running()} == {"n1"}
    assert all(life.term >= first for life in services.lives.running())
    stopped = [life for life in services.lives.lives if life.begin < restored]
    assert [life.service for life in sorted(stopped, key=lambda life: life.end)] == ["b", "a"]


@pytest.mark.release
async def test_a_leader_whose_service_fails_yields(services: ServiceCluster) -> None:
    """With `on_failure: yield` it moves to a node where the service may work, and stays if the
    service has recently failed on all."""
    cluster = services.cluster
    for guard in services.guards.values():
        stub = guard.services[0]
        stub.config = evolve(stub.config, on_failure="yield")
    services.guards["n1"].services[0].fail()
    failed = trio.current_time()
    await moved(services, failed)
    assert services.lives.running()[0].node == "n2"
    services.guards["n2"].services[0].fail()
    await moved(services, trio.current_time())
    assert services.lives.running()[0].node == "n3"
    services.guards["n3"].services[0].fail()
    await trio.sleep(5)
    assert [life.node for life in services.lives.running()] == ["n3", "n3"]
    await cluster.ask("n3", "transfer_leader", to="n1")
    await trio.sleep(5)
    assert [life.node for life in services.lives.running()] == ["n1", "n1"], "somebody vouches"
    assert not services.lives.overlaps()


@pytest.mark.release
async def test_a_transfer_that_fails_before_services_began(
    nodes: Cluster, nursery: trio.Nursery
) -> None:
    """A leader that still waits for its predecessors is not left without services."""
    services = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3", "n4", "n5")
    await nodes.until(lambda: len(services.lives.running()) == 2)
    nodes.crash("n1")
    await nodes.until(lambda: nodes.leader not in (None, "n1"))
    leader = str(nodes.leader)
    target = next(name for name in ("n5", "n4") if name != leader)
    nodes.pause_at_timeout_now(target)
    nodes.pause(target)
    with pytest.raises(NefiaError):
        await nodes.ask(leader, "transfer_leader", to=target)
    await nodes.until(lambda: len(services.lives.running()) == 2)
    assert not services.lives.overlaps()


async def test_nothing_stops_for_an_impossible_transfer(services: ServiceCluster) -> None:
    cluster, before = services.cluster, list(services.lives.lives)
    cluster.crash("n3")
    await trio.sleep(2)
    with pytest.raises(PeerUnreachable, match="n3 does not answer"):
        await cluster.ask("n1", "transfer_leader", to="n3")
    await cluster.ask("n1", "remove_peer", id="n3", force=True)
    await cluster.ask("n1", "remove_peer", id="n2", force=True)
    with pytest.raises(PeerUnreachable, match="no other voter answers"):
        await cluster.ask("n1", "transfer_leader")
    assert services.lives.running() == before, "neither for one that is down, nor for none"


async def test_no_witness_gets_the_leadership_while_another_node_answers(
    nodes: Cluster, nursery: trio.Nursery
) -> None:
    """The witness would transfer it again at once, perhaps back to the same node."""
    nodes.witnesses = {"n3"}
    services = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3")
    await nodes.until(lambda: len(services.lives.running()) == 2)
    given = await nodes.ask("n1", "transfer_leader")
    assert given["leader_id"] == "n2"


@pytest.mark.release
async def test_a_restart_shortens_the_wait_for_the_next_attempt(
    nodes: Cluster, nursery: trio.Nursery
) -> None:
    services = ServiceCluster(nodes, nursery, names=("a",))
    await nodes.start("n1")
    stub = services.guards["n1"].services[0]
    stub.broken = "it cannot"
    await nodes.ask("n1", "init")
    await nodes.until(lambda: len(stub.tenures) == 6)
    await nodes.until(lambda: nodes.up["n1"].node.services.status()[0].state == "waiting")
    stub.broken, repaired = "", trio.current_time()
    nodes.up["n1"].node.services.restart("a")
    await nodes.until(lambda: len(services.lives.running()) == 1)
    assert trio.current_time() - repaired < 0.1


async def test_a_service_that_does_not_run_here_is_not_restarted(services: ServiceCluster) -> None:
    node = services.cluster.up["n1"].node
    services.guards["n1"].vanish()
    await services.cluster.until(lambda: node.services.status()[0].state == "stopped")
    with pytest.raises(ServiceFailed, match="a does not run here: it is stopped"):
        node.services.restart("a")


async def test_restart_of_a_service_that_an_operator_has_stopped_names_start(
    services: ServiceCluster,
) -> None:
    await services.cluster.ask("n1", "service_stop", name="a")
    with pytest.raises(ServiceFailed, match="an operator has stopped a") as refusal:
        services.cluster.up["n1"].node.services.restart("a")
    assert refusal.value.hint == "run nefia service start a"
