"""Finds the peers that lie inside another peer's `AllowedIPs`.

WireGuard gives an address to the peer with the longest prefix. While the peer at 10.8.0.5 is
absent, a router with 10.8.0.0/24 gets its packets. The router can also send from that address, and
so has the peer's access rights. Such a peer must be on the link whenever the router is.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

from nefia.state.tunnels.validation import is_host, span_of


class HasNetworks(Protocol):
    @property
    def networks(self) -> Collection[str]: ...


def inner_peers(peers: Mapping[str, HasNetworks]) -> dict[str, set[str]]:
    """Return for each peer the others that have a network inside one of its own, if there are any.

    There may be thousands of routers, but only a few prefix lengths. So each network is widened to
    each of those lengths, and looked up.
    """
    routers = {
        span_of(network): key
        for key, peer in peers.items()
        for network in peer.networks
        if not is_host(network)
    }
    host_masks = {last - first for first, last in routers}
    found: defaultdict[str, set[str]] = defaultdict(set)
    for host_mask in host_masks:
        for key, peer in peers.items():
            for first, last in map(span_of, peer.networks):
                router = routers.get((first & ~host_mask, last | host_mask))
                if router is not None and router != key:
                    found[router].add(key)
    return found


def inner_first(keys: Sequence[str], peers: Mapping[str, HasNetworks]) -> list[str]:
    """Return `keys` in their order, but put before each router the `peers` that lie inside it."""
    if all(is_host(network) for key in keys for network in peers[key].networks):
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
