"""Slow stops, planned moves and failing services, in random order (`--kind jobs`).

Each round gives the leader's workers jobs, and may make the stop of any other service slow. It then
draws what an operator does, what fails and when, and which nodes cannot run `app`. All rounds have
the same bounds, however long the stops take. `Client` checks these all the time:

* A failed service whose own stop has not begun is restarted as quickly as ever.
* A worker's job delays the move of a failed service by nothing.
* What is reported as running runs, and what is reported as stopped has no process.
* No planned stop waits when no job runs. A worker's command is a random tree (`process_trees`).
* Recorded downtime is real downtime. The wait for a job is none, but any other slow stop is.

After a round, no job may have been interrupted without a failure or a restore, no other stop may
have been cut short, and the workers take tasks again. No job outlasts a restore.
A failure of `app` never moves it where it cannot run.
For some seeds its check has a weight, and is only a preference that must not hold it back.
"""

import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import trio
from attrs import evolve

from nefia.api.history import Failover
from nefia.base.errors import NefiaError
from nefia.config.schema.services import AddressConfig, CommandConfig, HookConfig, WireguardConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.raft.leader_preference import Ability
from nefia.raft.timing import Options
from nefia.state.cluster.events import what_happened
from nefia.state.restore import encode_step, steps
from tests.node.job_stubs import SlowService
from tests.node.service_stubs import ServiceCluster
from tests.simulation.checkers import require
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import Scenario
from tests.simulation.daemon_simulator import Simulation
from tests.simulation.daemon_world import World
from tests.simulation.process_trees import GuardWithTrees
from tests.simulation.report import Report

CHECK = {"can_run": ("true",), "check_interval": 0.25, "can_run_failures": 1}
IP = AddressConfig(name="ip", address="192.0.2.10/24", interface="eth0")
APPS = (CommandConfig(name="app", run=("true",)), SystemdConfig(name="app", unit="app.service"))
DATABASES = (
    CommandConfig(name="db", run=("true",), stop_timeout=600),
    SystemdConfig(name="db", unit="db.service", stop_timeout=600),
    HookConfig(name="db", stop_timeout=600),
    WireguardConfig(name="db", config=Path("wg0.conf"), stop_timeout=600),
)
"""No client uses it, and it is no worker. It stands for any service whose stop may be slow."""
WORKERS = (
    CommandConfig(name="worker", run=("nefia", "queue", "work"), stop_timeout=600),
    CommandConfig(name="worker", run=("celery",), finishes_jobs=True, stop_timeout=600),
    SystemdConfig(name="worker", unit="celery.service", finishes_jobs=True, stop_timeout=600),
)
PREFERENCE = CommandConfig(name="preference", run=("true",), can_run_weight=-10, **CHECK)
CHECK_OF_APP = CommandConfig(name="app", run=("true",), **CHECK)
UNDECLARED = ("ip", "app", "db")
SERVED = ("ip", "app")
"""The services that clients use."""

JOB_SECONDS = (0.0, 1.0, 8.0, 8.0, 12.0)
SLOW_STOP_SECONDS = {"ip": (0.0, 0.0, 0.0, 2.0), "app": (0.0, 0.0, 2.0), "db": (0.0, 5.0)}
STAGGER_SECONDS = 3.0
CHECK_SECONDS = 1.0
"""After this long, the leader knows that a check fails."""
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
RESTORE_SECONDS = 1.0
"""After this long, the leader has noticed a restore and has ended the jobs."""


def stub_of(world: World, node: str, service: str) -> SlowService:
    """Return the one that runs, or else the newest. Each reload of a service makes another."""
    stubs = [each for each in world.services.guards[node].services if each.config.name == service]
    return next((each for each in stubs if each.runs), stubs[-1])


def is_running(world: World, service: str, nodes: Iterable[str]) -> bool:
    return any(stub_of(world, node, service).runs for node in nodes)


