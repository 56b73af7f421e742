"""The table that says what a machine forwards for one IP version. It drops the rest.

In nft's words, for the tunnel `wg0` with a route to 10.1.0.0/24:

    table inet nefia_isolation/ipv4 {
        set named { type ipv4_addr; flags interval; elements = { 10.1.0.0/24 } }
        set own_link { type ifname . ifname; flags timeout; }
        chain from_guests { iifname "br-dmz" return; iifname "docker*" accept; ... }
        chain to_guests { the same with oifname }
        chain replies { ct label 124 return; ct direction reply accept; ct state related accept }
        chain forward/DIGEST {
            type filter hook forward priority filter; policy accept;
            meta nfproto != ipv4 accept
            iifname "wg0" accept
            ct status dnat accept
            jump from_guests
            oifname "wg0" ip saddr @named accept
            oifname "wg0" jump replies
            oifname "wg0" counter drop
            jump to_guests
            update @own_link { iifname . iifname timeout 1m }
            iifname . oifname @own_link ct state new ct label set 124
            iifname . oifname @own_link accept
            counter drop
        }
    }

Each packet of the side that has opened a connection is judged, so a change cuts open connections.
DNAT is somebody's explicit wish, as for a node port of k3s.

A packet may leave by the link that it came from, since with br_netfilter the frames within a bridge
pass this hook. nftables cannot compare a packet's two links, so `own_link` holds each link paired
with itself.

Conntrack knows no links. A guest could send itself a packet with a device's address as its source,
and all that it then sent to that device would be a reply. The label marks such connections. For the
same reason, replies go only to the links that may open a connection.
"""

from collections.abc import Iterator, Mapping
from hashlib import blake2b

from attrs import frozen

from nefia.hub.access import expressions
from nefia.hub.access.expressions import JUMP, RETURN, IntervalSet, decide
from nefia.hub.access.large_tables import LargeTable
from nefia.hub.access.spans import Spans
from nefia.hub.gateway import guest_links
from nefia.hub.link import matches
from nefia.linux import nftables as nft

PREFIX = "nefia_isolation/"
VERSIONS = {4: expressions.IPV4, 6: expressions.IPV6}

_FORWARD = "forward/"
_FROM_GUESTS = "from_guests"
_TO_GUESTS = "to_guests"
_REPLIES = "replies"
_OWN_LINK = "own_link"
_OWN_LINK_LABEL = 124
_OWN_LINK_MS = 60_000
_NAME_TYPE = 41
_PAIR_TYPE = _NAME_TYPE << 6 | _NAME_TYPE
"""nft's number for `ifname . ifname`."""
_SECOND_NAME_REGISTER = 2
_COUNTED_DROP = nft.expression("counter") + nft.drop()


@frozen
class Forwarded:
    """What differs from one machine to the next."""

    tunnels: Mapping[str, Spans]
    """The link of each tunnel, with the networks that may open connections to its devices."""
    routing_links: tuple[str, ...]
    """The links that have forwarded by a switch of their own, before nefia turned on the others."""
    lookalikes: tuple[str, ...]
    """The links whose names only begin like those of containers and guests."""


class IsolationTable(LargeTable):
    """Its queries raise OSError."""

    def __init__(self, version: int) -> None:
        super().__init__(f"{PREFIX}ipv{version}")
        self._version = VERSIONS[version]

    def has(self, forwarded: Forwarded) -> bool:
        """Tell whether the kernel has this content, whichever daemon or ruleset it comes from."""
        rules = self.rules()
        chain = self._forward_chain(forwarded).encode()
        if not any(chain in rule for rule in rules):
            return False
        return len(rules) == nft.count_rules(self.replacement(forwarded))

    def replacement(self, forwarded: Forwarded) -> bytes:
        return nft.batch(self.replace(), *self._contents(forwarded))

    def _contents(self, forwarded: Forwarded) -> Iterator[bytes]:
        yield self.add_set(_OWN_LINK, _PAIR_TYPE, 2 * matches.NAME_BYTES, expires=True)
        for named in set(self._named_sets(forwarded).values()):
            yield from self.add_interval_set(named)
        for chain, key in ((_FROM_GUESTS, matches.INPUT_NAME), (_TO_GUESTS, matches.OUTPUT_NAME)):
            yield self.add_regular_chain(chain)
            for link in forwarded.lookalikes:
                yield self.add_rule(chain, matches.has_name(key, link), decide(RETURN))
            for prefix in guest_links.PREFIXES:
                yield self.add_rule(chain, matches.name_begins(key, prefix), nft.accept())
        yield self.add_regular_chain(_REPLIES)
        yield self.add_rule(_REPLIES, matches.has_label(_OWN_LINK_LABEL), decide(RETURN))
        yield self.add_rule(_REPLIES, matches.IS_REPLY, nft.accept())
        yield self.add_rule(_REPLIES, matches.IS_RELATED, nft.accept())
        chain = self._forward_chain(forwarded)
        yield self.add_chain(chain, nft.FORWARD, 0)
        for rule in self._forward_rules(forwarded):
            yield self.add_rule(chain, rule)

    def _forward_chain(self, forwarded: Forwarded) -> str:
        """Its name derives from all that the table holds, and so tells an outdated table."""
        content = repr((guest_links.PREFIXES, forwarded.lookalikes)).encode()
        content += b"".join(self._forward_rules(forwarded))
        return _FORWARD + blake2b(content, digest_size=8).hexdigest()

    def _forward_rules(self, forwarded: Forwarded) -> Iterator[bytes]:
        family = bytes([self._version.family])
        tunnels = sorted(forwarded.tunnels)
        yield nft.load_meta(nft.META_FAMILY) + nft.compare(nft.UNEQUAL, family) + nft.accept()
        for tunnel in tunnels:
            yield matches.comes_from(tunnel) + nft.accept()
        yield matches.HAS_DESTINATION_NAT + nft.accept()
        yield decide(JUMP, _FROM_GUESTS)
        for tunnel, named in self._named_sets(forwarded).items():
            source = nft.is_family(self._version.family) + self._version.source()
            yield matches.goes_to(tunnel) + source + nft.in_set(named.name) + nft.accept()
        for tunnel in tunnels:
            yield matches.goes_to(tunnel) + decide(JUMP, _REPLIES)
            yield matches.goes_to(tunnel) + _COUNTED_DROP
        yield decide(JUMP, _TO_GUESTS)
        leaves_by_own_link = _pair(matches.OUTPUT_NAME) + nft.in_set(_OWN_LINK)
        yield _pair(matches.INPUT_NAME) + nft.update_in_set(_OWN_LINK, _OWN_LINK_MS)
        yield leaves_by_own_link + matches.IS_NEW + matches.add_label(_OWN_LINK_LABEL)
        yield leaves_by_own_link + nft.accept()
        for link in forwarded.routing_links:
            yield matches.comes_from(link) + nft.accept()
            yield matches.goes_to(link) + decide(JUMP, _REPLIES)
        yield _COUNTED_DROP

    def _named_sets(self, forwarded: Forwarded) -> dict[str, IntervalSet]:
        """Return a set for each tunnel that names some network of this IP version."""
        everything = Spans.of_networks([self._version.everything])
        sets = {}
        for tunnel, networks in sorted(forwarded.tunnels.items()):
            if networks.overlaps(everything):
                sets[tunnel] = IntervalSet.of_addresses(self._version, networks & everything)
        return sets


def _pair(second: int) -> bytes:
    """Load the name of the incoming link, and another name after it."""
    return nft.load_meta(matches.INPUT_NAME) + nft.load_meta(second, _SECOND_NAME_REGISTER)
