"""Makes a site a hub behind a strict firewall, which has to call clients that send nothing.

    machines ── 192.0.2.0/24 ── router ── 198.51.100.0/24 ─┬─ direct
                2001:db8::/64             2001:db8:1::/64  ├─ busy, the site's client
                                                           └─ NAT ── natted

The site needs the network `DUAL_STACK`. Every client has two tunnels: wg4 to the virtual IPv4
address and wg6 to the IPv6 one. All files are in /etc/wireguard, where AppArmor allows them.
"""

import time
from collections.abc import Sequence
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, Self

from attrs import frozen

from nefia.base.text import format_address
from tests.lab.capture import Capture
from tests.lab.hosts import TOOLS, Host, needs
from tests.lab.hub import await_endpoints
from tests.lab.laptops import Subnet, behind_nat
from tests.lab.machines.base import Machine
from tests.lab.machines.namespace import RAFT_PORT
from tests.lab.moves import Fault
from tests.lab.network import Network
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.lab.tunnels import IPV4, IPV6, Family, absent_peers, new_pair, reaches, write_tunnel
from tests.lab.wire import INITIATION
from tests.waiting import SLOWDOWN, at_leisure, until

INTERNET = Network("198.51.100.", "2001:db8:1::")
CLIENTS = {"direct": 11, "busy": 12, "natted": 13}
"""The last part of each client's public address, and of its address in the tunnels."""
IDLE = ("direct", "natted")
HANDSHAKE_SECONDS = 10.0 * SLOWDOWN

FIREWALL = f"""
table inet firewall {{
    chain input {{
        type filter hook input priority filter; policy drop;
        iif lo accept
        icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
        ct state invalid drop
        ct state established,related accept
        meta l4proto {{ tcp, udp }} th dport {RAFT_PORT} accept
        udp dport {{ 51824, 51826 }} accept
        iifname "wg*" accept
    }}
    chain forward {{ type filter hook forward priority filter; policy drop; }}
}}
"""
HOME_FIREWALL = """table inet home { chain input { type filter hook input priority filter
    iif eth0 meta l4proto udp drop
}; }"""
NO_INITIATIONS = f"""
table inet passive {{
    chain out {{
        type filter hook output priority filter;
        udp dport {{ 51824, 51826 }} @th,64,8 {INITIATION} drop
    }}
}}
"""
"""A client with this rule cannot begin a handshake, so WireGuard's 15 s timeout rescues no test."""
KEEP_MAPPINGS = (
    "sysctl -qw net.netfilter.nf_conntrack_udp_timeout=3600"
    " net.netfilter.nf_conntrack_udp_timeout_stream=3600"
)
"""This stands in for a keepalive, which would tell a new hub where the client is."""


needs_vpn = needs(*TOOLS, "wg", "wg-quick", "wireguard-go", "iptables", "ip6tables")


@frozen
class Interface:
    """One IP version's tunnel."""

    name: str
    port: int
    family: Family
    internet: str
    iptables: str

    @property
    def endpoint(self) -> str:
        return format_address(self.family.virtual_ip, self.port)

    def inside(self, number: int) -> str:
        return f"{self.family.tunnel}{number}"

    def services(self) -> list[dict[str, Any]]:
        ip = self.family.virtual_ip
        file = f"/etc/wireguard/{self.name}.conf"
        return [
            virtual_ip(f"{ip}/{self.family.prefix}", f"{self.name}-address"),
            {"name": self.name, "kind": "wireguard", "config": file, "source": ip},
        ]


WG4 = Interface("wg4", 51824, IPV4, INTERNET.ipv4, "iptables")
WG6 = Interface("wg6", 51826, IPV6, INTERNET.ipv6, "ip6tables")


