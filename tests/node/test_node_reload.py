"""A changed list of services applies within the running tenure."""

import pytest
import trio
from attrs import evolve

from nefia.base.errors import PeerUnreachable
from nefia.node.leader_services import services_stopped
from nefia.services.tenure import TenureManager
from tests.node.configurations import A, B, C, D
from tests.node.service_stubs import InnerService, ServiceCluster, StubGuard

pytestmark = pytest.mark.slow


@pytest.fixture
async def services(nodes, nursery):
    made = ServiceCluster(nodes, nursery, names=("a", "b", "c"))
    await nodes.form("n1", "n2", "n3")
    await runs(made, "n1", "abc")
    return made


async def runs(services, node, names):
    def found():
        return sorted((life.node, life.service) for life in services.lives.running())

    await services.cluster.until(lambda: found() == [(node, name) for name in names])


def steps(services, since):
    """The events are "+name" for each start and "-name" for each stop, in order."""
    lives = services.lives.lives
    found = [(e.begin, f"+{e.service}") for e in lives] + [(e.end, f"-{e.service}") for e in lives]
    return [step for at, step in sorted(found) if since < at <= trio.current_time()]


async def listed(services):
    answer = await services.cluster.ask("n1", "service_list")
    return {each["name"]: (each["state"], each["error"]) for each in answer["services"]}


async def test_only_the_changes_are_applied_and_in_order(services):
    began = trio.current_time()
    await services.reload("n1", D, A, evolve(B, run=("false",)))
    shown = await listed(services)
    assert [*shown] == ["d", "a", "b", "c"]
    assert [shown[name][0] for name in "dab"] == ["waiting", "running", "running"]
    assert services.guards["n1"].services[1].runs, "the old b stays until c has stopped"
    await trio.sleep(7)
    assert steps(services, began) == ["-c", "-b", "+d", "+b"]
    assert await listed(services) == dict.fromkeys("dab", ("running", None))
    assert len(services.cluster.leaderships) == 1


async def test_another_order_restarts_nothing_and_decides_the_stop(services):
    began = trio.current_time()
    await services.reload("n1", C, B, A)
    await trio.sleep(2)
    await services.cluster.up["n1"].node.services.stand_down("the test is over")
    assert steps(services, began) == ["-a", "-b", "-c"]


async def test_a_service_with_other_files_restarts(services):
    began = trio.current_time()
    services.guards["n1"].services[1].has_other_files = True
    await services.reload("n1", A, B, C)
    await trio.sleep(2)
    assert steps(services, began) == ["-b", "+b"]


@pytest.mark.release
async def test_files_that_change_during_a_start_are_not_missed(services):
    stub = services.guards["n1"].services[1]
    stub.start_seconds = 1.0
    await services.cluster.ask("n1", "service_restart", name="b")
    await trio.sleep(0.5)
    began, stub.has_other_files = trio.current_time(), True
    await services.reload("n1", A, B, C)
    await trio.sleep(2)
    assert steps(services, began) == ["+b", "-b", "+b"]


@pytest.mark.release
async def test_a_service_that_an_operator_has_stopped_stays_stopped(services):
    await services.cluster.ask("n1", "service_stop", name="b")
    await services.reload("n1", A, evolve(B, run=("false",)), C, D)
    await runs(services, "n1", "acd")
    await trio.sleep(2)
    assert (await listed(services))["b"] == ("stopped", None)


async def test_a_stopped_service_that_is_removed_and_added_again_starts(services):
    await services.cluster.ask("n1", "service_stop", name="b")
    await services.reload("n1", A, C)
    await trio.sleep(0.5)
    await services.reload("n1", A, B, C)
    await runs(services, "n1", "abc")


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("pause", [0, 0.005, 0.015])
async def test_the_last_of_many_reloads_wins(services, pause):
    for configs in [(A, D), (evolve(D, run=("x",)), B), (), (C, A), (A, evolve(D, run=("y",)))]:
        await services.reload("n1", *configs)
        await trio.sleep(pause)
    await trio.sleep(2)
    await runs(services, "n1", "ad")
    [running] = [e for e in services.guards["n1"].services if e.life is services.lives.lives[-1]]
    assert running.config.run == ("y",)
    assert len(services.cluster.leaderships) == 1


@pytest.mark.parametrize("ending", ["switchover", "partition"])
async def test_a_removed_service_that_is_still_stopping_ends_with_the_tenure(
    nodes, nursery, ending
):
    """Only the supervisor can end a service inside the daemon."""
    services = ServiceCluster(nodes, nursery, names=("a", "b"), stops=lambda process: None)
    await nodes.form("n1", "n2", "n3")
    await runs(services, "n1", ["a", "b", "inner"])
    inner = nodes.up["n1"].node.services.supervisor.find("inner").service
    assert isinstance(inner, InnerService)

    async def hang(reason):
        await trio.sleep_forever()

    inner.stop = hang
    await services.reload("n1", A, B)
    await trio.sleep(0.1)
    if ending == "partition":
        nodes.isolate("n1")
    else:
        await nodes.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(2)
    assert "n1" not in {life.node for life in services.lives.running()}
    assert services.lives.running()
    assert not services.lives.overlaps()


