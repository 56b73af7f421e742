"""The WireGuard messages that a router gets from a site's machines, whichever address they use."""

import socket
import struct
from contextlib import ExitStack, suppress
from ipaddress import ip_address

from attrs import frozen

from nefia.base.text import format_address
from tests.lab.hosts import Host, socket_on
from tests.lab.machines.namespace import RAFT_PORT
from tests.lab.network import MACHINE_MACS
from tests.lab.owners import EVERY_PROTOCOL, SO_TIMESTAMP
from tests.opened import Opened

ETH_P_IP = b"\x08\x00"
ETH_P_IPV6 = b"\x86\xdd"
SO_RCVBUFFORCE = 33


@frozen
class Packet:
    """`at` is the kernel's wall-clock time. `source` includes the port."""

    at: float
    mac: str
    source: str
    target: str
    kind: int


class Capture(Opened):
    def __init__(self, router: Host) -> None:
        self._router = router
        self._packets: list[Packet] = []

    def open(self, stack: ExitStack) -> None:
        frames = socket_on(self._router, socket.AF_PACKET, socket.SOCK_RAW)
        self._frames = stack.enter_context(frames)
        frames.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
        frames.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
        frames.bind(("eth0", EVERY_PROTOCOL))
        frames.setblocking(False)

    def packets(self) -> list[Packet]:
        """Return all so far. The caller may clear the list."""
        with suppress(BlockingIOError):
            while True:
                frame, [(_, _, stamp)], _, _ = self._frames.recvmsg(128, 64)
                seconds, microseconds = struct.unpack("ll", stamp)
                if packet := _parse(frame, seconds + microseconds / 1e6):
                    self._packets.append(packet)
        return self._packets


def _parse(frame: bytes, at: float) -> Packet | None:
    mac, kind, ip = frame[6:12].hex(":"), frame[12:14], frame[14:]
    if kind == ETH_P_IP:
        protocol, source, target, udp = ip[9], ip[12:16], ip[16:20], ip[20:]
    elif kind == ETH_P_IPV6:
        protocol, source, target, udp = ip[6], ip[8:24], ip[24:40], ip[40:]
    else:
        return None
    if not mac.startswith(MACHINE_MACS) or protocol != socket.IPPROTO_UDP:
        return None
    if int.from_bytes(udp[2:4]) == RAFT_PORT:
        return None  # The switch floods Raft packets meant for a machine that it has lost.
    endpoint = format_address(str(ip_address(source)), int.from_bytes(udp[:2]))
    return Packet(at, mac, endpoint, str(ip_address(target)), udp[8])
