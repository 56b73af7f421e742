"""Keeps the nftables table that counts a tunnel's questions and answers, and reads it.

A *question* is a client's TCP SYN or DNS query, and an *answer* is the reply. The table also notes
*outer packets*, the encrypted UDP packets that arrive at the tunnel's port. `Watch.look` takes a
`Reading` every few seconds, to find out whether the clients still get answers.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from typing import NamedTuple

from attrs import field, frozen

from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub.answers.blocked_ports import OpenPorts
from nefia.hub.answers.destinations import Destination, Kind, destinations_of
from nefia.hub.answers.link_counter import packets_of
from nefia.hub.answers.table import AnswerTable, OuterPacket, Question, Watched
from nefia.hub.link.route_lookup import way_to
from nefia.hub.peers.admission import PeerRegistry
from nefia.linux import nftables as nft
from nefia.linux.netlink import NETLINK_ROUTE, Interface, Netlink, packed

PUBLIC_IPV6 = packed("2001:db8::1")
"""Only a default route leads to this address. Nothing is sent to it."""


@frozen(kw_only=True)
class Reading:
    """What has happened since the previous reading."""

    watched: Watched
    answering: Sequence[Destination]
    """The destinations whose answers have gone into the tunnel."""
    questions: Callable[[Destination], Iterable[Question]]
    """Reads a destination's recent questions. That is slow, and needless if it has answered."""
    open_ports: OpenPorts
    calls: Sequence[OuterPacket]
    """The outer packets that ask for a handshake."""
    data: Sequence[OuterPacket]
    """The outer packets that have the size of an encrypted question."""
    link_packets: int
    """How many packets the tunnel's link has received so far."""
    is_first: bool = False
    """The table is new, and so has forgotten which ports are open."""
    is_lost_on_link: bool = False
    """The last answers came, but the link did not send them."""
    has_probes: bool = False
    """`nefia tunnel test` is running."""


class Inputs(NamedTuple):
    """All that decides which destinations are watched."""

    service: str
    file: TunnelFile
    registry: PeerRegistry
    own: list[Interface]
    """This machine's addresses."""
    has_routed_ipv6: bool
    """Whether this machine has had an IPv6 default route since the tunnel started."""

    def watched(self) -> Watched:
        """This goes through the settings of all devices."""
        name = self.service
        clients = [it.client for it in self.registry.defaults.values() if it.service == name]
        clients += (it.client for it in self.registry.profiles.values() if it.service == name)
        destinations = destinations_of(
            clients,
            tunnel=[each.network for each in self.file.addresses if each.network.prefixlen],
            own=self.own,
            has_unknown_clients=bool(self.file.peers) or not any(it.routes for it in clients),
            routes_ipv6=self.has_routed_ipv6,
        )
        ips = frozenset(each.ip.packed for each in self.own)
        return Watched(destinations, ips, self.file.listen_port or 0)


@frozen
class _Counts:
    """The kernel's counters at a reading. A new table starts with these values."""

    questions: int = 0
    outer_packets: int = 0
    answers: Mapping[Destination, int] = field(factory=dict)
    sent: int = 0
    """The packets that the link had sent just before the answers were read."""


class Reader:
    """All methods raise OSError, and all but `has_news` block."""

    def __init__(self, table: AnswerTable, interface: str) -> None:
        self._table = table
        self._interface = interface
        self._inputs: Inputs | None = None
        self._watched: Watched | None = None
        """What the table was made for, or None if the kernel does not have it intact."""
        self._generation = 0
        """The version of the kernel's ruleset in which the table was last found intact."""
        self._counts = _Counts()
        self._is_new = False
        """The table has not been read since it was made."""
        self._is_lost_on_link = False
        self._probes: frozenset[bytes] = frozenset()
        """The addresses that the table leaves out. Only a look finds that a test has ended."""

    @property
    def own_addresses(self) -> Sequence[Interface]:
        """This machine's addresses at the last `update`, even if the table was refused."""
        return self._inputs.own if self._inputs else ()

    def has_news(self) -> bool:
        """Tell with three short queries whether anything has happened since the last reading."""
        return (
            bool(self._probes)
            or nft.generation() != self._generation
            or self._table.question_count() != self._counts.questions
            or self._table.outer_count() != self._counts.outer_packets
        )

    def read(self) -> Reading | None:
        """Return None if the table is missing, as after `nft flush ruleset`."""
        generation = nft.generation()
        if self._watched and generation != self._generation and not self._table.is_intact():
            self._watched = None
        self._generation = generation
        if self._watched is None:
            return None
        before = self._counts
        self._counts = _Counts(
            questions=self._table.question_count(),
            outer_packets=self._table.outer_count(),
            sent=packets_of(self._interface).sent,
            answers=self._table.answer_counts(),
        )
        has_questions = self._counts.questions != before.questions
        answering = self._answering(before)
        reading = Reading(
            watched=self._watched,
            answering=answering,
            questions=self._table.questions if has_questions else lambda _: (),
            open_ports=self._table.open_ports,
            calls=[*self._table.calls()],
            data=[*self._table.data()],
            link_packets=packets_of(self._interface).received,
            is_first=self._is_new,
            is_lost_on_link=self._is_lost_on_link,
            has_probes=bool(self._probes),
        )
        self._is_new = False
        return reading

    def _answering(self, before: _Counts) -> list[Destination]:
        """Return the destinations with new answers, or none if the link has lost most answers."""
        new = {it: count - before.answers.get(it, 0) for it, count in self._counts.answers.items()}
        answers = max(
            sum(count for each, count in new.items() if each.kind is kind)
            for kind in (Kind.NETWORK, Kind.NAME_SERVER)
        )
        if answers:
            # Each answer is a packet of the link. The kernel's WireGuard adds its keepalives.
            sent = packets_of(self._interface).sent - before.sent
            self._is_lost_on_link = 2 * sent < answers
            if self._is_lost_on_link:
                return []
        return [each for each, count in new.items() if count > 0]

    def update(self, service: str, file: TunnelFile, registry: PeerRegistry) -> Watched:
        """Make the table if it is missing or outdated. Return what it watches now."""
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            addresses = [each for _, each in netlink.addresses()]
            routes_ipv6 = way_to(netlink, PUBLIC_IPV6) is not None
        own = [each for each in addresses if not (each.ip.is_loopback or each.ip.is_link_local)]
        had_ipv6 = self._inputs is not None and self._inputs.has_routed_ipv6
        inputs = Inputs(service, file, registry, own, routes_ipv6 or had_ipv6)
        if self._watched is not None and inputs == self._inputs:
            return self._watched
        self._inputs = inputs
        wanted = inputs.watched()
        if wanted != self._watched:
            self._watched = None
            self._table.make(wanted)
            self._watched = wanted
            self._counts = _Counts(sent=self._counts.sent)
            self._is_new = True
            self._probes = frozenset()
        return wanted

    def leave_out(self, probes: frozenset[bytes]) -> None:
        """Count neither the questions nor the answers of these addresses."""
        if probes != self._probes:
            self._table.leave_out(probes)
            self._probes = probes
