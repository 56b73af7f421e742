"""While jobs finish, all other services are looked after, and a failure ends the wait."""

from pathlib import Path

import pytest
import trio
from attrs import evolve

from nefia.api.faults import services_down
from nefia.api.remarks.faults import WorkerAwaitsJobs
from nefia.base.errors import ChangeInProgress, ServiceFailed
from nefia.config.schema.services import WireguardConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.services.checks.eligibility import CONFIRM_SECONDS, FILES_SECONDS
from tests.node.job_site import (
    APP,
    DATABASE,
    IP,
    JOB_SECONDS,
    PLANNED_MOVES,
    WORKER,
    Site,
    waiting,
)
from tests.node.job_stubs import StubWorker

pytestmark = pytest.mark.slow

DATABASE_SECONDS = 3
TUNNEL = WireguardConfig(name="wg0", config=Path("wg0.conf"))


OUTAGES = {
    "pulled cable": lambda site: site.services.links_down["n1"].set(True),
    "can_run of the virtual IP": lambda site: site.fail_check("ip"),
    "failed tunnel": lambda site: site.on_n1["wg0"].fail(),
}


@pytest.mark.release
@pytest.mark.parametrize("outage", ["cable", "ip", "db"])
async def test_a_move_for_a_failed_check_interrupts_all_workers(nodes, nursery, outage):
    other = evolve(WORKER, name="other")
    site = await Site(nodes, nursery, IP, TUNNEL, DATABASE, WORKER, other).form()
    site.on_n1["db"].stop_seconds = DATABASE_SECONDS
    began = trio.current_time()
    if outage == "cable":
        site.services.links_down["n1"].set(True)
    else:
        site.fail_check(outage)
    await trio.sleep(DATABASE_SECONDS + 2)
    assert max(site.ended("job"), site.ended("other")) < began + 1
    assert site.ended("db") >= began + DATABASE_SECONDS, "it keeps its orderly stop"
    assert [life.node != "n1" for life in site.services.lives.running()] == [True] * 5
    assert not site.services.lives.overlaps()


@pytest.mark.parametrize("outage", OUTAGES)
async def test_an_outage_ends_a_wait_that_has_begun(nodes, nursery, outage):
    site = await Site(nodes, nursery, IP, TUNNEL, WORKER).form()
    nursery.start_soon(site.switch_over)
    await trio.sleep(2)
    assert site.on_n1["job"].runs
    OUTAGES[outage](site)
    await trio.sleep(1)
    assert not site.on_n1["job"].runs


@pytest.mark.release
async def test_a_move_for_a_weighted_check_waits_while_the_others_serve(nodes, nursery):
    site = await Site(nodes, nursery, WORKER, IP, TUNNEL, DATABASE).form()
    began = trio.current_time()
    site.fail_check("wg0")
    await trio.sleep(JOB_SECONDS + 3)
    assert began + JOB_SECONDS <= site.ended("job") < min(map(site.ended, ("ip", "wg0", "db")))
    assert not site.on_n1["ip"].runs


@pytest.mark.release
async def test_a_virtual_ip_that_an_operator_has_stopped_is_no_outage(nodes, nursery):
    site = await Site(nodes, nursery, IP, WORKER).form()
    await nodes.ask("n1", "service_stop", name="ip")
    await site.switch_over()
    assert not site.on_n1["job"].interruptions


@pytest.mark.release
async def test_a_reload_replaces_the_virtual_ip_only_after_the_job(nodes, nursery):
    site = await Site(nodes, nursery, WORKER, IP).form()
    await site.services.reload("n1", evolve(IP, address="192.0.2.11/24"))
    await trio.sleep(1)
    assert site.faults() == [WorkerAwaitsJobs("job", "n1")]
    await trio.sleep(JOB_SECONDS)
    assert site.ended("job") < site.ended("ip") < trio.current_time()
    assert site.running_on() == {"ip": "n1"}


@pytest.mark.release
async def test_a_removed_tunnel_counts_as_started_while_it_serves_a_job(nodes, nursery):
    """Otherwise it would follow no change of its peers during that time."""
    site = await Site(nodes, nursery, WORKER, TUNNEL).form()
    supervisor = nodes.up["n1"].node.services.supervisor
    tunnel = site.on_n1["wg0"]
    await site.services.reload("n1", IP)
    await trio.sleep(1)
    assert (tunnel.runs, supervisor.is_started("wg0")) == (True, True)
    await trio.sleep(JOB_SECONDS)
    assert (tunnel.runs, supervisor.is_started("wg0")) == (False, False)


