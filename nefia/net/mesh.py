"""The mesh: all of this node's connections to other nodes.

mesh = Mesh(clock=..., network=..., local=..., events=..., max_pool=3, ...)
nursery.start_soon(mesh.run, await network.listen(bind_addr))
mesh.set_peers({"node-2": PeerTarget("10.99.0.2:9700")})
mesh.send(message)
"""

import math
from collections.abc import Callable, Mapping, Sequence
from random import Random

import trio
from attrs import evolve
from trio.abc import Listener, Stream

from nefia.api.remarks.net import ClonedNode
from nefia.base.clock import NodeClock
from nefia.base.errors import PeerUnreachable
from nefia.base.streams import Network, PeerCertificate, certificate_of
from nefia.net import dialer
from nefia.net.acceptor import Acceptor, BadFrameCounter
from nefia.net.callee import Callee
from nefia.net.calls import Calls
from nefia.net.channel import FrameKind
from nefia.net.handshake import LocalIdentity, Welcome
from nefia.net.interfaces import MeshContext, MeshEvents, PeerTarget
from nefia.net.lane import Lane
from nefia.net.link import Link, PeerStatus
from nefia.net.transfer import Read, send_snapshot
from nefia.net.trust import Trust
from nefia.raft.messages import Message

GOODBYE_SECONDS = 0.5


