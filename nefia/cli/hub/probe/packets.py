"""Asks a name server, connects and pings. No function uses the machine's resolver.

Each raises TimeoutError for silence, and another OSError if somebody has rejected its packet.
"""

import errno
import os
import socket
import time
from collections.abc import Callable
from typing import NamedTuple

from nefia.hub.dns.messages import (
    ADDRESS_TYPES,
    DNS_PORT,
    NO_SUCH_NAME,
    Question,
    Resolved,
    parse_answer,
)

ANSWER_SECONDS = 1.0
"""The wait after each datagram."""
QUERY_ATTEMPTS = 4
PING_ATTEMPTS = 3
CONNECT_SECONDS = 5.0
"""Longer than the 3 s after which a router says that a host does not answer ARP."""
MAX_PACKET_BYTES = 65_535
SMALL_PACKET_BYTES = 84


def resolve(server: str, name: str, version: int) -> Resolved:
    """Ask for the name's addresses of this IP version."""
    try:
        query = Question(name, ADDRESS_TYPES[version]).query()
    except OSError:  # A search domain has made the name too long.
        return Resolved(NO_SUCH_NAME, ())
    with socket.socket(_family(server), socket.SOCK_DGRAM) as sock:
        sock.connect((server, DNS_PORT))
        return _exchange(sock, query, QUERY_ATTEMPTS, lambda it: parse_answer(it, query, version))


def connect(address: str, port: int) -> None:
    """Open a TCP connection, and close it without sending anything."""
    with socket.socket(_family(address), socket.SOCK_STREAM) as sock:
        sock.settimeout(CONNECT_SECONDS)
        sock.connect((address, port))


class _Icmp(NamedTuple):
    protocol: int
    request: int
    reply: int
    header_bytes: int
    """Those of IP and of ICMP together."""


_ICMP = {
    socket.AF_INET: _Icmp(socket.IPPROTO_ICMP, 8, 0, 28),
    socket.AF_INET6: _Icmp(socket.IPPROTO_ICMPV6, 128, 129, 48),
}


def ping(address: str, size: int = SMALL_PACKET_BYTES, attempts: int = PING_ATTEMPTS) -> None:
    """Have a packet of `size` bytes echoed. Like TCP, it adapts if a router says that it must."""
    family = _family(address)
    icmp = _ICMP[family]
    body = os.urandom(4 + size - icmp.header_bytes)  # It begins with the id and the number.
    request = bytes([icmp.request, 0, 0, 0]) + body
    if family == socket.AF_INET:  # For IPv6, the kernel computes it.
        request = request[:2] + _checksum(request) + body

    def is_reply(packet: bytes) -> bool | None:
        echoed = packet[-len(request) :]  # With IPv4, the packet begins with the IP header.
        return (echoed[0] == icmp.reply and echoed[4:] == body) or None

    with socket.socket(family, socket.SOCK_RAW, icmp.protocol) as sock:
        sock.connect((address, 0))
        _exchange(sock, request, attempts, is_reply)


def _checksum(packet: bytes) -> bytes:
    """RFC 1071."""
    total = int.from_bytes(packet + b"\0" * (len(packet) % 2)) % 0xFFFF
    return (0xFFFF - total).to_bytes(2)


def _exchange[T](
    sock: socket.socket, request: bytes, attempts: int, parse: Callable[[bytes], T | None]
) -> T:
    """Send the request until `parse` accepts a packet."""
    for _ in range(attempts):
        deadline = time.monotonic() + ANSWER_SECONDS
        try:
            sock.send(request)
            while (left := deadline - time.monotonic()) > 0:
                sock.settimeout(left)
                if (answer := parse(sock.recv(MAX_PACKET_BYTES))) is not None:
                    return answer
        except TimeoutError:
            continue
        except OSError as error:
            if error.errno != errno.EMSGSIZE:  # After that one, the kernel sends fragments.
                raise
    raise TimeoutError


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET
