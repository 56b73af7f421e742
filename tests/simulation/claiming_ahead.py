"""Workers that claim ahead and are killed, on the daemon simulator with all its faults.

Each worker has the real `HeldTasks` and real connections. Only its threads are Trio tasks here.
Most tasks are very short, some are slow, and a few kill every worker that runs them.
"""

from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from itertools import count, pairwise
from random import Random

import msgspec
import trio
from attrs import evolve

from nefia.api.queue import Task
from nefia.api.values import to_plain
from nefia.base.errors import NefiaError
from nefia.client.held_tasks import Held, HeldTasks, Lease
from nefia.client.reports import Outcome
from nefia.state.records import TaskState
from tests.node.connections import Connection
from tests.simulation import daemon_simulator
from tests.simulation.checkers import require
from tests.simulation.daemon_clients import CALL_TIMEOUT_SECONDS
from tests.simulation.daemon_world import World
from tests.simulation.history import Json

LEASE_SECONDS = 3.0
SHORT, SLOW, POISON = 0.0001, 0.4, "poison"
MANY_ATTEMPTS = 100
MEAN_LIFE_SECONDS = 4.0
DRAINING_SECONDS = 300.0
FINAL = {"conflict", "lease_lost", "not_found", "invalid_argument", "internal"}


class Killed(Exception):
    pass


@dataclass
class Run:
    task_id: str
    token: int
    began: float
    lease: Lease
    ended: float = float("inf")
    """A worker that is killed counts as running for as long as its lease."""


class Ledger:
    def __init__(self) -> None:
        self.runs: list[Run] = []
        self.shared: defaultdict[str, set[int]] = defaultdict(set)
        """For each task, the tokens under which it was claimed together with others."""
        self.is_calm = False


async def ask(world: World, random: Random, action: str, **params: Json) -> Json | None:
    """Repeat a request through any node. Return its result, or None if it is refused for good."""
    while True:
        if world.up:
            name = random.choice(sorted(world.up))
            connection = Connection(world, name, action, forward=True, **params)
            with connection, trio.move_on_after(random.choice([0.3, CALL_TIMEOUT_SECONDS])):
                said = await connection.answer()
                if said and (said["ok"] or said["error"]["code"] in FINAL):
                    return said.get("result")
        await trio.sleep(random.uniform(0.005, 0.3))


class Worker:
    """One life of a worker's process."""

    def __init__(self, world: World, ledger: Ledger, name: str) -> None:
        self._world = world
        self._ledger = ledger
        self._name = name
        self._random = Random(f"{world.scenario.seed} {name}")
        self._ask = partial(ask, world, self._random)
        self._tasks = HeldTasks(LEASE_SECONDS)
        self._counters = count(1)
        self._claimed_at = 0.0
        self._first: Task | None = None

    async def live(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._work)
                await trio.sleep(self._random.expovariate(1 / MEAN_LIFE_SECONDS))
                if not self._ledger.is_calm:
                    raise Killed
        except* Killed:
            self._world.journal.record(self._name, "is killed")
            self._world.journal.count("workers killed")

    async def _work(self) -> None:
        while True:
            finished = self._tasks.reports(trio.current_time())
            if finished:
                await self._exchange(finished, limit=self._tasks.next_limit())
            else:
                await self._exchange([], limit=1, wait="1s")
            while held := await self._next():
                await self._run(held)

    async def _next(self) -> Held | None:
        while held := self._tasks.next_waiting:
            if self._tasks.is_confirmed(held, trio.current_time()):
                break
            await self._extend(held)
        return self._tasks.begin(trio.current_time())

    async def _run(self, held: Held) -> None:
        task = held.task
        run = Run(task.id, task.token, trio.current_time(), held.lease)
        self._ledger.runs.append(run)
        waited = run.began - self._claimed_at
        require(task is self._first or waited < 0.1, f"task {task.id} has waited for {waited} s")
        if task.payload == POISON:
            raise Killed
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep)
            await trio.sleep(task.payload)
            nursery.cancel_scope.cancel()
        run.ended = trio.current_time()
        self._tasks.finish(held, Outcome.done(task, task.id), run.ended)

    async def _keep(self) -> None:
        while True:
            await trio.sleep_until(max(self._tasks.next_due, trio.current_time() + 1e-6))
            if held := self._tasks.due_extension(trio.current_time()):
                await self._extend(held)
            if finished := self._tasks.due_reports(trio.current_time()):
                await self._exchange(finished)

    async def _exchange(self, finished: list[Held], **claim: Json) -> None:
        if claim:
            counter = next(self._counters)
            claim |= {"slot": self._name, "slot_counter": counter}
            claim |= {"request_id": f"{self._name}-{counter}", "lease": f"{LEASE_SECONDS}s"}
        reports = msgspec.to_builtins([it.outcome.report for it in finished], enc_hook=to_plain)
        asked_at = trio.current_time()
        answer = await self._ask(
            "queue_exchange", worker=self._name, queue="q", reports=reports, **claim
        )
        if answer is None:
            require(not finished, f"the reports of {self._name} were refused as a whole")
            return
        now = trio.current_time()
        refusals = {it["id"]: NefiaError.from_json(it["error"]) for it in answer["refused"]}
        for held in finished:
            self._world.journal.count(f"tasks {held.outcome.report.outcome}")
            self._tasks.reported(held, refusals.get(held.task.id), now)
        if tasks := [Task.from_json(each) for each in answer["tasks"]]:
            self._world.journal.record(self._name, f"has {[task.id for task in tasks]}")
            self._world.journal.count("tasks claimed ahead", len(tasks) - 1)
            self._claimed_at = now
            self._first = tasks[0]
            self._tasks.add(tasks, asked_at, now)
            for task in tasks if len(tasks) > 1 else ():
                self._ledger.shared[task.id].add(task.token)

    async def _extend(self, held: Held) -> None:
        asked_at = trio.current_time()
        which = {"id": held.task.id, "token": held.task.token, "lease": f"{LEASE_SECONDS}s"}
        if await self._ask("queue_extend", **which):
            self._tasks.extended(held, asked_at)
        else:
            self._tasks.lost(held)


