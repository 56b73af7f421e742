"""Floods real daemons with the default timeouts from clients, beacons, strangers and members.

    python -m tests.trials.overload [ATTACK ...]

Each attack gets three fresh nodes and lasts some seconds. Its line shows the longest wait of a
bystander for a change, and the memory of the node that grew most: before, at its peak and after. It
fails if a node has exited, stays silent or has grown too much, or if the leader was deposed. Its
lease is half a second, so the machine must be otherwise idle.
"""

from __future__ import annotations

import json
import selectors
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import msgspec

from nefia.admin.client import AdminClient
from nefia.base.errors import NefiaError
from nefia.base.text import parse_address
from nefia.net.channel import MAX_FRAME_BYTES, FrameKind
from nefia.net.handshake import ASK, RAFT, WAIT, Hello, Welcome, decode, encode
from nefia.raft.messages import PreVote
from nefia.state.codec import MESSAGES
from tests.end_to_end.raw_connections import ENTRIES, admin, frame
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import Daemon
from tests.processes import free_ports, memory_kib
from tests.trials.reactor_load import UPGRADE, running_reactor, with_reactors
from tests.waiting import until

FLOOD_SECONDS = 3.0
AFTER_SECONDS = 2.0
MAX_GROWTH_MIB = 400
LARGE = "x" * 250_000
LABELS = {str(number): "x" * 1000 for number in range(64)}


def line(action: str, **params: Any) -> bytes:
    return json.dumps({"action": action} | params, separators=(",", ":")).encode() + b"\n"


def flood(
    connections: Sequence[socket.socket], data: bytes, *, again: bool = False, reads: bool = True
) -> None:
    """Send `data` on each connection for `FLOOD_SECONDS`, once or, with `again`, repeatedly."""
    rests = {each: memoryview(data) for each in connections}
    end = time.monotonic() + FLOOD_SECONDS
    with selectors.DefaultSelector() as ready:
        for each in connections:
            each.setblocking(False)
            ready.register(each, selectors.EVENT_WRITE | reads * selectors.EVENT_READ, each)
        while time.monotonic() < end:
            for key, events in ready.select(0.1):
                each = key.data
                try:
                    if events & selectors.EVENT_READ and not (reads and each.recv(1 << 20)):
                        raise ConnectionResetError
                    if events & selectors.EVENT_WRITE:
                        rest = rests[each][each.send(rests[each]) :]
                        rests[each] = rest or memoryview(data)
                        if not (rest or again):
                            ready.modify(each, selectors.EVENT_READ, each)
                except OSError:
                    ready.unregister(each)


def all_at_once(connections: Sequence[socket.socket], data: bytes) -> None:
    """Send all but the last byte, and then the last byte on all connections together."""
    flood(connections, data[:-1])
    flood(connections, data[-1:])


class Target:
    """A cluster, and ways to connect to its ports. All connections close with `stack`."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self.stack = stack
        self.leader = cluster.wait_leader()
        self.follower = next(each for each in cluster.daemons if each is not self.leader)
        self.cluster_id = self.leader.status()["cluster_id"]

    def clients(self, count: int, of: Daemon | None = None) -> list[socket.socket]:
        def connect() -> socket.socket:
            time.sleep(0.001)  # The listen backlog is short.
            return self.stack.enter_context(admin(of or self.leader))

        return [connect() for _ in range(count)]

    def dial(self, address: str) -> socket.socket:
        return self.stack.enter_context(socket.create_connection(parse_address(address), 10))

    def caller(self, name: str, purpose: str, address: str = "") -> socket.socket:
        """Return a connection to the leader's Raft port, after the handshake."""
        hello = Hello(
            purpose=purpose,
            node_id=name,
            instance_id="",
            cluster_id=self.cluster_id,
            incarnation="siege",
            address=address,
        )
        connection = self.dial(self.leader.address)
        connection.sendall(frame(FrameKind.HANDSHAKE, encode(hello)))
        connection.recv(65536)
        return connection

    def strangers(self, count: int) -> list[socket.socket]:
        return [self.caller(f"stranger-{number}", RAFT) for number in range(count)]

    def members(self, count: int, purpose: str = WAIT) -> list[socket.socket]:
        return [self.caller(self.follower.node_id, purpose) for _ in range(count)]

    def beacons(self, count: int) -> list[socket.socket]:
        address = until(lambda: running_reactor(self.leader), "it runs")["detail"]["listen"]
        beacons = []
        for _ in range(count):
            beacons.append(self.dial(address))
            beacons[-1].sendall(UPGRADE)
            beacons[-1].recv(4096)
        return beacons

    def browsers(self, count: int) -> list[socket.socket]:
        address = json.loads(self.leader.config.read_text())["http"]["listen"]
        return [self.dial(address) for _ in range(count)]

    def fill(self, thousands: int, task: Callable[[int], dict[str, Any]] = lambda _: {}) -> None:
        for first in range(0, 1000 * thousands, 1000):
            tasks = [{"payload": 1} | task(first + number) for number in range(1000)]
            self.leader.call("queue_push", tasks=tasks)


