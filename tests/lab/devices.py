"""Devices that share one link to the site. Each is a real WireGuard interface with its own key.

They are the kernel's if it has WireGuard, and otherwise each is a process of wireguard-go.
"""

import json
import socket
import struct
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from ipaddress import IPv4Address
from itertools import pairwise
from pathlib import Path

from attrs import field, frozen

from nefia.tls.tunnel_keys import new_preshared_key, new_private_key, public_key_of
from tests.lab import idle_devices
from tests.lab.hosts import Host, socket_on
from tests.lab.tunnels import write_tunnel
from tests.lab.wire import Handshake, Wire
from tests.waiting import LIMIT_SECONDS, until

FIRST_ADDRESS = IPv4Address("10.77.1.0")
FIRST_PORT = 20_000
AT_ONCE = 50
"""So many devices connect or ping together. More would make the hub assume an attack."""
ECHO_REQUEST = b"\x08\x00\xf7\xff\x00\x00\x00\x00"
ECHO_REPLY = 0
IP_PKTINFO = 8


@frozen
class Device:
    number: int
    private_key: str = field(factory=new_private_key, repr=False)
    preshared_key: str = field(factory=new_preshared_key, repr=False)

    @cached_property
    def public_key(self) -> str:
        return public_key_of(self.private_key)

    @property
    def address(self) -> str:
        return str(FIRST_ADDRESS + self.number)

    @property
    def port(self) -> int:
        return FIRST_PORT + self.number

    @property
    def interface(self) -> str:
        return f"device{self.number}"