class IdleClients:
    """The hub's files list `absent` more peers, which never connect."""

    def __init__(
        self, site: Site, interfaces: Sequence[Interface] = (WG4, WG6), absent: int = 0
    ) -> None:
        self.site = site
        self._interfaces = interfaces
        self._hub_keys = new_pair()
        self._keys = {name: new_pair() for name in CLIENTS}
        router = site.add_router()
        self.capture: Capture = site.add(Capture(router))
        internet = Subnet(site, router, INTERNET)
        self._hosts = {name: internet.add_host(number) for name, number in CLIENTS.items()}
        nat = self._hosts["natted"]
        self._hosts["natted"] = behind_nat(site, nat)
        nat.shell(f"nft '{HOME_FIREWALL}'", KEEP_MAPPINGS)
        files = site.directory / "wireguard"
        for interface in interfaces:
            self._write_hub_file(files, interface, absent)
        lines = (f"mount --bind {files} /etc/wireguard", f"nft '{FIREWALL}'")
        site.at_boot(lambda machine: machine.host.shell(*lines))

    def _write_hub_file(self, directory: Path, interface: Interface, absent: int) -> None:
        masquerade = f"{interface.iptables} -t nat {{}} POSTROUTING -o eth0 -j MASQUERADE"
        address = f"{interface.inside(1)}/{interface.family.prefix}"
        own = {
            "PrivateKey": self._hub_keys.private,
            "ListenPort": interface.port,
            "Address": f"{address}, fd78::/64" if absent else address,
            "PostUp": masquerade.format("-A"),
            "PostDown": masquerade.format("-D"),
        }
        peers = (
            {"PublicKey": self._keys[name].public, "AllowedIPs": interface.inside(number)}
            for name, number in CLIENTS.items()
        )
        write_tunnel(directory, own, *peers, *absent_peers(absent), name=interface.name)

    def form(self, *more: dict[str, Any]) -> Self:
        """Form the site with `more` services after the tunnels, and connect the clients."""
        self.site.form(*(each for it in self._interfaces for each in it.services()), *more)
        for name, host in self._hosts.items():
            self._connect(name, host)
        keys = [each.public for each in self._keys.values()]
        for interface in self._interfaces:
            self.site.add_client(interface.inside(1), on=self._hosts["busy"])
            await_endpoints(self.site, keys, service=interface.name)
        return self

    def _connect(self, name: str, host: Host) -> None:
        files = self.site.directory / name
        files.mkdir()
        host.run("mount", "--bind", str(files), "/etc/wireguard")
        for interface in self._interfaces:
            address = f"{interface.inside(CLIENTS[name])}/{interface.family.prefix}"
            own = {"PrivateKey": self._keys[name].private, "MTU": 1420, "Address": address}
            hub = {"PublicKey": self._hub_keys.public, "Endpoint": interface.endpoint}
            write_tunnel(files, own, hub | {"AllowedIPs": interface.inside(1)}, name=interface.name)
            host.run("wg-quick", "up", interface.name)
            _await_reply(host, interface.inside(1))
        if name in IDLE:
            host.run("nft", NO_INITIATIONS)

    def fail_over(self, fault: Fault) -> dict[tuple[str, str], float]:
        """Depose the active hub, check that its successor reaches the clients, and repair it.

        Returns the seconds from the fault to the new hub's first message of a completed handshake,
        by interface and idle client.
        """
        self.site.cluster.wait_healthy()
        old = self.site.serving()
        self.capture.packets().clear()
        at_leisure(self.capture.packets, "the hub answers the busy client")
        began = time.time()
        with fault(old):
            new = self.site.serving(but=old)
            # No ping before the handshakes: it would make the hub begin one.
            at_leisure(lambda: self._has_sessions(new), "the hub calls all", HANDSHAKE_SECONDS)
            for interface in self._interfaces:
                for number in CLIENTS.values():
                    _await_reply(new.host, interface.inside(number))
            if old.is_on:
                at_leisure(lambda: not self._masquerades(old), "PostDown has run")
            return {client: end - began for client, end in self._judge(old, new).items()}

    def _has_sessions(self, hub: Machine) -> bool:
        lines = hub.host.run("wg", "show", "all", "latest-handshakes").splitlines()
        sessions = [line for line in lines if not line.endswith("\t0")]
        return len(sessions) == len(CLIENTS) * len(self._interfaces)

    def _masquerades(self, hub: Machine) -> bool:
        rules = (hub.host.run(each.iptables, "-t", "nat", "-S") for each in self._interfaces)
        return any("MASQUERADE" in each for each in rules)

    def _judge(self, old: Machine, new: Machine) -> dict[tuple[str, str], float]:
        """Check the order of the captured packets. Return when each idle client had its session."""
        packets = self.capture.packets()
        senders = [mac for mac, _ in groupby(packet.mac for packet in packets)]
        assert senders == [old.mac, new.mac], f"hubs sent in the order {senders}"
        endpoints = {interface.endpoint for interface in self._interfaces}
        strays = [packet for packet in packets if packet.source not in endpoints]
        assert not strays, f"not from a virtual IP: {strays[:3]}"
        ends = {}
        for interface in self._interfaces:
            for name in IDLE:
                target = f"{interface.internet}{CLIENTS[name]}"
                sent = [each for each in packets if each.mac == new.mac and each.target == target]
                # A second initiation would mean that the first was lost, and 5 s with it.
                begins = [each.kind == INITIATION for each in sent[:2]]
                assert begins == [True, False], f"{name} was sent {sent[:3]}"
                ends[interface.name, name] = sent[1].at
        return ends


def _await_reply(host: Host, address: str) -> None:
    until(partial(reaches, host, address, seconds=1), f"{address} answers a ping")
