"""What a cluster must still do while all its disks stall."""

import signal
import time

from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.waiting import SLOWDOWN, until

ANSWER_SECONDS = 1.5 * SLOWDOWN
CHANGE_SECONDS = 0.5
SERVICE = {"name": "app", "kind": "command", "run": ["sleep", "infinity"]}


def outlast(directory, stalled, seconds):
    """Keep asking for changes within the context `stalled()`, which must cause no failover."""
    with new_cluster(directory, raft=PATIENT) as cluster:
        for daemon in cluster.daemons:
            daemon.configure(services=[SERVICE])
        leader = cluster.form().wait_healthy()
        until(lambda: leader.status()["services"][0]["state"] == "running", "the service runs")
        term, logged = leader.status()["term"], len(leader.log_text)
        with stalled():
            for daemon in cluster.daemons:
                daemon.process.send_signal(signal.SIGHUP)  # A reload reads files, and logs.
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                assert not leader.ask("queue_push", timeout=CHANGE_SECONDS, payload="stalled")
                for daemon in cluster.daemons:
                    status = daemon.ask("status", timeout=ANSWER_SECONDS)
                    assert status, f"the event loop of {daemon.node_id} waits for the disk"
                    assert (status["term"], status["leader_id"]) == (term, leader.node_id)
        until(lambda: leader.ask("queue_push", payload="afterwards"), "changes succeed again")
        cluster.wait_equal()
        assert leader.status()["term"] == term
        assert "tenure_ends" not in leader.log_text[logged:]
