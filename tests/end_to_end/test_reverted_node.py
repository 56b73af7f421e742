"""A node whose disk goes back in time, as that of a virtual machine does, on real processes."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from nefia.base.errors import EXIT_DEGRADED
from nefia.storage.commit_mark import FILE_NAME as MARK
from nefia.storage.loss_file import FILE_NAME
from tests.lab import faults
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.waiting import until

pytestmark = pytest.mark.realtime


@pytest.fixture
def cluster(workdir: Path) -> Iterator[Cluster]:
    with new_cluster(workdir, raft=PATIENT) as three:
        three.form().lead_with(three.daemons[0])
        three.wait_healthy()
        three.wait_equal()
        yield three


def take_snapshot(daemon: Daemon) -> None:
    with faults.freeze(daemon):
        shutil.copytree(daemon.state_dir / "cluster", daemon.state_dir / "snapshot")


def revert(daemon: Daemon) -> None:
    daemon.kill()
    shutil.rmtree(daemon.state_dir / "cluster")
    shutil.copytree(daemon.state_dir / "snapshot", daemon.state_dir / "cluster")


def warning_of(daemon: Daemon) -> str:
    return (daemon.ask("status") or {}).get("warning", "")


def check(daemon: Daemon) -> int:
    return daemon.cli("cluster", "status", "--check").returncode


def test_a_lost_task_is_a_warning_until_the_operator_ends_it(cluster: Cluster) -> None:
    first, reverted, behind = cluster.daemons
    data = first.state_dir / "cluster"
    take_snapshot(reverted)
    behind.kill()
    first.call("queue_push", payload="acknowledged")
    committed = f"{first.status()['commit_index']:020}"
    until(lambda: committed in (data / MARK).read_text(), "the commit is marked")
    first.kill()
    revert(reverted)
    reverted.start()
    behind.start()
    cluster.wait_leader().call("queue_push", payload="later")
    first.start()
    warning = until(lambda: warning_of(first), "a warning")
    assert "acknowledged changes are lost" in warning
    assert "1 queue_push" in warning
    assert f"A copy is in {data / 'replaced-log-1'} " in warning
    assert [task["payload"] for task in all_tasks(cluster.wait_leader())] == ["later"]
    until(lambda: "node-1 knows of" in warning_of(behind), "the others point to it")

    first.kill()
    first.start()
    cluster.wait_healthy()
    assert (warning_of(first), check(first)) == (warning, EXIT_DEGRADED)
    (data / FILE_NAME).unlink()
    until(lambda: all(check(each) == 0 for each in cluster.daemons), "the warning ends")


def test_the_leader_warns_of_a_follower_that_went_back(cluster: Cluster) -> None:
    leader, reverted, _ = cluster.daemons
    take_snapshot(reverted)
    leader.call("queue_push", payload="acknowledged")
    cluster.wait_equal()
    revert(reverted)
    reverted.start()
    until(lambda: "node-2 has lost entr" in warning_of(leader), "a warning")
    cluster.wait_equal()
    assert check(leader) == EXIT_DEGRADED


def test_the_runbook_for_one_node_and_for_all_raises_no_warning(cluster: Cluster) -> None:
    first, second, third = cluster.daemons

    def empty_and_add(daemon: Daemon) -> None:
        shutil.rmtree(daemon.state_dir / "cluster")
        daemon.start()
        daemon.wait_ready()
        first.call("add_peer", id=daemon.node_id, addr=daemon.address, timeout=30)

    def payloads() -> list[str]:
        cluster.wait_healthy()
        cluster.wait_equal()
        until(lambda: not any(map(warning_of, cluster.daemons)), "no node warns")
        return [task["payload"] for task in all_tasks(third)]

    for daemon in (third, second, first):
        first.call("queue_push", payload=daemon.node_id)
        take_snapshot(daemon)
    first.call("queue_push", payload="after")
    first.call("remove_peer", id="node-3")
    revert(third)
    third.start()
    third.wait_ready()
    third.stop()
    empty_and_add(third)
    assert payloads() == ["node-3", "node-2", "node-1", "after"]

    for daemon in cluster.daemons:
        revert(daemon)
    first.ok("cluster", "recover", "--lost", "node-2", "--lost", "node-3")
    first.start()
    cluster.wait_healthy()
    empty_and_add(second)
    empty_and_add(third)
    assert payloads() == ["node-3", "node-2", "node-1"]
