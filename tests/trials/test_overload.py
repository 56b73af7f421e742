"""Clients, beacons, strangers and members flood real daemons, which have to withstand it.

The leader's lease is half a second, so the machine must be otherwise idle.
"""

import socket
import time
from contextlib import suppress
from typing import Any

import msgspec
import pytest

from nefia.base.errors import NefiaError
from nefia.base.text import parse_address
from nefia.client.admin_client import AdminClient
from nefia.net.acceptor import MAX_CALL_CONNECTIONS
from nefia.net.channel import MAX_FRAME_BYTES, FrameKind
from nefia.net.handshake import CALLS, RAFT, Hello, Welcome, decode, encode
from nefia.node.replication.forwarding import ACTION
from nefia.raft.messages import PreVote
from nefia.state.codec import MESSAGES
from tests.end_to_end.raw_connections import ENTRIES, frame
from tests.lab.raw_calls import call
from tests.processes import free_ports
from tests.trials.overload import FLOOD_SECONDS, Target, all_at_once, flood, line, withstood

pytestmark = [pytest.mark.executes, pytest.mark.alone]

LARGE = "x" * 250_000
LABELS = {str(number): "x" * 1000 for number in range(64)}


# Clients.


@withstood
def test_it_withstands_request_ids(target: Target) -> None:
    session = target.leader.call("session_open", host="h")["session"]["id"]
    with AdminClient(target.leader.socket) as client, suppress(NefiaError):
        for number in range(2000):
            client.call("session_update", id=session, labels=LABELS, request_id=str(number))


@withstood
def test_it_withstands_waiting_claims(target: Target) -> None:
    for number, client in enumerate(target.clients(32)):
        queues = [f"{number}-{n}" for n in range(128)]
        client.sendall(
            b"".join(line("queue_claim", worker="w", queue=q, wait="1m") for q in queues)
        )
    time.sleep(FLOOD_SECONDS)


@withstood
def test_it_withstands_slow_watcher(target: Target) -> None:
    [watcher] = target.clients(1)
    watcher.sendall(line("watch"))
    session = target.leader.call("session_open", host="h", labels=LABELS)["session"]["id"]
    flood(target.clients(1), line("session_touch", id=session) * 4096)
    flood([watcher], b"")


@withstood
def test_it_withstands_many_watchers(target: Target) -> None:
    for watcher in target.clients(64):
        watcher.sendall(line("watch"))
    flood(target.clients(1), line("queue_push", tasks=[{"payload": 1}] * 1000) * 100)


