"""`push_many` on the workers' socket of a follower, while the leader is killed."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import nefia
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT
from tests.releases import RELEASES
from tests.waiting import as_soon_as

pytestmark = [pytest.mark.end_to_end, pytest.mark.release]

TASKS = 20_000


@pytest.mark.parametrize("release", [None, RELEASES[-1]])
def test_each_task_is_pushed_once(tmp_path, release):
    cluster = new_cluster(tmp_path, raft=PATIENT)
    for daemon in cluster.daemons:
        daemon.release = release
        directory = str(tmp_path / f"{daemon.node_id}-workers")
        daemon.configure(worker_socket={"push": ["mail"], "directory": directory})
    with cluster, ThreadPoolExecutor(1) as producer:
        leader = cluster.form().wait_leader()
        follower = next(each for each in cluster.daemons if each is not leader)
        client = nefia.Client(tmp_path / f"{follower.node_id}-workers/workers.sock", timeout=120)
        with pytest.raises(nefia.Permission, match="does not grant push"):
            client.push_many([1, 2], queue="other")

        pushing = producer.submit(client.push_many, range(TASKS), queue="mail")
        as_soon_as(lambda: follower.call("queue_stats", consistency="local")["queues"], "a batch")
        leader.kill()
        assert not pushing.done()
        ids = pushing.result()

        tasks = all_tasks(cluster.wait_leader())
        assert [(task["id"], task["payload"]) for task in tasks] == [
            *zip(ids, range(TASKS), strict=True)
        ]
