"""`on_failure: auto` moves a service that keeps failing, to each node once."""

import pytest
import trio
from attrs import evolve

from nefia.base.errors import GuardLost
from nefia.config.schema.services import HookConfig
from nefia.diagnosis.why import explain
from nefia.raft.effects import Role
from nefia.state.cluster.events import shown
from tests.diagnosis.statuses import received
from tests.node.configurations import A, B, C, D
from tests.node.moving import break_on, known, leaders, run_on, stub
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow


@pytest.fixture
async def services(nodes, nursery):
    made = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3")
    await run_on(made, "n1")
    return made


@pytest.fixture
def short_waits(monkeypatch):
    monkeypatch.setattr("nefia.state.cluster.placement.FIRST_RECOVERY_MS", 3000, raising=False)
    monkeypatch.setattr("nefia.state.cluster.placement.ELSEWHERE_MS", 5000, raising=False)
    monkeypatch.setattr("nefia.state.cluster.placement.FIRST_FAILBACK_MS", 1000)


async def fitness(services):
    return [each["fitness"] for each in (await services.cluster.ask("n3", "members"))["members"]]


def repair(services, name):
    for node in services.guards:
        stub(services, node, name).broken = ""


async def test_a_node_that_cannot_start_a_service_makes_way(services):
    break_on(services, "a", "n2")
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(5)
    assert [life.node for life in services.lives.running()] == ["n1", "n1"]
    assert len(stub(services, "n2", "a").tenures) == 3
    members = (await services.cluster.ask("n3", "members"))["members"]
    assert members[1]["unfit_because"] == "a has failed on it 3 times in a row"
    assert "transfer-leader --to n2 or" in " ".join(
        explain(received(await services.cluster.ask("n2", "status")))
    )
    assert not services.lives.overlaps()


@pytest.mark.release
async def test_two_failures_move_nothing(services):
    break_on(services, "b", "n1")
    await trio.sleep(1)
    assert services.cluster.up["n1"].node.services.view("b").failures == 2
    repair(services, "b")
    await trio.sleep(5)
    assert leaders(services) == ["n1"]


@pytest.mark.release
async def test_a_common_fault_visits_each_node_once_for_each_configuration(services):
    break_on(services, "b", "n1", "n2", "n3")
    await trio.sleep(8)
    assert leaders(services) == ["n1", "n2", "n3"]
    assert [life.node for life in services.lives.lives if life.service == "a"] == ["n1", "n2", "n3"]
    assert len(stub(services, "n3", "b").tenures) > 3
    for process in services.cluster.up.values():
        process.node.drift_monitor.update({"services[1].run": "other"})
    await trio.sleep(8)
    assert leaders(services) == ["n1", "n2", "n3", "n1", "n2"]


@pytest.mark.release
async def test_a_common_fault_leaves_the_later_services_running(services):
    break_on(services, "a", "n1", "n2", "n3")
    await trio.sleep(8)
    assert leaders(services) == ["n1", "n2", "n3"]
    assert [life.node for life in services.lives.lives if life.service == "b"] == ["n1", "n2", "n3"]
    assert [(life.node, life.service) for life in services.lives.running()] == [("n3", "b")]


@pytest.mark.release
async def test_later_services_wait_on_every_node_for_one_that_they_need(nodes, nursery):
    """A hook may be their firewall, or their disk."""
    services = ServiceCluster(nodes, nursery, names=())
    await nodes.form("n1", "n2", "n3")
    for name in ("n2", "n3", "n1"):
        await services.reload(name, HookConfig(name="a"), B)
        stub(services, name, "a").broken = "it has a mistake"
    await trio.sleep(8)
    assert (leaders(services), services.lives.lives) == (["n1", "n2", "n3"], [])


@pytest.mark.release
async def test_a_push_that_the_followers_install_first_moves_nothing(services):
    break_on(services, "b", "n1", "n2", "n3")
    await trio.sleep(6)
    services.holds["n3"] = "it lacks version 2"
    for name in ("n1", "n2", "n3"):
        stub(services, name, "b").broken = ""
        services.cluster.up[name].node.drift_monitor.update({"services[1].run": "repaired"})
        await trio.sleep(0.5)
    services.holds["n3"] = ""
    await services.reload("n3", A, B)
    await run_on(services, "n3")
    assert leaders(services) == ["n1", "n2", "n3"]


