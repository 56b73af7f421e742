"""A hub whose `wg0` is a veth, so that one host can send as any peer.

peers 10.77.0.0/24, fd77::/64 ── wg0  hub  lan ── server 10.1.0.2, fd01::2
"""

import re
import socket
import struct
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from ipaddress import ip_address
from typing import Any

from nefia.hub.access.layout import layout_of
from nefia.hub.access.restriction import Restriction
from nefia.hub.access.tables import AccessTables
from nefia.state.records import AccessRule, TunnelAccess
from tests.lab.hosts import Host
from tests.opened import Opened

SERVER, HUB = "10.1.0.2", "10.77.0.1"
WITNESS = """table inet witness {
    counter passed {}
    chain input { type filter hook input priority 0; iifname wg0 counter name passed; }
    chain forward { type filter hook forward priority 0; iifname wg0 counter name passed; }
}"""
_TALLY = """table inet tally {
    set seen { typeof meta length; flags dynamic; }
    chain input { type filter hook input priority 1; iifname wg0 add @seen { meta length } drop; }
    chain out { type filter hook forward priority 1; iifname wg0 add @seen { meta length } drop; }
}"""
_LENGTHS = range(100, 1500)
_EXPERIMENTAL_PROTOCOL = 253
_ECHO = {socket.AF_INET: b"\x08\0\xf7\xff\0\0\0\0", socket.AF_INET6: b"\x80\0\0\0\0\0\0\0"}
_IP_TRANSPARENT = 19


def restriction(groups: Mapping[str, str | None], *rules: str, default="none") -> Restriction:
    """Each rule is a group, a target and perhaps ports, with spaces between."""
    access = TunnelAccess("wg0", default, tuple(AccessRule(*each.split()) for each in rules))
    access.check()
    return Restriction(access, groups, frozenset())


def _packet(source: str, target: str, ports: str, length: int) -> bytes:
    """Build an IP packet. The rules look at no checksum, and the kernel fills in that of IPv4."""
    port, _, name = ports.rpartition("/")
    icmp = socket.IPPROTO_ICMPV6 if ":" in source else socket.IPPROTO_ICMP
    numbers = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP, "icmp": icmp}
    protocol = numbers.get(name, _EXPERIMENTAL_PROTOCOL)
    if ":" in source:
        header = struct.pack("!IHBB", 6 << 28, length - 40, protocol, 64)
    else:
        header = struct.pack("!BxH4xBB2x", 0x45, length, 64, protocol)
    addresses = ip_address(source).packed + ip_address(target).packed
    return (header + addresses + struct.pack("!HH", 40_000, int(port or 0))).ljust(length, b"\0")


class AccessNetwork(Opened):
    """Without neighbour discovery, a packet has arrived by the time that it is sent."""

    def open(self, stack: ExitStack) -> None:
        self.hub, self.peers, self.server = hosts = [stack.enter_context(Host()) for _ in range(3)]
        self._threads = {host: stack.enter_context(ThreadPoolExecutor(1)) for host in hosts}
        for host in hosts:
            self.on(host, host.move_thread_here)
        self.hub.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        self._link("wg0", self.peers, "10.77.0.", "fd77::", 11)
        self._link("lan", self.server, "10.1.0.", "fd01::", 2)
        self.hub.run("sh", "-ec", "ip route add default dev lan; ip -6 route add default dev lan")
        self.hub.run("ip", "route", "add", "10.50.0.0/16", "dev", "wg0")
        self.hub.run("nft", WITNESS)
        self.tables = AccessTables("wg0")
        stack.callback(self.tables.close)

    def _link(self, name: str, host: Host, four: str, six: str, number: int) -> None:
        self.hub.run(
            "ip", "link", "add", name, "type", "veth", "peer", "eth0", "netns", str(host.pid)
        )
        for end, link, last in ((self.hub, name, 1), (host, "eth0", number)):
            lines = (
                f"ip link set {link} address 02:00:00:00:00:01 arp off addrgenmode none",
                f"ip link set {link} up",
                f"ip address add {four}{last}/24 dev {link}",
                f"ip address add {six}{last}/64 dev {link}",
            )
            end.run("sh", "-ec", "\n".join(lines))
        host.run("sh", "-ec", "ip route add default dev eth0; ip -6 route add default dev eth0")

    def on(self, host: Host, function: Callable[..., Any], *arguments: object) -> Any:
        """Call a function in the host's network namespace."""
        return self._threads[host].submit(function, *arguments).result()

    def put(self, wanted: Restriction | None, *ports: tuple[str, int]) -> None:
        put = self.tables.put if wanted else self.tables.put_plain
        self.on(self.hub, put, layout_of("wg0", wanted, frozenset(ports)))

    def socket(self, host: Host, *kind: int) -> socket.socket:
        return self.on(host, socket.socket, *kind)

    def passed(self) -> int:
        """Return how many packets of the peers the hub has let through so far."""
        listing = self.hub.run("nft", "list counter inet witness passed")
        return int(re.findall(r"packets (\d+)", listing)[0])

    def passes(self, source: str, target: str, ports: str = "9/udp") -> bool:
        """Send one packet from a peer's address."""
        family, before = socket.AF_INET6 if ":" in source else socket.AF_INET, self.passed()
        port, _, protocol = ports.rpartition("/")
        icmp = socket.IPPROTO_ICMPV6 if ":" in source else socket.IPPROTO_ICMP
        kind = {"tcp": (socket.SOCK_STREAM,), "udp": (socket.SOCK_DGRAM,)}.get(protocol)
        with self.socket(self.peers, family, *kind or (socket.SOCK_RAW, icmp)) as probe:
            if kind:
                probe.setsockopt(socket.SOL_IP, _IP_TRANSPARENT, 1)
            probe.setblocking(False)
            probe.bind((source, 0))
            probe.connect_ex((target, int(port or 0)))
            if protocol != "tcp":
                probe.send(_ECHO[family])
        return self.passed() > before

    def passing(self, packets: Sequence[tuple[str, str, str]]) -> set[tuple[str, str, str]]:
        """Like `passes` for many packets, which their lengths tell apart. They end at the hub."""
        passed = set()
        raw = socket.SOCK_RAW, socket.IPPROTO_RAW
        self.hub.run("nft", _TALLY)
        with (
            self.socket(self.peers, socket.AF_INET, *raw) as four,
            self.socket(self.peers, socket.AF_INET6, *raw) as six,
        ):
            for first in range(0, len(packets), len(_LENGTHS)):
                by_length = dict(zip(_LENGTHS, packets[first:], strict=False))
                for length, (source, target, ports) in by_length.items():
                    sender = six if ":" in source else four
                    sender.sendto(_packet(source, target, ports, length), (target, 0))
                listing = self.hub.run("nft", "list set inet tally seen").partition("elements")[2]
                passed |= {by_length[int(each)] for each in re.findall("[0-9]+", listing)}
                self.hub.run("nft", "flush set inet tally seen")
        self.hub.run("nft", "delete table inet tally")
        return passed
