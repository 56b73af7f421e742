"""Compares nefia's task queue with Celery, Dramatiq, RQ and Huey, for `benchmarks.compare`.

In each round every system gets new servers: three nodes with mTLS, or one Redis that syncs every
write. The producer and each worker are processes of their own (`peers.task_queues`).

A *run* times the workers on a full queue. They wait in their first task of the run until all tasks
are pushed and every worker has one, so neither the pushes nor a worker's start count. The
pushes are timed last, without workers.
"""

import fcntl
import math
import multiprocessing
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache, partial
from importlib.metadata import version
from importlib.util import find_spec
from itertools import count
from pathlib import Path

from attrs import frozen

from benchmarks.measure import table
from benchmarks.nefia_cluster import NefiaCluster
from benchmarks.peers import task_queues
from benchmarks.peers.redis_server import RedisServer
from benchmarks.peers.task_queues import START, TaskQueue
from tests.waiting import until

FIRST_TASKS_A_SECOND = 100
"""The rate of one worker that is assumed for its first run."""
IDLE_SECONDS = 0.1
"""How long a worker is left idle before a push whose delay is measured."""
DELAYS = 9
TASKS_AT_ONCE = 10_000
PUSHED = "pushed one by one"
PUSHED_AT_ONCE = "pushed in one call"
DELAY = "ms from a push to its start"

_processes = multiprocessing.get_context("forkserver")


@contextmanager
def nefia_socket(directory: Path, *, of_follower: bool = False) -> Iterator[str]:
    with NefiaCluster(directory, tls=True) as cluster:
        yield str((cluster.follower if of_follower else cluster.leader).socket)


nefia_follower_socket = partial(nefia_socket, of_follower=True)


@contextmanager
def redis_url(directory: Path) -> Iterator[str]:
    with RedisServer(directory) as server:
        yield server.leader


@frozen
class System[Q]:
    title: str
    package: str
    queue: type[Q]
    start: Callable[[Path], AbstractContextManager[str]] = redis_url
    """Starts the servers in the given directory, and gives their address."""

    def missing(self) -> str:
        """Return the command that installs what is missing, or ""."""
        if not find_spec(self.package):
            return "pip install --group bench"
        return RedisServer.missing() if self.start is redis_url else ""


SYSTEMS: dict[str, System[TaskQueue]] = {
    "nefia": System("nefia", "nefia", task_queues.Nefia, nefia_socket),
    "nefia-follower": System(
        "nefia, on a follower", "nefia", task_queues.Nefia, nefia_follower_socket
    ),
    "celery": System("Celery", "celery", task_queues.Celery),
    "dramatiq": System("Dramatiq", "dramatiq", task_queues.Dramatiq),
    "rq": System("RQ", "rq", task_queues.Rq),
    "huey": System("Huey", "huey", task_queues.Huey),
}
DEFAULT = ["nefia", "celery", "dramatiq", "rq", "huey"]


@frozen
class Plan:
    """What a round measures."""

    workers: Sequence[int]
    task_ms: Sequence[int]
    seconds: float
    """How long a run should take."""


# These run in the producer and the workers.


@cache
def connected(kind: type[TaskQueue], address: str) -> TaskQueue:
    return kind(address)


def work(kind: type[TaskQueue], address: str) -> None:
    kind(address).work()


def push(kind: type[TaskQueue], address: str, path: str, task_ms: int, tasks: int) -> float:
    """Push tasks in the quickest way, and return the time at which that began."""
    queue = connected(kind, address)
    began = time.monotonic()
    if tasks > 1 and hasattr(queue, "push_many"):
        queue.push_many(path, task_ms, tasks)
    else:
        for _ in range(tasks):
            queue.push(path, task_ms)
    return began


def push_singly(kind: type[TaskQueue], address: str, path: str, seconds: float) -> float:
    """Push one task after the other for this long, and return the tasks a second."""
    queue = connected(kind, address)
    began = time.monotonic()
    tasks = 0
    while (taken := time.monotonic() - began) < seconds:
        queue.push(path, 0)
        tasks += 1
    return tasks / taken


