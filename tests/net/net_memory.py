"""An in-memory network. Addresses are "<node>:<port>", and the test controls every fault."""

import errno
import heapq
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from random import Random

import trio
from attrs import define, field
from trio.abc import Listener, Stream

PIPE_BYTES = 64 * 1024
"""The bytes that one direction buffers before the writer blocks, as with a socket."""
MIN_DIAL_SECONDS = 0.0005
MAX_ACCEPTING = 1000
MAX_WAITING_DATAGRAMS = 256
FIRST_RESEND_SECONDS = 0.2
FIRST_SYN_RESEND_SECONDS = 1.0
PACKET_BYTES = 1500


def next_resend(lost_at: float, first_seconds: float) -> float:
    """Return when TCP next resends a segment, whose waits double."""
    when, seconds = lost_at + first_seconds, first_seconds
    while when < trio.current_time():
        seconds *= 2
        when += seconds
    return when


@define(eq=False)
class Bottleneck:
    """One direction of a narrow link, with a queue in front of it, as in a modem.

    The senders fill the queue, like TCP that reacts only to loss. What does not fit waits in their
    sockets, where a single packet of another connection overtakes it.
    """

    bytes_per_second: float
    queue_seconds: float
    _busy_until: float = field(default=-math.inf, init=False)

    @property
    def is_full(self) -> bool:
        return self._busy_until > trio.current_time() + self.queue_seconds

    def send(self, size_bytes: int) -> float:
        """Return how long these bytes need to pass."""
        now = trio.current_time()
        own_seconds = size_bytes / self.bytes_per_second
        wait_seconds = max(self._busy_until - now, 0.0)
        self._busy_until = now + wait_seconds + own_seconds
        if size_bytes <= PACKET_BYTES:
            wait_seconds = min(wait_seconds, self.queue_seconds)
        return wait_seconds + own_seconds


@define(eq=False)
class _Waiting:
    """A reader's wait for the next arrival. Simulations spend most of their time on task switches,
    so a packet wakes the reader when it arrives, and not also when it is sent."""

    changed: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot, init=False)
    _scope: trio.CancelScope = field(factory=trio.CancelScope, init=False)

    async def wait_until(self, due: float) -> None:
        with trio.move_on_at(due) as self._scope:
            await self.changed.park()

    def wake(self) -> None:
        self.changed.unpark_all()

    def wake_at(self, when: float) -> None:
        if when <= trio.current_time():
            self.wake()
        elif self.changed and when < self._scope.deadline:
            self._scope.deadline = when


@define(eq=False)
class _Pipe(_Waiting):
    """One direction of a connection.

    `arriving` holds (arrival time, size) for the bytes in `data` that are still in flight, oldest
    first.
    """

    hub: MemoryNetwork
    source: str
    target: str
    dialled: tuple[str, str]
    """The node that opened the connection, and the one that accepted it."""
    data: bytearray = field(factory=bytearray)
    arriving: deque[tuple[float, int]] = field(factory=deque)
    arrived_bytes: int = 0
    ended: bool = False
    broken: bool = False
    lost_at: float | None = None
    """When a write first met the present or latest cut, until it has been resent."""
    resend_at: float | None = None

    @property
    def stalled(self) -> bool:
        return (self.source, self.target) in self.hub.silent or self.dialled in self.hub.no_tcp

    @property
    def next_arrival(self) -> float:
        """When the oldest bytes in flight arrive. Like TCP, nothing overtakes a lost write."""
        when, size_bytes = self.arriving[0]
        return when if self.hub.carries(self.source, self.target, size_bytes) else math.inf

    def held_until(self) -> float:
        """Return until when nothing arrives, because of a cut or the back-off after it."""
        if self.stalled:
            self.resend_at = None
            return math.inf
        if self.lost_at is not None:
            self.resend_at = self.resend_at or next_resend(self.lost_at, FIRST_RESEND_SECONDS)
            if self.resend_at > trio.current_time():
                return self.resend_at
            self.lost_at = self.resend_at = None
        return -math.inf

    def put(self, data: bytes) -> None:
        hub, now = self.hub, trio.current_time()
        is_lost = hub.is_cut(self.source, self.target) or self.dialled in hub.no_tcp
        if hub.backs_off and self.lost_at is None and is_lost:
            self.lost_at = now
        when = now + hub.latency(self.source, self.target) + hub.resend_seconds()
        when += sum(each.send(len(data)) for each in hub.bottlenecks(self.source, self.target))
        if self.arriving:
            when = max(when, self.arriving[-1][0])
        self.data += data
        self.arriving.append((when, len(data)))
        self.wake_at(when)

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
    address: str = ""
    """The address that was dialled, at the dialling end."""

    def datagram_path(self) -> MemoryPath:
        return MemoryPath(self.outgoing.hub, self.outgoing.source, self.address)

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
        pipe = self.incoming
        if pipe.hub.delay_seconds and not (pipe.data or pipe.ended or pipe.broken):
            await pipe.wait_until(math.inf)
        else:
            await trio.lowlevel.checkpoint()
        while True:
            if self.closed:
                raise trio.ClosedResourceError("closed")
            if (due := pipe.held_until()) == -math.inf:
                due = math.inf
                if taken := pipe.take(max_bytes):
                    return taken
                if pipe.broken:
                    raise trio.BrokenResourceError("reset")
                if pipe.arriving:
                    due = pipe.next_arrival
                elif pipe.ended:
                    return b""
            await pipe.wait_until(due)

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
class MemoryPath:
    hub: MemoryNetwork
    source: str
    address: str

    def send(self, data: bytes) -> None:
        self.hub.send_datagram(self.source, self.address, data)

    def close(self) -> None:
        pass


