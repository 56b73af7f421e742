"""An in-memory network. Addresses are "<node>:<port>", and the test controls every fault."""

from __future__ import annotations

import errno
import math
from collections import deque
from collections.abc import Sequence
from random import Random

import trio
from attrs import define, field
from trio.abc import Listener, Stream

PIPE_BYTES = 64 * 1024
"""The bytes that one direction buffers before the writer blocks, as with a socket."""
MIN_DIAL_SECONDS = 0.0005
MAX_ACCEPTING = 1000


@define(eq=False)
class _Pipe:
    """One direction of a connection.

    `arriving` holds (arrival time, size) for the bytes in `data` that are still in flight, oldest
    first.
    """

    hub: MemoryNetwork
    source: str
    target: str
    data: bytearray = field(factory=bytearray)
    arriving: deque[tuple[float, int]] = field(factory=deque)
    arrived_bytes: int = 0
    ended: bool = False
    broken: bool = False
    changed: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot)

    @property
    def stalled(self) -> bool:
        return (self.source, self.target) in self.hub.silent

    @property
    def next_arrival(self) -> float:
        """When the oldest bytes in flight arrive. Like TCP, nothing overtakes a lost write."""
        when, size_bytes = self.arriving[0]
        return when if self.hub.carries(self.source, self.target, size_bytes) else math.inf

    def wake(self) -> None:
        self.changed.unpark_all()

    def put(self, data: bytes) -> None:
        when = trio.current_time() + self.hub.latency()
        if self.arriving:
            when = max(when, self.arriving[-1][0])
        self.data += data
        self.arriving.append((when, len(data)))
        self.wake()

    def take(self, max_bytes: int | None) -> bytes:
        """Remove and return the bytes that have arrived by now."""
        while self.arriving and self.next_arrival <= trio.current_time():
            self.arrived_bytes += self.arriving.popleft()[1]
        taken = bytes(self.data[: min(self.arrived_bytes, max_bytes or self.arrived_bytes)])
        del self.data[: len(taken)]
        self.arrived_bytes -= len(taken)
        if taken:
            self.wake()
        return taken


@define(eq=False)
class MemoryStream(Stream):
    """A partitioned node learns nothing, neither data nor that the other side has ended."""

    outgoing: _Pipe
    incoming: _Pipe
    closed: bool = False

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint()
        rest = bytes(data)
        pipe = self.outgoing
        while rest:
            if self.closed:
                raise trio.ClosedResourceError("closed")
            if (pipe.broken or self.incoming.broken) and not self.incoming.stalled:
                raise trio.BrokenResourceError("reset")
            room = PIPE_BYTES - len(pipe.data)
            if room > 0:
                pipe.put(rest[:room])
                rest = rest[room:]
            else:
                await pipe.changed.park()

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint()
        pipe = self.incoming
        while True:
            if self.closed:
                raise trio.ClosedResourceError("closed")
            due = math.inf
            if not pipe.stalled:
                if taken := pipe.take(max_bytes):
                    return taken
                if pipe.broken:
                    raise trio.BrokenResourceError("reset")
                if pipe.arriving:
                    due = pipe.next_arrival
                elif pipe.ended:
                    return b""
            with trio.move_on_at(due):
                await pipe.changed.park()

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        self.closed = True
        self.outgoing.ended = True
        self.incoming.broken = True
        for pipe in (self.outgoing, self.incoming):
            pipe.wake()

    def reset(self) -> None:
        for pipe in (self.outgoing, self.incoming):
            pipe.broken = True
            pipe.wake()


@define(eq=False)
class MemoryListener(Listener[Stream]):
    hub: MemoryNetwork
    address: str
    send: trio.MemorySendChannel[MemoryStream]
    receive: trio.MemoryReceiveChannel[MemoryStream]

    async def accept(self) -> Stream:
        try:
            return await self.receive.receive()
        except trio.ClosedResourceError:
            # The process was killed, so it gets no error and does nothing more.
            await trio.sleep_forever()
            raise AssertionError from None

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        self.receive.close()
        if self.hub.listeners.get(self.address) is self:
            del self.hub.listeners[self.address]


