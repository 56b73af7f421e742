"""A worker that claims in order works through an upgrade, and gets its order with the new level."""

import threading

import pytest

import nefia
from nefia.state.codec import FEATURES
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.release]

LAST = "c0ae07d"


def test_a_worker_in_order_works_with_each_daemon(tmp_path):
    cluster = new_cluster(tmp_path, 2, raft=PATIENT)
    first, second = cluster.daemons
    first.release = second.release = LAST
    client = nefia.Client(first.socket)
    worker = nefia.Worker(client, "fleet", lambda task, lease: None, in_order=True)
    thread = threading.Thread(target=worker.run, daemon=True)

    def is_run_in_order():
        task = client.wait(client.push("true", queue="fleet", host="web-1"), timeout=60)
        return "order" in cluster.wait_leader().call("queue_get", id=task.id)

    def upgrade(daemon):
        assert daemon.stop() == 0
        daemon.release = None
        daemon.start()
        cluster.wait_healthy()

    with cluster:
        cluster.form()
        thread.start()
        try:
            assert not is_run_in_order()
            upgrade(first)
            for leader in (second, first):
                cluster.lead_with(leader)
                assert not is_run_in_order()
            upgrade(second)
            at_leisure(lambda: first.status()["feature_level"] == FEATURES, "the level has risen")
            at_leisure(is_run_in_order, "the order has begun")
        finally:
            worker.stop()
            thread.join()
