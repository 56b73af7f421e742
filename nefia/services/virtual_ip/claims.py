"""Listens for other machines that use an address as their own (RFC 5227, section 2.4)."""

import ctypes
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import trio

from nefia.base.clock import NodeClock, sleep
from nefia.guard.kinds.virtual_ip.announcements import (
    ADVERTISEMENT,
    ETH_ARP,
    ETH_IPV6,
    ICMPV6,
    SOLICITATION,
)

MAX_FRAMES_AT_ONCE = 256
PAUSE_SECONDS = 0.02
"""The pause after each batch of frames, so that a broadcast storm cannot starve the daemon."""
BUFFER_BYTES = 2 * 1024 * 1024
"""Room for the answers to a thousand probes, if `net.core.rmem_max` allows it."""

_HEAD_BYTES = 64
"""An IPv6 header, and a neighbour discovery message up to the end of its target."""
_ARP_OVER_ETHERNET = bytes.fromhex("0001 0800 06 04")
_ATTACH_FILTER = 26
_LOAD_WORD = 0x20
_LOAD_BYTE = 0x30
_IF_EQUAL = 0x15
_RETURN = 0x06
_INTERFACE_INDEX = 0xFFFFF008  # linux/filter.h: SKF_AD_OFF + SKF_AD_IFINDEX
_LOOPBACK = 1
_NEXT_HEADER_AT = 6
_ICMP_TYPE_AT = 40
_ARP_SENDER = slice(14, 18)
_IPV6_SOURCE = slice(8, 24)
_ADVERTISED_TARGET = slice(48, 64)
_NEIGHBOUR_DISCOVERY_ONLY = (
    (_LOAD_BYTE, 0, 0, _NEXT_HEADER_AT),
    (_IF_EQUAL, 0, 4, ICMPV6),
    (_LOAD_BYTE, 0, 0, _ICMP_TYPE_AT),
    (_IF_EQUAL, 1, 0, SOLICITATION),
    (_IF_EQUAL, 0, 1, ADVERTISEMENT),
    (_RETURN, 0, 0, _HEAD_BYTES),
    (_RETURN, 0, 0, 0),
)
"""Classic BPF: operation, instructions to skip if true and if false, operand. Without the filter,
the kernel would copy all IPv6 traffic to this process."""
_NOT_ON_LOOPBACK = (
    (_LOAD_WORD, 0, 0, _INTERFACE_INDEX),
    (_IF_EQUAL, 1, 0, _LOOPBACK),
    (_RETURN, 0, 0, _HEAD_BYTES),
    (_RETURN, 0, 0, 0),
)
"""The guard renews the kernel's lease by ARP on `lo`, which would wake the daemon each time."""


class Claim(NamedTuple):
    """The machine with `mac` has used the packed address `ip` on a network of this node."""

    ip: bytes
    mac: bytes
    interface: str


def claimed_in(protocol: int, packet: bytes) -> bytes:
    """Return the sender's own address from an ARP or neighbour discovery packet."""
    if protocol == ETH_ARP:
        return packet[_ARP_SENDER] if packet.startswith(_ARP_OVER_ETHERNET) else b""
    if len(packet) < _HEAD_BYTES:
        return b""
    if packet[_ICMP_TYPE_AT] == ADVERTISEMENT:
        return packet[_ADVERTISED_TARGET]
    return packet[_IPV6_SOURCE]


async def listen(protocol: int, clock: NodeClock, on_claim: Callable[[Claim], None]) -> None:
    """Report the claims in `ETH_ARP` or `ETH_IPV6` until cancelled. Raises OSError."""
    kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    with socket.socket(socket.AF_PACKET, kind, socket.htons(protocol)) as frames:
        frames.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        _filter(frames, _NEIGHBOUR_DISCOVERY_ONLY if protocol == ETH_IPV6 else _NOT_ON_LOOPBACK)
        while True:
            await trio.lowlevel.wait_readable(frames)
            with suppress(BlockingIOError):
                for _ in range(MAX_FRAMES_AT_ONCE):
                    packet, (interface, *_, mac) = frames.recvfrom(_HEAD_BYTES)
                    on_claim(Claim(claimed_in(protocol, packet), mac, interface))
            await sleep(clock, PAUSE_SECONDS)


def _filter(frames: socket.socket, instructions: Sequence[tuple[int, ...]]) -> None:
    code = b"".join(struct.pack("HBBI", *each) for each in instructions)
    buffer = ctypes.create_string_buffer(code)
    program = struct.pack("HP", len(instructions), ctypes.addressof(buffer))
    frames.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, program)