class Devices:
    """`Hub.connect` makes them. A socket on `host` uses the device whose address it binds."""

    def __init__(self, devices: list[Device], server: str, stack: ExitStack) -> None:
        self.all = devices
        self.host = stack.enter_context(Host())
        self.wire = Wire()
        self._server = server
        self._icmp = stack.enter_context(self._icmp_socket())

    def _icmp_socket(self) -> socket.socket:
        made = socket_on(self.host, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
        made.setblocking(False)
        return made

    def bring_up(self, hub: dict[str, str], directory: Path) -> None:
        """Connect them. `hub` is the [Peer] of each device's file."""
        # IPv6 would send router solicitations, so that no device were idle.
        self.host.run("sysctl", "-qw", "net.ipv6.conf.default.disable_ipv6=1")
        for batch in _in_batches(self.all):
            if Path("/sys/module/wireguard").exists():
                self._ip(f"link add {each.interface} type wireguard" for each in batch)
            else:
                self.host.shell(*(f"wireguard-go {each.interface}" for each in batch))
            self.host.shell(
                *(f"wg setconf {it.interface} {_file(it, hub, directory)}" for it in batch)
            )
            self._ip(line for each in batch for line in _routing(each))
        self.await_server()

    def _ip(self, lines) -> None:
        self.host.shell("ip -batch - <<END", *lines, "END")

    def handshake(self, device: Device) -> Handshake:
        return self.wire.by_port[device.port]

    def await_back(self, devices: Sequence[Device] | None = None) -> list[float]:
        """Wait until each device has a new session, and return since when. This sends nothing."""

        def times() -> list[float] | None:
            found = [self.handshake(each).back_at for each in devices or self.all]
            return None if None in found else found

        return until(times, "all devices have a new session", pause=0.1)

    def await_server(self, seconds: float = LIMIT_SECONDS) -> None:
        """Have each device ping the server through the tunnel, until it gets an answer."""
        for batch in _in_batches(self.all):
            with self._icmp_socket() as replies:
                self._await_replies(batch, replies, seconds)

    def _await_replies(self, devices, replies, seconds) -> None:
        waiting = {each.address: each for each in devices}

        def have_replies() -> bool:
            with suppress(BlockingIOError):
                while packet := replies.recv(64):
                    if packet[20] == ECHO_REPLY:
                        waiting.pop(socket.inet_ntoa(packet[16:20]), None)
            for each in waiting.values():
                self._ping(each)
            return not waiting

        until(have_replies, "all devices reach the server", seconds, pause=0.1, max_pause=1)

    @contextmanager
    def sending(self, devices: Sequence[Device], every: float) -> Iterator[None]:
        """Within the block, each of these devices pings the server at this interval."""
        ended = threading.Event()

        def send() -> None:
            while not ended.is_set():
                for each in devices:
                    if not ended.wait(every / len(devices)):
                        self._ping(each)

        sender = threading.Thread(target=send)
        sender.start()
        try:
            yield
        finally:
            ended.set()
            sender.join()

    @contextmanager
    def silences(self) -> Iterator[dict[str, float]]:
        """At the block's end, the result has each address's longest gap between two replies."""
        ended = threading.Event()
        heard: dict[str, list[float]] = defaultdict(list)
        longest: dict[str, float] = {}

        def listen() -> None:
            while not ended.is_set():
                with suppress(TimeoutError):
                    packet = replies.recv(64)
                    if packet[20] == ECHO_REPLY:
                        heard[socket.inet_ntoa(packet[16:20])].append(time.monotonic())

        with self._icmp_socket() as replies:
            replies.settimeout(0.1)
            listener = threading.Thread(target=listen)
            listener.start()
            try:
                yield longest
            finally:
                ended.set()
                listener.join()
        for address, times in heard.items():
            longest[address] = max(b - a for a, b in pairwise([*times, time.monotonic()]))

    def _ping(self, device: Device) -> None:
        source = struct.pack("4x4s4x", socket.inet_aton(device.address))
        control = [(socket.IPPROTO_IP, IP_PKTINFO, source)]
        with suppress(BlockingIOError):
            self._icmp.sendmsg([ECHO_REQUEST], control, 0, (self._server, 0))

    def switch_off(self, device: Device) -> None:
        self.host.run("ip", "link", "delete", device.interface)
        self.all.remove(device)


class IdleDevices(Devices):
    """One program plays them all. They answer the hub's calls, and carry no packets."""

    packet_seconds = 0.0

    def bring_up(self, hub: dict[str, str], directory: Path) -> None:
        program = self.host.start(sys.executable, "-P", idle_devices.__file__)
        keys = [
            (
                each.private_key,
                each.preshared_key,
                each.port,
                _ping_packet(each, self._server).hex(),
            )
            for each in self.all
        ]
        print(json.dumps([hub, keys, self.packet_seconds]), file=program.stdin, flush=True)
        assert program.stdout.readline() == "connected\n"


class UnattendedDevices(IdleDevices):
    """Nobody works with them, but each pings the server every 5 s.

    They renew no session by themselves, so the hub has to call them within three minutes.
    """

    packet_seconds = 5.0


def _ping_packet(device: Device, server: str) -> bytes:
    """Return an IPv4 packet with an echo request, padded as WireGuard does."""
    addresses = socket.inet_aton(device.address) + socket.inet_aton(server)
    start = struct.pack("!BBH4xBB", 0x45, 0, 20 + len(ECHO_REQUEST), 64, socket.IPPROTO_ICMP)
    checksum = -sum(struct.unpack("!9H", start + addresses)) % 0xFFFF
    return (start + checksum.to_bytes(2) + addresses + ECHO_REQUEST).ljust(32, b"\0")


def _file(device: Device, hub: dict[str, str], directory: Path) -> Path:
    own = {"PrivateKey": device.private_key, "ListenPort": device.port}
    peer = hub | {"PresharedKey": device.preshared_key}
    return write_tunnel(directory / device.interface, own, peer)


def _routing(device: Device) -> list[str]:
    return [
        f"address add {device.address} dev {device.interface}",
        f"link set {device.interface} up",
        f"route add default dev {device.interface} table {device.port}",
        f"rule add from {device.address} table {device.port}",
    ]


def _in_batches(devices: list[Device]) -> list[list[Device]]:
    return [devices[first : first + AT_ONCE] for first in range(0, len(devices), AT_ONCE)]
