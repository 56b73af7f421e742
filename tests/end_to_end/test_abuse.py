"""Garbage, oversized and partial input on the Raft port and the admin socket harms no other
user.
"""

import json
import socket
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from nefia.net.call_wire import ALONE
from nefia.net.channel import MAX_FRAME_BYTES, FrameKind, header
from nefia.net.handshake import CALLS, RAFT, Hello, encode
from nefia.raft.messages import AppendEntries, Message
from nefia.raft.timing import EPOCH_SHIFT
from nefia.state.codec import MESSAGES
from tests.end_to_end.raw_connections import (
    ENTRIES,
    MAX_GROWTH_KIB,
    admin,
    dial,
    frame,
    read_to_the_end,
)
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.raw_calls import call
from tests.processes import memory_kib, open_files, wait_idle
from tests.waiting import until

STRANGERS = 60
FRAME_BEGINNING_BYTES = 6 << 20
WAVES = 4

pytestmark = [pytest.mark.executes, pytest.mark.realtime]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """All tests share one cluster, since they show that bad input leaves it undisturbed."""
    with (
        tempfile.TemporaryDirectory(prefix="nefia-") as name,
        new_cluster(Path(name), raft=PATIENT) as three,
    ):
        yield three.form()


def send_quietly(connection: socket.socket, data: bytes) -> None:
    with suppress(OSError):  # The daemon may close the connection midway, which is acceptable.
        connection.sendall(data)


GARBAGE = {
    "http": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "tls": bytes.fromhex("16030100c8010000c40303") + b"\0" * 190,
    "huge length": b"\xff\xff\xff\xff" + b"x" * 65536,
    "zeros": b"\0" * 65536,
    "noise": Random(7).randbytes(1 << 20),
}


@pytest.mark.parametrize("kind", GARBAGE)
def test_garbage_on_the_raft_port_closes_the_connection(cluster: Cluster, kind: str) -> None:
    leader = cluster.wait_leader()
    term, files = leader.status()["term"], open_files(leader.pid)
    for _ in range(20):
        with dial(leader) as connection:
            connection.settimeout(15)
            send_quietly(connection, GARBAGE[kind])
            read_to_the_end(connection)
    assert leader.status()["is_leader"]
    assert leader.status()["term"] == term
    until(lambda: open_files(leader.pid) <= files + 2, "its connections are closed")


