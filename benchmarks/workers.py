"""Times `nefia queue work` beside `xargs -P`, and what slow tasks cost the short ones behind them.

    python -m benchmarks.workers [--only commands|slow]

Both run on three nodes with mTLS. `benchmarks.compare` has the rate of `nefia.Worker`.
"""

import argparse
import os
import statistics
import struct
import subprocess
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from random import Random

import nefia
from benchmarks.measure import machine, positive, table
from benchmarks.nefia_cluster import NefiaCluster
from tests.lab.daemon import Daemon
from tests.waiting import until

COMMANDS = {("true",): 300, ("sleep", "0.05"): 20}
"""Each command, and how often each of the parallel workers runs it."""
WORKERS = 8
WAVES = 5
SHORT_TASKS = 2000
SLOW_TASKS = 4
"""Those of one wave. They leave half of the workers idle once the short tasks are done."""
SLOW_SECONDS = 5
RUN = struct.Struct("idd")
"""A task's entry in the log: its worker's PID, its start and its end."""


def queue_work_rate(leader: Daemon, command: tuple[str, ...], parallel: int, tasks: int) -> float:
    """Return the commands a second, without the worker's own start."""
    client = nefia.Client(leader.socket)
    argv = leader.argv("queue", "work", "--queue=q", f"--concurrency={parallel}", "--", *command)
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as worker:
        try:
            client.wait(client.push(None, queue="q"))
            began = time.monotonic()
            client.push_many([None] * tasks, queue="q")
            until(lambda: not _unfinished(leader, "q"), "all are done", pause=0.02, max_pause=0.02)
            return tasks / (time.monotonic() - began)
        finally:
            worker.terminate()


def _unfinished(leader: Daemon, queue: str) -> int:
    counts = leader.call("queue_stats", queue=queue)["queues"][queue]
    return int(counts["pending"] + counts["leased"])


def xargs_rate(command: tuple[str, ...], parallel: int, tasks: int) -> float:
    began = time.monotonic()
    argv = ["xargs", "-P", str(parallel), "-I", "{}", *command]
    subprocess.run(argv, input=b"null\n" * tasks, check=True)
    return tasks / (time.monotonic() - began)


def commands(leader: Daemon, rounds: int) -> str:
    rows = []
    for command, each in COMMANDS.items():
        for parallel in (1, 4):
            run = command, parallel, each * parallel
            rates = [(queue_work_rate(leader, *run), xargs_rate(*run)) for _ in range(rounds)]
            medians = map(statistics.median, zip(*rates, strict=True))
            rows.append([f"`{' '.join(command)}`", str(parallel), *medians])
    heads = ["command", "at once", "`nefia queue work`", "`xargs -P`"]
    return f"Commands a second:\n\n{table(heads, rows)}"


def _work(socket: str, log: str) -> None:
    descriptor = os.open(log, os.O_WRONLY | os.O_APPEND)

    def do(task: nefia.Task, _: nefia.Lease) -> None:
        began = time.monotonic()
        if task.payload:
            time.sleep(task.payload)
        os.write(descriptor, RUN.pack(os.getpid(), began, time.monotonic()))

    nefia.Worker(nefia.Client(socket), "mixed", do).run()


def longest_delay(log: bytes, pushed_at: float) -> float:
    """Return the longest that a worker was idle while a task of one wave had not begun."""
    runs = defaultdict(list)
    for pid, began, ended in RUN.iter_unpack(log):
        runs[pid].append((began, ended))
    last_start = max(began for each in runs.values() for began, _ in each)
    return max(
        next_began - ended
        for each in runs.values()
        for (_, ended), (next_began, _) in pairwise([(0, pushed_at), *each, (last_start, 0)])
    )


def slow_tasks(leader: Daemon, directory: Path) -> str:
    client = nefia.Client(leader.socket)
    log = directory / "runs"
    log.touch()
    random = Random(1)
    delays = []
    with ExitStack() as stack:
        for _ in range(WORKERS):
            worker = get_context("fork").Process(target=_work, args=(str(leader.socket), str(log)))
            worker.start()
            stack.callback(worker.join)
            stack.callback(worker.kill)
        time.sleep(1)
        for _ in range(WAVES):
            payloads = [0] * SHORT_TASKS + [SLOW_SECONDS] * SLOW_TASKS
            random.shuffle(payloads)
            pushed_at = time.monotonic()
            client.push_many(payloads, queue="mixed")
            until(lambda: not _unfinished(leader, "mixed"), "all are done", pause=0.1)
            assert log.stat().st_size == len(payloads) * RUN.size, "a task has run twice"
            delays.append(longest_delay(log.read_bytes(), pushed_at))
            os.truncate(log, 0)
    return (
        f"Among {WAVES * SHORT_TASKS:,} empty tasks, {WAVES * SLOW_TASKS} of {SLOW_SECONDS} s: one "
        f"of {WORKERS} workers was idle for at most {max(delays):.3f} s while a task waited."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", choices=["commands", "slow"])
    parser.add_argument("--rounds", type=positive, default=1, help="of the commands")
    parser.add_argument("--directory", type=Path, default=Path(tempfile.gettempdir()))
    options = parser.parse_args()
    print(machine())
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as name,
        NefiaCluster(Path(name), tls=True) as cluster,
    ):
        if options.only != "slow":
            print(commands(cluster.leader, options.rounds), flush=True)
        if options.only != "commands":
            print(slow_tasks(cluster.leader, Path(name)))


if __name__ == "__main__":
    main()
