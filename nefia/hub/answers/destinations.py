"""Lists the networks and name servers whose answers are watched.

The leader warns if the clients' *questions*, their TCP SYNs and DNS queries, get no answers. It
counts for each *destination* separately, so that answers from the internet do not hide a silent
office. The destinations come mostly from the routes and name servers in the clients' files.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from enum import Enum
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import NamedTuple, TypeAlias

from nefia.linux.netlink import Interface
from nefia.state.records import ClientSettings

Network: TypeAlias = IPv4Network | IPv6Network

MAX_NETWORKS = 256
MAX_NAME_SERVERS = 32
ALL_IPV4 = IPv4Network("0.0.0.0/0")
ALL_IPV6 = IPv6Network("::/0")
PUBLIC_IPV6 = IPv6Network("2000::/3")


class Kind(Enum):
    """The values are the names of chains."""

    NAME_SERVER = "name_servers"
    """Only DNS over UDP counts."""
    PEERS = "peers"
    """The tunnel's own network. A laptop may sleep or keep silent, so the hub has done its part
    once it has passed a question on."""
    NETWORK = "networks"
    TCP = "networks_by_tcp"
    """A network's TCP alone, so that its name server does not hide that no connection opens."""


class Destination(NamedTuple):
    kind: Kind
    network: Network

    def covers(self, inner: Destination) -> bool:
        """Tell whether an answer from `inner` shows that this destination answers.

        A default route stands only for the addresses that no other destination has.
        """
        if self == inner:
            return True
        if self.kind is not inner.kind or self.kind not in (Kind.NETWORK, Kind.TCP):
            return False
        return bool(self.network.prefixlen) and _is_inside(inner.network, self.network)


def destinations_of(
    clients: Iterable[ClientSettings],
    *,
    tunnel: Sequence[Network],
    own: Sequence[Interface],
    has_unknown_clients: bool,
    routes_ipv6: bool,
) -> tuple[Destination, ...]:
    """Return the destinations, narrowest first. An address belongs to the first that has it.

    `own` has this machine's addresses. Nobody knows the routes of the peers in the hub's file, so
    `has_unknown_clients` makes all addresses count, as a full tunnel does.
    """
    settings = [*dict.fromkeys(clients)]
    routes = dict.fromkeys(route for each in settings for route in each.routes or ())
    networks = [*map(ip_network, routes)]
    given = [each for each in networks if each.prefixlen]
    others: list[Network] = []
    has_full_tunnel = len(given) < len(networks)
    if has_unknown_clients or has_full_tunnel:
        # The internet's answers must not hide the silence of the office next to the hub.
        attached = (each.network for each in own if each.network.num_addresses > 1)
        given += [it for it in attached if not any(_is_inside(it, each) for each in given)]
        # A full tunnel takes IPv6 even where the hub has none, so that nothing bypasses it.
        others = [ALL_IPV4, ALL_IPV6] if routes_ipv6 else [ALL_IPV4]
    beyond = [it for it in dict.fromkeys(given) if not any(_is_inside(it, at) for at in tunnel)]
    found = [Destination(Kind.PEERS, each) for each in dict.fromkeys(tunnel)]
    found += [Destination(Kind.NETWORK, each) for each in (*beyond[:MAX_NETWORKS], *others)]
    found.sort(key=lambda each: (-each.network.prefixlen, str(each.network)))
    # Without IPv6 to the internet, clients fall back to their other name servers.
    servers = _name_servers(settings)
    usable = [it for it in servers if routes_ipv6 or not _is_inside(it.network, PUBLIC_IPV6)]
    return (*usable, *found)


def _name_servers(settings: Iterable[ClientSettings]) -> list[Destination]:
    found = []
    for text in dict.fromkeys(server for each in settings for server in each.dns or ()):
        with suppress(ValueError):  # It is a search domain.
            found.append(Destination(Kind.NAME_SERVER, ip_network(ip_address(text).packed)))
    return [*dict.fromkeys(found)][:MAX_NAME_SERVERS]


def _is_inside(inner: Network, outer: Network) -> bool:
    return inner[0] in outer and inner[-1] in outer
