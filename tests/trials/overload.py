"""Floods a cluster's ports, and judges whether the cluster has withstood that."""

import json
import selectors
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from nefia.base.text import parse_address
from nefia.net.call_wire import ALONE
from nefia.net.channel import FrameKind
from nefia.net.handshake import CALLS, RAFT, Hello, encode
from tests.end_to_end.raw_connections import admin, frame
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import Daemon
from tests.lab.reactors import UPGRADE, running_reactor, with_reactors
from tests.processes import free_ports, memory_kib
from tests.waiting import repeating, until

FLOOD_SECONDS = 3.0
AFTER_SECONDS = 2.0
MAX_GROWTH_MIB = 400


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
        self.witness = self.leader
        """The node that is asked afterwards who leads."""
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
            lane=ALONE if purpose == CALLS else 0,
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

    def members(self, count: int) -> list[socket.socket]:
        return [self.caller(self.follower.node_id, CALLS) for _ in range(count)]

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


@contextmanager
def bystander(cluster: Cluster, leader: Daemon) -> Iterator[None]:
    """Keep requesting a change. Raises AssertionError if a node has exited, or grown too much."""
    before = {daemon: memory_kib(daemon.pid) for daemon in cluster.daemons}
    peaks = dict(before)

    def look() -> None:
        leader.ask("session_touch", id="00000000", timeout=10.0)
        with suppress(OSError, StopIteration):  # A node may have just exited.
            for daemon in cluster.running:
                peaks[daemon] = max(peaks[daemon], memory_kib(daemon.pid))

    with repeating(look, seconds=0.03):
        yield
        time.sleep(AFTER_SECONDS)
    for daemon in cluster.daemons:
        assert daemon.is_running, f"{daemon.node_id} has exited"
        grown_mib = (peaks[daemon] - before[daemon]) / 1024
        assert grown_mib <= MAX_GROWTH_MIB, f"{daemon.node_id} has grown by {grown_mib:.0f} MiB"


def withstood(overload: Callable[[Target], None]) -> Callable[..., None]:
    """Make a test in which three fresh nodes bear this overload, and keep their leader."""

    def test(workdir: Path, timeouts: dict[str, str]) -> None:
        with new_cluster(workdir, raft=timeouts) as cluster:
            with_reactors(cluster, max_connections_per_address=1000)
            for daemon, port in zip(cluster.daemons, free_ports(3), strict=True):
                daemon.configure(http={"listen": f"127.0.0.1:{port}"})
            target = Target(cluster.form(), ExitStack())
            leader = target.leader
            term = leader.status()["term"]

            with bystander(cluster, leader), target.stack:
                overload(target)

            status = target.witness.ask("status", timeout=10.0)
            assert status, f"{target.witness.node_id} is silent"
            assert status["term"] == term, "there was an election"
            assert status["leader_id"] == leader.node_id, "the leader was deposed"
            assert status["is_leader"] == (target.witness is leader), (
                "the leader has lost its lease"
            )

    return test
