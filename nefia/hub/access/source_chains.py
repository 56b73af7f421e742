"""Leads a packet from its source address to the chain of its peer's group.

    chain from_peer {
        ip saddr @from/v4/32 goto from/v4/32            all peers with this prefix length
        meta nfproto ipv4 goto from/v4/24               the last length needs no such set
    }
    chain from/v4/32 {
        ip saddr @from/v4/32/1 goto from/v4/32/1        half of the groups, in a chain like this one
        ip saddr @from/v4/32/group/guests goto group/guests
        ip saddr @from/v4/32/group/staff goto group/staff
    }

The longest prefix comes first, as in WireGuard. The groups are then found by a binary search. So
the cost of a packet does not depend on the number of peers, and hardly on the number of groups.

One verdict map would be simpler. But a kernel without Linux commit 8e1a1bc4f5a4, such as Debian
12's, validates a group's chains once for each element that leads there, at every change.

A packet that is under way during a commit can meet the old content of one set and the new content
of the next. It cannot get a third group's rights that way, because only a group's own set leads to
the group. A packet that no such set has returns to the base chain, which drops it.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from nefia.hub.access.expressions import GOTO, IPV4, IPV6, AddressSet, Version, decide
from nefia.linux import nftables as nft
from nefia.linux.netlink import packed

FROM_PEER = "from_peer"
FEW_GROUPS = 4
"""So many are tried one by one. The most groups then use 14 of the kernel's 15 levels of chains."""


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
        in_order = sorted(by_length, reverse=True)
        shortest = {version: length for length, version in in_order}
        for length, version in in_order:
            is_last = length == shortest[version]
            self._add_prefix_length(length, version, by_length[length, version], is_last=is_last)

    def _add_prefix_length(
        self,
        length: int,
        version: Version,
        chain_by_address: Mapping[bytes, str | None],
        *,
        is_last: bool,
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
            rules = self.chains[name] = []
            while len(groups) > FEW_GROUPS:
                middle = len(groups) // 2
                half, groups = groups[:middle], groups[middle:]
                inner = f"{name}/{len(rules) + 1}"
                addresses = (address for group in half for address in members[group])
                rules.append(rule(inner, addresses, inner))
                add_chain(inner, half)
            rules += [rule(f"{top}/{group}", members[group], group) for group in groups]

        if is_last:
            self.chains[FROM_PEER].append(nft.is_family(version.family) + decide(GOTO, top))
        else:
            self.chains[FROM_PEER].append(rule(top, chain_by_address, top))
        add_chain(top, sorted(members))
