"""Leads a packet from its source address to the chain of its peer's group.

    chain from_peer {
        ip saddr @from/v4/32 goto from/v4/32                    all peers with this prefix length
        ip saddr & 255.255.255.0 @from/v4/24 goto from/v4/24
    }
    chain from/v4/32 {
        ip saddr @from/v4/32/group/guests goto group/guests
        ip saddr @from/v4/32/group/staff goto group/staff
    }

The longest prefix comes first, as in WireGuard. With more than `FAN_OUT` groups, the second chain
leads to further chains like itself, each for a share of the groups. So the cost of a packet does
not depend on the number of peers, and hardly on the number of groups.

One verdict map would be simpler. But a kernel without Linux commit 8e1a1bc4f5a4, such as Debian
12's, validates a group's chains once for each element that leads there, at every change.

A packet that is under way during a commit can meet the old content of one set and the new content
of the next. It cannot get a third group's rights that way, because only a group's own set leads to
the group. A packet that no such set has returns to the base chain, which drops it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping

from nefia.hub.access.expressions import GOTO, IPV4, IPV6, AddressSet, Version, decide
from nefia.linux import nftables as nft
from nefia.linux.netlink import packed

FROM_PEER = "from_peer"
FAN_OUT = 6
"""The most lookups in one chain. 200 groups then need three chains in a row."""


class SourceChains:
    """The chains and sets that begin at `FROM_PEER`."""

    def __init__(self, chain_by_network: Mapping[str, str | None]) -> None:
        """A network whose chain is None is blocked."""
        self.chains: dict[str, list[bytes]] = {FROM_PEER: []}
        self.sets: dict[AddressSet, frozenset[bytes]] = {}
        by_length: defaultdict[tuple[int, Version], dict[bytes, str | None]] = defaultdict(dict)
        for network, chain in chain_by_network.items():
            address, _, prefix = network.partition("/")
            version = IPV6 if ":" in address else IPV4
            by_length[int(prefix), version][packed(address)] = chain
        for (length, version), chain_by_address in sorted(by_length.items(), reverse=True):
            self._add_prefix_length(length, version, chain_by_address)

    def _add_prefix_length(
        self, length: int, version: Version, chain_by_address: Mapping[bytes, str | None]
    ) -> None:
        top = f"from/{version.name}/{length}"
        source = nft.is_family(version.family) + version.source() + version.mask(length)
        members: defaultdict[str, list[bytes]] = defaultdict(list)
        for address, chain in chain_by_address.items():
            if chain is not None:
                members[chain].append(address)

        def rule(set_name: str, addresses: Iterable[bytes], chain: str) -> bytes:
            self.sets[AddressSet(set_name, version)] = frozenset(addresses)
            return source + nft.in_set(set_name) + decide(GOTO, chain)

        def add_chain(name: str, groups: list[str]) -> None:
            if len(groups) <= FAN_OUT:
                self.chains[name] = [rule(f"{top}/{it}", members[it], it) for it in groups]
                return
            self.chains[name] = []
            size = math.ceil(len(groups) / FAN_OUT)
            for number, first in enumerate(range(0, len(groups), size), start=1):
                share = groups[first : first + size]
                inner = f"{name}/{number}"
                addresses = (address for group in share for address in members[group])
                self.chains[name].append(rule(inner, addresses, inner))
                add_chain(inner, share)

        self.chains[FROM_PEER].append(rule(top, chain_by_address, top))
        add_chain(top, sorted(members))