def test_silent_connections_do_not_keep_the_nodes_apart(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    term, before = leader.status()["term"], memory_kib(leader.pid)
    idle = [dial(leader) for _ in range(300)]
    try:
        for connection in idle[::2]:
            send_quietly(connection, b"\0\0\0\x20neff")  # Send the start of a frame.
        follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
        follower.kill()
        follower.start()
        follower.wait_ready()  # Its connections must get through.
        cluster.wait_healthy()
        assert leader.status()["term"] == term
        assert memory_kib(leader.pid) - before < MAX_GROWTH_KIB
    finally:
        for connection in idle:
            connection.close()


def speak(daemon: Daemon, name: str, *messages: Message) -> None:
    """Connect as `name`, send this, and wait until the daemon closes the connection."""
    cluster_id = daemon.status()["cluster_id"]
    hello = Hello(
        purpose=RAFT, node_id=name, instance_id="", cluster_id=cluster_id, incarnation="liar"
    )
    with dial(daemon) as connection:
        connection.settimeout(15)
        connection.sendall(frame(FrameKind.HANDSHAKE, encode(hello)))
        assert connection.recv(65536), "no welcome"
        for message in messages:
            send_quietly(connection, frame(FrameKind.MESSAGE, MESSAGES.encode(message)))
        read_to_the_end(connection)


def test_unfinished_frames_of_strangers_cost_little_memory(cluster: Cluster) -> None:
    """Without TLS anyone can complete a handshake. Unbounded, these frames take 563 MB for good.

    The process may keep freed memory for reuse, so the test checks that several waves of
    connections cost no more than one.
    """
    leader = cluster.wait_leader()
    cluster_id, before = leader.status()["cluster_id"], memory_kib(leader.pid)
    for _ in range(WAVES):
        strangers = []
        try:
            for number in range(STRANGERS):
                strangers.append(dial(leader))
                begin_a_frame(strangers[-1], f"stranger-{number}", cluster_id)
            assert memory_kib(leader.pid) - before < MAX_GROWTH_KIB
        finally:
            for connection in strangers:
                connection.close()
        until(lambda: open_files(leader.pid) < STRANGERS, "all have gone")
    assert memory_kib(leader.pid) - before < MAX_GROWTH_KIB
    assert leader.status()["is_leader"]
    assert "\x1b" not in leader.log_text


def begin_a_frame(connection: socket.socket, name: str, cluster_id: str) -> None:
    hello = Hello(
        purpose=RAFT,
        node_id=name,
        instance_id="",
        cluster_id=cluster_id,
        incarnation="\x1b[31m red",
    )
    send_quietly(connection, frame(FrameKind.HANDSHAKE, encode(hello)))
    assert connection.recv(65536), "no welcome"
    beginning = header(FrameKind.MESSAGE, bytes(MAX_FRAME_BYTES - 1)) + bytes(FRAME_BEGINNING_BYTES)
    send_quietly(connection, beginning)


@pytest.mark.parametrize("purpose", [RAFT, CALLS])
def test_large_frames_full_of_small_values_cost_little(cluster: Cluster, purpose: str) -> None:
    """Unbounded, such a message blocks the event loop for 0.8 s and leaves 100 MB behind, and a
    member's request takes 3.3 s."""
    leader = cluster.wait_leader()
    follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
    before, began = memory_kib(leader.pid), leader.status()
    message = b"\x05\x98" + b"\x01" * 5 + ENTRIES + b"\x00\x01"
    name, frames = {
        RAFT: ("stranger", frame(FrameKind.MESSAGE, message)),
        CALLS: (follower.node_id, call(2, b"\x92\x01" + ENTRIES)),
    }[purpose]
    hello = Hello(
        purpose=purpose,
        lane=ALONE if purpose == CALLS else 0,
        node_id=name,
        instance_id="",
        cluster_id=began["cluster_id"],
        incarnation="liar",
    )
    for _ in range(WAVES):
        with dial(leader) as connection:
            connection.settimeout(15)
            connection.sendall(frame(FrameKind.HANDSHAKE, encode(hello)))
            assert connection.recv(65536), "no welcome"
            send_quietly(connection, frames)
            read_to_the_end(connection)
    ended = leader.status()
    assert ended["garbage"]["connections"] == began["garbage"]["connections"] + WAVES
    assert (ended["is_leader"], ended["term"]) == (True, began["term"])
    assert memory_kib(leader.pid) - before < MAX_GROWTH_KIB


LIES: dict[str, dict[str, int]] = {
    "a term that nobody can follow": {"term": 2**64 - 1},
    "a term in an epoch far ahead": {"term": 17 << EPOCH_SHIFT},
    "a second leader in one term": {},
    "a tenure of 32 years": {"term": 1000, "tenure_ms": 10**12},
}


@pytest.mark.parametrize("lie", LIES)
def test_a_forged_message_costs_only_its_connection(cluster: Cluster, lie: str) -> None:
    """Without TLS anyone can claim to be a member. With TLS, a compromised member can do this."""
    leader = cluster.wait_leader()
    follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
    term = leader.status()["term"]
    for daemon in (leader, follower):
        before = daemon.status()["garbage"]["connections"]
        said: dict[str, Any] = {"term": term, "tenure_ms": 1000, **LIES[lie]}
        heartbeat = AppendEntries(
            sender="liar",
            recipient=daemon.node_id,
            prev_log_index=0,
            prev_log_term=0,
            entries=(),
            commit_index=0,
            round=1,
            **said,
        )
        speak(daemon, "liar", heartbeat)
        garbage = daemon.status()["garbage"]
        assert garbage["connections"] == before + 1
        assert garbage["last"].startswith("liar sends AppendEntries")
        until(lambda why=garbage["last"], it=daemon: why in it.log_text, "the log has it")
    assert leader.status()["is_leader"]
    assert leader.status()["term"] == term


BAD_LINES = {
    b"not json": "invalid_argument",
    b"[]": "invalid_argument",
    b"\xff\xfe": "invalid_argument",
    b'{"action": "statu"}': "unknown_action",
    b'{"action": "queue_push"}': "invalid_argument",
    b'{"action": "queue_push", "payload": 1, "priorty": 2}': "invalid_argument",
    b'{"action": "status", "x": NaN}': "invalid_argument",
    b"[" * 1_000: "invalid_argument",
    b"[" * 100_000: "too_large",
    b"x" * (3 << 20): "too_large",
}


def test_bad_lines_get_an_answer_each(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    with admin(leader) as connection, connection.makefile("rb") as answers:
        for line, code in BAD_LINES.items():
            connection.sendall(line + b"\n")
            answer = json.loads(answers.readline())
            assert answer["ok"] is False
            assert answer["error"]["code"] == code, line[:60]
            assert answer["error"]["message"]
        connection.sendall(b'{"action": "status", "seq": 7}\n')
        assert json.loads(answers.readline())["seq"] == 7


def test_endless_lines_and_clients_that_do_not_read(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    before = memory_kib(leader.pid)
    with admin(leader) as endless, admin(leader) as deaf:
        endless.settimeout(0.5)
        deaf.settimeout(0.5)
        try:
            for _ in range(200):
                endless.sendall(b"x" * (1 << 20))
        except OSError:
            pass
        try:
            for _ in range(50):
                deaf.sendall(b'{"action": "status"}\n' * 5000)
        except OSError:
            pass
        wait_idle(leader.pid)
        assert leader.status()["is_leader"]
        assert memory_kib(leader.pid) - before < 2 * MAX_GROWTH_KIB