@pytest.mark.release
async def test_undoing_a_change_does_not_revive_the_failures_from_before_it(services):
    break_on(services, "b", "n1", "n2", "n3")
    await trio.sleep(6)
    repair(services, "b")
    await run_on(services, "n3")
    monitors = [process.node.drift_monitor for process in services.cluster.up.values()]
    for digests in ({"services[1].run": "other"}, monitors[0].digests):
        for monitor in monitors:
            monitor.update(digests)
        await trio.sleep(0.5)
    members = (await services.cluster.ask("n3", "members"))["members"]
    assert [each["fitness"] for each in members] == ["fit"] * 3


@pytest.mark.release
async def test_a_switchover_from_a_node_that_has_given_up_is_made_once(services):
    """It clears the target's failures, which must not start a second one beside it."""
    break_on(services, "b", "n1", "n2", "n3")
    await trio.sleep(6)
    assert (await services.cluster.ask("n3", "transfer_leader", to="n2"))["leader_id"] == "n2"
    events = services.cluster.up["n3"].machine.history_after(0)
    assert [shown(each).detail for each in events if each.kind == "transfer"].count("from n3") == 1


@pytest.mark.release
@pytest.mark.parametrize("on_failure", ["auto", "yield"])
async def test_a_common_fault_does_not_pin_another_service(services, on_failure):
    stub(services, "n3", "a").config = evolve(
        stub(services, "n3", "a").config, on_failure=on_failure
    )
    break_on(services, "b", "n1", "n2", "n3")
    await trio.sleep(6)
    break_on(services, "a", "n3")
    await trio.sleep(4)
    assert leaders(services) == ["n1", "n2", "n3", "n1"]


@pytest.mark.release
async def test_a_new_service_that_cannot_start_does_not_take_the_later_ones_down(services):
    for name in ("n2", "n3", "n1"):
        await services.reload(name, C, A, B, D)
        stub(services, name, "c").broken = "it has a mistake"
    await trio.sleep(8)
    running = [(life.node, life.service) for life in services.lives.running()]
    assert running == [("n3", "a"), ("n3", "b"), ("n3", "d")]


@pytest.mark.release
@pytest.mark.parametrize("is_stopped", [False, True])
async def test_removing_a_service_that_all_have_given_up_on_moves_nothing(services, is_stopped):
    break_on(services, "b", "n1", "n2", "n3")
    await trio.sleep(6)
    if is_stopped:
        await services.cluster.ask("n3", "service_stop", name="b")
    for name in ("n1", "n3", "n2"):
        await services.reload(name, A)
        await trio.sleep(0.1)
        services.cluster.up[name].node.drift_monitor.update({"services[0].name": "a"})
        await trio.sleep(0.1)
    await trio.sleep(1)
    assert leaders(services) == ["n1", "n2", "n3"]


@pytest.mark.release
async def test_two_nodes_with_different_faults_do_not_take_turns(services):
    await services.cluster.ask("n1", "drain", id="n3")
    break_on(services, "b", "n2")
    break_on(services, "a", "n1")
    await trio.sleep(8)
    assert leaders(services) == ["n1", "n2"]


@pytest.mark.release
async def test_a_priority_does_not_bring_the_services_back_but_an_operator_does(
    services, monkeypatch
):
    monkeypatch.setattr("nefia.state.cluster.placement.FIRST_FAILBACK_MS", 1000)
    services.prefer("n1", 90)
    break_on(services, "a", "n1")
    await trio.sleep(5)
    assert leaders(services) == ["n1", "n2"]
    repair(services, "a")
    await services.cluster.ask("n2", "transfer_leader", to="n1")
    await trio.sleep(3)
    assert leaders(services) == ["n1", "n2", "n1"]
    assert services.cluster.up["n1"].node.member_health.placement.attempts == {}


@pytest.mark.release
async def test_an_automatic_switchover_tells_only_its_target_to_campaign(services, monkeypatch):
    """The transfer ends the lease, which cancels the task that has made it."""
    monkeypatch.setattr("nefia.state.cluster.placement.FIRST_FAILBACK_MS", 1000)
    await services.cluster.ask("n1", "transfer_leader", to="n3")
    await run_on(services, "n3")
    services.prefer("n3", 90)
    await services.cluster.ask("n3", "transfer_leader", to="n1")
    await run_on(services, "n1")
    notices = []
    services.cluster.up["n3"].node.replica.notice_observers.append(notices.append)
    services.prefer("n2", 70)
    await trio.sleep(4)
    assert leaders(services) == ["n1", "n3", "n1", "n2"]
    assert not [each for each in notices if getattr(each, "new", None) is Role.CANDIDATE]