@pytest.mark.release
@pytest.mark.parametrize("event", ["failure", "restart"])
async def test_a_changed_service_is_replaced_at_once_if_it_has_to_restart(nodes, nursery, event):
    site = await Site(nodes, nursery, WORKER, APP).form()
    for seconds in (1, 2):
        changed = (evolve(each, stop_timeout=seconds) for each in (WORKER, APP))
        await site.services.reload("n1", *changed)
        await trio.sleep(0.5)
    assert site.on_n1["app"].runs
    assert nodes.up["n1"].node.services.view("job").stop_timeout_ms == 601_000
    if event == "failure":
        site.on_n1["app"].fail()
    else:
        await nodes.ask("n1", "service_restart", name="app")
    await trio.sleep(0.5)
    assert not site.on_n1["app"].runs
    assert site.on_n1["job"].runs
    assert site.running_on() == {"job": "n1", "app": "n1"}


@pytest.mark.release
async def test_a_worker_whose_job_finishes_is_not_reported_as_down(nodes, nursery):
    site = await Site(nodes, nursery, IP, WORKER, evolve(WORKER, name="other")).form()
    site.on_n1["job"].fail()  # An earlier failure is not why it stops.
    await trio.sleep(1)
    site.on_n1["job"].job_seconds = 1
    nursery.start_soon(site.switch_over)
    await trio.sleep(2)  # One worker has stopped, and the other still waits.
    faults = services_down(nodes.up["n1"].node.status())
    assert faults == [WorkerAwaitsJobs("other", "n1")]
    assert nodes.up["n1"].node.services.has_no_failure


async def test_the_wait_for_one_workers_job_excuses_no_failure_of_another(nodes, nursery):
    site = await Site(nodes, nursery, WORKER, evolve(WORKER, name="other")).form()
    nodes.up["n1"].node.services.restart("job")
    site.break_for_good("other")
    await trio.sleep(1)
    faults = services_down(nodes.up["n1"].node.status())
    assert [(each.code(), each.service) for each in faults] == [
        ("worker_awaits_jobs", "job"),
        ("service_down", "other"),
    ]


async def test_a_worker_that_a_reload_replaces_awaits_its_predecessors_job(nodes, nursery):
    site = await Site(nodes, nursery, WORKER).form()
    node, guard = nodes.up["n1"].node, site.services.guards["n1"]
    changed = evolve(WORKER, run=(*WORKER.run, "--time-limit", "1m"))
    node.services.reconfigure([changed], lambda config: StubWorker(config, guard))
    await trio.sleep(1)
    assert services_down(node.status()) == [WorkerAwaitsJobs("job", "n1")]


@pytest.mark.release
async def test_a_switchover_waits_for_the_job_of_a_worker_that_reloads_replace(nodes, nursery):
    site = await Site(nodes, nursery, WORKER).form()
    for seconds in (601, 602):
        await site.services.reload("n1", evolve(WORKER, stop_timeout=seconds))
    call = nodes.begin("n1", "transfer_leader")
    await trio.sleep(2)
    assert site.faults() == [WorkerAwaitsJobs("job", "n1")]
    assert not nodes.up["n1"].node.services.unfenced()
    await nodes.until(lambda: call.result)
    assert not site.on_n1["job"].interruptions


async def test_a_service_that_dies_during_the_wait_is_reported_and_restarted(nodes, nursery):
    site, _ = await waiting(nodes, nursery)
    site.on_n1["app"].fail()
    await trio.sleep(0.1)
    assert [each.code() for each in site.faults()] == ["service_down", "worker_awaits_jobs"]
    await trio.sleep(0.5)
    assert site.running_on() == {"ip": "n1", "app": "n1", "job": "n1"}


@pytest.mark.release
async def test_an_operator_restarts_any_service_but_the_worker_during_the_wait(nodes, nursery):
    site, _ = await waiting(nodes, nursery)
    await nodes.ask("n1", "service_restart", name="ip")
    with pytest.raises(ServiceFailed, match="about to move or stop"):
        await nodes.ask("n1", "service_restart", name="job")
    await trio.sleep(0.5)
    assert len(site.on_n1["ip"].tenures) == 2
    assert site.running_on() == {"ip": "n1", "app": "n1", "job": "n1"}


@pytest.mark.release
async def test_no_restart_is_promised_once_the_stop_has_begun(nodes, nursery):
    site = await Site(nodes, nursery, APP, DATABASE).form()
    site.on_n1["db"].stop_seconds = DATABASE_SECONDS
    nodes.begin("n1", "transfer_leader")
    await trio.sleep(1)
    with pytest.raises(ServiceFailed, match="stopping its services"):
        await nodes.ask("n1", "service_restart", name="app")


