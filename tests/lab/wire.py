"""Follows WireGuard's handshakes on the devices' link, and drops the packets that a test names."""

import socket
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from attrs import define

from tests.lab.hosts import Host, socket_on
from tests.lab.sniffer import ETH_IPV4, FORCE_BUFFER
from tests.lab.tunnels import PORT

PACKETS = ("call", "answer", "confirmation")
INITIATION, RESPONSE, COOKIE, TRANSPORT = 1, 2, 3, 4
ETHERNET_BYTES = 14
IPV4_BYTES = 20
UDP_BYTES = 8


@define
class Handshake:
    """What has happened to one device. Times are on the monotonic clock."""

    to_drop: str = ""
    """The one of `PACKETS` that is dropped when it next comes."""
    session: bytes = b""
    """The index that the device has chosen in its newest answer."""
    back_at: float | None = None
    """When the packet arrived with which the device takes up a new session."""
    has_called: bool = False
    """The device has given up its old session, and has begun a handshake by itself."""


@contextmanager
def calls_through(router: Host) -> Iterator[list[int]]:
    """Yield a list that afterwards has the ports that the hub has called, in the kernel's order.

    The links' threads could not tell that order, since each runs when it can.
    """
    ports: list[int] = []
    with socket_on(router, socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_IPV4)) as packets:
        packets.setsockopt(socket.SOL_SOCKET, FORCE_BUFFER, 64 << 20)
        packets.setblocking(False)
        yield ports
        with suppress(BlockingIOError):
            while ip := packets.recv(IPV4_BYTES + UDP_BYTES + 1):
                udp = ip[IPV4_BYTES:]
                is_from_hub = ip[9] == socket.IPPROTO_UDP and int.from_bytes(udp[0:2]) == PORT
                if is_from_hub and udp[UDP_BYTES] == INITIATION:
                    ports.append(int.from_bytes(udp[2:4]))


class Wire:
    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        self.by_port: dict[int, Handshake] = defaultdict(Handshake)
        self.cookies = 0

    def lets_through(self, frame: bytes) -> bool:
        ip = frame[ETHERNET_BYTES:]
        if frame[12:14] != b"\x08\x00" or ip[9] != socket.IPPROTO_UDP:
            return True
        udp = ip[IPV4_BYTES:]
        source = int.from_bytes(udp[0:2])
        target = int.from_bytes(udp[2:4])
        if source == PORT:
            return self._from_hub(self.by_port[target], udp[UDP_BYTES:])
        return self._from_device(self.by_port[source], udp[UDP_BYTES:])

    def _from_hub(self, device: Handshake, message: bytes) -> bool:
        kind = message[0]
        is_confirmation = kind == TRANSPORT and message[4:8] == device.session
        if kind == INITIATION and _drops(device, "call"):
            return False
        if is_confirmation and _drops(device, "confirmation"):
            return False
        if kind == COOKIE:
            self.cookies += 1
        if kind == INITIATION:  # The hub has no session, whatever it has confirmed before.
            device.back_at = None
        if device.back_at is None and (is_confirmation or kind == RESPONSE):
            device.back_at = time.monotonic()
        return True

    def _from_device(self, device: Handshake, message: bytes) -> bool:
        if message[0] == INITIATION:
            device.has_called = True
        if message[0] == RESPONSE:
            device.session = message[4:8]
            return not _drops(device, "answer")
        return True


def _drops(device: Handshake, packet: str) -> bool:
    if device.to_drop != packet:
        return False
    device.to_drop = ""
    return True