@define(eq=False)
class _Port(_Waiting):
    """A bound UDP port. `arriving` is a heap of (arrival time, number, datagram)."""

    arriving: list[tuple[float, int, bytes]] = field(factory=list)

    async def receive(self) -> bytes:
        await trio.lowlevel.checkpoint()
        while (due := self.arriving[0][0] if self.arriving else math.inf) > trio.current_time():
            await self.wait_until(due)
        return heapq.heappop(self.arriving)[2]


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
    connection attempts as (from, address). Datagrams have the same latency, so they may be
    reordered, and a partition loses them.
    """

    def __init__(
        self, random: Random | None = None, delay_seconds: float = 0.0, jitter_seconds: float = 0.0
    ) -> None:
        self.random = random or Random(1)
        self.delay_seconds = delay_seconds
        self.jitter_seconds = jitter_seconds
        self.delays: dict[tuple[str, str], tuple[float, float]] = {}
        """What a slow link adds to the delay and to the jitter, by (from, to). `heal` leaves it."""
        self.narrow: dict[str, tuple[Bottleneck, Bottleneck]] = {}
        """The way out and the way in of each node that is behind a narrow link."""
        self.listeners: dict[str, MemoryListener] = {}
        self.silent: set[tuple[str, str]] = set()
        self.mtus: dict[tuple[str, str], float] = {}
        """The largest write that passes, by (from, to). `heal` leaves them; see `set_mtu`."""
        self.handshake_bytes = 0
        """A new connection needs a write of this size to pass each way, as with TLS."""
        self.streams: list[tuple[str, str, MemoryStream, MemoryStream]] = []
        self.dials: list[tuple[str, str]] = []
        self.frozen: set[tuple[str, str]] = set()
        """The pairs of `silent` that only a paused process causes. Its kernel loses nothing."""
        self.backs_off = False
        """If True, what a cut has lost arrives when TCP would resend it, and not at its end."""
        self.loss = 0.0
        """The chance that a packet is lost. A stream then waits for TCP to resend it."""
        self.blocks_udp = False
        self.no_udp: set[tuple[str, str]] = set()
        self.no_tcp: set[tuple[str, str]] = set()
        self.no_dials: set[tuple[str, str]] = set()
        """What a firewall drops on the way from one node to the port of another: datagrams, all
        connections, or only new ones. `heal` leaves them; see `open_firewalls`."""
        self.ports: dict[str, _Port] = {}
        self.datagram_count = 0
        self.on_datagram: Callable[[str, str, bytes], None] = lambda source, address, data: None
        """Called with each datagram that is sent, even if it is then lost."""
        self._moved = trio.lowlevel.ParkingLot()

    def of(self, node: str) -> NodeNetwork:
        return NodeNetwork(self, node)

    def latency(self, source: str, target: str) -> float:
        delay, jitter = self._delay_and_jitter(source, target)
        return delay + jitter * self.random.random() ** 2

    def longest_round_trip(self, one: str, other: str) -> float:
        return sum(self._delay_and_jitter(one, other)) + sum(self._delay_and_jitter(other, one))

    def _delay_and_jitter(self, source: str, target: str) -> tuple[float, float]:
        delay, jitter = self.delays.get((source, target), (0.0, 0.0))
        return self.delay_seconds + delay, self.jitter_seconds + jitter

    def add_delay(self, source: str, target: str, seconds: float, jitter: float = 0.0) -> None:
        """Make one direction of a link slower, until `delays` is cleared."""
        old_seconds, old_jitter = self.delays.get((source, target), (0.0, 0.0))
        self.delays[source, target] = old_seconds + seconds, old_jitter + jitter

    def narrow_down(self, node: str, bytes_per_second: float, queue_seconds: float) -> None:
        """Put the node behind a narrow link, until `narrow` is cleared."""
        way_out = Bottleneck(bytes_per_second, queue_seconds)
        way_in = Bottleneck(bytes_per_second, queue_seconds)
        self.narrow[node] = way_out, way_in

    def bottlenecks(self, source: str, target: str) -> list[Bottleneck]:
        found = []
        if source in self.narrow:
            found.append(self.narrow[source][0])
        if target in self.narrow:
            found.append(self.narrow[target][1])
        return found

    def _is_lost(self) -> bool:
        return bool(self.loss) and self.random.random() < self.loss

    def resend_seconds(self) -> float:
        """Return by how much random loss delays a write."""
        seconds = 0.0
        while self._is_lost():
            seconds = 2 * seconds + FIRST_RESEND_SECONDS + 2 * self.delay_seconds
        return seconds

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self.silent and (source, target) not in self.frozen

    def send_datagram(self, source: str, address: str, data: bytes) -> None:
        self.datagram_count += 1
        self.on_datagram(source, address, data)
        target, port = address.partition(":")[0], self.ports.get(address)
        if port is None or self.blocks_udp or self.is_cut(source, target) or self._is_lost():
            return
        bottlenecks = self.bottlenecks(source, target)
        if (source, target) in self.no_udp or any(each.is_full for each in bottlenecks):
            return
        if self.carries(source, target, len(data)) and len(port.arriving) < MAX_WAITING_DATAGRAMS:
            when = trio.current_time() + self.latency(source, target)
            when += sum(each.send(len(data)) for each in bottlenecks)
            heapq.heappush(port.arriving, (when, self.datagram_count, data))
            port.wake_at(when)

    async def receive_datagrams(
        self, address: str, take: Callable[[bytes], Awaitable[object]]
    ) -> None:
        port = self.ports[address] = _Port()
        while True:
            await take(await port.receive())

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

    def open_firewalls(self) -> None:
        for pairs in (self.no_udp, self.no_tcp, self.no_dials):
            pairs.clear()
        self._wake_all()

    def heal(self) -> None:
        self.silent.clear()
        self.frozen.clear()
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
            self.ports.pop(listener.address, None)
        for source, target, near, far in self.streams:
            if source == node:
                near.close()
            if target == node:
                far.close()

    async def connect(self, source: str, address: str) -> MemoryStream:
        target = address.partition(":")[0]
        self.dials.append((source, address))
        round_trip = self.latency(source, target) + self.latency(target, source)
        await trio.sleep(max(round_trip, MIN_DIAL_SECONDS))
        dialled = source, target
        ways = {dialled, (target, source)}
        began = trio.current_time()
        while (
            (is_dropped := dialled in self.no_tcp | self.no_dials)
            or ways & self.silent
            or not all(self.carries(*way, self.handshake_bytes) for way in ways)
        ):
            is_lost = self.backs_off and (is_dropped or any(self.is_cut(*way) for way in ways))
            await self._moved.park()
            if is_lost:
                await trio.sleep_until(next_resend(began, FIRST_SYN_RESEND_SECONDS))
        listener = self.listeners.get(address)
        if listener is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
        there, back = _Pipe(self, source, target, dialled), _Pipe(self, target, source, dialled)
        near, far = MemoryStream(there, back, address=address), MemoryStream(back, there)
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