async def test_a_service_that_fails_for_good_moves_although_a_job_runs(nodes, nursery):
    site = await Site(nodes, nursery, IP, APP, WORKER).form()
    site.break_for_good("app")
    await trio.sleep(2)
    assert site.running_on() == {"ip": "n2", "app": "n2", "job": "n2"}


@pytest.mark.release
@pytest.mark.parametrize("move", PLANNED_MOVES)
async def test_a_service_that_fails_for_good_ends_the_wait(nodes, nursery, move):
    site, call = await waiting(nodes, nursery, move)
    site.break_for_good("app")
    await trio.sleep(2)
    assert site.running_on() == dict.fromkeys(("ip", "app", "job"), nodes.leader)
    assert call is None or call.result


@pytest.mark.release
async def test_a_check_that_fails_everywhere_does_not_end_the_wait(nodes, nursery):
    site, _ = await waiting(nodes, nursery, "drain")
    for name in ("n3", "n2", "n1"):
        site.services.failing[name].add("db")
        await trio.sleep(0.5)
    await nodes.new_leader("n1")
    assert not site.on_n1["job"].interruptions


@pytest.mark.release
async def test_the_wait_is_no_downtime(nodes, nursery):
    site, call = await waiting(nodes, nursery)
    await trio.sleep(JOB_SECONDS + 1)
    assert site.last_failover().downtime_ms < 200
    assert call.result["phases"]["jobs_ms"] == pytest.approx(1000 * JOB_SECONDS, abs=100)


@pytest.mark.parametrize("move", ["switchover", "removal"])
async def test_the_services_stay_if_the_successor_is_gone_after_the_wait(nodes, nursery, move):
    site, call = await waiting(nodes, nursery, move)
    nodes.crash("n2")
    await nodes.until(lambda: call.over)
    assert not call.error.changed
    await nodes.until(lambda: site.on_n1["job"].takes_tasks)
    assert len(site.on_n1["ip"].tenures) == 1


@pytest.mark.release
@pytest.mark.parametrize("is_repeated", [False, True])
async def test_a_drain_is_answered_once_the_jobs_have_ended(
    nodes, nursery, monkeypatch, is_repeated
):
    """A script on the admin API reboots the machine next."""
    monkeypatch.setattr("nefia.node.placement.requests.MOVE_SECONDS", JOB_SECONDS / 6)
    site, call = await waiting(nodes, nursery, "drain")
    if is_repeated:
        call = nodes.begin("n1", "drain", id="n1")
    await nodes.until(lambda: call.over)
    assert call.result == {"changed": not is_repeated}
    assert "n1" not in site.running_on().values()
    assert not nodes.up["n1"].node.leads
    assert not site.on_n1["job"].interruptions


@pytest.mark.release
async def test_a_drain_finds_another_successor_after_the_wait(nodes, nursery):
    site, _ = await waiting(nodes, nursery, "drain")
    nodes.crash("n2")
    await trio.sleep(JOB_SECONDS)
    assert site.running_on() == {"ip": "n3", "app": "n3", "job": "n3"}


@pytest.mark.release
async def test_a_drain_that_is_lifted_during_the_wait_moves_nothing(nodes, nursery):
    site, _ = await waiting(nodes, nursery, "drain")
    await nodes.ask("n1", "resume", id="n1")
    await trio.sleep(JOB_SECONDS + 1)
    assert site.on_n1["job"].takes_tasks
    assert len(site.on_n1["ip"].tenures) == 1


@pytest.mark.release
async def test_a_switchover_goes_on_when_its_client_has_gone(nodes, nursery):
    site = await Site(nodes, nursery, IP, WORKER).form()
    with trio.move_on_after(1):
        await nodes.ask("n1", "transfer_leader", to="n3")
    await trio.sleep(JOB_SECONDS)
    assert site.running_on() == {"ip": "n3", "job": "n3"}
    assert not site.on_n1["job"].interruptions


@pytest.mark.release
async def test_a_failover_during_the_wait_is_not_recorded_as_planned(nodes, nursery):
    site, call = await waiting(nodes, nursery)
    nodes.isolate("n1")
    await trio.sleep(4)
    assert call.error.changed
    assert "switchover" not in site.last_failover().detail
    assert not site.services.lives.overlaps()


@pytest.mark.release
@pytest.mark.parametrize(("move", "runs_on"), [("exit", "n2"), ("switchover", "n1")])
async def test_a_unit_that_dies_ends_only_the_wait_of_an_exit(nodes, nursery, move, runs_on):
    site = await Site(nodes, nursery, SystemdConfig(name="web", unit="web.service"), WORKER).form()
    PLANNED_MOVES[move](nodes)
    await trio.sleep(0.5)
    site.on_n1["web"].fail()
    await trio.sleep(1)
    assert site.running_on() == {"web": runs_on, "job": runs_on}


