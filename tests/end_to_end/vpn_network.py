"""The network of a company's VPN: three firewalled hubs, a router, and clients that are idle.

    hub 1..3 ── 192.0.2.0/24 ── router ── 198.51.100.0/24 ─┬─ direct
                2001:db8::/64             2001:db8:1::/64  ├─ busy
                                                           └─ NAT ── natted

Every client has two tunnels: wg4 to the hub's virtual IPv4 address and wg6 to the IPv6 one. The
router's capture shows which hub sent what, whichever address it used.
"""

from __future__ import annotations

import socket
import struct
from base64 import b64encode
from contextlib import ExitStack, suppress
from hashlib import sha256
from ipaddress import ip_address
from pathlib import Path

from attrs import frozen

from tests.lab.hosts import TOOLS, Host, Switch, needs, socket_on
from tests.lab.tunnels import new_pair
from tests.opened import Opened
from tests.waiting import until

CLUSTER_PORT = 9700
CLIENTS = {"direct": 11, "busy": 12, "natted": 13}
"""The last part of each client's public address, and of its address in the tunnels."""
IDLE = ("direct", "natted")
INITIATION = 1
"""The type of the message that begins a WireGuard handshake."""

FIREWALL = f"""
table inet firewall {{
    chain input {{
        type filter hook input priority filter; policy drop;
        iif lo accept
        icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
        ct state invalid drop
        ct state established,related accept
        meta l4proto {{ tcp, udp }} th dport {CLUSTER_PORT} accept
        udp dport {{ 51824, 51826 }} accept
        iifname "wg*" accept
    }}
    chain forward {{ type filter hook forward priority filter; policy drop; }}
}}
"""
HOME_ROUTER = """
table inet home {
    chain input { type filter hook input priority filter; iif eth0 meta l4proto udp drop; }
    chain out { type nat hook postrouting priority srcnat; oif eth0 masquerade; }
}
"""
NO_INITIATIONS = f"""
table inet passive {{
    chain out {{
        type filter hook output priority filter;
        udp dport {{ 51824, 51826 }} @th,64,8 {INITIATION} drop
    }}
}}
"""
"""A client with this rule cannot begin a handshake, so WireGuard's 15 s timeout rescues no test."""
FORWARD = "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1"
KEEP_MAPPINGS = (
    "sysctl -qw net.netfilter.nf_conntrack_udp_timeout=3600"
    " net.netfilter.nf_conntrack_udp_timeout_stream=3600"
)
"""This stands in for a keepalive, which would tell a new hub where the client is."""

ETH_P_ALL, ETH_P_IP, ETH_P_IPV6 = 3, b"\x08\x00", b"\x86\xdd"
SO_RCVBUFFORCE, SO_TIMESTAMP = 33, 29

needs_vpn = needs(*TOOLS, "wg", "wg-quick", "wireguard-go", "iptables", "ip6tables")


@frozen
class Family:
    """One IP version's tunnel. An address is a network's text followed by a host's number."""

    interface: str
    port: int
    hubs: str
    internet: str
    home: str
    inside: str
    prefix: int
    iptables: str

    @property
    def virtual_ip(self) -> str:
        return f"{self.hubs}10"

    @property
    def endpoint(self) -> str:
        ip = self.virtual_ip
        return f"[{ip}]:{self.port}" if ":" in ip else f"{ip}:{self.port}"


IPV4 = Family("wg4", 51824, "192.0.2.", "198.51.100.", "10.231.9.", "10.77.0.", 24, "iptables")
IPV6 = Family("wg6", 51826, "2001:db8::", "2001:db8:1::", "fd09::", "fd77::", 64, "ip6tables")


@frozen
class Packet:
    """A WireGuard message from a hub. `at` is the kernel's wall-clock time."""

    at: float
    hub: int
    source: str
    target: str
    kind: int


def shell(host: Host, *lines: str) -> str:
    return host.run("sh", "-ec", "\n".join(lines))