ATTACKS: dict[str, Callable[[Target], None]] = {}


def attack(perform: Callable[[Target], None]) -> None:
    ATTACKS[perform.__name__] = perform


# Clients.


@attack
def request_ids(target: Target) -> None:
    session = target.leader.call("session_open", host="h")["session"]["id"]
    with AdminClient(target.leader.socket) as client, suppress(NefiaError):
        for number in range(2000):
            client.call("session_update", id=session, labels=LABELS, request_id=str(number))


@attack
def waiting_claims(target: Target) -> None:
    for number, client in enumerate(target.clients(32)):
        queues = [f"{number}-{n}" for n in range(128)]
        client.sendall(
            b"".join(line("queue_claim", worker="w", queue=q, wait="1m") for q in queues)
        )
    time.sleep(FLOOD_SECONDS)


@attack
def slow_watcher(target: Target) -> None:
    [watcher] = target.clients(1)
    watcher.sendall(line("watch"))
    session = target.leader.call("session_open", host="h", labels=LABELS)["session"]["id"]
    flood(target.clients(1), line("session_touch", id=session) * 4096)
    flood([watcher], b"")


@attack
def many_watchers(target: Target) -> None:
    for watcher in target.clients(64):
        watcher.sendall(line("watch"))
    flood(target.clients(1), line("queue_push", tasks=[{"payload": 1}] * 1000) * 100)