@pytest.mark.release
async def test_a_duplicate_cluster_gives_way_without_waiting_for_its_job(nodes, nursery):
    site = Site(nodes, nursery, WORKER)
    await nodes.start("n1")
    await nodes.start("n2", peers=("n1",))
    nodes.cut("n1", "n2")
    for name in ("n1", "n2"):
        await nodes.ask(name, "init")
    await nodes.until(lambda: len(site.services.lives.running()) == 2)
    [worker] = site.services.guards["n1"].services
    worker.job_seconds = JOB_SECONDS
    for payload in range(5):
        await nodes.push("n2", payload)
    nodes.heal()
    await nodes.until(lambda: not worker.runs, 30)
    assert worker.interruptions == 1


@pytest.mark.release
@pytest.mark.parametrize(("errors", "leader"), [(1, "n1"), (100, "n2")])
async def test_only_a_lasting_error_of_systemd_moves_the_services_and_after_the_job(
    nodes, nursery, monkeypatch, errors, leader
):
    """systemd executes itself again during an update, and drops the question that it has."""
    answers = []

    async def why_cannot_run(units):
        return answers.pop() if answers else ""

    monkeypatch.setattr("nefia.services.systemd_units.why_cannot_run", why_cannot_run)
    site = Site(nodes, nursery, WORKER)
    site.services.needs = [SystemdConfig(name="web", unit="web.service")]
    start = nodes.started

    def check_only_on_first(process):
        start(process)
        site.services.needs = []

    nodes.started = check_only_on_first
    await site.form()
    answers += ["systemctl show failed"] * errors
    await trio.sleep(FILES_SECONDS + CONFIRM_SECONDS + JOB_SECONDS)
    assert site.running_on() == {"job": leader}
    assert len(site.on_n1["job"].tenures) == 1
    assert not site.on_n1["job"].interruptions


@pytest.mark.release
async def test_a_reload_during_the_wait_never_hides_the_job(nodes, nursery):
    site, _ = await waiting(nodes, nursery, "drain")
    await site.services.reload("n1", IP, APP, evolve(WORKER, stop_timeout=601))
    for _ in range(20):
        assert nodes.up["n1"].node.services.job_wait.holds_up_stop()
        await trio.lowlevel.checkpoint()
    site.break_for_good("app")
    await trio.sleep(2)
    assert site.running_on() == {"ip": "n2", "app": "n2", "job": "n2"}


@pytest.mark.release
@pytest.mark.parametrize("job_seconds", [1.0, JOB_SECONDS])
async def test_a_worker_that_has_just_crashed_does_not_make_the_wait_downtime(
    nodes, nursery, job_seconds
):
    site = await Site(nodes, nursery, IP, WORKER, evolve(WORKER, name="other")).form()
    site.on_n1["job"].job_seconds = job_seconds
    site.on_n1["other"].fail()
    await trio.sleep(0.1)
    await nodes.ask("n1", "transfer_leader")
    await trio.sleep(1)
    assert site.last_failover().downtime_ms < 200


@pytest.mark.release
async def test_a_second_switchover_is_refused_during_the_wait(nodes, nursery):
    await waiting(nodes, nursery)
    for to in ("n1", "n3"):
        with pytest.raises(ChangeInProgress):
            await nodes.ask("n1", "transfer_leader", to=to)
    assert await nodes.new_leader("n1") == "n2"


@pytest.mark.release
async def test_a_dead_target_does_not_delay_the_move_of_a_failed_service(nodes, nursery):
    site, _ = await waiting(nodes, nursery)
    nodes.crash("n2")
    site.break_for_good("app")
    await trio.sleep(2)
    assert site.running_on() == {"ip": "n3", "app": "n3", "job": "n3"}


@pytest.mark.release
async def test_a_changed_worker_waits_until_its_failed_predecessor_is_gone(nodes, nursery):
    site = await Site(nodes, nursery, WORKER, APP).form()
    site.on_n1["job"].stop_seconds = 2
    site.on_n1["job"].fail()
    await trio.sleep(0.2)

    await site.services.reload("n1", *(evolve(each, stop_timeout=9) for each in (WORKER, APP)))

    await trio.sleep(1)
    assert site.running_on() == {"app": "n1"}
    await trio.sleep(1.5)
    assert site.running_on() == {"app": "n1", "job": "n1"}
