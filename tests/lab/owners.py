"""Finds two owners of a virtual IP on the wire.

It learns the virtual IPs from the machines' announcements, and then keeps asking who has them, by
ARP or neighbour discovery. Both owners would answer one question. It does not matter what a
kernel lists: a frozen machine keeps its address, and is fenced if it stays silent.
"""

import select
import socket
import struct
import time
from collections import deque
from contextlib import ExitStack, suppress
from ipaddress import ip_address

from tests.lab.hosts import Host, Switch, socket_on
from tests.lab.network import MACHINE_MACS
from tests.opened import Opened
from tests.waiting import SLOWDOWN, repeating

ROUND_SECONDS = 0.01 * SLOWDOWN
"""A shorter overlap may go unseen."""
MOVE_SECONDS = 2.0 * SLOWDOWN
CALM_ROUND_SECONDS = 0.2 * SLOWDOWN
"""Each question wakes the owner's daemon. So the rounds are slower from `MOVE_SECONDS` after an
announcement until the next one."""
QUESTIONS_PER_ROUND = 2
"""If there are more addresses, they take turns."""
SAME_QUESTION_SECONDS = 0.001 * SLOWDOWN
"""The kernel answers at once, and no address moves this quickly."""

EVERY_PROTOCOL = 3
ARP = 0x0806
IPV6 = 0x86DD
SO_TIMESTAMP = 29
ARP_REQUEST = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1)
SOLICITATION = 135
ADVERTISEMENT = 136
BROADCAST = b"\xff" * 6


class Owners(Opened):
    def __init__(self, switch: Switch) -> None:
        self.overlaps: dict[tuple[str, str, str], float] = {}
        """When two machines first answered together, by the address and their MAC addresses."""
        self.addresses: deque[bytes] = deque()
        self._switch = switch
        self._announced_at = 0.0
        self._last_answer: dict[bytes, tuple[str, float]] = {}

    def open(self, stack: ExitStack) -> None:
        host = stack.enter_context(Host())
        self._switch.plug_in(host, "fe80::b5e/64")
        self._link = host.call(socket.if_nametoindex, "eth0")
        self._frames = stack.enter_context(socket_on(host, socket.AF_PACKET, socket.SOCK_DGRAM))
        self._frames.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
        self._frames.bind(("eth0", EVERY_PROTOCOL))
        self._frames.setblocking(False)
        self._mac = self._frames.getsockname()[4]
        icmp = socket_on(host, socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
        self._icmp = stack.enter_context(icmp)
        self._icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        stack.enter_context(repeating(self._round, ROUND_SECONDS))

    def _round(self) -> None:
        if time.monotonic() > self._announced_at + MOVE_SECONDS:
            select.select([self._frames], [], [], CALM_ROUND_SECONDS)
        for _ in range(min(QUESTIONS_PER_ROUND, len(self.addresses))):
            self.addresses.rotate()
            self._ask(self.addresses[0])
        with suppress(BlockingIOError):
            while True:
                self._receive()

    def _ask(self, ip: bytes) -> None:
        if len(ip) == 4:
            # Without a sender's address, the question changes no machine's neighbour table.
            question = ARP_REQUEST + self._mac + bytes(4 + 6) + ip
            self._frames.sendto(question, ("eth0", ARP, 0, 0, BROADCAST))
        else:
            question = bytes([SOLICITATION]) + bytes(7) + ip + b"\x01\x01" + self._mac
            self._icmp.sendto(question, ("ff02::1", 0, 0, self._link))

    def _receive(self) -> None:
        packet, [(_, _, stamp)], _, (_, protocol, kind, _, sender) = self._frames.recvmsg(64, 64)
        mac = sender.hex(":")
        if not mac.startswith(MACHINE_MACS):
            return
        if protocol == ARP:
            ip = packet[14:18]
            is_announcement = ip == packet[24:28]
        elif (
            protocol == IPV6 and packet[6] == socket.IPPROTO_ICMPV6 and packet[40] == ADVERTISEMENT
        ):
            ip = packet[48:64]
            is_announcement = kind == socket.PACKET_MULTICAST
        else:
            return
        if is_announcement:
            self._announced_at = time.monotonic()
            if ip not in self.addresses:
                self.addresses.append(ip)
        if kind == socket.PACKET_HOST and ip in self.addresses:
            seconds, microseconds = struct.unpack("ll", stamp)
            self._note_answer(ip, mac, seconds + microseconds / 1e6)

    def _note_answer(self, ip: bytes, mac: str, at: float) -> None:
        other, other_at = self._last_answer.get(ip, (mac, at))
        if other != mac and at - other_at < SAME_QUESTION_SECONDS:
            self.overlaps.setdefault((str(ip_address(ip)), min(mac, other), max(mac, other)), at)
        self._last_answer[ip] = (mac, at)
