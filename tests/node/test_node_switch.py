"""Which services a push stops before it changes their files, and in which order."""

import pytest
import trio
from attrs import evolve

from nefia.config.schema.services import CommandConfig
from tests.node.job_site import APP, IP, JOB_SECONDS, WORKER, Site
from tests.node.service_stubs import StubService

pytestmark = pytest.mark.slow

DATABASE = CommandConfig(name="db", run=("db",))
RELOADING = CommandConfig(name="proxy", run=("proxy",))
LISTED = (IP, DATABASE, APP, RELOADING, WORKER)


@pytest.fixture
async def site(nodes, nursery, monkeypatch):
    async def restarts_for_files(stub):
        return stub.config != RELOADING

    monkeypatch.setattr(StubService, "can_adopt", StubService.adopt, raising=False)
    monkeypatch.setattr(StubService, "restarts_for_files", restarts_for_files, raising=False)
    site = await Site(nodes, nursery, *LISTED).form()
    site.switch = nodes.up["n1"].node.services.supervisor.switch
    return site


async def test_only_a_restart_for_files_stops_anything_beforehand(site):
    changed = [evolve(each, start_timeout=7) if each is not APP else each for each in LISTED]
    assert await site.switch.restarting(LISTED, {"proxy"}) == set()
    assert await site.switch.restarting(changed, set()) == set()
    assert await site.switch.restarting(LISTED, {"app", "proxy"}) == {"app"}
    assert await site.switch.restarting(changed, {"app"}) == {"db", "app", "proxy", "job"}


@pytest.mark.release
async def test_the_services_stop_after_the_jobs_in_reverse_order_and_start_in_order(site):
    began = trio.current_time()
    site.switch.begin({"db", "app", "job"})
    await site.switch.until_jobs_end()
    site.switch.stop()
    await site.switch.until_stopped()
    assert began + JOB_SECONDS <= site.ended("job") < site.ended("app") < site.ended("db")
    await trio.sleep(1)
    assert site.running_on().keys() == {"ip", "proxy"}
    site.switch.end()
    await trio.sleep(1)
    assert [each.service for each in site.services.lives.lives[-3:]] == ["db", "app", "job"]


async def test_a_service_that_stays_down_ends_the_wait_for_the_jobs(site):
    site.switch.begin({"app", "job"})
    site.break_for_good("app")
    await site.switch.until_jobs_end()
    assert site.on_n1["job"].finishes_a_job
    site.switch.stop()
    await site.switch.until_stopped()
    assert site.on_n1["job"].interruptions == 1


async def test_a_switch_that_is_called_off_starts_the_old_version_despite_the_hold(site):
    site.switch.begin({"app"})
    site.switch.stop()
    await site.switch.until_stopped()
    site.services.holds["n1"] = "it lacks version 2"
    site.switch.call_off()
    await trio.sleep(1)
    assert site.running_on()["app"] == "n1"
