"""Long jobs, planned stops and failing services, in random order (`--kind jobs`).

Each round gives the leader's workers jobs, and draws what an operator does, what fails, and when.
Some rounds have no job, and all have the same bounds. `Client` checks these all the time:

* A failed service is restarted or moved as quickly as without a job.
* What is reported as running runs.
* Recorded downtime is real downtime.

After a round, no job may have been interrupted without a failure, and the workers take tasks again.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random

import trio
from attrs import evolve

from nefia.api.history import Failover
from nefia.base.errors import NefiaError
from nefia.config.schema.services import AddressConfig, CommandConfig
from nefia.raft.leader_preference import Ability
from nefia.raft.timing import Options
from nefia.state.cluster.events import what_happened
from tests.node.job_stubs import GuardWithWorkers, StubWorker
from tests.node.service_stubs import ServiceCluster, StubService
from tests.simulation.checkers import require
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import Scenario
from tests.simulation.daemon_simulator import Simulation
from tests.simulation.daemon_world import World
from tests.simulation.report import Report

CHECK = {"can_run": ("true",), "check_interval": 0.25, "can_run_failures": 1}
IP = AddressConfig(name="ip", address="192.0.2.10/24", interface="eth0")
APP = CommandConfig(name="app", run=("true",))
PREFERENCE = CommandConfig(name="preference", run=("true",), can_run_weight=-10, **CHECK)
WORKER = CommandConfig(name="worker", run=("nefia", "queue", "work"), stop_timeout=600)
SERVED = ("ip", "app")
"""The services that clients use."""

JOB_SECONDS = (0.0, 1.0, 8.0, 8.0, 12.0)
STAGGER_SECONDS = 3.0
SETTLE_SECONDS = 30.0
LOOK_SECONDS = 0.02
REPORT_SECONDS = 0.3
"""By how much a report may lag behind the truth, or a recorded downtime differ from it."""
MOVE_SECONDS = 0.7
"""The longest outage of a round in which nothing fails."""
RESTART_SECONDS = 0.5
GIVE_UP_SECONDS = 1.5
"""The back-off until a service has failed three times."""
ELECTION_SECONDS = 3.0


def stub_of(world: World, node: str, service: str) -> StubService:
    """Return the one that runs, or else the newest. Each reload of a service makes another."""
    stubs = [each for each in world.services.guards[node].services if each.config.name == service]
    return next((each for each in stubs if each.runs), stubs[-1])


class Client:
    """Compares what the nodes say with what runs."""

    def __init__(self, world: World) -> None:
        self.patience = MOVE_SECONDS
        """For how long it may go unserved in this round."""
        self.tolerance = REPORT_SECONDS
        """For recorded downtimes. A dead worker counts in those, although no client misses it."""
        self._world = world
        self._first_served: dict[int, float] = {}
        self._last_served: dict[int, float] = {}
        """Both are by term."""

    async def run(self) -> None:
        while True:
            self._check_reports()
            self._check_outage()
            await trio.sleep(LOOK_SECONDS)

    def _check_reports(self) -> None:
        for node in self._world.leaders():
            for each in self._world.up[node].node.services.status():
                if each.state == "running":
                    life = stub_of(self._world, node, each.name).life
                    is_true = life is not None and trio.current_time() < life.end + REPORT_SECONDS
                    require(is_true, f"{node} reports {each.name} as running, but it is dead")

    def _check_outage(self) -> None:
        now = trio.current_time()
        running = self._world.services.lives.running()
        lives = [it for it in running if it.service in SERVED and it.node in self._world.up]
        if len(lives) == len(SERVED):
            self._first_served.setdefault(lives[0].term, now)
            self._last_served[lives[0].term] = now
        require(
            now - max(self._last_served.values()) <= self.patience,
            f"a service is neither restarted nor moved within {self.patience:g} s",
        )

    def check_downtimes(self, leader: str) -> None:
        """Compare each record with the time from one term's last service to the next term's first.

        A crash loop would be recorded from its first crash, but no schedule has one. A round has at
        most one failure, a broken service never starts, and `_repair` always begins a new term.
        """
        for event in self._world.up[leader].machine.history_after(0):
            record = what_happened(event)
            before = [at for term, at in self._last_served.items() if term < event.term]
            if isinstance(record, Failover) and before and event.term in self._first_served:
                real = self._first_served[event.term] - max(before)
                recorded = math.inf if record.downtime_ms is None else record.downtime_ms / 1000
                require(
                    abs(recorded - real) <= self.tolerance,
                    f"a downtime of {real:.2f} s is recorded as {recorded:.2f} s",
                )


class LongJobs(Simulation):
    """Three servers with a virtual IP, a command and one or two workers, in any order."""

    def __init__(self, scenario: Scenario, report: Report, journal: Journal) -> None:
        self.random = random = Random(f"jobs {scenario.seed}")
        self.workers = ["worker", "other"][: random.randint(1, 2)]
        app = evolve(APP, on_failure=random.choice(["auto", "auto", "yield"]))
        self.configs = [IP, app, *(evolve(WORKER, name=name) for name in self.workers)]
        random.shuffle(self.configs)
        calm = evolve(
            scenario,
            size=3,
            voters=3,
            options=Options(),
            delay=random.choice([0.0001, 0.002]),
            jitter=random.choice([0.0, 0.001]),
            write_seconds=random.choice([0.0005, 0.005]),
            rates=(1.0, 1.0, 1.0),
        )
        super().__init__(calm, report, journal)

    def _new_world(self, nursery: trio.Nursery) -> World:
        self.world = world = super()._new_world(nursery)
        new_guard = partial(GuardWithWorkers, self.configs)
        world.services = ServiceCluster(world, nursery, names=(), new_guard=new_guard)
        world.services.needs = [IP, PREFERENCE]
        self.client = Client(world)
        return world

    async def _phases(self, world: World) -> None:
        await self._form(world)
        await self._settle()
        end = trio.current_time() + self.scenario.seconds
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.client.run)
            while trio.current_time() < end:
                await self._round()
            nursery.cancel_scope.cancel()
        world.checkers.lives_never_overlap(world.services.lives)
        self.journal.count("entries committed", world.checkers.committed_index)

    async def _round(self) -> None:
        random = self.random
        leader = await self.world.new_leader()
        workers = self._workers_of(leader)
        for each in workers:
            each.job_seconds = random.choice(JOB_SECONDS)
            each.interruptions = 0
        longest_job = max(each.job_seconds for each in workers)
        self.journal.record(leader, f"has jobs of {[each.job_seconds for each in workers]} s")
        plans = [self._switch_over, self._hang_up, self._drain, self._drain_and_resume, self._exit]
        plans += [self._lose_preference, self._restart_worker, self._reload]
        steps = random.sample(plans, random.choice([0, 1, 1, 1, 2]))
        failures = [self._kill_service, self._break_service, self._pull_cable, self._crash]
        failures.append(self._kill_worker)
        failure = random.choice([None, None, *failures, self._kill_service, self._break_service])
        self.client.patience = MOVE_SECONDS
        async with trio.open_nursery() as nursery:
            for step in filter(None, [*steps, failure]):
                nursery.start_soon(self._take, step, leader, random.uniform(0, STAGGER_SECONDS))
            await trio.sleep(STAGGER_SECONDS + longest_job + ELECTION_SECONDS)
            for each in workers:
                each.job_seconds = 0.0
        if failure is None:
            require(not any(each.interruptions for each in workers), "a job ends for no reason")
            moves = (self._switch_over, self._hang_up, self._drain, self._exit)
            if len(steps) == 1 and steps[0] in moves:
                require(self.world.leader != leader, "a planned move does not happen")
        await self._repair(leader)
        self.client.check_downtimes(await self.world.new_leader())

    async def _take(self, step: Callable[[str], Awaitable[None]], node: str, delay: float) -> None:
        await trio.sleep(delay)
        if self.world.leader == node:
            what = step.__name__.replace("_", " ").strip()
            self.journal.record("op", f"{what}: {node}")
            self.journal.count(f"fault {what}")
            try:
                await step(node)
            except NefiaError as error:  # The other steps may make this one impossible.
                self.journal.record("op", f"{what}: {error.message}")

    def _workers_of(self, node: str) -> list[StubWorker]:
        return [stub_of(self.world, node, name) for name in self.workers]

    def _other_than(self, node: str) -> str:
        return self.random.choice([each for each in self.world.names if each != node])

    async def _repair(self, node: str) -> None:
        """Undo the round. Switchovers then clear each node's record, and the back-offs."""
        world = self.world
        guard = world.services.guards[node]
        guard.services = [stub_of(world, node, each.name) for each in self.configs]
        for each in guard.services:
            each.broken = ""
        world.services.links_down[node].set(False)
        world.services.failing[node].clear()
        await world.bring_up(node)
        await world.order(await self._settle(), "resume", id=node)
        for target in (*world.names, self.random.choice(world.names)):
            leader = await self._settle()
            is_fit = world.up[leader].raft.eligibility[target].ability is Ability.FIT
            if leader == node or target == node or not is_fit:
                await world.order(leader, "transfer_leader", to=target)
        await self._settle()

    async def _settle(self) -> str:
        """Return the leader, once all services run and the workers take tasks."""
        world = self.world

        def works() -> bool:
            if not world.is_calm() or len(world.services.lives.running()) < len(self.configs):
                return False
            return all(each.takes_tasks for each in self._workers_of(world.leader))

        await trio.sleep(MOVE_SECONDS)
        require(await world.wait_for(works, SETTLE_SECONDS), "the work does not go on")
        return world.leader

    # What is planned.

    async def _switch_over(self, node: str) -> None:
        target = self.random.choice([{}, {"to": self._other_than(node)}])
        await self.world.order(node, "transfer_leader", **target)

    async def _hang_up(self, node: str) -> None:
        with trio.move_on_after(self.random.uniform(0.5, STAGGER_SECONDS)):
            await self._switch_over(node)

    async def _drain(self, node: str) -> None:
        await self.world.order(node, "drain", id=node)

    async def _drain_and_resume(self, node: str) -> None:
        with trio.move_on_after(self.random.uniform(0.5, STAGGER_SECONDS)):
            await self._drain(node)
        await self.world.order(await self.world.new_leader(), "resume", id=node)

    async def _exit(self, node: str) -> None:
        process = self.world.up[node]
        await self.world.run_in(process, process.node.leave)
        self.world.bring_down(node)

    async def _lose_preference(self, node: str) -> None:
        self.world.services.failing[node].add(PREFERENCE.name)

    async def _restart_worker(self, node: str) -> None:
        await self.world.ask(node, "service_restart", name=self.random.choice(self.workers))

    async def _reload(self, node: str) -> None:
        """Change a worker's settings, and perhaps those of the command."""
        self.client.patience += GIVE_UP_SECONDS  # A failing service gets new attempts.
        changed = self.random.choice([["worker"], ["worker", "app"]])
        configs = [stub_of(self.world, node, each.name).config for each in self.configs]
        for number, config in enumerate(configs):
            if config.name in changed:
                configs[number] = evolve(config, stop_timeout=config.stop_timeout + 1)
        await self.world.services.reload(node, *configs)

    # What fails.

    async def _kill_service(self, node: str) -> None:
        self.client.patience += RESTART_SECONDS
        stub_of(self.world, node, self.random.choice(SERVED)).fail()

    async def _kill_worker(self, node: str) -> None:
        self.client.tolerance = REPORT_SECONDS + RESTART_SECONDS
        self.random.choice(self._workers_of(node)).fail()

    async def _break_service(self, node: str) -> None:
        self.client.patience += GIVE_UP_SECONDS
        service = stub_of(self.world, node, self.random.choice(SERVED))
        service.broken = "it is broken"
        service.fail()

    async def _pull_cable(self, node: str) -> None:
        self.world.services.links_down[node].set(True)

    async def _crash(self, node: str) -> None:
        self.client.patience += ELECTION_SECONDS
        self.world.bring_down(node)