@attack
def many_queues(target: Target) -> None:
    target.fill(8, lambda number: {"queue": f"q{number}"})
    flood(target.clients(4), line("queue_stats") * 100, again=True)
    flood(target.browsers(60), b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n" * 100)


@attack
def many_priorities(target: Target) -> None:
    target.fill(100, lambda number: {"priority": number})
    flood(target.clients(1), line("queue_list", limit=1) * 100, again=True)


@attack
def large_pushes(target: Target) -> None:
    flood(target.clients(8), line("queue_push", tasks=[{"payload": 1}] * 1000) * 25)


@attack
def large_claims(target: Target) -> None:
    target.fill(100)
    flood(target.clients(1), line("queue_claim", worker="w", limit=1000) * 1000)


@attack
def releases(target: Target) -> None:
    target.fill(100)
    for number in range(400):
        target.leader.call("queue_claim", worker="w", limit=250, request_id=str(number))
    flood(target.clients(1), b"".join(line("queue_release", claim=str(n)) for n in range(400)))


@attack
def removals(target: Target) -> None:
    target.fill(100)
    for thousand, client in enumerate(target.clients(100)):
        client.sendall(
            line("queue_remove", ids=[str(1000 * thousand + n + 1) for n in range(1000)])
        )
    time.sleep(FLOOD_SECONDS)


@attack
def large_removals(target: Target) -> None:
    for _ in range(1000):
        target.leader.call("queue_push", payload=LARGE)
    target.leader.ask("queue_remove", ids=[str(number + 1) for number in range(1000)])


@attack
def due_together(target: Target) -> None:
    due = time.monotonic() + 6
    target.fill(150, lambda _: {"delay": f"{max(due - time.monotonic(), 0):.3f}s"})
    time.sleep(max(due - time.monotonic() - 1, 0))
    flood(target.clients(1), line("queue_cancel", id="999999") * 1000, again=True)


@attack
def one_key(target: Target) -> None:
    target.leader.call("queue_push", payload=LARGE, key="k")
    tasks = [{"payload": 1, "key": "k"}] * 1000
    flood(target.clients(1), line("queue_push", tasks=tasks) * 4)
    flood(target.clients(1), line("queue_push", tasks=tasks, request_id="r"))
    target.leader.status()


@attack
def large_answers(target: Target) -> None:
    task = target.leader.call("queue_push", payload=LARGE)["task"]["id"]
    cancels = [line("queue_cancel", id=task, request_id=str(number)) for number in range(4000)]
    flood(target.clients(4), b"".join(cancels))


@attack
def unknown_actions(target: Target) -> None:
    flood(target.clients(4), line("queue_session_service") * 2000, again=True)


@attack
def empty_lines(target: Target) -> None:
    flood(target.clients(200), b"\n" * 4000)


@attack
def many_requests(target: Target) -> None:
    flood(target.clients(200), line("status") * 4096, reads=False)


@attack
def long_lines(target: Target) -> None:
    all_at_once(target.clients(500), line("queue_push", payload=[0.5] * 250_000))


@attack
def padded_reads(target: Target) -> None:
    target.leader.call("queue_push", payload=LARGE)
    flood(target.clients(4), b" " * 1_000_000 + line("queue_list"), again=True, reads=False)


@attack
def forwarded(target: Target) -> None:
    ack = line("queue_ack", id="1", token=1, result=[[]] * 40_000, forward=True)
    flood(target.clients(4, target.follower), ack, again=True)


# Beacons.


def event(size: int) -> bytes:
    text = msgspec.json.encode({"id": "1", "type": "t", "host": "h", "data": {"a": [[]] * size}})
    return b"\x81\xfe" + len(text).to_bytes(2) + bytes(4) + text


@attack
def large_events(target: Target) -> None:
    all_at_once(target.beacons(100), event(21_000))


@attack
def small_events(target: Target) -> None:
    flood(target.beacons(1000), event(1300) * 16)


# Strangers, and members that violate the protocol.


@attack
def many_entries(target: Target) -> None:
    body = b"\x05\x98" + b"\x01" * 5 + ENTRIES + b"\x00\x01"
    flood(target.strangers(4), frame(FrameKind.MESSAGE, body))


@attack
def many_digests(target: Target) -> None:
    flood(target.members(4, ASK), frame(FrameKind.REQUEST, b"\x02\x92\x01" + ENTRIES))


@attack
def datagrams(target: Target) -> None:
    sender = target.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    address = parse_address(target.leader.address)
    for size in (0, 32, 64, 65, 60_000) * 50_000:
        sender.sendto(bytes(size), address)


@attack
def pings(target: Target) -> None:
    flood(target.strangers(60), frame(FrameKind.PING, b"") * 20_000, again=True)


@attack
def pre_votes(target: Target) -> None:
    to = target.leader.node_id
    asked = PreVote(sender="s", recipient=to, term=0, round=1, last_log_index=0, last_log_term=0)
    stranger = target.caller("s", RAFT, "127.0.0.1:1")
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


@attack
def pongs(target: Target) -> None:
    flood(dialled_back(target), frame(FrameKind.PONG, b"") * 20_000, again=True)


@attack
def unfinished_frames(target: Target) -> None:
    flood(target.strangers(60), UNFINISHED)


@attack
def unfinished_of_guests(target: Target) -> None:
    lanes = dialled_back(target)
    flood(lanes + [target.caller(f"guest-{n % 16}", WAIT) for n in range(128)], UNFINISHED)


@attack
def unfinished_of_members(target: Target) -> None:
    flood(target.members(128), UNFINISHED)


@attack
def long_requests(target: Target) -> None:
    request = line("queue_push", payload=[[]] * 45_000, priority="x").strip()
    all_at_once(target.members(100), frame(FrameKind.REQUEST, request))


@attack
def long_readiness(target: Target) -> None:
    body = b"\x03" + msgspec.msgpack.encode(["", 1, True, [""] * 8_000_000])
    flood(target.members(1, ASK), frame(FrameKind.REQUEST, body))


@attack
def absurd_questions(target: Target) -> None:
    numbers = (-(2**63), -1, 0, 1, 3, 2**64 - 1)
    bodies = [b"\x01" + msgspec.msgpack.encode([a, b, 1]) for a in numbers for b in numbers]
    bodies += [b"\x03" + msgspec.msgpack.encode(["", each, True, []]) for each in numbers]
    for body in bodies:
        [member] = target.members(1, ASK)
        member.sendall(frame(FrameKind.REQUEST, body))
        member.recv(65536)
        target.leader.call("members")


# Measurement.


class Bystander(threading.Thread):
    """Keeps requesting a change, and samples the memory of all nodes."""

    def __init__(self, cluster: Cluster, leader: Daemon) -> None:
        super().__init__()
        self.over = threading.Event()
        self.longest_seconds = 0.0
        self._cluster, self._leader = cluster, leader
        self.before = self.memory_mib()
        self.peak = dict(self.before)

    def memory_mib(self) -> dict[str, int]:
        with suppress(OSError, StopIteration):  # A node may have just exited.
            return {each.node_id: memory_kib(each.pid) // 1024 for each in self._cluster.running}
        return {}

    def run(self) -> None:
        while not self.over.wait(0.03):
            began = time.monotonic()
            self._leader.ask("session_touch", id="00000000", timeout=10.0)
            self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)
            self.peak |= {name: max(self.peak[name], n) for name, n in self.memory_mib().items()}


def withstands(name: str, cluster: Cluster) -> bool:
    leader = cluster.wait_leader()
    term, faults = leader.status()["term"], []
    bystander = Bystander(cluster, leader)
    bystander.start()
    try:
        with ExitStack() as stack:
            ATTACKS[name](Target(cluster, stack))
    except (NefiaError, OSError) as error:
        faults.append(f"cut short ({error})")
    finally:
        time.sleep(AFTER_SECONDS)
        bystander.over.set()
        bystander.join()
    before, peak, after = bystander.before, bystander.peak, bystander.memory_mib()
    grown = max(peak, key=lambda node: peak[node] - before[node])
    # After a flood of `status`, the leader would answer only when it has worked off the backlog.
    follower = next(each for each in cluster.daemons if each is not leader)
    asked = follower if name == "many_requests" else leader
    status = asked.ask("status", timeout=10.0)
    unchanged = {"leader_id": leader.node_id, "term": term, "is_leader": asked is leader}
    ended = set(cluster.daemons) - set(cluster.running)
    faults += [f"{each.node_id} ENDED\n{each.log_text[-1500:]}" for each in ended]
    if status is None:
        faults.append(f"{asked.node_id} SILENT")
    elif any(status[field] != value for field, value in unchanged.items()):
        faults.append(f"DEPOSED\n{leader.log_text[-1500:]}")
    if peak[grown] - before[grown] > MAX_GROWTH_MIB:
        faults.append("MEMORY")
    memory = f"{before[grown]} > {peak[grown]} > {after.get(grown)} MiB"
    print(f"{name:22} {bystander.longest_seconds:5.2f} s  {memory:22}", *faults, flush=True)
    return not faults


def run_attack(name: str) -> bool:
    with (
        tempfile.TemporaryDirectory(prefix="nefia-") as workdir,
        new_cluster(Path(workdir)) as cluster,
    ):
        with_reactors(cluster, max_connections_per_address=1000)
        for daemon, port in zip(cluster.daemons, free_ports(3), strict=True):
            http = {"http": {"listen": f"127.0.0.1:{port}"}}
            daemon.config.write_text(json.dumps(json.loads(daemon.config.read_text()) | http))
        return withstands(name, cluster.form())


if __name__ == "__main__":
    failed = [name for name in sys.argv[1:] or ATTACKS if not run_attack(name)]
    if failed:
        sys.exit(f"not withstood: {', '.join(failed)}")
