"""Receives UDP datagrams on the address where Raft listens by TCP.

Anybody can send anything to this port at any rate. So oversized datagrams are dropped, and only a
bounded number is read each second; the kernel drops the rest.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.text import parse_address

MAX_AT_ONCE = 16
PAUSE_SECONDS = 0.005
"""The pause after each batch of at most `MAX_AT_ONCE` datagrams."""


async def receive_datagrams(
    bind_addr: str, clock: NodeClock, take: Callable[[bytes], None], max_bytes: int
) -> None:
    """Pass each datagram of at most `max_bytes` to `take`, until cancelled.

    Raises OSError if the address cannot be bound.
    """
    host, port = parse_address(bind_addr)
    found = await trio.socket.getaddrinfo(
        host, port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE
    )
    with ExitStack() as stack:
        listeners = [
            stack.enter_context(_open(family, address)) for family, _, _, _, address in found
        ]
        async with trio.open_nursery() as nursery:
            for listener in listeners:
                nursery.start_soon(_listen, listener, clock, take, max_bytes)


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


async def _listen(
    listener: socket.socket, clock: NodeClock, take: Callable[[bytes], None], max_bytes: int
) -> None:
    while True:
        await trio.lowlevel.wait_readable(listener)
        for data in _waiting(listener, max_bytes):
            take(data)
        await sleep(clock, PAUSE_SECONDS)


def _waiting(listener: socket.socket, max_bytes: int) -> Iterator[bytes]:
    for _ in range(MAX_AT_ONCE):
        try:
            data = listener.recv(max_bytes + 1)
        except OSError:  # The queue is empty, or an earlier datagram caused an error.
            return
        if len(data) <= max_bytes:
            yield data
