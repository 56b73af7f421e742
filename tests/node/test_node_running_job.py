"""A switchover waits for a worker's job only while the leader still serves its clients."""

from pathlib import Path

import pytest
import trio
from attrs import evolve

from nefia.api.faults import services_down
from nefia.api.remarks.faults import WorkerAwaitsJobs
from nefia.config.schema.services import AddressConfig, CommandConfig, HookConfig, WireguardConfig
from tests.node.service_stubs import ServiceCluster, StubGuard, StubService

pytestmark = pytest.mark.slow

JOB_SECONDS = 6
DATABASE_SECONDS = 3
CHECK = {"can_run": ("true",), "check_interval": 0.25, "can_run_failures": 1}
IP = AddressConfig(name="ip", address="192.0.2.10/24", interface="eth0", **CHECK)
TUNNEL = WireguardConfig(name="wg0", config=Path("wg0.conf"), can_run_weight=-10, **CHECK)
DATABASE = HookConfig(name="db", **CHECK)
WORKER = CommandConfig(name="job", run=("nefia", "queue", "work"), stop_timeout=600)


class StubWorker(StubService):
    """Its job ends `JOB_SECONDS` after the stop has begun, unless it is interrupted."""

    def __init__(self, config, guard):
        super().__init__(config, guard)
        self.interrupted = trio.Event()

    async def stop(self, reason):
        with trio.move_on_after(JOB_SECONDS):
            await self.interrupted.wait()
        self.fence()

    def interrupt(self, reason):
        self.interrupted.set()


class Site:
    """Three nodes with these services. n1 leads."""

    def __init__(self, nodes, nursery, *configs):
        def new_guard(*arguments):
            guard = StubGuard(*arguments)
            for config in configs:
                kind = StubWorker if isinstance(config, CommandConfig) else StubService
                guard.services.append(kind(config, guard))
            return guard

        self.nodes = nodes
        self.services = ServiceCluster(nodes, nursery, names=(), new_guard=new_guard)
        self.services.needs = [IP, TUNNEL, DATABASE]

    async def form(self):
        await self.nodes.form("n1", "n2", "n3")
        self.on_n1 = {each.config.name: each for each in self.services.guards["n1"].services}
        await self.nodes.until(lambda: all(each.runs for each in self.on_n1.values()))
        await trio.sleep(1)
        return self

    def fail_check(self, name):
        self.services.failing["n1"].add(name)

    async def switch_over(self):
        await self.nodes.up["n1"].node.services.stand_down("a test")

    def ended(self, name):
        return self.on_n1[name].life.end


OUTAGES = {
    "pulled cable": lambda site: site.services.links_down["n1"].set(True),
    "can_run of the virtual IP": lambda site: site.fail_check("ip"),
    "failed tunnel": lambda site: site.on_n1["wg0"].fail(),
}


@pytest.mark.release
@pytest.mark.parametrize("outage", ["pulled cable", "can_run of the virtual IP"])
async def test_a_move_for_an_outage_interrupts_all_workers(nodes, nursery, outage):
    other = evolve(WORKER, name="other")
    site = await Site(nodes, nursery, IP, TUNNEL, DATABASE, WORKER, other).form()
    site.on_n1["db"].stop_seconds = DATABASE_SECONDS
    began = trio.current_time()
    OUTAGES[outage](site)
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
@pytest.mark.parametrize("check", ["wg0", "db"], ids=["weighted", "another kind of service"])
async def test_a_move_for_another_check_waits_while_the_others_serve(nodes, nursery, check):
    site = await Site(nodes, nursery, WORKER, IP, TUNNEL, DATABASE).form()
    began = trio.current_time()
    site.fail_check(check)
    await trio.sleep(JOB_SECONDS + 3)
    assert began + JOB_SECONDS <= site.ended("job") < min(map(site.ended, ("ip", "wg0", "db")))
    assert not site.on_n1["ip"].runs


async def test_a_virtual_ip_that_an_operator_has_stopped_is_no_outage(nodes, nursery):
    site = await Site(nodes, nursery, IP, WORKER).form()
    await nodes.ask("n1", "service_stop", name="ip")
    await site.switch_over()
    assert not site.on_n1["job"].interrupted.is_set()


async def test_a_reload_replaces_the_virtual_ip_only_after_the_job(nodes, nursery):
    site = await Site(nodes, nursery, WORKER, IP).form()
    await site.services.reload("n1", evolve(IP, address="192.0.2.11/24"))
    await trio.sleep(JOB_SECONDS + 1)
    assert site.ended("job") < site.ended("ip") < trio.current_time()


async def test_a_worker_whose_job_finishes_is_not_reported_as_down(nodes, nursery):
    site = await Site(nodes, nursery, IP, WORKER, evolve(WORKER, name="other")).form()
    site.on_n1["job"].fail()  # An earlier failure is not why it stops.
    await trio.sleep(JOB_SECONDS + 2)
    nursery.start_soon(site.switch_over)
    await trio.sleep(JOB_SECONDS + 2)  # One worker has stopped, and the other still waits.
    faults = services_down(nodes.up["n1"].node.status())
    assert faults == [WorkerAwaitsJobs("job", "n1"), WorkerAwaitsJobs("other", "n1")]


async def test_the_wait_for_one_workers_job_excuses_no_failure_of_another(nodes, nursery):
    site = await Site(nodes, nursery, WORKER, evolve(WORKER, name="other")).form()
    nodes.up["n1"].node.services.restart("job")
    site.on_n1["other"].fail()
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
