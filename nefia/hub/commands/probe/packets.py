"""Asks a name server, connects and pings. No function uses the machine's resolver.

Each raises TimeoutError for silence, and another OSError if somebody has rejected its packet.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import time
from collections.abc import Callable
from ipaddress import ip_address
from typing import NamedTuple, TypeVar

ANSWER_SECONDS = 1.0
"""The wait after each datagram."""
QUERY_ATTEMPTS = 4
PING_ATTEMPTS = 3
CONNECT_SECONDS = 5.0
"""Longer than the 3 s after which a router says that a host does not answer ARP."""
MAX_PACKET_BYTES = 65_535
SMALL_PACKET_BYTES = 84
DNS_PORT = 53

NO_ERROR = 0
NO_SUCH_NAME = 3
RESPONSE_CODES = {1: "FORMERR", 2: "SERVFAIL", NO_SUCH_NAME: "NXDOMAIN", 4: "NOTIMP", 5: "REFUSED"}

_DNS_HEADER = struct.Struct("!2sHHHHH")  # RFC 1035, 4.1.1
_DNS_RECORD = struct.Struct("!HHIH")
_RECURSION_DESIRED = 0x0100
_IS_RESPONSE = 0x8000
_ADDRESS_TYPES = {4: 1, 6: 28}
_ADDRESS_BYTES = {4: 4, 6: 16}
_CLASS_INTERNET = 1
_POINTER = 0xC0

T = TypeVar("T")


class Resolved(NamedTuple):
    code: int
    """The name server's response code."""
    addresses: tuple[str, ...]


def resolve(server: str, name: str, version: int) -> Resolved:
    """Ask for the name's addresses of this IP version."""
    query_id = os.urandom(2)
    labels = [label.encode() for label in name.rstrip(".").split(".")]
    question = b"".join(bytes([len(label)]) + label for label in labels) + b"\0"
    question += struct.pack("!HH", _ADDRESS_TYPES[version], _CLASS_INTERNET)
    query = _DNS_HEADER.pack(query_id, _RECURSION_DESIRED, 1, 0, 0, 0) + question
    with socket.socket(_family(server), socket.SOCK_DGRAM) as sock:
        sock.connect((server, DNS_PORT))
        return _exchange(
            sock, query, QUERY_ATTEMPTS, lambda it: parse_answer(it, query_id, version)
        )


def parse_answer(packet: bytes, query_id: bytes, version: int) -> Resolved | None:
    """Return None unless the packet answers the query. What follows a malformed part is ignored."""
    if len(packet) < _DNS_HEADER.size:
        return None
    answer_id, flags, questions, answers, _, _ = _DNS_HEADER.unpack_from(packet)
    if answer_id != query_id or not flags & _IS_RESPONSE:
        return None
    addresses = []
    at = _DNS_HEADER.size
    for _ in range(questions):
        at = _after_name(packet, at) + struct.calcsize("!HH")
    for _ in range(answers):
        at = _after_name(packet, at)
        if at + _DNS_RECORD.size > len(packet):
            break
        kind, _, _, size = _DNS_RECORD.unpack_from(packet, at)
        at += _DNS_RECORD.size
        data = packet[at : at + size]
        at += size
        if kind == _ADDRESS_TYPES[version] and len(data) == _ADDRESS_BYTES[version]:
            addresses.append(str(ip_address(data)))
    return Resolved(flags & 0xF, tuple(addresses))


def _after_name(packet: bytes, at: int) -> int:
    while at < len(packet) and packet[at]:
        if packet[at] >= _POINTER:
            return at + 2
        at += 1 + packet[at]
    return at + 1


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


def _exchange(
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
