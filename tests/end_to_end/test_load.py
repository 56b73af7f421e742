"""A cluster under the most load that it accepts, and with a follower that accepts nothing."""

import json
import socket
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from tests.lab import faults
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon

pytestmark = pytest.mark.realtime

CONNECTIONS = 5
PER_CONNECTION = 4096
"""The requests that the daemon accepts from one connection before it stops reading."""

TASK_BYTES = 64 * 1024
BATCH_TASKS = 8
BATCHES = 100
GROWTH = 1.3
"""The memory that a task may take for each of its bytes. A second copy in a queue would be 2."""


def flood(leader: Daemon) -> Counter[str]:
    """Send from several connections at once, read only when all is sent, and return the answers."""
    line = json.dumps({"action": "queue_push", "payload": "x"}).encode() + b"\n"
    clients = [socket.socket(socket.AF_UNIX) for _ in range(CONNECTIONS)]
    answers: Counter[str] = Counter()
    try:
        for client in clients:
            client.connect(str(leader.socket))
            client.sendall(line * PER_CONNECTION)
        for client in clients:
            with client.makefile("rb") as lines:
                for _ in range(PER_CONNECTION):
                    said: dict[str, Any] = json.loads(next(lines))
                    answers["ok" if said["ok"] else said["error"]["code"]] += 1
    finally:
        for client in clients:
            client.close()
    return answers


def test_a_flood_is_answered_and_the_leader_stays(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    term = leader.status()["term"]
    answers = flood(leader)
    assert answers.total() == CONNECTIONS * PER_CONNECTION
    assert answers.keys() <= {"ok", "overloaded"}
    assert cluster.wait_leader() is leader
    assert leader.status()["term"] == term
    tasks = leader.call("queue_stats")["queues"]["default"]
    assert tasks["pending"] == answers["ok"]
    cluster.wait_equal()


def private_bytes(daemon: Daemon) -> int:
    """Return the process's private memory, without file mappings that the kernel can reclaim."""
    status = Path(f"/proc/{daemon.pid}/status").read_text(encoding="ascii")
    [line] = [line for line in status.splitlines() if line.startswith("RssAnon:")]
    return int(line.split()[1]) * 1024


def push(leader: Daemon, batches: int) -> None:
    for number in range(batches):
        payload = f"{number:08}" * (TASK_BYTES // 8)
        leader.call("queue_push", tasks=[{"payload": payload}] * BATCH_TASKS)


def test_a_frozen_follower_costs_the_others_nothing(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
    with faults.freeze(follower):
        # After this, the log in memory and all queues to the follower are full.
        push(leader, BATCHES)
        before_bytes = private_bytes(leader)
        push(leader, BATCHES)
        grown_bytes = private_bytes(leader) - before_bytes
    assert grown_bytes < GROWTH * BATCHES * BATCH_TASKS * TASK_BYTES
    cluster.wait_equal()
    assert cluster.wait_leader() is leader


def pipelined(daemon: Daemon, count: int) -> list[int]:
    """Send pushes that may be forwarded, all before reading, and return their task ids in order."""
    push = {"action": "queue_push", "forward": True}
    lines = [json.dumps(push | {"seq": seq, "payload": seq}) + "\n" for seq in range(count)]
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(60)
        client.connect(str(daemon.socket))
        client.sendall("".join(lines).encode())
        with client.makefile("rb") as received:
            answers = sorted([json.loads(next(received)) for _ in lines], key=lambda it: it["seq"])
    assert [answer["result"]["task"]["payload"] for answer in answers] == [*range(count)]
    return [int(answer["result"]["task"]["id"]) for answer in answers]


def test_pipelined_changes_keep_their_order_on_the_leader_and_arrive_from_a_follower(cluster):
    leader = cluster.wait_leader()
    follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
    assert pipelined(leader, 2000) == [*range(1, 2001)]
    assert sorted(pipelined(follower, 50)) == [*range(2001, 2051)]
