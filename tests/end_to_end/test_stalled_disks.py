"""A cluster whose state, configuration and logs are on one disk outlasts a stall of that disk."""

import json
import signal
import subprocess
import time
from contextlib import contextmanager
from functools import partial

import pytest

from tests.end_to_end.cluster import PATIENT, new_cluster
from tests.end_to_end.test_disk import needs_mount, small_disk
from tests.waiting import SLOWDOWN, until

pytestmark = pytest.mark.realtime

ANSWER_SECONDS = 1.5 * SLOWDOWN
CHANGE_SECONDS = 0.5
SERVICE = {"name": "app", "kind": "command", "run": ["sleep", "infinity"]}


def outlast(directory, stalled, seconds):
    """Keep asking for changes within the context `stalled()`, which must cause no failover."""
    with new_cluster(directory, raft=PATIENT) as cluster:
        for daemon in cluster.daemons:
            values = json.loads(daemon.config.read_text()) | {"services": [SERVICE]}
            daemon.config.write_text(json.dumps(values))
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


@contextmanager
def frozen(directory):
    subprocess.run(["fsfreeze", "--freeze", directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", directory], check=True)


@needs_mount
def test_a_frozen_file_system_causes_no_failover(workdir):
    with small_disk(workdir / "disk"):
        outlast(workdir / "disk", partial(frozen, workdir / "disk"), seconds=5)