class Client:
    """Compares what the nodes say with what runs."""

    def __init__(self, world: World, order: list[str]) -> None:
        self.patience = MOVE_SECONDS
        """For how long it may go unserved in this round, beside the slow stops that excuse it."""
        self.tolerance = REPORT_SECONDS
        """For recorded downtimes. A dead worker counts in those, although no client misses it."""
        self._world = world
        self._order = order
        self._unserved_seconds = 0.0
        self._idle_wait_seconds = 0.0
        self._first_up: dict[int, float] = {}
        self._last_up: dict[int, float] = {}
        """Both are by term. All services but the workers ran then, and none was stopping."""

    async def run(self) -> None:
        while True:
            self._check_reports()
            self._check_wait()
            self._check_outage()
            self._note_uptime()
            await trio.sleep(LOOK_SECONDS)

    def _check_reports(self) -> None:
        for node in self._world.leaders():
            for each in self._world.up[node].node.services.status():
                if each.state == "running":
                    life = stub_of(self._world, node, each.name).life
                    is_true = life is not None and trio.current_time() < life.end + REPORT_SECONDS
                    require(is_true, f"{node} reports {each.name} as running, but it is dead")
                elif each.state == "stopped":
                    has_process = stub_of(self._world, node, each.name).runs
                    require(not has_process, f"{node} reports {each.name} as stopped, but it runs")

    def _check_wait(self) -> None:
        if any(map(self._waits_without_job, self._world.leaders())):
            self._idle_wait_seconds += LOOK_SECONDS
        else:
            self._idle_wait_seconds = 0.0
        require(self._idle_wait_seconds <= REPORT_SECONDS, "a planned stop waits, but no job runs")

    def _waits_without_job(self, node: str) -> bool:
        services = self._world.up[node].node.services
        workers = [it for it in self._world.services.guards[node].services if it.config.is_worker]
        holds_up_move = services.job_wait.askers and services.supervisor.may_have_jobs
        is_stopping = any(each.runs and each.was_told_to_stop for each in workers)
        return (holds_up_move or is_stopping) and not any(each.finishes_a_job for each in workers)

    def _check_outage(self) -> None:
        world = self._world
        if any(all(stub_of(world, node, name).runs for name in SERVED) for node in world.up):
            self._unserved_seconds = 0.0
        elif not any(map(self._is_excused, world.up)):
            self._unserved_seconds += LOOK_SECONDS
        require(
            self._unserved_seconds <= self.patience,
            f"a service is neither restarted nor moved within {self.patience:g} s",
        )

    def _is_excused(self, node: str) -> bool:
        """Return whether all that is down here has to wait for a slow stop that is not a job."""
        stubs = [stub_of(self._world, node, name) for name in UNDECLARED]
        down = [each for each in stubs if each.config.name in SERVED and not each.runs]
        stopping = [each for each in stubs if each.runs and each.was_told_to_stop]
        return any(all(self._waits_for(it, slow, node) for it in down) for slow in stopping)

    def _waits_for(self, service: SlowService, slow: SlowService, node: str) -> bool:
        cannot_start = service.broken or self._world.services.links_down[node].is_on
        turns = self._order.index(service.config.name), self._order.index(slow.config.name)
        has_had_its_turn = service.was_told_to_stop or turns[0] > turns[1]
        is_replacement = service.life is None  # Its predecessor has had its turn.
        return bool(cannot_start or has_had_its_turn or is_replacement)

    def _note_uptime(self) -> None:
        for node in self._world.up:
            if all(stub_of(self._world, node, name).takes_tasks for name in UNDECLARED):
                term = stub_of(self._world, node, IP.name).life.term
                self._first_up.setdefault(term, trio.current_time())
                self._last_up[term] = trio.current_time()

    def check_downtimes(self, leader: str) -> None:
        """Compare each record with the time from one term's last service to the next term's first.

        A crash loop would be recorded from its first crash, but no schedule has one. A round has at
        most one failure, a broken service never starts, and `_repair` always begins a new term.

        A leader that makes way at once may serve only between two looks. The records before and
        after that moment must then add up to the one downtime that the client has seen.
        """
        recorded = 0.0
        for event in self._world.up[leader].machine.history_after(0):
            record = what_happened(event)
            if not isinstance(record, Failover):
                continue
            seconds = math.inf if record.downtime_ms is None else record.downtime_ms / 1000
            before = [at for term, at in self._last_up.items() if term < event.term]
            if event.term not in self._first_up:
                recorded += 0 if record.down else seconds
                continue
            recorded += seconds
            if before:
                real = self._first_up[event.term] - max(before)
                require(
                    abs(recorded - real) <= self.tolerance,
                    f"a downtime of {real:.2f} s is recorded as {recorded:.2f} s",
                )
            recorded = 0.0


