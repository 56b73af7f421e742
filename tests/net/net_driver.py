"""Test nodes that consist only of a mesh, and record its events."""

from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Any

import trio
from attrs import evolve

from nefia.base.clock import TrioNodeClock
from nefia.base.streams import Network, TcpNetwork
from nefia.net.call import RAW, Call
from nefia.net.datagrams import DatagramPort
from nefia.net.handshake import ClusterView, Hello, LocalIdentity, Welcome
from nefia.net.interfaces import Level, PeerTarget, SnapshotSink
from nefia.net.mesh import Mesh
from nefia.net.trust import Trust
from nefia.raft.entries import Entry
from nefia.raft.messages import AppendEntries, Message, TimeoutNow
from tests.net.net_memory import MemoryNetwork, NodeNetwork
from tests.processes import free_ports
from tests.waiting import eventually

CLUSTER = "c1"
TIMEOUT_SECONDS = 10.0
"""The transport timeout."""
LANES = 2
"""The lanes to each peer, unless `max_pool` is smaller."""
ECHO = Call(32, RAW, RAW, level=1, changes=True, max_bytes=2_000_000)
POLL = Call(40, RAW, RAW, level=1, waits=True, max_running=100)
LONE = Call(14, RAW, RAW, level=1, alone=True, max_bytes=20_000)
"""`Recorder.perform` answers these three."""