async def test_the_first_services_of_a_leader_start_at_once(nodes, nursery):
    services = ServiceCluster(nodes, nursery, names=())
    await nodes.form("n1", "n2", "n3")
    for name in ("n1", "n2", "n3"):
        await services.reload(name, A)
    await runs(services, "n1", "a")
    assert len(nodes.leaderships) == 1
    await nodes.ask("n1", "transfer_leader", to="n2")
    await runs(services, "n2", "a")


async def test_the_first_services_start_after_a_switchover_that_failed(nodes, nursery):
    services = ServiceCluster(nodes, nursery, names=())
    await nodes.form("n1", "n2", "n3")
    node = nodes.up["n1"].node
    with pytest.raises(PeerUnreachable):
        async with services_stopped(node.replica, node.services, "a switchover"):
            raise PeerUnreachable("n2 did not catch up in time")
    assert node.leads
    for name in ("n1", "n2", "n3"):
        await services.reload(name, A)
    await nodes.until(services.lives.running)


async def test_a_leader_without_services_releases_its_tenure(services):
    await services.reload("n1")
    await runs(services, "n1", "")
    assert await services.cluster.up["n1"].node.services.stand_down("the test is over")
    assert not services.cluster.up["n1"].machine.service_lease.held


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("ending", ["crash", "deaf guard", "stop without the guard"])
async def test_the_first_guard_joins_the_running_tenure(nodes, nursery, ending):
    services = ServiceCluster(nodes, nursery)
    await nodes.start("n2")
    await nodes.start("n3")
    nodes.started = lambda process: None
    process = await nodes.start("n1")
    inner = InnerService(process, services.lives, nursery, lambda process: None)
    process.node.services = TenureManager(process.node, process.clock, [inner], guard=None)
    await nodes.ask("n1", "init")
    await runs(services, "n1", ["inner"])
    for name in ("n2", "n3"):
        await nodes.ask("n1", "add_peer", id=name, addr=f"{name}:9700")
    guard = services.guards["n1"] = StubGuard("n1", services.lives, (), nodes.new_clock("n1"))
    nursery.start_soon(guard.run)
    guard.vanish()
    process.node.services.add_guard(guard)
    await services.reload("n1", inner.config, A)
    await trio.sleep(1)
    assert not guard.services[0].tenures, "no start is tried before the guard has the lease"
    if ending == "stop without the guard":
        assert await process.node.services.stand_down("the test is over")
        assert not process.machine.service_lease.held
        return
    guard.return_()
    await runs(services, "n1", ["a", "inner"])
    assert (guard.begun, len(nodes.leaderships)) == ([process.raft.term], 1)
    assert [life.service for life in services.lives.lives] == ["inner", "a"]
    if ending == "crash":
        nodes.crash("n1")
    else:
        guard.is_deaf = True
    await trio.sleep(1.2)
    assert "n1" not in {life.node for life in services.lives.running()}
    assert not services.lives.overlaps()


async def test_a_short_hold_delays_starts_and_moves_nothing(services):
    began, services.holds["n1"] = trio.current_time(), "its configuration is behind"
    await services.reload("n1", A, B, C, D, evolve(D, name="e"))
    await trio.sleep(2)
    assert steps(services, began) == []
    assert (await listed(services))["d"] == ("waiting", "its configuration is behind")
    services.holds["n1"] = ""
    await trio.sleep(7)
    assert steps(services, began) == ["+d", "+e"]
    assert len(services.cluster.leaderships) == 1


@pytest.mark.release
async def test_a_node_that_is_held_starts_nothing_and_makes_way(services):
    services.holds["n2"] = "its configuration is behind"
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    await services.cluster.until(services.lives.running)
    assert "n2" not in {life.node for life in services.lives.lives}
    assert (
        str(services.cluster.up["n1"].raft.eligibility["n2"].cause) == "its configuration is behind"
    )


@pytest.mark.release
@pytest.mark.parametrize("change", ["removed", "replaced", "files"])
async def test_a_reload_during_a_retry_shows_none_of_the_old_failures(services, change):
    """`config push` takes a failure that it sees afterwards for one of the new configuration."""
    leader = services.cluster.up["n1"].node.services
    failing = services.guards["n1"].services[2]
    failing.start_seconds = 5
    failing.stop_seconds = 1
    failing.fail()
    await services.cluster.until(lambda: leader.view("c").state == "starting")
    starts = len(failing.tenures)

    last = {"removed": [], "replaced": [evolve(C, run=("fixed",))], "files": [C]}[change]
    await services.reload("n1", A, B, *last)

    assert [(each.state, each.failures) for each in leader.status()][2] == ("stopping", 0)
    await trio.sleep(2)
    assert len(failing.tenures) == starts + (change == "files")
