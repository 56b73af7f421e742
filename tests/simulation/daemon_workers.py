"""Simulated workers that wait for tasks on real connections, and close those without an answer.

A closed connection makes a node release the claim, which the queue's model does not describe. So in
a seed with workers, `check_leases` judges the queue instead: every lease outlasts the run, and no
worker gives a task back, so a task that a worker has read must stay that worker's.
"""

from itertools import count
from random import Random

import trio

from nefia.state.records import TaskState
from tests.node.cluster import Process
from tests.node.connections import Connection
from tests.simulation.checkers import require
from tests.simulation.daemon_clients import CALL_TIMEOUT_SECONDS, MAX_RETRIES, RETRY_SECONDS
from tests.simulation.daemon_world import World
from tests.simulation.history import Json

LEASE = "30m"
WAITS = ("0s", "1s", "10s", "10s")
PATIENCE_SECONDS = (0.05, 0.3, 1.0, CALL_TIMEOUT_SECONDS)
"""How long a worker keeps a connection without an answer."""
UNREAD_CHANCE = 0.15
"""The chance that a worker closes its connection just as the answer arrives."""


class Worker:
    """Repeats each claim under its request id, through any node. `held` has the tasks it read."""

    def __init__(self, world: World, number: int) -> None:
        self.name = f"w{number}"
        self.done = False
        self.held: list[Json] = []
        self._world = world
        self._random = Random(f"worker {world.scenario.seed} {number}")

    async def run(self) -> None:
        random = self._random
        for number in count():
            await trio.sleep(random.expovariate(self._world.scenario.client_rate))
            if self.done:
                return
            request_id, wait = f"{self.name}-{number}", random.choice(WAITS)
            for _ in range(MAX_RETRIES):
                if self.done or (self._world.up and await self._claim(request_id, wait)):
                    break
                await trio.sleep(random.uniform(*RETRY_SECONDS))

    async def _claim(self, request_id: str, wait: str) -> bool:
        """Send the claim once, and return whether its outcome is known."""
        world, random = self._world, self._random
        name, said = random.choice(sorted(world.up)), None
        params = {"worker": self.name, "lease": LEASE, "wait": wait, "request_id": request_id}
        connection = Connection(world, name, "queue_claim", forward=True, **params)
        with connection, trio.move_on_after(random.choice(PATIENCE_SECONDS)):
            await connection.readable()
            if random.random() >= UNREAD_CHANCE:
                said = await connection.answer()
        task = said["result"]["task"] if said and said["ok"] else None
        shown = "closes" if said is None else f"task {task['id']}" if task else "no task"
        world.journal.record(self.name, f"{name} queue_claim {request_id}: {shown}")
        world.journal.count("connections closed without an answer", by=int(said is None))
        if task:
            self.held.append(task)
        return bool(said and said["ok"])


def check_leases(world: World, workers: list[Worker], leader: Process) -> None:
    for worker in workers:
        for held in worker.held:
            task = leader.machine.get_task(held["id"])
            require(
                (task.state, task.token) == (TaskState.LEASED, held["token"]),
                f"{worker.name} has read task {task.id} with token {held['token']}, but it is "
                f"{task.state.value} with token {task.token} of {task.worker}",
            )
            world.journal.count("leases checked")