@pytest.mark.release
async def test_a_node_that_comes_back_is_tried_too(services):
    services.cluster.crash("n3")
    break_on(services, "a", "n1", "n2")
    await trio.sleep(5)
    await services.cluster.restart("n3")
    await run_on(services, "n3")
    assert leaders(services) == ["n1", "n2", "n3"]


@pytest.mark.release
@pytest.mark.parametrize("broken", [("n1", "n2"), ("n1", "n2", "n3")])
async def test_a_failure_after_a_long_run_begins_a_new_round(services, short_waits, broken):
    break_on(services, "a", *broken)
    await trio.sleep(6)
    repair(services, "a")
    await trio.sleep(12)
    break_on(services, "a", "n3")
    await run_on(services, "n1")
    assert leaders(services) == ["n1", "n2", "n3", "n1"]


@pytest.mark.release
async def test_no_node_stays_suspect_after_a_common_fault_is_repaired(services):
    break_on(services, "a", "n1", "n2", "n3")
    await trio.sleep(6)
    repair(services, "a")
    await run_on(services, "n3")
    await trio.sleep(25)
    assert await fitness(services) == ["suspect"] * 3
    await trio.sleep(11)
    assert await fitness(services) == ["fit"] * 3
    assert leaders(services) == ["n1", "n2", "n3"]


@pytest.mark.release
async def test_a_fault_that_returns_needs_a_longer_run_to_be_forgotten(services, short_waits):
    for rounds, seconds in ((1, 4.5), (2, 3)):
        break_on(services, "a", "n1", "n2", "n3")
        await trio.sleep(6)
        repair(services, "a")
        await run_on(services, services.cluster.leader)
        if rounds == 2:
            await trio.sleep(4.5)
            assert await fitness(services) == ["suspect"] * 3
        await trio.sleep(seconds)
        assert await fitness(services) == ["fit"] * 3


@pytest.mark.release
async def test_a_node_that_may_still_be_broken_becomes_fit_but_does_not_preempt(
    services, short_waits
):
    services.prefer("n1", 90)
    break_on(services, "a", "n1")
    await trio.sleep(12)
    assert await fitness(services) == ["fit"] * 3
    assert leaders(services) == ["n1", "n2"]


@pytest.mark.release
async def test_a_broken_node_does_not_preempt_one_that_has_recovered(services, short_waits):
    services.prefer("n1", 90)
    break_on(services, "a", "n1", "n2", "n3")
    await trio.sleep(6)
    stub(services, "n3", "a").broken = ""
    await run_on(services, "n3")
    await trio.sleep(8)
    assert leaders(services) == ["n1", "n2", "n3"]
    assert await fitness(services) == ["fit"] * 3


@pytest.mark.release
async def test_a_suspect_leader_does_not_keep_trying_a_guard_that_refuses(services):
    await services.cluster.ask("n1", "drain", id="n3")
    break_on(services, "a", "n1")
    await run_on(services, "n2")
    repair(services, "a")

    async def refuse(*_):
        raise GuardLost("it does not answer")

    services.guards["n2"].begin = refuse
    services.guards["n2"].vanish()
    await trio.sleep(0.1)
    services.guards["n2"].return_()
    await trio.sleep(3)
    assert leaders(services) == ["n1", "n2", "n1"]
    assert [life.node for life in services.lives.running()] == ["n1", "n1"]


@pytest.mark.release
async def test_a_late_answer_does_not_hide_that_a_node_has_lost_its_guard(services):
    """The suspect node would keep transferring to it, and get the leadership back each time."""
    await services.cluster.ask("n1", "drain", id="n3")
    break_on(services, "a", "n1")
    await run_on(services, "n2")
    repair(services, "a")
    health = services.cluster.up["n1"].node.member_health
    ask, may_arrive = health._calls.ask, trio.Event()

    async def ask_slowly(*args):
        answer = await ask(*args)
        await may_arrive.wait()
        return answer

    health._calls.ask = ask_slowly
    health.peer_connected("n2")
    await trio.sleep(0.1)
    services.guards["n2"].vanish()
    await known(services, "n2", "UNFIT")
    may_arrive.set()
    await trio.sleep(0.001)
    assert health.report_of("n2").reason
    await trio.sleep(3)
    assert leaders(services) == ["n1", "n2", "n1"]
    assert [life.node for life in services.lives.running()] == ["n1", "n1"]