@withstood
def test_it_withstands_many_queues(target: Target) -> None:
    target.fill(8, lambda number: {"queue": f"q{number}"})
    flood(target.clients(4), line("queue_stats") * 100, again=True)
    flood(target.browsers(60), b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n" * 100)


@withstood
def test_it_withstands_many_priorities(target: Target) -> None:
    target.fill(100, lambda number: {"priority": number})
    flood(target.clients(1), line("queue_list", limit=1) * 100, again=True)


@withstood
def test_it_withstands_large_pushes(target: Target) -> None:
    flood(target.clients(8), line("queue_push", tasks=[{"payload": 1}] * 1000) * 25)


@withstood
def test_it_withstands_large_claims(target: Target) -> None:
    target.fill(100)
    flood(target.clients(1), line("queue_claim", worker="w", limit=1000) * 1000)


@withstood
def test_it_withstands_releases(target: Target) -> None:
    """The claims hold nearly as many tasks as the default `state_limit` lets run at once."""
    target.fill(100)
    claims = [str(number) for number in range(43)]
    for claim in claims:
        target.leader.call("queue_claim", worker="w", limit=250, request_id=claim)
    flood(target.clients(1), b"".join(line("queue_release", claim=each) for each in claims))


@withstood
def test_it_withstands_removals(target: Target) -> None:
    target.fill(100)
    for thousand, client in enumerate(target.clients(100)):
        client.sendall(
            line("queue_remove", ids=[str(1000 * thousand + n + 1) for n in range(1000)])
        )
    time.sleep(FLOOD_SECONDS)


@withstood
def test_it_withstands_large_removals(target: Target) -> None:
    for _ in range(1000):
        target.leader.call("queue_push", payload=LARGE)
    target.leader.ask("queue_remove", ids=[str(number + 1) for number in range(1000)])


@withstood
def test_it_withstands_due_together(target: Target) -> None:
    due = time.monotonic() + 6
    target.fill(150, lambda _: {"delay": f"{max(due - time.monotonic(), 0):.3f}s"})
    time.sleep(max(due - time.monotonic() - 1, 0))
    flood(target.clients(1), line("queue_cancel", id="999999") * 1000, again=True)


@withstood
def test_it_withstands_one_key(target: Target) -> None:
    target.leader.call("queue_push", payload=LARGE, key="k")
    tasks = [{"payload": 1, "key": "k"}] * 1000
    flood(target.clients(1), line("queue_push", tasks=tasks) * 4)
    flood(target.clients(1), line("queue_push", tasks=tasks, request_id="r"))
    target.leader.status()


@withstood
def test_it_withstands_large_answers(target: Target) -> None:
    task = target.leader.call("queue_push", payload=LARGE)["task"]["id"]
    cancels = [line("queue_cancel", id=task, request_id=str(number)) for number in range(4000)]
    flood(target.clients(4), b"".join(cancels))


@withstood
def test_it_withstands_unknown_actions(target: Target) -> None:
    flood(target.clients(4), line("queue_session_service") * 2000, again=True)


@withstood
def test_it_withstands_empty_lines(target: Target) -> None:
    flood(target.clients(200), b"\n" * 4000)


@withstood
def test_it_withstands_many_requests(target: Target) -> None:
    # The leader would answer only when it has worked off the backlog.
    target.witness = target.follower
    flood(target.clients(200), line("status") * 4096, reads=False)


@withstood
def test_it_withstands_long_lines(target: Target) -> None:
    all_at_once(target.clients(500), line("queue_push", payload=[0.5] * 250_000))


@withstood
def test_it_withstands_padded_reads(target: Target) -> None:
    target.leader.call("queue_push", payload=LARGE)
    flood(target.clients(4), b" " * 1_000_000 + line("queue_list"), again=True, reads=False)


@withstood
def test_it_withstands_forwarded(target: Target) -> None:
    ack = line("queue_ack", id="1", token=1, result=[[]] * 40_000, forward=True)
    flood(target.clients(4, target.follower), ack, again=True)


# Beacons.


def event(size: int) -> bytes:
    text = msgspec.json.encode({"id": "1", "type": "t", "host": "h", "data": {"a": [[]] * size}})
    return b"\x81\xfe" + len(text).to_bytes(2) + bytes(4) + text


@withstood
def test_it_withstands_large_events(target: Target) -> None:
    all_at_once(target.beacons(100), event(21_000))


@withstood
def test_it_withstands_small_events(target: Target) -> None:
    flood(target.beacons(1000), event(1300) * 16)


# Strangers, and members that violate the protocol.


@withstood
def test_it_withstands_many_entries(target: Target) -> None:
    body = b"\x05\x98" + b"\x01" * 5 + ENTRIES + b"\x00\x01"
    flood(target.strangers(4), frame(FrameKind.MESSAGE, body))


@withstood
def test_it_withstands_many_digests(target: Target) -> None:
    flood(target.members(4), call(2, b"\x92\x01" + ENTRIES))


@withstood
def test_it_withstands_datagrams(target: Target) -> None:
    sender = target.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    address = parse_address(target.leader.address)
    for size in (0, 32, 64, 65, 60_000) * 50_000:
        sender.sendto(bytes(size), address)


@withstood
def test_it_withstands_pings(target: Target) -> None:
    flood(target.strangers(60), frame(FrameKind.PING, b"") * 20_000, again=True)


@withstood
def test_it_withstands_pre_votes(target: Target) -> None:
    to = target.leader.node_id
    asked = PreVote(sender="s", recipient=to, term=0, round=1, last_log_index=0, last_log_term=0)
    [closed_port] = free_ports(1)
    stranger = target.caller("s", RAFT, f"127.0.0.1:{closed_port}")
    flood([stranger], frame(FrameKind.MESSAGE, MESSAGES.encode(asked)) * 5000, again=True)


def dialled_back(target: Target) -> list[socket.socket]:
    """Return the connections that the leader opens to strangers that have given it an address."""
    lanes = []
    for number in range(16):
        listener = target.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(10)
        target.caller(f"guest-{number}", RAFT, f"127.0.0.1:{listener.getsockname()[1]}")
        for _ in range(2):
            lanes.append(target.stack.enter_context(listener.accept()[0]))
            hello = decode(lanes[-1].recv(4096)[5:])
            assert isinstance(hello, Hello)
            me: Any = {"node_id": hello.expected_id, "instance_id": "", "incarnation": "siege"}
            welcome = Welcome(cluster_id=target.cluster_id, **me)
            lanes[-1].sendall(frame(FrameKind.HANDSHAKE, encode(welcome)))
    return lanes


UNFINISHED = frame(FrameKind.REQUEST, bytes(MAX_FRAME_BYTES - 1))[:-1]


@withstood
def test_it_withstands_pongs(target: Target) -> None:
    flood(dialled_back(target), frame(FrameKind.PONG, b"") * 20_000, again=True)


@withstood
def test_it_withstands_unfinished_frames(target: Target) -> None:
    flood(target.strangers(60), UNFINISHED)


@withstood
def test_it_withstands_unfinished_of_guests(target: Target) -> None:
    lanes = dialled_back(target)
    flood(lanes + [target.caller(f"guest-{n % 16}", CALLS) for n in range(128)], UNFINISHED)


@withstood
def test_it_withstands_unfinished_of_members(target: Target) -> None:
    flood(target.members(MAX_CALL_CONNECTIONS), UNFINISHED)


@withstood
def test_it_withstands_long_requests(target: Target) -> None:
    request = line("queue_push", payload=[[]] * 45_000, priority="x").strip()
    all_at_once(target.members(MAX_CALL_CONNECTIONS), call(ACTION.number, request))


@withstood
def test_it_withstands_long_readiness(target: Target) -> None:
    body = b"\x03" + msgspec.msgpack.encode(["", 1, True, [""] * 8_000_000])
    flood(target.members(1), call(body[0], body[1:]))


@withstood
def test_it_withstands_absurd_questions(target: Target) -> None:
    numbers = (-(2**63), -1, 0, 1, 3, 2**64 - 1)
    bodies = [b"\x01" + msgspec.msgpack.encode([a, b, 1]) for a in numbers for b in numbers]
    bodies += [b"\x03" + msgspec.msgpack.encode(["", each, True, []]) for each in numbers]
    for body in bodies:
        [member] = target.members(1)
        with member:
            member.sendall(call(body[0], body[1:]))
            member.recv(65536)
        target.leader.call("members")
