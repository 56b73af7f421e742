"""Chooses the routes of a client's file, so that they cannot cut the device off.

A device must reach the hub's endpoint and its own networks outside the tunnel, and a private name
server through it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import collapse_addresses, ip_network
from typing import Any

from nefia.api.tunnels import Hub

EVERYTHING = ("0.0.0.0/0", "::/0")
"""A full tunnel has both IP versions, since IPv6 traffic would otherwise bypass an IPv4 tunnel."""
PRIVATE_NETWORKS = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")
LOCAL_NETWORKS = ("127.0.0.0/8", "169.254.0.0/16", "::1/128", "fe80::/10")
PRIVATE_DOMAINS = (".internal", ".local", ".localhost", ".home.arpa", ".lan")


def routes_for(hub: Hub, wanted: Iterable[str], dns: Iterable[str]) -> tuple[str, ...]:
    """Return the tunnel's networks, the wanted ones and private name servers, without the hub."""
    routes = [*hub.networks, *wanted]
    servers = [each for each in dns if is_within(each, PRIVATE_NETWORKS)]
    routes += [each for each in servers if not is_within(each, routes)]
    networks: list[Any] = [*map(ip_network, routes)]
    host = endpoint_host(hub)
    try:
        dialled = [ip_network(host)]
    except ValueError:
        # A public name with a private virtual IP is taken to be that of a router in between.
        dialled = [ip_network(ip) for ip in hub.sources if is_private(host) or not is_private(ip)]
        networks = _with_default_routes(networks)
    for address in dialled:
        networks = [*_excluding(address, networks)]
    return simplified(map(str, networks))


def simplified(routes: Iterable[str]) -> tuple[str, ...]:
    """Return each route once. A full tunnel needs no others."""
    unique = dict.fromkeys(routes)
    return EVERYTHING if all(each in unique for each in EVERYTHING) else tuple(unique)


def endpoint_host(hub: Hub) -> str:
    return (hub.endpoint or "").rpartition(":")[0].strip("[]")


def is_private(host: str) -> bool:
    """Tell whether an address or a name is of a kind that the internet does not have."""
    name = host.lower().rstrip(".")
    is_private_name = name.endswith(PRIVATE_DOMAINS) or not {".", ":"} & {*name}
    return is_private_name or is_within(host, PRIVATE_NETWORKS + LOCAL_NETWORKS)


def is_within(text: str, networks: Iterable[str]) -> bool:
    """Tell whether `text` is an address or a network that one of `networks` contains."""
    with suppress(ValueError):
        inner = ip_network(text)
        return any(inner[0] in each and inner[-1] in each for each in map(ip_network, networks))
    return False


def _excluding(address: Any, networks: Iterable[Any]) -> Iterator[Any]:
    """wg-quick keeps its own packets out of a default route, but out of no other."""
    for network in networks:
        if network.prefixlen and address[0] in network:
            yield from sorted(network.address_exclude(address))
        else:
            yield network


def _with_default_routes(networks: list[Any]) -> list[Any]:
    """Replace routes that add up to a default route, since they contain any endpoint."""
    for default in map(ip_network, EVERYTHING):
        same = [each for each in networks if each.version == default.version and each.prefixlen]
        if [*collapse_addresses(same)] == [default]:
            networks = [default if each.version == default.version else each for each in networks]
    return networks
