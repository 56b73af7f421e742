"""Keeps track of the hub's ports that DNAT on this machine takes away.

k3s's ingress, for example, redirects port 443 to a container. The portal can still listen on that
port, but no client reaches it. This module lists the addresses and ports that clients dial, and
regularly has `dnat` follow them through the NAT rules.
"""

import math
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Literal, TypeAlias

import trio

from nefia.api.remarks.ports import PortDiverted
from nefia.base.clock import NodeClock, tick
from nefia.base.execute import execute
from nefia.base.text import ip_of, parse_address
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.services import ServiceConfig
from nefia.hub.dnat import Packet, diversions
from nefia.hub.gateway.iptables import has_legacy_table
from nefia.hub.hubs import tunnels_of
from nefia.linux import nftables as nft
from nefia.linux.netlink import NETLINK_ROUTE, Netlink, unpacked
from nefia.node.node import Node

INTERVAL_SECONDS = 10.0
RECHECK_SECONDS = 60.0
"""The pause between looks while the rules stay the same. An address may move to another link."""
MAX_ADDRESSES = 64
LOOK_SECONDS = 10.0
"""The time limit for reading the rules. After it, the last result stays."""

_Dialed: TypeAlias = tuple[str, Literal["tcp", "udp"], int, IPv4Address | IPv6Address]
"""A service's name, with the protocol, the port and the address that its clients dial."""


class DivertedPorts:
    """`found` is about all services, whether or not they run here."""

    def __init__(self, node: Node, clock: NodeClock) -> None:
        self._node = node
        self._clock = clock
        self.services: Sequence[ServiceConfig] = ()
        self.found: list[PortDiverted] = []

    async def run(self) -> None:
        """Keep `found` up to date.

        Listing the NAT rules starts a program. So where the kernel counts their changes, they are
        listed only after a change, or after `RECHECK_SECONDS`.
        """
        seen = None
        due = -math.inf
        while True:
            await tick(self._clock, INTERVAL_SECONDS)
            dialed = [*self._dialed()]
            if not dialed:
                self.found = []
                seen = None
                continue
            now = self._clock.now()
            with self._clock.deadline_scope(now + LOOK_SECONDS), suppress(OSError):
                generation = await trio.to_thread.run_sync(_generation, abandon_on_cancel=True)
                if generation is None or (dialed, generation) != seen or now >= due:
                    self.found = await self._look(dialed)
                    seen = dialed, generation
                    due = now + RECHECK_SECONDS

    async def _look(self, dialed: Sequence[_Dialed]) -> list[PortDiverted]:
        ips = {ip for *_, ip in dialed}
        links = await trio.to_thread.run_sync(_links_of, ips, abandon_on_cancel=True)
        packets = {
            Packet(protocol, ip, port, links[ip]): service for service, protocol, port, ip in dialed
        }
        return lost_ports(packets, await diversions([*packets], execute))

    def _dialed(self) -> Iterator[_Dialed]:
        for name, tunnel in tunnels_of(self._node).items():
            if tunnel.last_file and (port := tunnel.last_file.listen_port):
                ips = self._addresses(tunnel.config.sources)
                yield from ((name, "udp", port, ip) for ip in ips)
        for each in self.services:
            if isinstance(each, PortalConfig) and not each.socket_path:
                host, own = parse_address(each.listen) if each.listen else ("", each.port)
                ips = self._addresses([] if host in ("", "0.0.0.0", "::") else [host])
                for port in (own, each.acme.port) if each.acme else (own,):
                    yield from ((each.name, "tcp", port, ip) for ip in ips)

    def _addresses(self, named: Sequence[str]) -> list[IPv4Address | IPv6Address]:
        """Return those that a service names, or else the virtual IPs, or else this node's own."""
        members = self._node.configuration.members
        own = [it.address for it in members if it.id == self._node.node_id and it.address]
        hosts = named or [ip for each in self.services for ip in each.ips]
        hosts = hosts or [parse_address(each)[0] for each in own]
        return [ip for ip in map(ip_of, hosts[:MAX_ADDRESSES]) if ip and not ip.is_loopback]


def _generation() -> int | None:
    """Return a number that changes with the NAT rules, or None if this machine has no such number.

    iptables-legacy does not count its changes. A call blocks while the kernel looks for a module.
    """
    if has_legacy_table(4, "nat") or has_legacy_table(6, "nat"):
        return None
    with suppress(OSError):
        return nft.generation()
    return None


def lost_ports(services: Mapping[Packet, str], targets: Mapping[Packet, str]) -> list[PortDiverted]:
    """Return the ports that are diverted at all of their addresses of one IP version.

    A web server may have port 443 of one virtual IP, while clients dial another for the portal.
    """
    open_ports = {(it.protocol, it.port, it.ip.version) for it in services if it not in targets}
    lost = {
        (it.protocol, it.port): PortDiverted(services[it], it.protocol.upper(), it.port, target)
        for it, target in targets.items()
        if (it.protocol, it.port, it.ip.version) not in open_ports
    }
    return [*lost.values()]


def _links_of(
    ips: set[IPv4Address | IPv6Address],
) -> dict[IPv4Address | IPv6Address, frozenset[str]]:
    """Return the interfaces that are in each address's network. Raises OSError."""
    names = dict(socket.if_nameindex())
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        found = {(it.network, it.prefix, it.link) for it in netlink.dump_addresses()}
    networks = [
        (ip_network(f"{unpacked(network)}/{prefix}"), names[link])
        for network, prefix, link in found
        if link in names
    ]
    return {ip: frozenset(name for network, name in networks if ip in network) for ip in ips}