class RunningSystem:
    """One system's servers, with a producer and a growing number of workers."""

    def __init__(self, system: System[TaskQueue], directory: Path, stack: ExitStack) -> None:
        self._place = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
        self._queue = system.queue, stack.enter_context(system.start(self._place))
        self._producer = stack.enter_context(_processes.Pool(1))
        self._runs = count()
        self._workers = 0
        self._ends_of_workers = stack.enter_context(ExitStack())

    def grow_to(self, workers: int) -> None:
        for _ in range(workers - self._workers):
            worker = _processes.Process(target=work, args=self._queue)
            worker.start()
            self._ends_of_workers.callback(worker.join)
            self._ends_of_workers.callback(worker.kill)
        self._workers = workers

    def pushes_a_second(self, seconds: float) -> dict[str, float]:
        """End the workers, and return the rates of the pushes by their column."""
        self._ends_of_workers.close()
        path = self._new_run()
        rates = {PUSHED: self._producer.apply(push_singly, (*self._queue, str(path), seconds))}
        if hasattr(self._queue[0], "push_many"):
            began = self._push(path, 0, TASKS_AT_ONCE)
            rates[PUSHED_AT_ONCE] = TASKS_AT_ONCE / (time.monotonic() - began)
        return rates

    def tasks_a_second(self, task_ms: int, seconds: float) -> float:
        """Make ever larger runs, and return the rate of the first that is nearly long enough."""
        rate = float(FIRST_TASKS_A_SECOND * self._workers)
        while True:
            tasks = max(math.ceil(rate * seconds), 20 * self._workers)
            starts = self._run(tasks, task_ms)
            taken = max(starts) - min(starts)
            rate = (tasks - self._workers) / taken
            if taken > seconds / 2:
                return rate

    def delay_ms(self) -> float:
        """Return the median time from the call of a push to the start of its task."""
        path = self._new_run()
        delays = []
        for number in range(1, DELAYS + 1):
            time.sleep(IDLE_SECONDS)
            pushed = self._push(path, 0, 1)
            delays.append(self._starts(path, number)[-1] - pushed)
        return 1000 * statistics.median(delays)

    def _run(self, tasks: int, task_ms: int) -> list[float]:
        """Return the time at which each task has started."""
        path = self._new_run()
        workers = Path(f"{path}.workers")
        with path.open() as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            self._push(path, task_ms, tasks)
            until(lambda: workers.stat().st_size == self._workers, "every worker has a task")
        return self._starts(path, tasks)

    def _new_run(self) -> Path:
        path = self._place / f"run-{next(self._runs)}"
        path.touch()
        Path(f"{path}.workers").touch()
        return path

    def _push(self, path: Path, task_ms: int, tasks: int) -> float:
        return self._producer.apply(push, (*self._queue, str(path), task_ms, tasks))

    def _starts(self, path: Path, tasks: int) -> list[float]:
        until(lambda: path.stat().st_size >= tasks * START.size, f"{tasks} tasks", pause=0.02)
        starts = [start for (start,) in START.iter_unpack(path.read_bytes())]
        assert len(starts) == tasks, "a task has run twice"
        return starts


def one_round(system: System[TaskQueue], plan: Plan, directory: Path) -> dict[str, float]:
    """Return the figures by their column."""
    rates = {}
    with ExitStack() as stack:
        running = RunningSystem(system, directory, stack)
        running.grow_to(1)
        delay_ms = running.delay_ms()
        for workers in sorted(plan.workers):
            running.grow_to(workers)
            for task_ms in plan.task_ms:
                rates[task_ms, workers] = running.tasks_a_second(task_ms, plan.seconds)
        pushes = running.pushes_a_second(plan.seconds)
    columns = {f"{ms} ms, {n} worker{'s' * (n > 1)}": rates[ms, n] for ms, n in sorted(rates)}
    return {**pushes, **columns, DELAY: delay_ms}


def compare(names: Sequence[str], plan: Plan, rounds: int, directory: Path) -> str:
    """Return the table of these systems."""
    packages = [SYSTEMS[name].package for name in names]
    _processes.set_forkserver_preload([__name__, *packages])
    found = {name: defaultdict[str, list[float]](list) for name in names}
    for number in range(rounds):
        for name in names[:: -1 if number % 2 else 1]:
            figures = one_round(SYSTEMS[name], plan, directory)
            said = "; ".join(f"{column}: {value:,.1f}" for column, value in figures.items())
            print(f"round {number + 1}, {name}: {said}", file=sys.stderr)
            for column, value in figures.items():
                found[name][column].append(value)
    return f"Tasks a second, as medians of {rounds} rounds:\n\n{medians_table(found)}"


def medians_table(found: Mapping[str, Mapping[str, Sequence[float]]]) -> str:
    columns = list(dict.fromkeys(column for figures in found.values() for column in figures))
    rows = []
    for name, figures in found.items():
        system = SYSTEMS[name]
        medians = [statistics.median(figures[it]) if it in figures else "" for it in columns]
        rows.append([f"{system.title} {version(system.package)}", *medians])
    return table(["", *columns], rows)