class ClaimingAhead(daemon_simulator.Simulation):
    def __init__(self, scenario, report, journal) -> None:
        super().__init__(evolve(scenario, workers=0, clients=0), report, journal)
        self._ledger = Ledger()

    async def _form(self, world: World) -> None:
        await super()._form(world)
        world.nursery.start_soon(self._produce, world)
        for number in range(3):
            world.nursery.start_soon(self._keep_a_worker, world, number)

    async def _keep_a_worker(self, world: World, number: int) -> None:
        for life in count():
            await Worker(world, self._ledger, f"w{number}.{life}").live()

    async def _produce(self, world: World) -> None:
        random = Random(f"producer {self.scenario.seed}")
        for number in range(int(self.scenario.seconds / 2)):
            payloads = random.choices([SHORT, SLOW, POISON], [96, 3, 1], k=40)
            attempts = random.choices([MANY_ATTEMPTS, 2, 1], [85, 10, 5], k=40)
            tasks = [
                {
                    "queue": "q",
                    "payload": it,
                    "max_attempts": min(most, 3) if it == POISON else most,
                }
                for it, most in zip(payloads, attempts, strict=True)
            ]
            await ask(world, random, "queue_push", tasks=tasks, request_id=f"push {number}")
            await trio.sleep(random.uniform(0, 4))
            if self._ledger.is_calm:
                return

    async def _read_all(self, world: World, shared: dict[str, list[str]]) -> None:
        def tasks():
            return world.up[world.leader].machine.list_tasks("q", limit=1000)[0]

        self._ledger.is_calm = True
        is_drained = await world.wait_for(
            lambda: world.leader and all(task.is_finished for task in tasks()), DRAINING_SECONDS
        )
        require(is_drained, "the queue is not drained")
        for task in tasks():
            shared_tokens = self._ledger.shared[task.id]
            require(len(shared_tokens) <= 1, f"task {task.id} was claimed ahead twice")
            if task.state is TaskState.DONE:
                require(
                    task.result == f'"{task.id}"'.encode(), f"task {task.id} has a wrong result"
                )
                self.journal.count("tasks checked")
            else:
                require(task.max_attempts < MANY_ATTEMPTS, f"the sound task {task.id} is dead")
                require(task.token not in shared_tokens, f"task {task.id} has died in company")

    def _judge(self, world: World) -> None:
        world.checkers.leases_never_overlap(world.leaderships)
        runs = sorted(self._ledger.runs, key=lambda run: (run.task_id, run.began))
        for one, other in pairwise(runs):
            if one.task_id == other.task_id:
                self.journal.count("tasks repeated")
                require(one.token < other.token, f"task {one.task_id} has run under an old token")
                is_over = min(one.ended, one.lease._until) <= other.began
                require(is_over, f"two workers have run task {one.task_id} within a lease")


simulate = partial(daemon_simulator.simulate, of=ClaimingAhead)