class MemoryNetwork:
    """`delay_seconds` is the minimum latency, and `jitter_seconds` the most that is added to it.

    `silent` holds the partitioned (from, to) pairs, between which data waits. `dials` lists the
    connection attempts as (from, address).
    """

    def __init__(
        self, random: Random | None = None, delay_seconds: float = 0.0, jitter_seconds: float = 0.0
    ) -> None:
        self.random = random or Random(1)
        self.delay_seconds = delay_seconds
        self.jitter_seconds = jitter_seconds
        self.listeners: dict[str, MemoryListener] = {}
        self.silent: set[tuple[str, str]] = set()
        self.mtus: dict[tuple[str, str], float] = {}
        """The largest write that passes, by (from, to). `heal` leaves them; see `set_mtu`."""
        self.handshake_bytes = 0
        """A new connection needs a write of this size to pass each way, as with TLS."""
        self.streams: list[tuple[str, str, MemoryStream, MemoryStream]] = []
        self.dials: list[tuple[str, str]] = []
        self._moved = trio.lowlevel.ParkingLot()

    def of(self, node: str) -> NodeNetwork:
        return NodeNetwork(self, node)

    def latency(self) -> float:
        return self.delay_seconds + self.jitter_seconds * self.random.random() ** 2

    def cut(self, one: str, other: str, both: bool = True) -> None:
        """Partition two nodes silently."""
        self.silent |= {(one, other), (other, one)} if both else {(one, other)}

    def set_mtu(self, one: str, other: str, size_bytes: float, both: bool = True) -> None:
        """Silently lose larger writes, as an MTU black hole does. Infinity ends that."""
        self.mtus[one, other] = size_bytes
        if both:
            self.mtus[other, one] = size_bytes
        self._wake_all()

    def carries(self, source: str, target: str, size_bytes: int) -> bool:
        return size_bytes <= self.mtus.get((source, target), math.inf)

    def heal(self) -> None:
        self.silent.clear()
        self._wake_all()

    def _wake_all(self) -> None:
        self.streams = [s for s in self.streams if not (s[2].closed and s[3].closed)]
        for _, _, near, far in self.streams:
            for stream in (near, far):
                stream.incoming.wake()
        self._moved.unpark_all()

    def between(self, one: str, other: str) -> list[MemoryStream]:
        """Return the client ends of the open connections from `one` to `other`."""
        return [
            near
            for source, target, near, far in self.streams
            if (source, target) == (one, other) and not near.closed and not far.closed
        ]

    def reset(self, one: str, other: str) -> None:
        """Reset all connections between two nodes, as a firewall or NAT may do."""
        for source, target, near, far in self.streams:
            if {source, target} == {one, other}:
                near.reset()
                far.reset()

    def lose(self, node: str) -> None:
        """Drop the unread data that a node has sent. Use this only for a node that has exited."""
        for _, _, near, far in self.streams:
            for pipe in (near.outgoing, far.outgoing):
                if pipe.source == node:
                    pipe.data.clear()
                    pipe.arriving.clear()
                    pipe.arrived_bytes = 0

    def kill(self, node: str) -> None:
        """Close a node's sockets and listeners, as the kernel does when a process exits."""
        for listener in [li for li in self.listeners.values() if li.address.startswith(f"{node}:")]:
            listener.close()
        for source, target, near, far in self.streams:
            if source == node:
                near.close()
            if target == node:
                far.close()

    async def connect(self, source: str, address: str) -> MemoryStream:
        target = address.partition(":")[0]
        self.dials.append((source, address))
        await trio.sleep(max(2 * self.latency(), MIN_DIAL_SECONDS))
        ways = {(source, target), (target, source)}
        while ways & self.silent or not all(self.carries(*w, self.handshake_bytes) for w in ways):
            await self._moved.park()
        listener = self.listeners.get(address)
        if listener is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
        there, back = _Pipe(self, source, target), _Pipe(self, target, source)
        near, far = MemoryStream(there, back), MemoryStream(back, there)
        self.streams.append((source, target, near, far))
        listener.send.send_nowait(far)
        return near


@define
class NodeNetwork:
    """The `Network` of one node."""

    hub: MemoryNetwork
    node: str

    async def dial(self, address: str) -> Stream:
        if address.startswith("nowhere:"):
            raise OSError(errno.EHOSTUNREACH, "no route to host")
        return await self.hub.connect(self.node, address)

    async def listen(self, bind_addr: str) -> Sequence[Listener[Stream]]:
        send, receive = trio.open_memory_channel[MemoryStream](MAX_ACCEPTING)
        listener = MemoryListener(self.hub, bind_addr, send, receive)
        self.hub.listeners[bind_addr] = listener
        return [listener]
