"""Finds the addresses of long-removed peers that a new peer may get.

The leader searches in a thread, so that no node has to go through all peers while it applies an
entry. The state still refuses an address that an active peer has.

A `Span` is a network as two numbers, its first and its last address.
"""

from collections.abc import Iterable
from math import inf

from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.state.records import TunnelPeer
from nefia.state.tunnels.validation import Span, host_at, span_of


def reusable_addresses(directory: PeerDirectory, now: int) -> tuple[str, ...]:
    """Return for each IP version the address that has been unused the longest, if long enough."""
    found: dict[bool, str] = {}
    for address in all_reusable(directory, now):
        found.setdefault(":" in address, address)
    return tuple(found.values())


def former_holders(directory: PeerDirectory, public_key: str, networks: Iterable[str]) -> list[str]:
    """Return the names of the removed peers whose addresses this peer would newly get."""
    present = directory.records.get(public_key)
    own = present.allowed_ips if present else ()
    spans = [span_of(each) for each in set(networks) - set(own)]

    def is_inherited(address: str) -> bool:
        first, last = span_of(address)
        return any(start <= last and first <= end for start, end in spans)

    removed = (peer for peer in directory.records.values() if peer.is_removed)
    return sorted({peer.name for peer in removed if any(map(is_inherited, peer.allowed_ips))})


def all_reusable(directory: PeerDirectory, now: int) -> list[str]:
    """Return the addresses that have been unused for long enough, the longest first.

    Expired and disabled peers keep theirs, since they may be admitted again.
    """
    registry = directory.registry
    defaults = directory.defaults
    if not defaults.reuse_after_ms:
        return []

    def used_until_ms(peer: TunnelPeer) -> float:
        if not (peer.is_removed or peer.is_undone):
            return inf
        profile = registry.profiles.get((peer.service, peer.public_key))
        return (profile and profile.removed_ms) or defaults.reuse_since_ms

    # An address that was reused has several records, and the last of them counts.
    used: dict[Span, float] = dict.fromkeys(map(span_of, directory.file.reserved), inf)
    for peer in registry.peers.values():
        if peer.service != directory.service:
            continue
        for span in map(span_of, peer.allowed_ips):
            used[span] = max(used.get(span, 0), used_until_ms(peer))
    latest_ms = now - defaults.reuse_after_ms
    taken = {span for span, until_ms in used.items() if until_ms > latest_ms}
    host_masks = {last - first for first, last in taken}
    pools = [*map(span_of, directory.file.networks)]
    found = []
    for _, (number, end) in sorted((used[span], span) for span in used.keys() - taken):
        is_assignable = number == end and any(first < number < last for first, last in pools)
        enclosing_networks = ((number & ~mask, number | mask) for mask in host_masks)
        if is_assignable and taken.isdisjoint(enclosing_networks):
            found.append(host_at(number))
    return found
