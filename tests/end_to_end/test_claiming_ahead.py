"""Real workers that claim ahead, while they and the leaders are killed."""

import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack
from itertools import pairwise
from random import Random

import pytest

import nefia
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.release]

TASKS = 3000
POISON = {500, 1500, 2500}
LEASE_SECONDS = 4
WORKER = f"""
import os, sys, time, nefia
log = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND)
def do(task, lease):
    line = f"{{task.payload}} {{task.token}} {{time.clock_gettime(time.CLOCK_BOOTTIME)}}"
    os.write(log, f"{{line}} {{lease._until}} {{os.getpid()}}\\n".encode())
    if task.payload in {POISON}:
        os.kill(os.getpid(), 9)
    return task.payload
nefia.Worker(nefia.Client(sys.argv[1]), "q", do, lease={LEASE_SECONDS}).run()
"""


class Workers:
    """One worker on each node. One that has died is started again."""

    def __init__(self, stack, cluster, log):
        self._stack = stack
        self._log = log
        self._processes = dict.fromkeys(daemon.socket for daemon in cluster.daemons)

    def revive(self):
        for socket, process in self._processes.items():
            if process is None or process.poll() is not None:
                argv = [sys.executable, "-c", WORKER, socket, self._log]
                self._processes[socket] = self._stack.enter_context(subprocess.Popen(argv))
                self._stack.callback(self._processes[socket].kill)

    def kill_one(self, random):
        random.choice([*self._processes.values()]).kill()


def runs_in(log):
    runs = defaultdict(list)
    for line in log.read_text().splitlines():
        payload, token, began, until_, _ = line.split()
        runs[int(payload)].append((int(token), float(began), float(until_)))
    return runs


def test_every_sound_task_is_done_and_none_has_two_workers(tmp_path):
    log = tmp_path / "runs"
    log.touch()
    random = Random(1)

    def has_begun(count):
        workers.revive()
        return log.read_bytes().count(b"\n") >= count

    def is_drained():
        workers.revive()
        counts = cluster.wait_leader().call("queue_stats", queue="q")["queues"]["q"]
        return not counts["pending"] + counts["leased"]

    with new_cluster(tmp_path, 3, raft=PATIENT) as cluster, ExitStack() as stack:
        cluster.form()
        workers = Workers(stack, cluster, log)
        for first in range(0, TASKS, 1000):
            leader = cluster.wait_leader()
            nefia.Client(leader.socket).push_many(range(first, first + 1000), queue="q")
            until(lambda: has_begun(first + 200), "the workers are at work", 120)  # noqa: B023
            workers.kill_one(random)
            leader.kill()
            leader.start()
            until(is_drained, "the queue is drained", 120)
        tasks = all_tasks(cluster.wait_healthy())
        cluster.wait_equal()

    runs = runs_in(log)
    assert {task["payload"] for task in tasks if task["state"] != "done"} == POISON
    assert all(task["result"] == task["payload"] for task in tasks if task["state"] == "done")
    assert all(len(runs[payload]) <= 3 for payload in POISON)
    for payload, each in runs.items():
        for (token, _, certain_until), (next_token, next_began, _) in pairwise(each):
            assert token < next_token, payload
            assert certain_until <= next_began, payload
    repeated = [payload for payload, each in runs.items() if len(each) > 1]
    print(f"{len(repeated) - len(POISON)} sound tasks have run again")
    assert any(task["attempt"] > len(runs[task["payload"]]) for task in tasks), "none was ahead"


def test_a_task_that_keeps_pythons_lock_beyond_its_lease_is_done_once(tmp_path):
    program = """
import ctypes, sys, nefia
def do(task, lease):
    worker.stop()
    return ctypes.PyDLL(None).sleep(4)
worker = nefia.Worker(nefia.Client(sys.argv[1]), "q", do, lease=2)
worker.run()
"""
    with new_cluster(tmp_path, 1, raft=PATIENT) as cluster:
        daemon = cluster.form().wait_leader()
        daemon.call("queue_push", queue="q", payload=None, max_attempts=1)
        subprocess.run([sys.executable, "-c", program, daemon.socket], check=True, timeout=60)
        assert [(task["state"], task["result"]) for task in all_tasks(daemon)] == [("done", 0)]