class Recorder:
    """The `MeshEvents` of a test."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.term = 0
        self.heard: list[tuple[str, int]] = []
        self.messages: list[Message] = []
        self.met: list[str] = []
        self.seen: list[Welcome] = []
        self.tried: list[str] = []
        self.broken: list[str] = []
        self.replaced: list[str] = []
        self.lost: list[tuple[str, float]] = []
        self.reports: list[tuple[str, dict[str, object]]] = []
        self.strangers: list[tuple[str, str]] = []
        self.neighbours: dict[str, str] = {}
        self.requests: list[tuple[str, bytes]] = []
        self.adopted: list[str] = []
        self.failed_connects = 0
        self.locked_out_by: list[tuple[int, int]] = []
        self.before_receive: Callable[[Sequence[Message]], Awaitable[None]] | None = None
        self.answering: Callable[[str, bytes], Awaitable[bytes]] | None = None
        self.refuse_adoption: Exception | None = None
        self.accept: Callable[[str, bytes], Awaitable[SnapshotSink]] | None = None

    async def receive(self, messages: Sequence[Message]) -> None:
        assert messages
        if self.before_receive is not None:
            await self.before_receive(messages)
        self.messages += messages

    async def adopt(self, cluster_id: str, lineage: str) -> None:
        await trio.lowlevel.checkpoint()
        if self.refuse_adoption is not None:
            raise self.refuse_adoption
        assert not self.messages, "adoption comes before the first message"
        self.adopted.append(cluster_id)
        self.node.me = evolve(self.node.me, cluster_id=cluster_id)

    async def accept_snapshot(self, peer: str, offer: bytes) -> SnapshotSink:
        assert self.accept is not None
        return await self.accept(peer, offer)

    async def perform(self, peer: str, request: bytes) -> bytes:
        self.requests.append((peer, request))
        if self.answering is not None:
            return await self.answering(peer, request)
        return b"answer to " + request

    def view(self) -> ClusterView:
        return ClusterView(
            state="Leader", term=7, leader_id=self.node.name, leader_addr="here:1", members=()
        )

    def on_other_cluster(self, peer: str, address: str) -> None:
        self.neighbours[peer] = address

    def on_member_heard(self, peer: str, term: int) -> None:
        self.heard.append((peer, term))

    def on_stranger(self, peer: str, address: str) -> None:
        self.strangers.append((peer, address))

    def on_peer_refreshed(self, welcome: Welcome, round_trip_seconds: float) -> None:
        self.seen.append(welcome)

    def on_peer_connected(self, peer: str, welcome: Welcome, round_trip_seconds: float) -> None:
        assert welcome.node_id == peer
        self.met.append(peer)

    def on_connect_failed(self) -> None:
        self.failed_connects += 1

    def on_note(self, peer: str, note: bytes) -> None:
        pass

    def on_first_attempt(self, peer: str) -> None:
        self.tried.append(peer)

    def on_lane_down(self, peer: str) -> None:
        self.broken.append(peer)

    def on_lane_replaced(self, peer: str) -> None:
        self.replaced.append(peer)

    def on_peer_lost(self, peer: str) -> None:
        self.lost.append((peer, trio.current_time()))

    def on_key_revoked(self, index: int, term: int) -> None:
        self.locked_out_by.append((index, term))

    def report(self, level: Level, event: str, **details: object) -> None:
        self.reports.append((event, details))

    def reported(self, event: str) -> list[dict[str, object]]:
        return [details for name, details in self.reports if name == event]


class Node:
    """A mesh at `<name>:9700`, or at `address`. A new `Node` is a new start of its process."""

    starts = 0

    def __init__(
        self,
        name: str,
        network: Network,
        *,
        cluster: str = CLUSTER,
        instance: str = "",
        address: str = "",
        max_pool: int = 3,
    ) -> None:
        Node.starts += 1
        self.name = name
        self.address = address or f"{name}:9700"
        self.me = LocalIdentity(name, instance or f"data-of-{name}", cluster, f"run{Node.starts}")
        self.network = network
        self.trust = Trust()
        self.events = Recorder(self)
        self.mesh = Mesh(
            clock=TrioNodeClock(),
            network=network,
            local=lambda: self.me,
            events=self.events,
            max_pool=max_pool,
            transport_timeout_seconds=TIMEOUT_SECONDS,
            random=Random(1),
            trust=lambda: self.trust,
        )
        self.scope = trio.CancelScope()
        for call in (ECHO, POLL, LONE):
            self.mesh.calls.serve(call, self.events.perform)

    async def ask(
        self, peer: str, request: bytes, seconds: float = 5.0, call: Call = ECHO
    ) -> bytes:
        return await self.mesh.calls.ask(peer, call, request, seconds)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with self.scope:
            listeners, take = await self.network.listen(self.address), self.mesh.receive_datagram
            async with trio.open_nursery() as nursery:
                if isinstance(self.network, NodeNetwork):
                    nursery.start_soon(self.network.hub.receive_datagrams, self.address, take)
                else:
                    nursery.start_soon(DatagramPort(TrioNodeClock(), take).listen, self.address)
                await self.mesh.run(listeners, task_status=task_status)

    @property
    def lanes_up(self) -> int:
        """The number of outgoing lanes that are up."""
        return sum(status.lanes_up for status in self.mesh.status().values())

    def knows(self, *others: Node, instances: bool = True) -> Node:
        self.mesh.set_peers(
            {n.name: PeerTarget(n.address, n.me.instance_id if instances else "") for n in others}
        )
        return self

    def hello(self, purpose: str, **fields: object) -> Hello:
        me = self.me
        usual: dict[str, object] = {
            "purpose": purpose,
            "node_id": me.node_id,
            "instance_id": me.instance_id,
            "cluster_id": me.cluster_id,
            "incarnation": me.incarnation,
        }
        return Hello(**(usual | fields))  # type: ignore[arg-type]


async def connect(nursery: trio.Nursery, *nodes: Node) -> None:
    """Run the nodes as peers of each other, and wait until every lane is up."""
    for node in nodes:
        node.knows(*nodes)
        await nursery.start(node.run)
    await eventually(lambda: all(n.lanes_up == LANES * (len(nodes) - 1) for n in nodes))


class Meshes:
    """Nodes on one in-memory network."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.net = MemoryNetwork()
        self.nursery = nursery

    def node(self, name: str, **fields: Any) -> Node:
        return Node(name, self.net.of(name), **fields)

    def nodes(self, *names: str) -> list[Node]:
        return [self.node(name) for name in names]

    async def start(self, *nodes: Node) -> None:
        for node in nodes:
            await self.nursery.start(node.run)

    async def connected(self, *names: str) -> list[Node]:
        nodes = self.nodes(*names)
        await connect(self.nursery, *nodes)
        return nodes

    def kill(self, node: Node) -> None:
        self.net.kill(node.name)
        node.scope.cancel()


def small(sender: str, recipient: str, term: int = 1) -> TimeoutNow:
    return TimeoutNow(sender=sender, recipient=recipient, term=term)


def large(sender: str, recipient: str, term: int = 1, size_bytes: int = 1_000_000) -> AppendEntries:
    return AppendEntries(
        sender=sender,
        recipient=recipient,
        term=term,
        prev_log_index=0,
        prev_log_term=0,
        entries=(Entry(1, 1, bytes(size_bytes)),),
        commit_index=0,
        round=0,
    )


NET = TcpNetwork(10.0)


def tcp_node(name: str) -> Node:
    return Node(name, NET, address=f"127.0.0.1:{free_ports(1)[0]}")
