"""A service is looked after until its own stop begins, however long the stops before it take."""

import pytest
import trio
from attrs import evolve

from nefia.config.schema.services import CommandConfig
from nefia.config.schema.systemd import SystemdConfig
from tests.node.job_site import APP, IP, JOB_SECONDS, Site

pytestmark = pytest.mark.slow

CELERY = CommandConfig(name="slow", run=("celery",), finishes_jobs=True, stop_timeout=600)
UNIT = SystemdConfig(name="slow", unit="celery.service", finishes_jobs=True, stop_timeout=600)
DATABASE = evolve(CELERY, finishes_jobs=False)
DECLARED = [CELERY, pytest.param(UNIT, marks=pytest.mark.release)]


async def with_slow(nodes, nursery, slow):
    site = await Site(nodes, nursery, IP, APP, slow).form()
    site.on_n1["slow"].job_seconds = JOB_SECONDS
    return site


async def switching_over(nodes, nursery, slow):
    site = await with_slow(nodes, nursery, slow)
    nodes.begin("n1", "transfer_leader", to="n2")
    await trio.sleep(0.5)
    assert states(site) == {"ip": "running", "app": "running", "slow": "stopping"}
    return site


def states(site):
    return {each.name: each.state for each in site.nodes.up["n1"].node.services.status()}


async def assert_crash_is_reported_and_repaired(site):
    site.on_n1["app"].fail()
    await trio.sleep(0.1)
    assert states(site)["app"] == "waiting"
    await trio.sleep(0.5)
    assert site.running_on() == {"ip": "n1", "app": "n1", "slow": "n1"}


async def test_a_crash_is_repaired_during_an_undeclared_stop_which_is_downtime(nodes, nursery):
    site = await switching_over(nodes, nursery, DATABASE)
    await assert_crash_is_reported_and_repaired(site)
    await trio.sleep(JOB_SECONDS)
    assert site.ended("slow") < site.ended("app") < site.ended("ip")
    assert site.last_failover().downtime_ms > 1000 * JOB_SECONDS


@pytest.mark.release
async def test_a_changed_service_is_restarted_until_its_turn_to_be_replaced(nodes, nursery):
    site = await with_slow(nodes, nursery, DATABASE)
    changed = (evolve(each, start_timeout=20) for each in (APP, DATABASE))
    await site.services.reload("n1", IP, *changed)
    await trio.sleep(0.5)
    await assert_crash_is_reported_and_repaired(site)
    await trio.sleep(JOB_SECONDS)
    assert site.ended("slow") < site.ended("app") < trio.current_time()
    assert site.running_on() == {"ip": "n1", "app": "n1", "slow": "n1"}


@pytest.mark.release
async def test_a_service_that_became_ready_during_a_slow_stop_is_restarted(nodes, nursery):
    site = await Site(nodes, nursery, IP, DATABASE).form()
    site.on_n1["slow"].job_seconds = JOB_SECONDS
    await site.services.reload("n1", IP, APP, DATABASE)
    await site.services.reload("n1", IP, APP)
    await trio.sleep(0.5)
    site.on_n1["app"] = site.services.guards["n1"].services[-1]
    await assert_crash_is_reported_and_repaired(site)


@pytest.mark.release
async def test_a_switchover_lets_a_removed_service_stop_before_the_others(nodes, nursery):
    site = await with_slow(nodes, nursery, DATABASE)
    await site.services.reload("n1", IP, APP)
    await site.switch_over()
    assert not site.on_n1["slow"].was_cut_short
    assert site.ended("slow") < site.ended("app") < site.ended("ip")


@pytest.mark.release
async def test_an_undeclared_service_keeps_its_stop_although_another_has_failed(nodes, nursery):
    site = await switching_over(nodes, nursery, DATABASE)
    site.break_for_good("app")
    await trio.sleep(JOB_SECONDS)
    assert not site.on_n1["slow"].was_cut_short
    assert site.running_on() == {"ip": "n2", "app": "n2", "slow": "n2"}


@pytest.mark.parametrize("worker", DECLARED)
async def test_a_failure_ends_the_wait_for_a_declared_worker(nodes, nursery, worker):
    site = await switching_over(nodes, nursery, worker)
    site.break_for_good("app")
    await trio.sleep(2)
    assert site.running_on() == {"ip": "n2", "app": "n2", "slow": "n2"}


@pytest.mark.release
@pytest.mark.parametrize("worker", DECLARED)
async def test_the_wait_for_a_declared_worker_is_no_downtime(nodes, nursery, worker):
    site = await switching_over(nodes, nursery, worker)
    await trio.sleep(JOB_SECONDS + 1)
    assert site.last_failover().downtime_ms < 200


@pytest.mark.release
async def test_an_exit_waits_for_the_job_of_a_declared_unit(nodes, nursery):
    site = await with_slow(nodes, nursery, UNIT)
    await nodes.leave("n1")
    assert not site.on_n1["slow"].was_cut_short
