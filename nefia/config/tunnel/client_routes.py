"""Chooses the routes (`AllowedIPs`) of a client's file, so that they cannot cut the device off.

Suppose that a client routes 10.0.0.0/8 into the tunnel, and dials the hub at 10.1.2.3. WireGuard's
own packets would then enter the tunnel too. So that route is split into networks that leave out the
hub's address. Conversely, a private name server can be reached only through the tunnel, so it gets
a route.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import collapse_addresses, ip_network
from typing import Any

from nefia.api.hub.tunnels import Hub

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
        # The endpoint is a name, which probably stands for the hub's virtual IPs. But a public name
        # with a private virtual IP is taken for the name of a router in front of the hub.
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
    is_single_label = "." not in name and ":" not in name
    is_private_name = name.endswith(PRIVATE_DOMAINS) or is_single_label
    return is_private_name or is_within(host, PRIVATE_NETWORKS + LOCAL_NETWORKS)


def is_within(text: str, networks: Iterable[str]) -> bool:
    """Tell whether `text` is an address or a network that one of `networks` contains."""
    with suppress(ValueError):
        inner = ip_network(text)
        return any(inner[0] in each and inner[-1] in each for each in map(ip_network, networks))
    return False


def _excluding(address: Any, networks: Iterable[Any]) -> Iterator[Any]:
    """Yield the networks, split so that they leave out `address`.

    A default route stays whole, since wg-quick itself keeps WireGuard's packets out of that route.
    """
    for network in networks:
        if network.prefixlen and address[0] in network:
            yield from sorted(network.address_exclude(address))
        else:
            yield network


def _with_default_routes(networks: list[Any]) -> list[Any]:
    """Replace routes that cover everything, such as 0.0.0.0/1 and 128.0.0.0/1, by a default route.

    Such routes contain the hub's address, whatever its name resolves to.
    """
    for default in map(ip_network, EVERYTHING):
        same = [each for each in networks if each.version == default.version and each.prefixlen]
        if [*collapse_addresses(same)] == [default]:
            networks = [default if each.version == default.version else each for each in networks]
    return networks
