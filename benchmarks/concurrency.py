"""Compares nefia's async client and worker with taskiq and Huey, for `benchmarks.compare`.

The servers are those of `queues`, and are new in each round. One producer makes 64 pushes at a
time. One worker then drains those tasks, each of which waits 10 ms, at a concurrency of 512. It is
timed from the start of its first task to that of its last, so its own start does not count.
"""

import multiprocessing
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path

from benchmarks.measure import table
from benchmarks.peers import async_queues
from benchmarks.peers.async_queues import TASK_MS, ConcurrentQueue
from benchmarks.peers.task_queues import START
from benchmarks.queues import System, nefia_follower_socket, nefia_socket
from tests.waiting import until

PUSHES_AT_ONCE = 64
CONCURRENCY = 512
COLUMNS = (f"pushed, {PUSHES_AT_ONCE} at once", f"of {TASK_MS} ms, {CONCURRENCY} at once")
PATIENCE_SECONDS = 600

SYSTEMS: dict[str, System[ConcurrentQueue]] = {
    "nefia": System("nefia", "nefia", async_queues.Nefia, nefia_socket),
    "nefia-follower": System(
        "nefia, on a follower", "nefia", async_queues.Nefia, nefia_follower_socket
    ),
    "taskiq": System("taskiq-redis", "taskiq_redis", async_queues.Taskiq),
    "huey": System("Huey", "huey", async_queues.Huey),
}

_processes = multiprocessing.get_context("forkserver")


def push(kind: type[ConcurrentQueue], address: str, path: str, tasks: int) -> float:
    """Return the seconds that the pushes have taken."""
    queue = kind(address)
    began = time.monotonic()
    queue.push(path, tasks, PUSHES_AT_ONCE)
    return time.monotonic() - began


def work(kind: type[ConcurrentQueue], address: str) -> None:
    kind(address).work(CONCURRENCY)


def one_round(system: System[ConcurrentQueue], tasks: int, directory: Path) -> tuple[float, float]:
    """Return the pushes and the tasks a second."""
    with tempfile.TemporaryDirectory(dir=directory) as place, system.start(Path(place)) as address:
        path = Path(place, "run")
        path.touch()
        with _processes.Pool(1) as producer:
            push_seconds = producer.apply(push, (system.queue, address, str(path), tasks))
        worker = _processes.Process(target=work, args=(system.queue, address))
        worker.start()
        try:
            until(
                lambda: path.stat().st_size >= tasks * START.size or not worker.is_alive(),
                f"{tasks} tasks",
                PATIENCE_SECONDS,
                pause=0.05,
            )
        finally:
            worker.kill()
            worker.join()
        starts = [start for (start,) in START.iter_unpack(path.read_bytes())]
    assert len(starts) == tasks, f"{len(starts)} of {tasks} tasks have run"
    # The first tasks begin at once, and do not wait for a predecessor.
    return tasks / push_seconds, (tasks - CONCURRENCY) / (max(starts) - min(starts))


def compare(names: Sequence[str], tasks: int, rounds: int, directory: Path) -> str:
    """Return the table of these systems."""
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in names}
    for number in range(rounds):
        for name in names[:: -1 if number % 2 else 1]:
            pushed, done = one_round(SYSTEMS[name], tasks, directory)
            print(f"round {number + 1}, {name}: {pushed:,.0f}; {done:,.0f}", file=sys.stderr)
            found[name].append((pushed, done))
    rows = []
    for name, figures in found.items():
        system = SYSTEMS[name]
        medians = [round(statistics.median(column)) for column in zip(*figures, strict=True)]
        rows.append([f"{system.title} {version(system.package)}", *medians])
    return f"Tasks a second, as medians of {rounds} rounds:\n\n{table(['', *COLUMNS], rows)}"
