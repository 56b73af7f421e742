"""The UDP port on the address where Raft listens by TCP.

Members' datagrams (`bypass`) and guards' proofs arrive here. Nothing is ever sent from this port or
to a datagram's source, so strangers cannot use it as a reflector.

Anybody can send anything to this port at any rate. So oversized datagrams are dropped, and only a
bounded number of unauthenticated ones is read each second; the kernel drops the rest.
"""

import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.text import parse_address
from nefia.net.datagram_keys import MAX_DATAGRAM_BYTES

MAX_AT_ONCE = 128
PAUSE_SECONDS = 0.005
"""The pause after a batch of at most `MAX_AT_ONCE` datagrams, unless all were authentic."""
BIND_AGAIN_SECONDS = 1.0

_log = structlog.get_logger("nefia.net")


class DatagramPort:
    """Passes each datagram to `take`, which returns whether it has come from a member.

    `admits` is asked first, with the source's IP address.
    """

    def __init__(
        self,
        clock: NodeClock,
        take: Callable[[bytes], Awaitable[bool]],
        admits: Callable[[str], bool] = lambda ip: True,
    ) -> None:
        self.take = take
        self._admits = admits
        self._clock = clock
        self._problems: dict[str, str] = {}

    @property
    def problem(self) -> str:
        """Why the port cannot be bound, or ""."""
        return "; ".join(self._problems.values())

    async def listen(self, bind_addr: str) -> None:
        """Receive datagrams until cancelled. Binding the port is retried until it succeeds."""
        while True:
            with ExitStack() as stack:
                if listeners := await self._bind(bind_addr, stack):
                    async with trio.open_nursery() as nursery:
                        for listener in listeners:
                            nursery.start_soon(self._read, listener)
            await sleep(self._clock, BIND_AGAIN_SECONDS)

    async def _bind(self, bind_addr: str, stack: ExitStack) -> list[socket.socket]:
        """Return the sockets, which `stack` closes, or none if there is a problem."""
        host, port = parse_address(bind_addr)
        try:
            found = await trio.socket.getaddrinfo(
                host, port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE
            )
            listeners = [stack.enter_context(_open(each[0], each[4])) for each in found]
        except OSError as error:
            problem = f"cannot bind UDP {bind_addr}: {error.strerror or error}"
            if problem != self._problems.get(bind_addr):
                _log.warning("no_proofs", reason=problem)
            self._problems[bind_addr] = problem
            return []
        self._problems.pop(bind_addr, None)
        return listeners

    async def _read(self, listener: socket.socket) -> None:
        while True:
            await trio.lowlevel.wait_readable(listener)
            authentic = [
                len(data) <= MAX_DATAGRAM_BYTES and self._admits(ip) and await self.take(data)
                for data, ip in _waiting(listener)
            ]
            if not all(authentic):
                await sleep(self._clock, PAUSE_SECONDS)


def _open(family: int, address: tuple[object, ...]) -> socket.socket:
    """Bind a non-blocking UDP socket. Raises OSError."""
    listener = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind(address)
    except OSError:
        listener.close()
        raise
    return listener


def _waiting(listener: socket.socket) -> Iterator[tuple[bytes, str]]:
    for _ in range(MAX_AT_ONCE):
        try:
            data, source = listener.recvfrom(MAX_DATAGRAM_BYTES + 1)
        except OSError:  # The queue is empty.
            return
        yield data, source[0]