class LongJobs(Simulation):
    """Three servers with a virtual IP, an application, a database and one or two workers."""

    def __init__(self, scenario: Scenario, report: Report, journal: Journal) -> None:
        self.random = random = Random(f"jobs {scenario.seed}")
        self.failed = ""
        """The service that this round has killed or broken."""
        self.workers = ["worker", "other"][: random.randint(1, 2)]
        app = evolve(random.choice(APPS), on_failure=random.choice(["auto", "auto", "yield"]))
        self.configs = [IP, app, random.choice(DATABASES)]
        self.configs += [evolve(random.choice(WORKERS), name=name) for name in self.workers]
        random.shuffle(self.configs)
        self.check_of_app = evolve(CHECK_OF_APP, can_run_weight=random.choice([0, -20]))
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
        new_guard = partial(GuardWithTrees, Random(f"trees {self.scenario.seed}"), self.configs)
        world.services = ServiceCluster(world, nursery, names=(), new_guard=new_guard)
        world.services.needs = [IP, PREFERENCE, self.check_of_app]
        self.client = Client(world, [each.name for each in self.configs])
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
        seconds = self._make_stops_slow(leader)
        stubs = [stub_of(self.world, leader, each.name) for each in self.configs]
        moves = [self._switch_over, self._hang_up, self._drain, self._exit]
        plans = [*moves, self._cancel, self._drain_and_resume, self._lose_preference]
        plans += [self._restart_worker, self._stop_worker, self._reload, self._replace_worker]
        chosen = random.sample(plans, random.choice([0, 1, 1, 1, 2]))
        failures = [self._kill_service, self._break_service, self._pull_cable, self._crash]
        failures += [self._kill_worker, self._restore]
        failure = random.choice([None, None, *failures, self._kill_service, self._break_service])
        self.client.patience = MOVE_SECONDS
        self.failed = ""
        failing = await self._fail_check_on_standbys(leader)
        unable = [] if self.check_of_app.can_run_weight else failing
        starts = self._starts_of_app(unable)
        async with trio.open_nursery() as nursery:
            for step in filter(None, [*chosen, failure]):
                nursery.start_soon(self._take, step, leader, random.uniform(0, STAGGER_SECONDS))
            await trio.sleep(STAGGER_SECONDS + seconds + ELECTION_SECONDS)
            for each in stubs:
                each.job_seconds = 0.0
        cut_short = {each.config.name for each in stubs if each.was_cut_short}
        require(cut_short <= {*self.workers}, "the stop of an undeclared service is cut short")
        if failure is None:
            require(not cut_short, "a job ends for no reason")
            if len(chosen) == 1 and chosen[0] in moves and not failing:
                require(self.world.leader != leader, "a planned move does not happen")
        if not chosen and self.failed == "app":
            is_spared = self._starts_of_app(unable) == starts
            require(is_spared, "app moves to a node that cannot run it")
        await self._repair(leader)
        self.client.check_downtimes(await self.world.new_leader())

    def _make_stops_slow(self, node: str) -> float:
        """Return how long a planned stop of all services then takes."""
        workers = self._workers_of(node)
        others = [stub_of(self.world, node, name) for name in UNDECLARED]
        for each in (*workers, *others):
            name = each.config.name
            each.job_seconds = self.random.choice(SLOW_STOP_SECONDS.get(name, JOB_SECONDS))
            each.was_cut_short = False
            self.journal.record(node, f"{name} needs {each.job_seconds:g} s to stop")
        return max(it.job_seconds for it in workers) + sum(it.job_seconds for it in others)

    async def _fail_check_on_standbys(self, leader: str) -> list[str]:
        """Return the standbys that fail the check of `app`. With a weight they can still run it."""
        standbys = [each for each in self.world.names if each != leader]
        failing = self.random.sample(standbys, self.random.choice([0, 0, 0, 1, 2]))
        is_preference = bool(self.check_of_app.can_run_weight)
        what = "is not preferred for app" if is_preference else "cannot run app"
        for node in failing:
            self.journal.record(node, what)
            self.journal.count(f"fault {what}")
            self.world.services.failing[node].add("app")
            if not is_preference:
                stub_of(self.world, node, "app").broken = "it cannot run here"
        if failing:
            # Such a node may get the lead first, and then has to pass it on.
            self.client.patience += MOVE_SECONDS
            await trio.sleep(CHECK_SECONDS)
        if len(failing) == len(standbys) and not is_preference:
            self.client.patience = math.inf
        return failing

    def _starts_of_app(self, nodes: list[str]) -> list[int]:
        return [len(stub_of(self.world, node, "app").tenures) for node in nodes]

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

    def _workers_of(self, node: str) -> list[SlowService]:
        return [stub_of(self.world, node, name) for name in self.workers]

    def _other_than(self, node: str) -> str:
        return self.random.choice([each for each in self.world.names if each != node])

    async def _repair(self, node: str) -> None:
        """Undo the round. Switchovers then clear each node's record, and the back-offs."""
        world = self.world
        guard = world.services.guards[node]
        guard.services = [stub_of(world, node, each.name) for each in self.configs]
        for name in world.names:
            for each in world.services.guards[name].services:
                each.broken = ""
            world.services.failing[name].clear()
        world.services.links_down[node].set(False)
        await world.bring_up(node)
        await self._start_worker()
        await world.order(await self._settle(), "resume", id=node)
        for target in (*world.names, self.random.choice(world.names)):
            leader = await self._settle()
            is_fit = world.up[leader].raft.eligibility[target].ability is Ability.FIT
            if leader == node or target == node or not is_fit:
                await world.order(leader, "transfer_leader", to=target)
        await self._settle()

    async def _start_worker(self) -> None:
        """Undo `_stop_worker`. The leader may still be changing."""
        world = self.world
        while any(each.node.member_health.placement.stopped for each in world.up.values()):
            with suppress(NefiaError):
                await world.order(await world.new_leader(), "service_start", name="worker")
            await trio.sleep(LOOK_SECONDS)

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

    async def _cancel(self, node: str) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._take, self._switch_over, node, 0)
            await trio.sleep(self.random.uniform(0.1, STAGGER_SECONDS))
            with suppress(NefiaError):  # It may be too late.
                if node in self.world.up:
                    await self.world.order(node, "cancel_transfer")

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

    async def _stop_worker(self, node: str) -> None:
        """`_repair` starts it again."""
        answer = await self.world.order(node, "service_stop", name="worker")
        if answer["service"]["state"] == "stopped":
            runs = is_running(self.world, "worker", self.world.names)
            require(not runs, "service stop answers that the worker has stopped, but it runs")

    async def _reload(self, node: str) -> None:
        """Change the settings of a worker, of the others, or of both."""
        changed = self.random.sample(["worker", "app", "db"], self.random.randint(1, 3))
        await self._change(node, changed)

    async def _replace_worker(self, node: str) -> None:
        """Reload a worker, which may be busy, and then ask for something that concerns it."""
        await self._change(node, ["worker"])
        then = self.random.choice([self._stop_worker, self._restart_worker, self._hang_up])
        await self._take(then, node, self.random.uniform(0, 1))

    async def _change(self, node: str, changed: list[str]) -> None:
        self.client.patience += GIVE_UP_SECONDS  # A failing service gets new attempts.
        configs = [stub_of(self.world, node, each.name).config for each in self.configs]
        for number, config in enumerate(configs):
            if config.name in changed:
                configs[number] = evolve(config, stop_timeout=config.stop_timeout + 1)
        await self.world.services.reload(node, *configs)

    # What fails, or otherwise ends the jobs.

    async def _restore(self, node: str) -> None:
        self.client.patience += ELECTION_SECONDS
        process = self.world.up[node]
        records = [*process.machine.snapshot_records()]
        for step in steps(f"r{process.raft.commit_index}", records, process.raft.term):
            await self.world.order(
                node, "snapshot_restore", step=encode_step(step), accept=["present_state"]
            )
        before = [each.life for each in self._workers_of(node) if each.runs]
        await trio.sleep(RESTORE_SECONDS)
        require(all(life.end < math.inf for life in before), "a job outlasts a restore")

    async def _kill_service(self, node: str) -> None:
        self.client.patience += RESTART_SECONDS
        self.failed = self.random.choice(SERVED)
        stub_of(self.world, node, self.failed).fail()

    async def _kill_worker(self, node: str) -> None:
        self.client.tolerance = REPORT_SECONDS + RESTART_SECONDS
        self.random.choice(self._workers_of(node)).fail()

    async def _break_service(self, node: str) -> None:
        self.client.patience += GIVE_UP_SECONDS
        self.failed = self.random.choice(SERVED)
        service = stub_of(self.world, node, self.failed)
        service.broken = "it is broken"
        service.fail()

    async def _pull_cable(self, node: str) -> None:
        self.world.services.links_down[node].set(True)

    async def _crash(self, node: str) -> None:
        self.client.patience += ELECTION_SECONDS
        self.world.bring_down(node)
