"""A pipeline of three queues drains a full state, through kills of the leader and the workers."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

import nefia
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.waiting import until

pytestmark = pytest.mark.realtime

FOLLOWING = {"first": "second", "second": "third", "third": ""}
WORKER = """
import sys, nefia

socket, queue, following, finished = sys.argv[1:]
client = nefia.Client(socket)

def do(task, lease):
    number = task.payload["number"]
    if task.attempt == 1 and number % 4 == 0:
        raise ValueError("e" * 15_000)
    if following:
        client.push(task.payload, queue=following, max_attempts=10)
    else:
        with open(finished, "a") as file:
            print(number, file=file)
    return None if number % 16 else "r" * 10_000  # A result holds its room for a minute.

nefia.Worker(client, queue, do, lease=5).run()
"""


def fill(client):
    """Push until the state is full, and return the numbers that it has accepted."""
    for number in range(100_000):
        try:
            payload = {"number": number, "padding": "p" * 4_000}
            client.push(payload, queue="first", max_attempts=10)
        except nefia.Overloaded:
            return set(range(number))
    raise AssertionError("the state has taken everything")


@pytest.mark.timeout(900)
def test_an_accepted_backlog_gets_done(tmp_path):
    finished = tmp_path / "finished"
    finished.touch()

    def done():
        return {int(line) for line in finished.read_text().split()}

    with new_cluster(tmp_path, 3, raft=PATIENT) as cluster, ExitStack() as stack:
        for daemon in cluster.daemons:
            daemon.configure(state_limit="4MiB")
        leader = cluster.form().wait_healthy()
        accepted = fill(nefia.Client(leader.socket))
        assert len(accepted) > 300

        def start(queue, daemon):
            argv = [sys.executable, "-c", WORKER, daemon.socket, queue, FOLLOWING[queue], finished]
            worker = stack.enter_context(subprocess.Popen(argv, stderr=subprocess.DEVNULL))
            stack.callback(worker.kill)
            return worker

        workers = dict(
            zip(FOLLOWING, map(start, FOLLOWING, cluster.daemons, strict=True), strict=True)
        )
        for position, queue in enumerate(FOLLOWING):
            enough = len(accepted) * position // 4 + 1
            until(lambda enough=enough: len(done()) >= enough, f"{enough} tasks are done", 300)
            workers[queue].kill()
            leader.kill()
            leader.start()
            workers[queue] = start(queue, cluster.daemons[position])
            leader = cluster.wait_healthy()
        until(lambda: done() == accepted, "the whole backlog is done", 600)
        queues = leader.call("queue_stats", forward=True)["queues"]
        assert [each["dead"] for each in queues.values()] == [0] * len(queues)
        cluster.wait_equal()
