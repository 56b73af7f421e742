"""No command that the leader accepts crashes a node, either now or when the log is replayed."""

from collections.abc import Iterable
from pathlib import Path

import pytest

from nefia.base.errors import Internal, NefiaError
from nefia.raft.timing import first_of_epoch
from nefia.state.restore import Step, encode_step
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.observer import Check
from tests.lab.patched import Patch, patched_tree
from tests.state.crafted import CRAFTED, SOUND
from tests.waiting import until

pytestmark = pytest.mark.realtime


def use(daemon: Daemon) -> None:
    """Send the requests that touch whatever a snapshot has restored."""
    for action in ("queue_stats", "queue_list", "session_list"):
        daemon.call(action)
    daemon.call("queue_push", payload="after", queue="q")
    assert daemon.call("queue_claim", worker="w")["task"] is not None


def restore(daemon: Daemon, steps: Iterable[Step]) -> None:
    for step in steps:
        daemon.call("snapshot_restore", step=encode_step(step), accept=["present_state"])


def all_run(cluster: Cluster) -> None:
    assert cluster.running == cluster.daemons
    cluster.wait_equal()


def test_crafted_snapshots_crash_no_node(workdir: Path) -> None:
    with new_cluster(workdir, raft=PATIENT) as cluster:
        leader = cluster.form().wait_leader()
        for what, steps in CRAFTED.items():
            with pytest.raises(NefiaError):
                restore(leader, steps)
            use(leader)
            assert cluster.running == cluster.daemons, what
        restore(leader, SOUND)
        until(lambda: first_of_epoch(leader.status()["term"]) > 0, "the new epoch has begun")
        use(cluster.wait_healthy())
        all_run(cluster)
        for daemon in cluster.daemons:  # The restart replays the log.
            daemon.kill()
            daemon.start()
        use(cluster.wait_healthy())
        all_run(cluster)


MISTAKE = Patch(
    "nefia/state/queue/tasks.py",
    "        self.index.replace(old, new)\n",
    "        self.index.replace(old, new)\n        assert new.worker != 'poison'\n",
)
"""A planted bug: a claim by this worker is half applied, and then raises."""


def test_a_command_that_cannot_be_applied_crashes_no_node(workdir: Path) -> None:
    with patched_tree(MISTAKE) as tree, new_cluster(workdir, raft=PATIENT) as cluster:
        cluster.observer.waive(Check.TRACEBACK, because="the planted bug raises")
        for daemon in cluster.daemons:
            daemon.prefix = ("env", "-C", str(tree))
        leader = cluster.form().wait_leader()
        leader.call("queue_push", payload=1, queue="q")
        for _ in range(2):
            with pytest.raises(Internal):
                leader.call("queue_claim", worker="poison")
        assert leader.status()["is_leader"], "the leader leads on"
        use(leader)
        all_run(cluster)
        for daemon in cluster.daemons:
            daemon.kill()
            daemon.start()
        leader = cluster.wait_healthy()
        use(leader)
        all_run(cluster)
        kinds = [event["kind"] for event in leader.call("history", limit=100)["events"]]
        assert kinds.count("command_failed") == 2
        assert leader.status()["failed_index"]
