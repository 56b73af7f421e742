"""Finds out whether this node has lost the way to a network that a hub's clients are given.

Each route that has worked is remembered, because network managers remove a link's routes with its
carrier, and the default route then hides the loss. A route that this node never had is not missed,
nor is one whose link was deleted: only the leader may have it, as for the networks behind peers.
"""

import operator
from collections.abc import Collection, Iterable, Sequence
from contextlib import closing, suppress
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import TypeAlias

import trio

from nefia.base.clock import NodeClock
from nefia.config.schema.services import MAIN_TABLE, ServiceConfig
from nefia.config.tunnel.client_routes import PRIVATE_NETWORKS, is_within
from nefia.hub.gateway.nat import Exit
from nefia.hub.link.route_lookup import Way, link_state, way_to
from nefia.hub.link.route_watch import RouteWatch
from nefia.linux.netlink import NETLINK_ROUTE, Netlink
from nefia.node.replication.replica import Replica
from nefia.services.checks.eligibility import Condition
from nefia.state.records import ClientSettings, TunnelDns

Network: TypeAlias = IPv4Network | IPv6Network

INTERVAL_SECONDS = 1.0
IN_A_ROW = 4
"""The ports of one switch may go down, or come back, two seconds apart without moving anything."""
MAX_NETWORKS = 256


def given_networks(
    clients: Iterable[ClientSettings], dns: TunnelDns | None = None
) -> list[Network]:
    """Return the first `MAX_NETWORKS` of the clients' routes and private name servers."""
    texts: list[str] = []
    for client in dict.fromkeys(clients):
        texts += client.routes or ()
        texts += (each for each in client.dns or () if is_within(each, PRIVATE_NETWORKS))
    if dns:  # The hub's own address exists only on the leader. It stands for the upstreams.
        texts = [each for each in texts if each != dns.address]
        upstreams = (ip for ips in dns.upstreams_by_domain.values() for ip in ips)
        texts += (each for each in upstreams if is_within(each, PRIVATE_NETWORKS))
    return [*map(ip_network, [*dict.fromkeys(texts)][:MAX_NETWORKS])]


class Ways:
    """The routes by which this machine has reached some networks."""

    def __init__(self) -> None:
        self._known: dict[Network, Way] = {}

    def losses(self, given: Sequence[Network], of_leader: Collection[str] = ()) -> list[str]:
        """Return a clause for each lost network. Blocks. Raises OSError.

        `of_leader` has the virtual IPs and the destinations whose routes go with the services.
        """
        moving = [ip_network(each, strict=False) for each in of_leader]
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            own = netlink.addresses()
            # A route such as 10.0.0.0/8 also stands for the attached networks within it. A bridge
            # there is usually that of containers, and loses its carrier with the last of them.
            attached = [
                network
                for index, network in dict.fromkeys((index, at.network) for index, at in own)
                if (link := link_state(netlink, index)) and not (link.fault or link.is_bridge)
            ]
            wide = [each for each in given if each.prefixlen]
            inner = [it for it in (*self._known, *attached) if _is_inside(it, wide)]
            networks = dict.fromkeys((*given, *inner))
            own_ips = {at.ip for _, at in own}
            self._known = {it: way for it, way in self._known.items() if it in networks}
            found = []
            for network in networks:
                # The first address may be a broadcast or anycast address.
                middle = network.num_addresses // 2
                ip = network[middle - 1] if network[middle] in own_ips else network[middle]
                moves = any(ip in each for each in moving)
                if why := self._why_lost(netlink, network, way_to(netlink, ip.packed), moves):
                    found.append(f"{network}, since {why}")
            return found

    def exits(self) -> set[Exit]:
        """Return the ways out of this machine that `losses` has found."""
        return {Exit(way.link, network.version) for network, way in self._known.items()}

    def _why_lost(self, netlink: Netlink, network: Network, now: Way | None, moves: bool) -> str:
        """Compare the way to a network with the last known way, and return the loss or "".

        If the route `moves` with the services, a standby does not miss it.
        """
        before = self._known.get(network)
        if before and (link := link_state(netlink, before.link)):
            if link.fault and (now is None or (now.is_default and not before.is_default)):
                return link.fault
            if now is None and not moves:
                return "its route is gone"
        if now is None or not (link := link_state(netlink, now.link)):
            return ""
        self._known[network] = now
        return link.fault


def _is_inside(network: Network, others: Iterable[Network]) -> bool:
    return any(network[0] in each and network[-1] in each for each in others)


class Uplinks:
    """The check of one hub, on the leader and on standbys. It looks only after a change."""

    def __init__(self, service: str, replica: Replica, clock: NodeClock) -> None:
        self._service = service
        self._replica = replica
        self._clock = clock
        self._ways = Ways()
        self._thread = trio.CapacityLimiter(1)
        self._watch = RouteWatch("lo")  # A standby has no link of the tunnel.
        self._seen: tuple[object, object, object] = (None, None, None)
        """The defaults, profiles and DNS settings at the last look. A change replaces them."""
        self._given: list[Network] = []
        self._lost: list[str] = []
        self.exits: set[Exit] = set()
        """The ways by which the networks that the clients are given were last reached."""

    def condition(self, services: Sequence[ServiceConfig]) -> Condition:
        moving = [it for each in services for it in each.destinations(str(MAIN_TABLE), but="lo")]
        moving += (it for each in services for it in getattr(each, "all_addresses", ()))
        return Condition(
            "uplink",
            self._service,
            lambda: self._ask(moving),
            INTERVAL_SECONDS,
            failures=IN_A_ROW,
            successes=IN_A_ROW,
            shows_outage=True,
        )

    async def _ask(self, of_leader: Collection[str]) -> str:
        tunnels = self._replica.applier.machine.tunnels
        profiles = tunnels.profiles
        dns = tunnels.of(TunnelDns).records.get(self._service)
        tables = profiles.defaults.records, profiles.table.records

        def look() -> tuple[list[Network], list[str], set[Exit]]:
            own = (
                it.client for each in tables for it in each.values() if it.service == self._service
            )
            given = given_networks(own, dns)
            return given, self._ways.losses(given, of_leader), self._ways.exits()

        has_new_settings = any(map(operator.is_not, (*tables, dns), self._seen, strict=False))
        has_new_routes = bool(self._given) and self._watch.take_change()
        if not any(tables):
            self._given = []
            self._lost = []
            self.exits = set()
        elif has_new_settings or has_new_routes or self._lost:
            self._seen = (None, None, None)
            # If the kernel does not answer, the last result stands.
            with (
                suppress(OSError),
                self._clock.deadline_scope(self._clock.now() + INTERVAL_SECONDS),
            ):
                self._given, self._lost, self.exits = await trio.to_thread.run_sync(
                    look, abandon_on_cancel=True, limiter=self._thread
                )
                self._seen = (*tables, dns)
        return f"it cannot route from {self._service} to {self._lost[0]}" if self._lost else ""

    def close(self) -> None:
        self._watch.close()
