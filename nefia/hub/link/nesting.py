"""Finds the peers that lie inside another peer's `AllowedIPs`.

WireGuard gives an address to the peer with the longest prefix. While the peer at 10.8.0.5 is
absent, a router with 10.8.0.0/24 gets its packets. The router can also send from that address, and
so has the peer's access rights. Such a peer must be on the link whenever the router is.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Protocol

from nefia.state.tunnels.validation import is_host, span_of


class HasNetworks(Protocol):
    @property
    def networks(self) -> Collection[str]: ...


class WideNetworks:
    """Finds the networks around another, among those that are more than one address.

    There may be thousands of them, but only a few prefix lengths. So the other network is widened
    to each of those lengths, and looked up.
    """

    def __init__(self, networks: Iterable[str]) -> None:
        self._by_span = {span_of(each): each for each in networks if not is_host(each)}
        self._host_masks = {last - first for first, last in self._by_span}

    def around(self, network: str) -> Iterator[str]:
        """Yield each one that contains `network`, or is equal to it."""
        for host_mask in self._host_masks:
            first, last = span_of(network)
            if found := self._by_span.get((first & ~host_mask, last | host_mask)):
                yield found


def inner_peers(peers: Mapping[str, HasNetworks]) -> dict[str, set[str]]:
    """Return for each peer the others that have a network inside one of its own, if it has any."""
    holders = {network: key for key, peer in peers.items() for network in peer.networks}
    wide = WideNetworks(holders)
    found: defaultdict[str, set[str]] = defaultdict(set)
    for key, peer in peers.items():
        for network in peer.networks:
            for outer in wide.around(network):
                if holders[outer] != key:
                    found[holders[outer]].add(key)
    return found


def is_router(peer: HasNetworks) -> bool:
    return not all(map(is_host, peer.networks))


def inner_first(keys: Sequence[str], peers: Mapping[str, HasNetworks]) -> list[str]:
    """Return `keys` in their order, but put before each router the `peers` that lie inside it."""
    if not any(is_router(peers[key]) for key in keys):
        return list(keys)
    inner = inner_peers(peers)
    place = {key: number for number, key in enumerate(keys)}
    in_order: dict[str, None] = {}
    opened: set[str] = set()
    stack = list(reversed(keys))
    while stack:
        key = stack.pop()
        if key in opened:  # Its inner peers are listed, unless two peers lie inside each other.
            in_order.setdefault(key)
            continue
        opened.add(key)
        waiting = sorted(inner.get(key, set()) - opened, key=lambda it: place.get(it, len(place)))
        stack += [key, *reversed(waiting)]
    return list(in_order)