class VpnNetwork(Opened):
    """`directory/wireguard` has the hubs' files. `absent_peers` more peers never connect."""

    def __init__(
        self, directory: Path, families: tuple[Family, ...] = (IPV4, IPV6), absent_peers: int = 0
    ) -> None:
        self.families = families
        self.files = directory / "wireguard"
        self._directory, self._absent_peers = directory, absent_peers
        self._hub_keys = new_pair()
        self.keys = {name: new_pair() for name in CLIENTS}
        self._ports: dict[int, str] = {}
        self._packets: list[Packet] = []

    def open(self, stack: ExitStack) -> None:
        self._stack = stack.enter_context(ExitStack())  # `stack` takes nothing once this returns.
        self._lan, internet, home = (stack.enter_context(Switch()) for _ in range(3))
        router, nat = (stack.enter_context(Host()) for _ in range(2))
        self.clients = {name: stack.enter_context(Host()) for name in CLIENTS}
        self._connect(self._lan, router, "hubs", 254)
        self._connect(internet, router, "internet", 254, "eth1")
        for name, number in CLIENTS.items():
            host = nat if name == "natted" else self.clients[name]
            self._connect(internet, host, "internet", number)
        self._connect(home, nat, "home", 254, "eth1")
        self._connect(home, self.clients["natted"], "home", 2)
        shell(router, FORWARD)
        shell(nat, FORWARD, f"nft '{HOME_ROUTER}'", KEEP_MAPPINGS)
        self._capture = stack.enter_context(socket_on(router, socket.AF_PACKET, socket.SOCK_RAW))
        self._capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
        self._capture.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
        self._capture.bind(("eth0", ETH_P_ALL))
        self._capture.setblocking(False)
        self.files.mkdir()
        for family in self.families:
            _write_secret(self.files / f"{family.interface}.conf", self._hub_file(family))
        self.hubs = [self.new_hub(number) for number in range(3)]

    def _connect(
        self, switch: Switch, host: Host, network: str, number: int, interface: str = "eth0"
    ) -> str:
        """Number 254 is the network's router. Returns the switch's port."""
        four, six = getattr(IPV4, network), getattr(IPV6, network)
        port = switch.plug_in(host, f"{four}{number}/24", interface)
        routes = [f"ip route add default via {each}254" for each in (four, six) if number != 254]
        shell(host, f"ip address add {six}{number}/64 dev {interface}", *routes)
        return port

    def new_hub(self, number: int) -> Host:
        """Replace a hub by a freshly booted machine. Its MAC address ends in `number`."""
        if number in self._ports:
            self._lan.run("ip", "link", "delete", self._ports[number])
        host = self._stack.enter_context(Host())
        self._ports[number] = self._connect(self._lan, host, "hubs", number + 1)
        shell(
            host,
            f"ip link set eth0 address 02:00:00:00:00:0{number}",
            f"mount --bind {self.files} /etc/wireguard",
            f"nft '{FIREWALL}'",
        )
        return host

    def unplug(self, number: int) -> None:
        self._lan.set_port(self._ports[number], "down")

    def _hub_file(self, family: Family) -> str:
        masquerade = f"{family.iptables} -t nat {{}} POSTROUTING -o eth0 -j MASQUERADE"
        peers = [(self.keys[name].public, f"{family.inside}{n}") for name, n in CLIENTS.items()]
        peers += [(_any_key(n), f"fd78::{n + 1:x}") for n in range(self._absent_peers)]
        return (
            f"[Interface]\nPrivateKey = {self._hub_keys.private}\nListenPort = {family.port}\n"
            f"Address = {family.inside}1/{family.prefix}\n"
            + ("Address = fd78::/64\n" if self._absent_peers else "")
            + f"PostUp = {masquerade.format('-A')}\nPostDown = {masquerade.format('-D')}\n"
            + "".join(f"[Peer]\nPublicKey = {key}\nAllowedIPs = {ip}\n" for key, ip in peers)
        )

    def connect_clients(self) -> None:
        """Connect each client to the hub. After that, only the busy one sends on its own."""
        for name, host in self.clients.items():
            files = self._directory / name
            files.mkdir()
            host.run("mount", "--bind", str(files), "/etc/wireguard")
            for family in self.families:
                file = files / f"{family.interface}.conf"
                _write_secret(
                    file,
                    f"[Interface]\nPrivateKey = {self.keys[name].private}\nMTU = 1420\n"
                    f"Address = {family.inside}{CLIENTS[name]}/{family.prefix}\n"
                    f"[Peer]\nPublicKey = {self._hub_keys.public}\nEndpoint = {family.endpoint}\n"
                    f"AllowedIPs = {family.inside}1\n",
                )
                host.run("wg-quick", "up", family.interface)
                await_reply(host, f"{family.inside}1")
                if name not in IDLE:
                    host.keep("ping", "-nqi0.2", f"{family.inside}1")
            if name in IDLE:
                host.run("nft", NO_INITIATIONS)

    def captured(self) -> list[Packet]:
        """Return the hubs' WireGuard messages as the router saw them. The caller may clear the
        list."""
        with suppress(BlockingIOError):
            while True:
                frame, [(_, _, stamp)], _, _ = self._capture.recvmsg(128, 64)
                seconds, microseconds = struct.unpack("ll", stamp)
                if packet := _parse(frame, seconds + microseconds / 1e6):
                    self._packets.append(packet)
        return self._packets


def await_reply(host: Host, address: str) -> None:
    def replies() -> bool:
        return ", 0% packet loss" in host.run("ping", "-nc1", "-W1", address, check=False)

    until(replies, f"{address} answers a ping")


def _parse(frame: bytes, at: float) -> Packet | None:
    mac, kind, ip = frame[6:12], frame[12:14], frame[14:]
    if kind == ETH_P_IP:
        protocol, source, target, udp = ip[9], ip[12:16], ip[16:20], ip[20:]
    elif kind == ETH_P_IPV6:
        protocol, source, target, udp = ip[6], ip[8:24], ip[24:40], ip[40:]
    else:
        return None
    if mac[:5] != b"\2\0\0\0\0" or protocol != socket.IPPROTO_UDP:
        return None
    if int.from_bytes(udp[2:4]) == CLUSTER_PORT:
        return None  # The switch floods Raft packets meant for a hub that it has lost.
    port, sender = int.from_bytes(udp[:2]), ip_address(source)
    endpoint = f"[{sender}]:{port}" if sender.version == 6 else f"{sender}:{port}"
    return Packet(at, mac[5], endpoint, str(ip_address(target)), udp[8])


def _any_key(number: int) -> str:
    """Return a public key without a known private key."""
    return b64encode(sha256(str(number).encode()).digest()).decode()


def _write_secret(path: Path, text: str) -> None:
    path.touch(mode=0o600)
    path.write_text(text)
