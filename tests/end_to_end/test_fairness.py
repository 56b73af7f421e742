"""A client that asks for much or reads slowly does not starve the others."""

import json
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from nefia.cli.processes import cpu_seconds
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.reactors import UPGRADE, running_reactor, with_reactors
from tests.processes import memory_kib, open_files, wait_idle
from tests.waiting import until

WAITING = 40
"""Workers that wait on one follower. They must not use up its slots for forwarded requests."""
SLACK = 5
"""A daemon's open files vary by this many on their own."""

TASK_BYTES = 1000
PUSHED_TASKS = 250
PAGE_TASKS = 500
LISTS = 300
NON_READERS = 4
"""Clients that request as many lists, but read none."""
STATUS_SECONDS = 1.0
MAX_GROWTH_KIB = 200 * 1024

FLOODING_BEACONS = 20
FLOOD_SECONDS = 2.0
TEXT, CONTINUATION = b"\x01\x80mask", b"\x00\x80mask"
"""Empty WebSocket frames."""

pytestmark = [pytest.mark.executes, pytest.mark.realtime]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """All tests share one cluster, since they show that a flooding client leaves it undisturbed."""
    with (
        tempfile.TemporaryDirectory(prefix="nefia-") as name,
        new_cluster(Path(name), raft=PATIENT) as three,
    ):
        with_reactors(three)
        yield three.form()


def asking(stack: ExitStack, daemon: Daemon, **request: Any) -> socket.socket:
    """Return a client that has sent this request and not read its answer."""
    client = stack.enter_context(socket.socket(socket.AF_UNIX))
    client.settimeout(15)
    client.connect(str(daemon.socket))
    client.sendall(json.dumps(request).encode() + b"\n")
    return client


def test_waiting_workers_hold_no_slot_and_get_nothing_once_gone(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
    before, on_leader = open_files(follower.pid), open_files(leader.pid)
    claim = {"action": "queue_claim", "forward": True, "queue": "waits", "wait": "30s"}
    with ExitStack() as stack:
        for number in range(WAITING):
            asking(stack, follower, worker=f"gone-{number}", **claim)
        until(lambda: open_files(follower.pid) >= before + WAITING - SLACK, "all are accepted")
        follower.call("queue_push", forward=True, queue="other", payload=1, timeout=3.0)
        assert open_files(leader.pid) < on_leader + SLACK, "they share one connection"
    until(lambda: open_files(follower.pid) < before + SLACK, "they have gone")
    pushed = follower.call("queue_push", forward=True, queue="waits", payload=2)["task"]
    claimed = follower.call("queue_claim", forward=True, queue="waits", worker="there", wait="5s")
    assert claimed["task"]["id"] == pushed["id"]
    assert claimed["task"]["attempt"] == 1, "it was leased to somebody who had gone"


@pytest.mark.parametrize("on_leader", [True, False])
def test_a_worker_that_exits_as_it_is_given_a_task_costs_it_no_attempt(
    cluster: Cluster, on_leader: bool
) -> None:
    """Otherwise three such workers would make a task dead that never ran."""
    leader = cluster.wait_leader()
    asked = next(daemon for daemon in cluster.daemons if (daemon is leader) is on_leader)
    claim = {"action": "queue_claim", "forward": True, "queue": "unread"}
    pushed = leader.call("queue_push", queue="unread", payload=1, max_attempts=1)["task"]
    for number in range(3):
        with ExitStack() as stack:
            asking(stack, asked, worker=f"gone-{number}", wait="30s", **claim)
            until(lambda: _state(leader, pushed) == "leased", "it is given the task")
        until(lambda: _state(leader, pushed) == "pending", "the task comes back")
    claimed = asked.call("queue_claim", forward=True, queue="unread", worker="there")["task"]
    assert (claimed["id"], claimed["attempt"]) == (pushed["id"], 1)
    leader.call("queue_ack", id=claimed["id"], token=claimed["token"])


def _state(leader: Daemon, task: dict[str, Any]) -> Any:
    return leader.call("queue_get", id=task["id"])["task"]["state"]


def worked(daemon: Daemon) -> float:
    """Return the daemon's CPU seconds, which measure its delays regardless of other load."""
    seconds = cpu_seconds(daemon.pid)
    assert seconds is not None
    return seconds


def fill(leader: Daemon) -> None:
    """Push enough tasks that each page of a list reaches its size limit."""
    for number in range(PAGE_TASKS // PUSHED_TASKS):
        tasks = [{"queue": "long", "payload": "x" * TASK_BYTES}] * PUSHED_TASKS
        leader.call("queue_push", request_id=f"fill {number}", tasks=tasks)


def test_long_lists_are_made_in_turns_with_all_else(cluster: Cluster) -> None:
    """Unbounded, they cost the leader its lease, and clients that do not read them cost it 685
    MB.
    """
    leader = cluster.wait_leader()
    term = leader.status()["term"]
    fill(leader)
    page = {"action": "queue_list", "queue": "long", "limit": 1000}
    before = memory_kib(leader.pid)
    with ExitStack() as stack:
        greedy = asking(stack, leader, **page)
        began = time.monotonic()
        greedy.sendall((json.dumps(page).encode() + b"\n") * (LISTS - 1))
        leader.call("queue_push", payload=1)
        pushed_seconds = time.monotonic() - began
        with greedy.makefile("rb") as answers:
            for _ in range(LISTS):
                assert next(answers)
        assert pushed_seconds < (time.monotonic() - began) / 2, "it had to wait for the lists"
        for _ in range(NON_READERS):
            deaf = asking(stack, leader, **page)
            deaf.sendall((json.dumps(page).encode() + b"\n") * LISTS)
        leader.call("queue_push", payload=2)
        began = worked(leader)
        leader.status()
        assert worked(leader) - began < STATUS_SECONDS, "a load balancer would drop the leader"
        wait_idle(leader.pid)
        assert memory_kib(leader.pid) - before < MAX_GROWTH_KIB
    until(lambda: memory_kib(leader.pid) - before < MAX_GROWTH_KIB // 4, "the memory is back")
    assert leader.status()["term"] == term


def test_beacons_that_send_endless_empty_frames_delay_no_client(cluster: Cluster) -> None:
    """Each frame costs the leader time, although no limit on bytes is ever reached."""
    leader = cluster.wait_leader()
    status = until(lambda: running_reactor(leader), "the Reactor runs")
    host, port = status["detail"]["listen"].rsplit(":", 1)
    term, longest = leader.status()["term"], 0.0
    with ExitStack() as stack:
        beacons = []
        for _ in range(FLOODING_BEACONS):
            beacon = stack.enter_context(socket.create_connection((host, int(port)), timeout=10))
            beacon.sendall(UPGRADE)
            assert beacon.recv(4096).startswith(b"HTTP/1.1 101")
            beacon.sendall(TEXT)
            beacon.setblocking(False)
            beacons.append(beacon)
        end = time.monotonic() + FLOOD_SECONDS
        while time.monotonic() < end:
            for beacon in beacons:
                with suppress(OSError):  # The socket is full, or closed.
                    beacon.send(CONTINUATION * 10_000)
            began = worked(leader)
            leader.call("queue_stats")  # This needs a majority, as a change does, but no disk.
            longest = max(longest, worked(leader) - began)
    assert longest < FLOOD_SECONDS / 4
    assert leader.status()["term"] == term
