"""Nodes die, freeze, are partitioned and return, and no acknowledged change is lost."""

import tempfile
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from nefia.base.errors import NefiaError
from tests.end_to_end.failovers import next_change
from tests.lab import faults
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.hosts import needs_hosts
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.waiting import until

pytestmark = pytest.mark.realtime

TASKS = 1000
KILLS = 5


@pytest.fixture(scope="module")
def three() -> Iterator[Cluster]:
    with (
        tempfile.TemporaryDirectory(prefix="nefia-") as name,
        new_cluster(Path(name), raft=PATIENT) as made,
    ):
        yield made.form()


@pytest.fixture
def cluster(three: Cluster) -> Cluster:
    """The shared cluster, healthy again after earlier tests. Each test has its own queue."""
    for daemon in three.daemons:
        if daemon not in three.running:
            daemon.start()
    three.wait_healthy()
    return three


class Pusher(threading.Thread):
    """Pushes numbered tasks, and retries each with the same request id until it is acknowledged."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self.acknowledged: list[int] = []
        self._cluster = cluster

    def run(self) -> None:
        for number in range(TASKS):
            request_id = uuid4().hex
            while not self._push(number, request_id):
                pass
            self.acknowledged.append(number)

    def wait_for(self, count: int) -> None:
        until(lambda: len(self.acknowledged) >= count, f"{count} tasks", 60)

    def _push(self, number: int, request_id: str) -> bool:
        for daemon in self._cluster.daemons:
            try:
                daemon.call(
                    "queue_push", timeout=2, queue="many", payload=number, request_id=request_id
                )
            except NefiaError:
                continue
            return True
        return False


def test_a_thousand_tasks_through_five_kills(cluster: Cluster) -> None:
    pusher = Pusher(cluster)
    pusher.start()
    for kill in range(1, KILLS + 1):
        pusher.wait_for(kill * TASKS // (KILLS + 1))
        leader = cluster.wait_leader()
        leader.kill()
        leader.start()
    pusher.join(120)
    assert not pusher.is_alive()
    cluster.wait_healthy()
    cluster.wait_equal()
    for daemon in cluster.daemons:
        payloads = Counter(task["payload"] for task in all_tasks(daemon, queue="many"))
        assert payloads == Counter(range(TASKS)), daemon.node_id


def test_all_killed_at_once_and_started_again(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    pushes = (leader.call("queue_push", queue="q", payload=number) for number in range(20))
    pushed = [push["task"]["id"] for push in pushes]
    before = leader.status()
    for daemon in cluster.daemons:
        daemon.process.kill()  # type: ignore[union-attr]
    for daemon in cluster.daemons:
        daemon.kill()
        daemon.start()
    after = cluster.wait_healthy().status()
    assert after["term"] > before["term"]
    assert after["cluster_id"] == before["cluster_id"]
    cluster.wait_equal()
    assert [task["id"] for task in all_tasks(cluster.daemons[1], queue="q")] == pushed


@pytest.mark.quick
@pytest.mark.executes
def test_a_killed_leader_is_replaced(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    leader.kill()
    next_change(cluster, without=leader)
    assert cluster.wait_leader() is not leader


def test_a_frozen_leader_is_replaced_and_follows_when_it_wakes(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    with faults.freeze(leader):
        next_change(cluster, without=leader)
    cluster.wait_healthy()
    assert leader.status()["state"] == "Follower"
    cluster.wait_equal()


@needs_hosts
def test_a_partitioned_leader_is_replaced(workdir: Path) -> None:
    with Site(workdir, namespaces(raft={})) as site:
        leader = site.form()
        with faults.partition(leader):
            next_change(site.cluster, without=leader)
            until(lambda: not leader.status()["is_leader"], "it knows that it leads no more")
            assert leader.cli("queue", "push", "1").returncode == 4
        site.cluster.wait_healthy()
        site.cluster.wait_equal()


def test_a_terminated_leader_transfers_leadership(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    before = {daemon.node_id: len(daemon.log_text) for daemon in cluster.daemons}
    assert leader.stop() == 0
    successor = cluster.wait_leader()
    assert "transferred the leadership" in successor.log_text[before[successor.node_id] :]


def test_leadership_is_transferred_on_request(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
    done = leader.cli("cluster", "transfer-leader", "--to", follower.node_id)
    assert done.returncode == 0, done.stderr
    assert cluster.wait_leader() is follower


def test_requests_that_only_the_leader_handles(cluster: Cluster) -> None:
    """A follower forwards changes, except those of membership, for which it names the leader."""
    leader = cluster.wait_leader()
    follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
    assert follower.cli("queue", "push", "--queue", "there", '{"n": 1}').returncode == 0
    assert follower.cli("queue", "stats", "--queue", "there").stdout.splitlines()[1:]
    assert [task["payload"] for task in all_tasks(leader, queue="there")] == [{"n": 1}]
    refused = follower.cli("cluster", "remove-peer", leader.node_id)
    assert refused.returncode == 1
    assert "not_leader" in refused.stderr
    assert leader.node_id in refused.stderr
    assert leader.address in refused.stderr
    assert "Nothing was changed" in refused.stderr


def test_without_a_quorum(workdir: Path) -> None:
    # The command line has to start within the lease.
    slow = {"leader_lease": "3s", "heartbeat_timeout": "4s", "election_timeout": "4s"}
    with new_cluster(workdir, raft=slow | {"apply_timeout": "2s"}) as cluster:
        leader = cluster.form().wait_leader()
        others = [daemon for daemon in cluster.daemons if daemon is not leader]
        for daemon in others:
            daemon.pause()
        # It is proposed while the node still believes that it leads, so its outcome is unknown.
        unknown = leader.cli("queue", "push", "1", "--request-id", "r-1")
        assert unknown.returncode == 7, unknown.stderr
        assert "r-1" in unknown.stderr
        until(lambda: not leader.status()["is_leader"], "its lease is over")
        refused = leader.cli("queue", "push", "2")
        assert refused.returncode == 4, refused.stderr
        for daemon in others:
            daemon.resume()
        leader = cluster.wait_healthy()
        assert leader.cli("queue", "push", "1", "--request-id", "r-1").returncode == 0
        assert [task["payload"] for task in all_tasks(leader)] == [1]


@pytest.fixture
def patient(workdir: Path) -> Iterator[Cluster]:
    with new_cluster(workdir, raft=PATIENT) as three:
        yield three.form()


def test_a_removed_node_disturbs_nobody(patient: Cluster) -> None:
    leader = patient.wait_leader()
    removed = next(daemon for daemon in patient.daemons if daemon is not leader)
    removed.kill()  # It cannot learn of its removal.
    assert leader.cli("cluster", "remove-peer", "--id", removed.node_id).returncode == 0
    term = leader.status()["term"]
    removed.start()
    until(lambda: (s := removed.ask("status")) and s["state"] == "Removed", "it learns of it")
    shown = removed.cli("cluster", "status")
    assert "State:      Removed" in shown.stdout
    assert leader.status()["is_leader"]
    assert leader.status()["term"] == term
    added = leader.cli("cluster", "add-peer", removed.node_id, "--addr", removed.address)
    assert added.returncode == 0, added.stderr
    patient.wait_equal()


def test_removing_the_leader_transfers_leadership(cluster: Cluster) -> None:
    """This test must be last, since the node is not added again."""
    leader = cluster.wait_leader()
    done = leader.cli("cluster", "remove-peer", leader.node_id)
    assert done.returncode == 0, done.stderr
    until(lambda: leader.status()["state"] == "Removed", "it knows of its removal")
    successor = cluster.wait_leader()
    assert successor is not leader
    assert len(successor.call("members")["members"]) == 2
