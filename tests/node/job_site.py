"""Three simulated nodes whose leader has running jobs, and the moves that wait for them."""

from functools import partial

import trio

from nefia.api.faults import services_down
from nefia.config.schema.services import AddressConfig, CommandConfig, HookConfig
from tests.node.job_stubs import GuardWithWorkers, StubWorker
from tests.node.service_stubs import ServiceCluster

JOB_SECONDS = 6
CHECK = {"can_run": ("true",), "check_interval": 0.25, "can_run_failures": 1}
IP = AddressConfig(name="ip", address="192.0.2.10/24", interface="eth0", **CHECK)
TUNNELS_CHECK = HookConfig(name="wg0", can_run_weight=-10, **CHECK)
"""It stands in for the tunnel, whose missing file would make all nodes ineligible."""
DATABASE = HookConfig(name="db", **CHECK)
APP = CommandConfig(name="app", run=("app",))
WORKER = CommandConfig(name="job", run=("nefia", "queue", "work"), stop_timeout=600)


class Site:
    """Three nodes with these services. n1 leads, and each of its workers has a job."""

    def __init__(self, nodes, nursery, *configs):
        new_guard = partial(GuardWithWorkers, configs)
        self.nodes = nodes
        self.services = ServiceCluster(nodes, nursery, names=(), new_guard=new_guard)
        self.services.needs = [IP, TUNNELS_CHECK, DATABASE]

    async def form(self):
        await self.nodes.form("n1", "n2", "n3")
        self.on_n1 = {each.config.name: each for each in self.services.guards["n1"].services}
        await self.nodes.until(lambda: all(each.runs for each in self.on_n1.values()))
        for each in self.on_n1.values():
            if isinstance(each, StubWorker):
                each.job_seconds = JOB_SECONDS
        await trio.sleep(1)
        return self

    def running_on(self):
        return {life.service: life.node for life in self.services.lives.running()}

    def faults(self):
        return services_down(self.nodes.up["n1"].node.status())

    def last_failover(self):
        return self.nodes.up[self.nodes.leader].node.failovers.last()

    def break_for_good(self, name):
        self.on_n1[name].broken = "it is broken"
        self.on_n1[name].fail()

    def fail_check(self, name):
        self.services.failing["n1"].add(name)

    async def switch_over(self):
        await self.nodes.up["n1"].node.services.stand_down("a test")

    def ended(self, name):
        return self.on_n1[name].life.end


PLANNED_MOVES = {
    "switchover": lambda nodes: nodes.begin("n1", "transfer_leader", to="n2"),
    "drain": lambda nodes: nodes.begin("n1", "drain", id="n1"),
    "removal": lambda nodes: nodes.begin("n1", "remove_peer", id="n1"),
    "exit": lambda nodes: nodes.nursery.start_soon(nodes.leave, "n1"),
}


async def waiting(nodes, nursery, move="switchover"):
    """Return a site whose leader waits for a job, and the operator's call."""
    site = await Site(nodes, nursery, IP, APP, WORKER).form()
    call = PLANNED_MOVES[move](nodes)
    await trio.sleep(0.5)
    assert not site.on_n1["job"].takes_tasks
    return site, call
