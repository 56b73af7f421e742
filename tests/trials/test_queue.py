"""Workers on every node go through failovers. No task is lost, or runs twice within a lease."""

import json
import math
import threading
from collections import defaultdict
from datetime import datetime, timedelta
from itertools import count, pairwise
from random import Random
from shutil import which
from typing import Any

import pytest
import trio
from attrs import define, field

from nefia.base.clock import BootClock
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.crashes import crash_leader, switch_over
from tests.lab.daemon import Daemon
from tests.manual.workers import work_through_crashes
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
    """Many workers that wait for tasks on any node, and often exit while they wait.

    `runs` holds each task's lease periods, as far as a worker has learned of them.
    """

    cluster: Cluster
    workers: int
    runs: dict[str, list[tuple[datetime, datetime]]] = field(factory=lambda: defaultdict(list))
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
            exits = random.random() < END_CHANCE
            with trio.move_on_after(random.uniform(0, WAIT_SECONDS / 2) if exits else math.inf):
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
    except OSError, trio.BrokenResourceError:
        return None


def go_through(cluster: Cluster, tasks: int, failovers: int) -> None:
    """Push tasks continuously, and alternate between killing the leader and a switchover."""
    batches = tasks // BATCH_TASKS
    for number in range(batches):
        until(lambda: _push(cluster, f"batch {number}"), "a batch is pushed")  # noqa: B023
        if number % max(1, batches // (failovers + 1)) == 0 and number and failovers:
            move = crash_leader if failovers % 2 else switch_over
            move(cluster)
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


def _is_over(cluster: Cluster) -> bool:
    leader = cluster.leader()
    stats = leader.ask("queue_stats") if leader else None
    queue = stats["queues"]["default"] if stats else {"pending": 1, "leased": 0}
    return not queue["pending"] and not queue["leased"]


def test_a_crowd_of_workers_does_each_task_once_within_its_lease(workdir, timeouts, sized):
    pushed = sized(200, 2000)
    with new_cluster(workdir, raft=timeouts) as cluster:
        crowd = Crowd(cluster.form(), workers=sized(20, 200))
        thread = threading.Thread(target=crowd.run)
        thread.start()
        try:
            go_through(cluster, pushed, failovers=sized(1, 5))
            until(lambda: _is_over(cluster), "no task is left", DONE_WITHIN_SECONDS)
        finally:
            crowd.over = True
            thread.join()
        tasks = all_tasks(cluster.wait_healthy())
    assert len(tasks) == pushed
    for task in tasks:
        runs = crowd.runs[task["id"]]
        assert task["state"] == "done", f"run {len(runs)} times, and yet: {task}"
        assert all(end <= begin + SLACK for (_, end), (begin, _) in pairwise(sorted(runs))), (
            f"run twice within one lease: {task}, {runs}"
        )


@pytest.mark.skipif(which("jq") is None, reason="the tasks' command needs jq")
def test_the_workers_of_the_manual_begin_each_task_once(workdir, timeouts):
    with new_cluster(workdir, raft=timeouts) as cluster:
        work_through_crashes(cluster.form(), workdir, failovers=5, copies=3)