class Mesh:
    """Start `run` in a nursery. Any task of the same event loop may call the other methods."""

    def __init__(
        self,
        *,
        clock: NodeClock,
        network: Network,
        local: Callable[[], LocalIdentity],
        events: MeshEvents,
        max_pool: int,
        transport_timeout_seconds: float,
        random: Random,
        trust: Callable[[], Trust] = Trust,
    ) -> None:
        self._context = MeshContext(
            clock=clock,
            network=network,
            local=local,
            trust=trust,
            events=events,
            random=random,
            lane_count=min(max_pool, len(Lane)),
            transport_timeout_seconds=transport_timeout_seconds,
            keeps_calls_open=max_pool > len(Lane),
        )
        self.public_addresses = self._context.public_addresses
        self._links: dict[str, Link] = {}
        self._callee = Callee(self._context, self._links)
        self.calls = Calls(self._context, self._links, self._callee)
        self._acceptor = Acceptor(self._context, self._links, self._callee)
        self._nursery: trio.Nursery | None = None

    async def run(
        self,
        listeners: Sequence[Listener[Stream]],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run until cancelled, then close the listeners. No fault of a peer ends it."""
        async with trio.open_nursery() as nursery:
            self._nursery = self._callee.nursery = nursery
            for link in self._links.values():
                nursery.start_soon(link.run)
            task_status.started()
            try:
                await self._acceptor.run(listeners)
            finally:
                self._nursery = None

    def set_peers(self, targets: Mapping[str, PeerTarget]) -> None:
        """Replace the set of peers, and close the lanes to those that are gone or have moved.

        This node itself is ignored if `targets` includes it.
        """
        me = self._context.local().node_id
        for peer in [*self._links]:
            link = self._links[peer]
            target = targets.get(peer)
            if target is None or target.address not in (link.target.address, link.reached_at):
                self._links.pop(peer).scope.cancel()
        for peer, target in targets.items():
            if peer in self._links:
                self._links[peer].retarget(target)
            elif peer != me:
                self._start(Link(self._context, peer, target, self._acceptor.disconnect))

    def _start(self, link: Link) -> None:
        self._links[link.peer] = link
        for inbound in self._acceptor.lanes_of(link.peer):
            link.opened(inbound, inbound.hello.incarnation)
            link.announced = inbound.hello.address
        if self._nursery is not None:
            self._nursery.start_soon(link.run)

    def send(self, message: Message) -> bool:
        """Queue `message` without waiting. Return False if it is dropped at once.

        Raft tolerates the loss. This is the hot path: one encoding and one append.
        """
        link = self._links.get(message.recipient)
        return link is not None and link.send(message)

    async def receive_datagram(self, data: bytes) -> bool:
        """Process a datagram from any sender. Return False unless a member has signed it."""
        return await self._acceptor.receive_datagram(data)

    def ping(self) -> None:
        """Make every peer hear this node now. A lane that its peer has closed is then redialled."""
        for link in self._links.values():
            for channel in link.channels:
                channel.post(FrameKind.PING)

    def send_note(self, peer: str, note: bytes) -> None:
        """Send a few bytes on a lane and by datagram. Unlike a call, that never needs a dial."""
        link = self._links[peer]
        if link.channels:
            link.channels[0].post(FrameKind.NOTE, note)
        link.bypass.send(FrameKind.NOTE, note)

    def has_met(self, peer: str) -> bool:
        """Return whether a lane to `peer` has ever been up, which `send_note` needs."""
        return peer in self._links and self._links[peer].welcome is not None

    def poll(self) -> dict[str, float]:
        """Ping each peer, and return when it last answered, on a lane or by datagram."""
        for link in self._links.values():
            link.ping()
        return {peer: max(it.heard_at, it.bypass.answered_at) for peer, it in self._links.items()}

    def heard_at(self, peer: str) -> float:
        """Return when `peer` last answered on a lane that is still up, or -infinity."""
        return self._links[peer].heard_at if peer in self._links else -math.inf

    def queue_seconds(self) -> dict[str, float]:
        """Return the longest that packets to and from each peer have lately waited in queues."""
        return {peer: link.queue.seconds for peer, link in self._links.items()}

    @property
    def datagram_answered_at(self) -> float:
        """When any peer last answered by datagram, or -infinity."""
        return max((link.bypass.answered_at for link in self._links.values()), default=-math.inf)

    async def send_snapshot(self, peer: str, offer: bytes, total_bytes: int, read: Read) -> None:
        """Send a snapshot to `peer`. Raises like `transfer.send_snapshot`."""
        link = self._links.get(peer)
        if link is None:
            raise PeerUnreachable(f"no address of {peer} is known")
        target = evolve(link.target, address=link.reached_at)
        await send_snapshot(self._context, peer, target, offer, total_bytes, read)

    async def probe(self, address: str, expected_id: str | None, timeout_seconds: float) -> Welcome:
        """Return the welcome of the node at `address`, including its view of the cluster.

        Raises PeerUnreachable, OtherNode (also for a wiped node), OtherCluster and NewerFormat.
        """
        welcome = await dialer.probe(self._context, address, expected_id or "", timeout_seconds)
        return self._probed(welcome)

    async def look(self, address: str, expected_id: str, timeout_seconds: float) -> Welcome:
        """Like `probe`, but the node answers whatever its cluster and data directory."""
        return self._probed(await dialer.look(self._context, address, expected_id, timeout_seconds))

    def _probed(self, welcome: Welcome) -> Welcome:
        link = self._links.get(welcome.node_id)
        return link.probed(welcome) if link else welcome

    async def renew(self) -> None:
        """Reconnect all lanes, peer by peer, so that they use the current certificates.

        Lanes to a peer that would now refuse this node stay open, and a warning is logged.
        """
        for link in [*self._links.values()]:
            if link.channels:
                await link.renew()

    def apply_trust(self) -> None:
        """Close the connections of nodes that the configuration no longer trusts."""
        trust = self._context.trust()
        self._acceptor.disconnect_untrusted(trust)
        for link in self._links.values():
            link.disconnect_untrusted(trust)

    async def goodbye(self) -> None:
        """Tell all peers that this process is exiting on purpose, and stop making connections.

        Returns when the goodbyes are written, or after `GOODBYE_SECONDS`. Cancel `run` next.
        """
        self._acceptor.leaving = True
        for link in self._links.values():
            link.leaving = True
        channels = [*self._acceptor.channels]
        for link in self._links.values():
            channels += link.channels
        clock = self._context.clock
        with clock.deadline_scope(clock.now() + GOODBYE_SECONDS):
            for channel in channels:
                channel.post(FrameKind.GOODBYE)
            for channel in channels:
                await channel.flush()

    def met(self, peer: str) -> Welcome | None:
        """Return the latest welcome of `peer`, or None if no lane is up or it is exiting."""
        link = self._links.get(peer)
        return link.welcome if link and link.channels and not link.liveness.said_goodbye else None

    def shown_by(self, peer: str) -> PeerCertificate | None:
        """Return the certificate that `peer` has presented, or this node's own for its own id.

        Returns None without TLS, or if no lane is up.
        """
        if peer == self._context.local().node_id:
            return certificate_of(self._context.network)
        link = self._links.get(peer)
        return link.channels[0].certificate if link and link.channels else None

    async def new_address(self, peer: str) -> str:
        """Return the address to which `peer` has moved, or "" (`Link.new_address`)."""
        link = self._links.get(peer)
        return await link.new_address() if link else ""

    def clone_warnings(self) -> list[ClonedNode]:
        """Return a warning for each machine that has recently dialled with a member's identity."""
        return [each for link in self._links.values() for each in link.clones.warnings()]

    @property
    def garbage(self) -> BadFrameCounter:
        return self._acceptor.garbage

    def status(self) -> dict[str, PeerStatus]:
        return {
            peer: link.status([each.channel for each in self._acceptor.lanes_of(peer)])
            for peer, link in sorted(self._links.items())
        }
