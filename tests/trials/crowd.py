"""Many workers wait for tasks on followers, and often exit while they wait, through failovers.

    python -m tests.trials.crowd --workers 200 --tasks 2000 --failovers 5

It prints its figures. No task may die without having run, and none may run twice within one lease.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import threading
import time
from collections import Counter, defaultdict
from datetime import datetime, timedelta
from itertools import count, pairwise
from pathlib import Path
from random import Random
from typing import Any

import trio
from attrs import define, field

from nefia.base.clock import BootClock
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import Daemon
from tests.waiting import until

LEASE_SECONDS = 30.0
"""The default lease. It is long enough that a task which returns only at its expiry stands out."""
WAIT_SECONDS = 10.0
ANSWER_SECONDS = 20.0
END_CHANCE = 0.1
"""The chance that a worker exits while it waits. Some exit just as they are given a task, which
must then return without using an attempt, since three such exits would make it dead."""
SLACK = timedelta(seconds=0.1)
"""Nodes show the same instant slightly differently."""
BATCH_TASKS = 20
PAUSE_SECONDS = 0.02
DONE_WITHIN_SECONDS = 90.0


@define
class Crowd:
    """The workers.

    `runs` holds each task's lease periods, as far as a worker has learned of them. `ended` counts
    the workers that exited while they waited.
    """

    cluster: Cluster
    workers: int
    runs: dict[str, list[tuple[datetime, datetime]]] = field(factory=lambda: defaultdict(list))
    errors: Counter[str] = field(factory=Counter)
    ended: int = 0
    over: bool = False

    def run(self) -> None:
        trio.run(self._main, clock=BootClock())

    async def _main(self) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(self.workers):
                nursery.start_soon(self._work, Random(number))
            while not self.over:  # noqa: ASYNC110 - set by another thread
                await trio.sleep(PAUSE_SECONDS)
            nursery.cancel_scope.cancel()

    async def _work(self, random: Random) -> None:
        for number in count():
            name = f"{random.getrandbits(64):x}"
            claim = {"worker": name, "wait": f"{WAIT_SECONDS}s", "lease": f"{LEASE_SECONDS}s"}
            if random.random() < END_CHANCE:
                with trio.move_on_after(random.uniform(0, WAIT_SECONDS / 2)):
                    claimed = await self._ask(random, "queue_claim", f"{name} {number}", **claim)
                    await self._do(random, claimed["task"])
                    continue
                self.ended += 1
            else:
                claimed = await self._ask(random, "queue_claim", f"{name} {number}", **claim)
                await self._do(random, claimed["task"])

    async def _do(self, random: Random, task: dict[str, Any] | None) -> None:
        if task is not None:
            lease = [datetime.fromisoformat(task[at]) for at in ("updated_at", "lease_expires_at")]
            self.runs[task["id"]].append((lease[0], lease[1]))
            with trio.CancelScope(shield=True):
                number = f"ack {task['token']}"
                await self._ask(random, "queue_ack", number, id=task["id"], token=task["token"])

    async def _ask(
        self, random: Random, action: str, request_id: str, **params: Any
    ) -> dict[str, Any]:
        """Ask any node, with one request id, until the outcome is known."""
        line = json.dumps({"action": action, "request_id": request_id, "forward": True, **params})
        while True:
            daemon = random.choice(self.cluster.daemons)
            answer = None
            with trio.move_on_after(ANSWER_SECONDS):
                answer = await _exchange(daemon, line.encode() + b"\n")
            if answer is not None and answer["ok"]:
                result: dict[str, Any] = answer["result"]
                return result
            code = answer["error"]["code"] if answer else "silence"
            self.errors[f"{action}: {code}"] += 1
            # Another worker may have the task by now.
            if code in ("lease_lost", "conflict") or self.over:
                return {"task": None}
            await trio.sleep(PAUSE_SECONDS)


async def _exchange(daemon: Daemon, line: bytes) -> dict[str, Any] | None:
    """Send `line` on a new connection. Return the answer, or None if the daemon is down."""
    try:
        async with await trio.open_unix_socket(str(daemon.socket)) as stream:
            await stream.send_all(line)
            said = b""
            while not said.endswith(b"\n"):
                data = await stream.receive_some()
                if not data:
                    return None
                said += data
            answer: dict[str, Any] = json.loads(said)
            return answer
    except (OSError, trio.BrokenResourceError):
        return None


def go_through(cluster: Cluster, tasks: int, failovers: int) -> None:
    """Push tasks continuously, and alternate between killing the leader and a switchover."""
    batches = tasks // BATCH_TASKS
    for number in range(batches):
        until(lambda: _push(cluster, f"batch {number}"), "a batch is pushed")  # noqa: B023
        if number % max(1, batches // (failovers + 1)) == 0 and number and failovers:
            leader = cluster.wait_leader()
            if failovers % 2:
                leader.kill()
                leader.start()
                leader.wait_ready()
            else:
                leader.ask("transfer_leader", timeout=15.0)
            failovers -= 1


def _push(cluster: Cluster, request_id: str) -> dict[str, Any] | None:
    """Push a batch on any node. The waiting workers must leave room for it."""
    tasks = [{"payload": number} for number in range(BATCH_TASKS)]
    for daemon in cluster.daemons:
        done = daemon.ask(
            "queue_push", timeout=3.0, forward=True, request_id=request_id, tasks=tasks
        )
        if done:
            return done
    return None


def hold(cluster: Cluster, workers: int, tasks: int, failovers: int) -> Crowd:
    """Run the whole trial. Raises AssertionError if a promise is broken."""
    crowd = Crowd(cluster, workers)
    thread = threading.Thread(target=crowd.run)
    thread.start()
    try:
        go_through(cluster, tasks, failovers)
        until(lambda: _is_over(cluster), "no task is left", DONE_WITHIN_SECONDS)
    finally:
        crowd.over = True
        thread.join()
    judge(crowd, all_tasks(cluster.wait_healthy()))
    return crowd


def _is_over(cluster: Cluster) -> bool:
    leader = cluster.leader()
    stats = leader.ask("queue_stats") if leader else None
    queue = stats["queues"]["default"] if stats else {"pending": 1, "leased": 0}
    return not queue["pending"] and not queue["leased"]


def judge(crowd: Crowd, tasks: list[dict[str, Any]]) -> None:
    for task in tasks:
        runs = crowd.runs[task["id"]]
        assert task["state"] == "done", f"run {len(runs)} times, and yet: {task}"
        assert all(end <= begin + SLACK for (_, end), (begin, _) in pairwise(sorted(runs))), (
            f"run twice within one lease: {task}, {runs}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=200)
    parser.add_argument("--tasks", type=int, default=2000)
    parser.add_argument("--failovers", type=int, default=5)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="nefia-", dir="/tmp") as directory,
        new_cluster(Path(directory)) as cluster,
    ):
        began = time.monotonic()
        crowd = hold(cluster.form(), options.workers, options.tasks, options.failovers)
        tasks = all_tasks(cluster.wait_leader())
        unseen = sum(task["attempt"] - len(crowd.runs[task["id"]]) for task in tasks)
        print(f"tasks                {len(tasks)}, all done, in {time.monotonic() - began:.1f} s")
        print(f"run more than once   {sum(len(runs) > 1 for runs in crowd.runs.values())}")
        print(f"workers that ended   {crowd.ended}, while they waited")
        print(f"leased to nobody     {unseen}")
        print(f"errors               {dict(crowd.errors)}")


if __name__ == "__main__":
    main()
