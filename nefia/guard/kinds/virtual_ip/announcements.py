"""The frames that tell a network where a virtual IP is, and that ask who else has it.

Neighbours keep the last holder's hardware address for minutes or hours. So the holder announces
itself: IPv4 by gratuitous ARP (RFC 5227, sections 2.3 and 3), IPv6 by unsolicited neighbour
advertisements (RFC 4861, section 7.2.6). All addresses here are packed.
"""

import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache

from nefia.linux.netlink import IPV4_BYTES, packed

ETH_ARP, ETH_IPV6 = 0x0806, 0x86DD
ICMPV6, SOLICITATION, ADVERTISEMENT = 58, 135, 136
BROADCAST = b"\xff" * 6
ALL_NODES = packed("ff02::1")

_ETHERNET_HARDWARE = 1
_REQUEST, _REPLY = 1, 2
_HOP_LIMIT = 255
_ROUTER, _OVERRIDE = 0x80000000, 0x20000000
_SOURCE_MAC_OPTION, _TARGET_MAC_OPTION = 1, 2
_MAC_BYTES = 6
_SOLICITED_NODES = packed("ff02::1:ff00:0")


def announce(link: int, ips: Sequence[bytes], may_send: Callable[[], bool]) -> None:
    """Announce the addresses on the interface with that index. Raises OSError.

    These frames bypass nftables, so `may_send` is asked about the lease before each of them.
    """
    name = socket.if_indextoname(link)
    is_router = any(len(ip) != IPV4_BYTES for ip in ips) and _forwards_ipv6(name)

    def frames(mac: bytes) -> Iterator[bytes]:
        for ip in ips:
            if len(ip) == IPV4_BYTES:
                yield from arp_frames(ip, mac)
            else:
                yield advertisement_frame(ip, mac, is_router=is_router)

    _send(name, frames, may_send)


def probe(link: int, ips: Sequence[bytes], ipv6_source: bytes | None) -> None:
    """Ask who else has the addresses. No neighbour's entry for them changes. Raises OSError.

    `ipv6_source` is an address of this node's own on the link. Without a source, the other owner
    would answer to all nodes, and so take their traffic.
    """

    def frames(mac: bytes) -> Iterator[bytes]:
        for ip in ips:
            if len(ip) == IPV4_BYTES:
                yield _arp(_REQUEST, bytes(IPV4_BYTES), ip, mac)  # RFC 5227, section 2.1.1
            elif ipv6_source is not None:
                group = _SOLICITED_NODES[:-3] + ip[-3:]
                body = bytes(4) + ip + bytes([_SOURCE_MAC_OPTION, 1]) + mac
                yield _icmpv6(SOLICITATION, ipv6_source, group, body, mac)

    _send(socket.if_indextoname(link), frames, lambda: True)


def arp_frames(ip: bytes, mac: bytes) -> tuple[bytes, ...]:
    """Return a gratuitous ARP request and reply, since some devices accept only one of them."""
    return _arp(_REQUEST, ip, ip, mac), _arp(_REPLY, ip, ip, mac)


def _arp(kind: int, sender: bytes, target: bytes, mac: bytes) -> bytes:
    head = struct.pack("!HHHBBH", ETH_ARP, _ETHERNET_HARDWARE, 0x0800, _MAC_BYTES, 4, kind)
    # The target's hardware address means nothing in a request (RFC 5227, section 2.1.1).
    target_mac = bytes(_MAC_BYTES) if kind == _REQUEST else BROADCAST
    return BROADCAST + mac + head + mac + sender + target_mac + target


def advertisement_frame(ip: bytes, mac: bytes, *, is_router: bool) -> bytes:
    """An unsolicited neighbour advertisement to all nodes, with the Override flag.

    Without the Router flag, hosts delete their default route through `ip` (RFC 4861, 7.2.5).
    """
    flags = struct.pack("!I", _OVERRIDE | (_ROUTER if is_router else 0))
    body = flags + ip + bytes([_TARGET_MAC_OPTION, 1]) + mac
    return _icmpv6(ADVERTISEMENT, ip, ALL_NODES, body, mac)


def _icmpv6(kind: int, source: bytes, group: bytes, body: bytes, mac: bytes) -> bytes:
    size = 4 + len(body)
    pseudo_header = source + group + struct.pack("!II", size, ICMPV6)
    icmp = struct.pack("!BxH", kind, _checksum(pseudo_header + bytes([kind, 0]) + body)) + body
    header = struct.pack("!HIHBB", ETH_IPV6, 6 << 28, size, ICMPV6, _HOP_LIMIT)
    return b"\x33\x33" + group[-4:] + mac + header + source + group + icmp


def _checksum(content: bytes) -> int:
    """Return the checksum of RFC 1071. `content` has an even length."""
    total: int = sum(struct.unpack(f"!{len(content) // 2}H", content))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


def _forwards_ipv6(interface: str) -> bool:
    """Read the setting by which the kernel sets the Router flag of its own advertisements."""
    with suppress(OSError), open(f"/proc/sys/net/ipv6/conf/{interface}/forwarding", "rb") as file:
        return int(file.read()) != 0
    return False


def _send(
    interface: str, frames: Callable[[bytes], Iterator[bytes]], may_send: Callable[[], bool]
) -> None:
    raw = _packet_socket()
    raw.bind((interface, 0))
    *_, hardware, mac = raw.getsockname()
    if hardware != _ETHERNET_HARDWARE:
        return
    for frame in frames(mac):
        if not may_send():
            return
        with suppress(BlockingIOError):  # A full queue loses this frame, like any packet.
            raw.send(frame)


@cache
def _packet_socket() -> socket.socket:
    """Return the process's socket for sending frames. Raises OSError.

    It stays open, because closing one blocks for 10 ms or more and would delay the next service.
    """
    return socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
