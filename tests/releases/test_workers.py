"""Workers and daemons of this release and the last one, in each combination, through an upgrade."""

import subprocess
import sys
from contextlib import contextmanager

import pytest

from nefia.state.codec import FEATURES
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT
from tests.releases import RELEASES
from tests.releases.installed import program_of
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.release]

LAST = RELEASES[-1]
TASKS = 40
WORKER = """
import sys, nefia
client = nefia.Client(sys.argv[1])
AttemptFailed = sys.modules[nefia.Worker.__module__].AttemptFailed
def do(task, lease):
    if task.payload == 0 and task.attempt == 1:
        raise AttemptFailed("not yet", retry_after=0)
    return client.task(task.id).payload if task.payload == 1 else task.payload
nefia.Worker(client, sys.argv[2], do).run()
"""


@contextmanager
def working(release, daemon, queue):
    python = program_of(release, "python") if release else [sys.executable]
    with subprocess.Popen([*python, "-c", WORKER, daemon.socket, queue]) as process:
        try:
            yield
            assert process.poll() is None
        finally:
            process.kill()


def drain(cluster, *queues):
    """Push tasks, and wait for their results. Return them."""
    tasks = [{"queue": queue, "payload": n} for queue in queues for n in range(TASKS)]
    leader = cluster.wait_leader()
    ids = {task["id"] for task in leader.call("queue_push", tasks=tasks)["tasks"]}

    def done():
        pushed = [task for task in all_tasks(leader) if task["id"] in ids]
        return all(task["result"] == task["payload"] for task in pushed) and pushed

    pushed = at_leisure(done, "the tasks are done")
    assert [task["attempt"] for task in pushed] == [2, *[1] * (TASKS - 1)] * len(queues)
    return pushed


def claims(tasks):
    """Tasks that were reported together have finished at the same time."""
    return len({task["finished_at"] for task in tasks})


def upgrade(cluster, daemon):
    assert daemon.stop() == 0
    daemon.release = None
    daemon.start()
    cluster.wait_healthy()


def test_each_worker_works_with_each_daemon(tmp_path):
    cluster = new_cluster(tmp_path, 2, raft=PATIENT)
    first, second = cluster.daemons
    first.release = second.release = LAST
    with cluster:
        cluster.form()
        with working(None, first, "new"), working(LAST, first, "old"):
            drain(cluster, "new", "old")
            upgrade(cluster, first)
            for leader in (second, first):
                cluster.lead_with(leader)
                drain(cluster, "new", "old")
            upgrade(cluster, second)
            at_leisure(lambda: first.status()["feature_level"] == FEATURES, "the level has risen")
            drain(cluster, "new", "old")
            at_leisure(lambda: claims(drain(cluster, "new")) < TASKS - 5, "it claims ahead")
