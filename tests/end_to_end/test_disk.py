"""Real daemons on a full or hanging disk report clear errors and lose nothing."""

import re
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from nefia.base.errors import NefiaError
from tests.end_to_end.failovers import next_change
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.disks import (
    SLOW,
    frozen,
    hung_disk,
    needs_mount,
    needs_strace,
    small_disk,
)
from tests.waiting import until

pytestmark = pytest.mark.realtime

PAYLOAD = "x" * 100_000
MAX_PUSHES = 2000


ERROR_SECONDS = 4.0
BACK_SECONDS = 15.0
"""Twice the longest backoff after four seconds of errors, plus time for a busy machine."""


def push_until_refused(daemon: Daemon) -> tuple[list[str], dict[str, Any]]:
    """Return the ids of the acknowledged tasks, and the error that ended the pushes."""
    pushed: list[str] = []
    for _ in range(MAX_PUSHES):
        try:
            pushed.append(daemon.call("queue_push", payload=PAYLOAD)["task"]["id"])
        except NefiaError as error:
            return pushed, error.to_json()
    raise AssertionError("the disk never filled")


def why(daemon: Daemon) -> str:
    answer = daemon.cli("cluster", "why")
    return answer.stdout + answer.stderr


@needs_mount
def test_a_full_disk_on_a_single_node(workdir: Path) -> None:
    with new_cluster(workdir, 1) as cluster:
        (node,) = cluster.daemons
        data_dir = node.state_dir / "cluster"
        with small_disk(data_dir):
            ballast = data_dir / "ballast"
            ballast.write_bytes(b"\0" * (12 << 20))
            assert node.cli("cluster", "init").returncode == 0
            node.start()
            cluster.wait_leader()
            pushed, error = push_until_refused(node)
            assert pushed
            assert error["code"] == "timeout"
            assert "No room left" in error["message"]
            # A small task may still fit, which gives 0.
            assert node.cli("queue", "push", "1").returncode in (0, 1, 4)
            ballast.unlink()  # With free space, the node recovers by itself.
            until(lambda: node.ask("queue_push", payload=PAYLOAD), "it serves again", 60)
            kept = {task["id"] for task in all_tasks(node)}
            assert kept >= set(pushed), error
            node.kill()


@needs_mount
def test_a_leader_with_a_full_disk_resigns(workdir: Path) -> None:
    cluster: Cluster
    with new_cluster(workdir, raft=PATIENT) as cluster:
        first = cluster.daemons[0]
        with small_disk(first.state_dir / "cluster"):
            cluster.form()
            cluster.lead_with(first)
            (first.state_dir / "cluster" / "ballast").write_bytes(b"\0" * (16 << 20))
            pushed, _ = push_until_refused(first)
            successor = until(
                lambda: (found := cluster.leader()) is not first and found, "another leads"
            )
            successor.call("queue_push", payload="after")
            kept = {task["id"] for task in all_tasks(successor)}
            assert kept >= set(pushed)
            first.kill()


@needs_mount
def test_a_follower_with_a_full_disk_blocks_no_commit_and_recovers(workdir: Path) -> None:
    cluster: Cluster
    with new_cluster(workdir, raft=PATIENT) as cluster:
        *others, last = cluster.daemons
        with small_disk(last.state_dir / "cluster"):
            cluster.form()
            ballast = last.state_dir / "cluster" / "ballast"
            ballast.write_bytes(b"\0" * (16 << 20))
            assert re.search(rf"{ballast.parent} has only \S+ of \S+MiB free", why(last))
            leader = cluster.wait_leader()
            assert leader in others
            pushed = [leader.call("queue_push", payload=PAYLOAD)["task"]["id"] for _ in range(200)]
            until(lambda: "No room left" in last.log_text, "its disk is full")
            # The node restarts again and again, so `why` gets either its error or its warning.
            until(lambda: "Free space on that disk" in why(last), "the node says what to do")
            until(lambda: "a full disk" in why(leader), "the leader sends the operator there")
            assert cluster.leader() is leader
            pushed.append(leader.call("queue_push", payload="still")["task"]["id"])
            ballast.unlink()
            cluster.wait_healthy()
            cluster.wait_equal()
            assert {task["id"] for task in all_tasks(last)} == set(pushed)
            last.kill()


@needs_mount
def test_a_leader_whose_file_system_is_frozen_resigns_and_recovers(workdir: Path) -> None:
    """As during a virtual machine's snapshot, every writer blocks."""
    cluster: Cluster
    with new_cluster(workdir, raft=PATIENT) as cluster:
        first = cluster.daemons[0]
        data_dir = first.state_dir / "cluster"
        with small_disk(data_dir):
            cluster.form()
            cluster.lead_with(first)
            first.call("queue_push", payload="before")
            with frozen(data_dir):
                with suppress(NefiaError):
                    first.call("queue_push", timeout=0.2, payload="frozen")
                next_change(cluster, without=first)
            cluster.wait_healthy()
            cluster.wait_equal()
            first.kill()


@needs_strace
@pytest.mark.alone
def test_a_node_is_back_soon_after_seconds_of_disk_errors(cluster: Cluster) -> None:
    """It retries after 1, 2 and 4 s, regardless of earlier failures."""
    follower = next(each for each in cluster.daemons if each is not cluster.wait_leader())
    with hung_disk(follower, "pwrite64,fdatasync,fsync:error=EIO"):
        end = time.monotonic() + ERROR_SECONDS
        while time.monotonic() < end:
            cluster.wait_leader().call("queue_push", payload="meanwhile")
            time.sleep(0.1)
    began = time.monotonic()
    cluster.wait_healthy()
    cluster.wait_equal()
    assert follower.log_text.count("event=node_restarts") > 1
    assert time.monotonic() - began < BACK_SECONDS


@needs_strace
def test_a_leader_whose_disk_hangs_resigns_and_recovers(cluster: Cluster) -> None:
    leader = cluster.wait_leader()

    def has_resigned() -> bool:
        with suppress(NefiaError):  # Its followers may still store and commit it.
            leader.call("queue_push", timeout=0.2, payload="hangs")
        return bool(leader.status()["state"] == "Follower")

    with hung_disk(leader, *SLOW):
        until(has_resigned, "it leads no more")
        next_change(cluster, without=leader)
        until(lambda: "a disk write has stalled" in leader.log_text, "the log has it")
    cluster.wait_healthy()
    cluster.wait_equal()
