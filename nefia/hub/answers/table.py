"""The nftables table by which the leader sees whether a tunnel's clients get answers.

A *question* is a TCP SYN or a DNS query that comes out of the tunnel, and an *answer* is a reply
that goes back in. An *outer packet* is an encrypted UDP packet to the tunnel's port, and a *call*
is an outer packet that asks for a handshake.

In nft's words, for `wg0` and IPv4:

    table inet nefia_answers/wg0 {
        set asked/1 { size 256; flags dynamic, timeout; timeout 10s; ... }
        chain arriving {
            type filter hook prerouting priority -2000000000; policy accept;
            iifname "wg0" goto from_peer
            udp dport 51820 udp length 41-200 goto count_outer
        }
        chain count_outer { counter goto outer }
        chain outer {
            udp length 156 update @calls/v4 { ip saddr . udp sport }
            udp length != 156 ip daddr @own/v4 update @data/v4 { ip saddr . udp sport }
        }
        chain from_peer {
            tcp flags & (syn | ack) == syn goto count_question
            udp dport 53 goto count_question
        }
        chain count_question { counter goto question }
        chain question {
            ip saddr @probes/v4 accept
            udp dport 53 ip daddr 10.1.0.53 jump to/0
            ip daddr @own/v4 accept
            ip daddr 10.1.0.0/16 goto to/1
        }
        chain to/1 {
            update @pace/1 { ip saddr limit rate over 4/second burst 32 packets } return
            update @asked/1 { ip saddr . ip daddr . meta l4proto . th dport . th sport }
        }
        chain leaving {
            type filter hook postrouting priority 2000000000; policy accept;
            oifname "wg0" goto to_peer
        }
        chain to_peer {
            tcp flags & (syn | rst) == 0 accept
            tcp flags & (syn | ack) == syn | ack goto accepted
            iif != 0 tcp flags & (rst | ack) == rst | ack goto to_connection
            udp sport 53 jump name_servers
            ...
        }
        chain accepted {
            update @accepted/v4 { CONNECTION limit rate over 1/minute burst 1 packets } accept
            goto to_connection
        }
        chain to_connection { jump networks_by_tcp; goto networks }
        chain networks_by_tcp { ip saddr 10.1.0.0/16 counter goto note_open }
        chain note_open { tcp flags & syn == syn update @open/v4 { ip saddr . tcp sport } }
        chain name_servers { ip saddr 10.1.0.53 counter return }
        chain networks { ip saddr @own/v4 accept; ip saddr 10.1.0.0/16 counter accept }
    }

The two base chains lie outside all others, so both see the addresses that the client sees. No rule
drops a packet or needs conntrack. Each destination has a set of its own, and each source address a
pace, so a port scan crowds out nobody else's questions. An answer only raises a counter, which
cannot overflow.

A server repeats its SYN-ACK for half a minute if the client's ACK is lost, which is just what an
outage does to the connections that are opening. So only a connection's first SYN-ACK counts. If
the set of those is full, all count, which can delay a warning but never cause one.

The set `open` has the ports that have accepted a connection, for `blocked_ports.py`. It leaves out
the internet, whose hosts would fill it, and would tell what people visit.

The set `probes` has the addresses of `nefia tunnel test`. Each chain that counts answers begins by
leaving those out, since a test can get answers while no device does.

The table is a plain one, and names its link only as a string. One with the flag `owner`, or with a
chain on the link itself, would keep an operator's saved ruleset from loading.
"""

import socket
import struct
from collections.abc import Callable, Collection, Iterator
from functools import reduce
from typing import NamedTuple

from attrs import frozen

from nefia.hub.access.expressions import IPV4, IPV6, Version, named
from nefia.hub.access.targets import DNS_PORT
from nefia.hub.answers.destinations import Destination, Kind, Network
from nefia.hub.link import matches
from nefia.hub.link.kept_table import KeptTable, in_table_name
from nefia.hub.link.matches import ACK, RST, SYN
from nefia.linux import nftables as nft
from nefia.linux.netlink import CREATE, attribute, attributes_in, each_attribute
from nefia.linux.nftables import EQUAL, REGISTER, UNEQUAL, nest, number

PREFIX = "nefia_answers/"
KEPT_SECONDS = 10
"""How long a question stays in its set. The set is read several times in that time."""
MAX_QUESTIONS = 256
"""The size of each set of questions or of outer packets."""
ACCEPTED_SECONDS = 20
"""How long a SYN-ACK is remembered. Linux pauses for up to 16 s before it repeats one."""
MAX_ACCEPTED = 4096
OPEN_SECONDS = 14 * 24 * 3600
"""How long a port is remembered after it has last accepted a connection."""
MAX_OPEN = 4096
PACE_PER_SECOND = 4
"""How many questions of one source address to one destination are noted."""
PACE_BURST = 32

_BATCH_BYTES = 128 * 1024
"""A batch has to fit into the socket's buffer. Only a table with very many networks needs two."""

# Priorities of the base chains.
_FIRST = -2_000_000_000
_LAST = 2_000_000_000

# From linux/netfilter/nf_tables.h.
_NEW_CHAIN = 3
_NEW_SET = 9
_EXPIRES_AND_IS_DYNAMIC = 0x30
_UPDATE = 1
_OVER = 1
_JUMP = -3
_GOTO = -4
_RETURN = -5
_EXPRESSIONS = 4
_KEY = 1
_EXPIRATION = 5

# Types and layout of the keys in a set.
_PROTOCOL_TYPE = 12
_PORT_TYPE = 13
_TYPE_BITS = 6
_FIRST_WORD = 8
_WORD_BYTES = 4
"""The fields of a key follow each other in registers of four bytes, from `_FIRST_WORD` on."""
_PROTOCOL_AND_PORTS = struct.Struct("!B3xH2xH2x")
"""The end of a question's key."""

# Offsets in the transport header.
_SOURCE_PORT = 0
_DESTINATION_PORT = 2
_UDP_LENGTH = 4

_INITIATION_BYTES = 8 + 148
"""The UDP length of the first message of WireGuard's handshake. No other message has it."""
_KEEPALIVE_BYTES = 8 + 32
_MAX_QUESTION_BYTES = _KEEPALIVE_BYTES + 160
"""The UDP length of an encrypted SYN or DNS query is at most this. Bulk data is not noted."""
_REFUSALS = {IPV4: ((3, 3), (3, 10), (3, 13)), IPV6: ((1, 1), (1, 4))}
"""ICMP's types and codes for "port unreachable" and "prohibited"."""
_COUNT_QUESTION = "count_question"
_COUNT_OUTER = "count_outer"
_NOTE_OPEN = "note_open"


@frozen
class Watched:
    """All that the table's content depends on."""

    destinations: tuple[Destination, ...]
    own: frozenset[bytes]
    """This machine's addresses. Their answers say nothing about the networks around them."""
    port: int
    """The tunnel's UDP port, or 0."""

    @property
    def judged(self) -> tuple[Destination, ...]:
        """The destinations, and each network's TCP, which shares that network's set."""
        networks = (each.network for each in self.destinations if each.kind is Kind.NETWORK)
        return (*self.destinations, *(Destination(Kind.TCP, each) for each in networks))


class HostPort(NamedTuple):
    """A TCP port of a host, whose address is packed."""

    host: bytes
    port: int


class Question(NamedTuple):
    """A TCP SYN or a DNS query. The addresses are packed."""

    source: bytes
    host: bytes
    protocol: int
    port: int
    source_port: int
    """It tells a new connection or query from a repeated packet."""
    age: float
    """The seconds since it was last seen."""


class OuterPacket(NamedTuple):
    """A UDP packet to the tunnel's port, which anybody can send."""

    ip: bytes
    port: int
    age: float


class AnswerTable(KeptTable):
    """All methods raise OSError. Only those that change the table wait for others' commits."""

    def __init__(self, interface: str) -> None:
        super().__init__(PREFIX + in_table_name(interface))
        self._link = interface
        self._destinations: tuple[Destination, ...] = ()

    def make(self, watched: Watched) -> None:
        """Replace the table, whose counters then start at 0."""
        self._destinations = watched.judged
        self.make_from(*_batches([self.replace(), *self._content(watched)]))

    def leave_out(self, probes: Collection[bytes]) -> None:
        """Count nothing for these packed addresses, until the next call or `make`."""
        nft.commit(
            *(
                self.fill_set(f"probes/{each.name}", (ip for ip in probes if len(ip) == each.size))
                for each in (IPV4, IPV6)
            )
        )

    def question_count(self) -> int:
        """Return how many questions have come so far, which takes one short query."""
        return sum(self._counters(_COUNT_QUESTION))

    def outer_count(self) -> int:
        """Return how many of `calls` and `data` have come so far, which takes one short query."""
        return sum(self._counters(_COUNT_OUTER))

    def answer_counts(self) -> dict[Destination, int]:
        counts: dict[Destination, int] = {}
        for kind in Kind:
            of_kind = [each for each in self._destinations if each.kind is kind]
            counts.update(zip(of_kind, self._counters(kind.value), strict=False))
        return counts

    def questions(self, destination: Destination) -> Iterator[Question]:
        if destination.kind is Kind.TCP:
            all_kinds = self.questions(Destination(Kind.NETWORK, destination.network))
            yield from (each for each in all_kinds if each.protocol == socket.IPPROTO_TCP)
            return
        size = _version_of(destination.network).size
        for key, age in self._keys(f"asked/{self._destinations.index(destination)}"):
            protocol, port, source_port = _PROTOCOL_AND_PORTS.unpack_from(key, 2 * size)
            yield Question(key[:size], key[size : 2 * size], protocol, port, source_port, age)

    def open_ports(self) -> set[HostPort] | None:
        """Return the ports that have accepted a connection, or None if too many have to tell."""
        found = {
            HostPort(key[: each.size], int.from_bytes(key[each.size : each.size + 2]))
            for each in (IPV4, IPV6)
            for key, _ in self._keys(f"open/{each.name}")
        }
        # A set that has been full may have turned a port away, and lost an old one since.
        return found if len(found) < MAX_OPEN // 2 else None

    def calls(self) -> Iterator[OuterPacket]:
        """Yield the last request for a handshake from each endpoint."""
        return self._outer_packets("calls")

    def data(self) -> Iterator[OuterPacket]:
        """Yield the last packet from each endpoint that has the size of a question."""
        return self._outer_packets("data")

    def _outer_packets(self, kind: str) -> Iterator[OuterPacket]:
        for version in (IPV4, IPV6):
            for key, age in self._keys(f"{kind}/{version.name}"):
                port = int.from_bytes(key[version.size : version.size + 2])
                yield OuterPacket(key[: version.size], port, age)

    def _keys(self, name: str) -> Iterator[tuple[bytes, float]]:
        for element in self.elements(name):
            left_seconds = int.from_bytes(element.get(_EXPIRATION, b"")) / 1000
            yield attributes_in(element[_KEY])[1], KEPT_SECONDS - left_seconds

    def _counters(self, chain: str) -> Iterator[int]:
        for rule in self.rules(chain):
            for _, listed in each_attribute(attributes_in(rule)[_EXPRESSIONS]):
                expression = attributes_in(listed)
                if expression[1] == b"counter\0":
                    yield int.from_bytes(attributes_in(expression[2])[2])

    def _content(self, watched: Watched) -> Iterator[bytes]:
        """Yield the messages in an order in which nothing refers to what is missing.

        They may take several commits, so no question is counted until all else is there.
        """
        yield from self._sets(watched)
        chains = {**_on_the_way_in(watched, self._link), **_on_the_way_out(watched, self._link)}
        chains["arriving"] = chains.pop("arriving")
        yield self.add_chain("arriving", nft.PREROUTING, _FIRST)
        yield self.add_chain("leaving", nft.POSTROUTING, _LAST)
        for chain in chains:
            if chain not in ("arriving", "leaving"):
                yield self._message(_NEW_CHAIN, CREATE, named(3, chain))
        for chain, rules in chains.items():
            yield from (self.add_rule(chain, rule) for rule in rules)

    def _sets(self, watched: Watched) -> Iterator[bytes]:
        for version in (IPV4, IPV6):
            address = version.key_type
            size = version.size
            own = f"own/{version.name}"
            yield self.add_set(own, address, size)
            yield self.fill_set(own, (ip for ip in watched.own if len(ip) == size))
            yield self.add_set(f"probes/{version.name}", address, size)
            for kind in ("calls", "data"):
                name = f"{kind}/{version.name}"
                yield self._add_bounded(name, size + _WORD_BYTES, address, _PORT_TYPE)
            yield self._add_bounded(
                f"accepted/{version.name}",
                2 * (size + _WORD_BYTES),
                *(address, address, _PORT_TYPE, _PORT_TYPE),
                most=MAX_ACCEPTED,
                seconds=ACCEPTED_SECONDS,
            )
            yield self._add_bounded(
                f"open/{version.name}",
                size + _WORD_BYTES,
                *(address, _PORT_TYPE),
                most=MAX_OPEN,
                seconds=OPEN_SECONDS,
            )
        for index, destination in enumerate(watched.destinations):
            version = _version_of(destination.network)
            types = version.key_type, version.key_type, _PROTOCOL_TYPE, _PORT_TYPE, _PORT_TYPE
            key_bytes = 2 * version.size + _PROTOCOL_AND_PORTS.size
            yield self._add_bounded(f"asked/{index}", key_bytes, *types)
            yield self._add_bounded(f"pace/{index}", version.size, version.key_type)

    def _add_bounded(
        self,
        name: str,
        key_bytes: int,
        *types: int,
        most: int = MAX_QUESTIONS,
        seconds: int = KEPT_SECONDS,
    ) -> bytes:
        """Add a set that packets fill."""
        key_type = reduce(lambda before, last: before << _TYPE_BITS | last, types)
        return self._message(
            _NEW_SET,
            CREATE,
            named(2, name),
            number(3, _EXPIRES_AND_IS_DYNAMIC),
            number(4, key_type) + number(5, key_bytes),
            nest(9, number(1, most)),
            number(10, 1),
            _long(11, 1000 * seconds),
        )


def _batches(messages: list[bytes]) -> Iterator[bytes]:
    batch = b""
    for message in messages:
        if batch and len(batch) + len(message) > _BATCH_BYTES:
            yield batch
            batch = b""
        batch += message
    yield batch


def _on_the_way_in(watched: Watched, link: str) -> dict[str, list[bytes]]:
    chains = {
        "arriving": [matches.comes_from(link) + _go("from_peer")],
        "from_peer": [each + _go(_COUNT_QUESTION) for each in _is_question()],
        _COUNT_QUESTION: [nft.expression("counter") + _go("question")],
        _COUNT_OUTER: [nft.expression("counter") + _go("outer")],
        "outer": [*_note_outer_packets()],
    }
    if watched.port:
        is_small = _has_length(nft.AT_LEAST, _KEEPALIVE_BYTES + 1)
        is_small += _has_length(nft.LESS, _MAX_QUESTION_BYTES + 1)
        is_outer = _is_udp(_DESTINATION_PORT, watched.port)
        chains["arriving"].append(is_outer + is_small + _go(_COUNT_OUTER))
    to_name_servers = []
    to_networks = []
    for index, (kind, network) in enumerate(watched.destinations):
        version = _version_of(network)
        chain = f"to/{index}"
        chains[chain] = [
            _is_over_pace(version, f"pace/{index}") + _go("", _RETURN),
            _note_question(version, f"asked/{index}"),
        ]
        is_target = _is_within(network, version.destination())
        if kind is Kind.NAME_SERVER:
            is_query = _is_udp(_DESTINATION_PORT, DNS_PORT)
            to_name_servers.append(is_query + is_target + _go(chain, _JUMP))
        else:
            to_networks.append(is_target + _go(chain))
    to_hub = [_is_own(each, each.destination()) + nft.accept() for each in (IPV4, IPV6)]
    chains["question"] = [*_except_probes(Version.source), *to_name_servers, *to_hub, *to_networks]
    return chains


def _on_the_way_out(watched: Watched, link: str) -> dict[str, list[bytes]]:
    # What the hub itself refuses, by a firewall or for lack of a route, no host has answered.
    is_forwarded = nft.load_meta(nft.META_INCOMING_LINK) + nft.compare(UNEQUAL, bytes(4))
    is_reply = _is_udp(_SOURCE_PORT, DNS_PORT)
    refusals = [matches.has_tcp_flags(RST | ACK, among=RST | ACK), *_is_icmp_refusal()]
    from_hub = [_is_own(each, each.source()) + nft.accept() for each in (IPV4, IPV6)]
    to_probe = [*_except_probes(Version.destination)]
    chains = {
        "leaving": [matches.goes_to(link) + _go("to_peer")],
        "to_peer": [
            # Most packets belong to an open TCP connection, and none of the later rules counts one.
            matches.has_tcp_flags(0, among=SYN | RST) + nft.accept(),
            is_reply + _go(Kind.NAME_SERVER.value, _JUMP),
            is_reply + _go(Kind.NETWORK.value),
            matches.has_tcp_flags(SYN | ACK, among=SYN | ACK) + _go("accepted"),
            *(is_forwarded + each + _go("to_connection") for each in refusals),
            *(each + is_forwarded + _go(Kind.PEERS.value) for each in _is_question()),
        ],
        "accepted": [
            *(_is_repeated(each) + nft.accept() for each in (IPV4, IPV6)),
            _go("to_connection"),
        ],
        "to_connection": [_go(Kind.TCP.value, _JUMP), _go(Kind.NETWORK.value)],
        Kind.NAME_SERVER.value: [*to_probe],
        Kind.PEERS.value: [*_except_probes(Version.source)],
        Kind.NETWORK.value: [*to_probe, *from_hub],
        Kind.TCP.value: [*to_probe, *from_hub],
        _NOTE_OPEN: [*_note_open_ports()],
    }
    counter = nft.expression("counter")
    for kind, network in watched.destinations:
        version = _version_of(network)
        is_from = _is_within(network, version.source())
        if kind is Kind.PEERS:
            chains[kind.value].append(_is_within(network, version.destination()) + counter)
            chains[Kind.NETWORK.value].append(is_from + nft.accept())
            chains[Kind.TCP.value].append(is_from + nft.accept())
        else:
            chains[kind.value].append(is_from + counter + _go("", _RETURN))
        if kind is Kind.NETWORK:
            then = _go(_NOTE_OPEN) if network.prefixlen else _go("", _RETURN)
            chains[Kind.TCP.value].append(is_from + counter + then)
    return chains


def _except_probes(load_address: Callable[[Version], bytes]) -> Iterator[bytes]:
    for version in (IPV4, IPV6):
        is_probe = load_address(version) + nft.in_set(f"probes/{version.name}")
        yield nft.is_family(version.family) + is_probe + nft.accept()


def _note_outer_packets() -> Iterator[bytes]:
    for version in (IPV4, IPV6):
        after_address = _FIRST_WORD + version.size // _WORD_BYTES
        sender = version.source() + _load_port(_SOURCE_PORT, after_address)
        is_call = _has_length(EQUAL, _INITIATION_BYTES) + nft.is_family(version.family)
        yield is_call + sender + _update(f"calls/{version.name}")
        is_data = _has_length(UNEQUAL, _INITIATION_BYTES) + _is_own(version, version.destination())
        yield is_data + sender + _update(f"data/{version.name}")


def _note_open_ports() -> Iterator[bytes]:
    for version in (IPV4, IPV6):
        is_accepted = matches.has_tcp_flags(SYN, among=SYN) + nft.is_family(version.family)
        after_address = _FIRST_WORD + version.size // _WORD_BYTES
        port = version.source() + _load_port(_SOURCE_PORT, after_address)
        yield is_accepted + port + _update(f"open/{version.name}")


def _note_question(version: Version, name: str) -> bytes:
    addresses, register = _load_addresses(version)
    protocol = nft.expression("meta", number(2, nft.META_PROTOCOL), number(1, register))
    ports = _load_port(_DESTINATION_PORT, register + 1) + _load_port(_SOURCE_PORT, register + 2)
    return addresses + protocol + ports + _update(name)


def _is_repeated(version: Version) -> bytes:
    """Match all but the first packet with these addresses and ports."""
    addresses, register = _load_addresses(version)
    ports = _load_port(_SOURCE_PORT, register) + _load_port(_DESTINATION_PORT, register + 1)
    return addresses + ports + _update(f"accepted/{version.name}", _over(1, seconds=60, burst=1))


def _is_over_pace(version: Version, name: str) -> bytes:
    limit = _over(PACE_PER_SECOND, seconds=1, burst=PACE_BURST)
    return nft.is_family(version.family) + version.source() + _update(name, limit)


def _load_addresses(version: Version) -> tuple[bytes, int]:
    """Begin a key with both addresses. Also return the register for its next field."""
    words = version.size // _WORD_BYTES
    host_at = version.source_at + version.size
    host = nft.load_payload(nft.NETWORK_HEADER, host_at, version.size, _FIRST_WORD + words)
    return nft.is_family(version.family) + version.source() + host, _FIRST_WORD + 2 * words


def _load_port(at: int, register: int) -> bytes:
    return nft.load_payload(nft.TRANSPORT_HEADER, at, 2, register)


def _over(packets: int, *, seconds: int, burst: int) -> bytes:
    """Make `_update` match only the packets beyond this rate, which each element has for itself."""
    rate = _long(1, packets) + _long(2, seconds) + number(3, burst) + number(5, _OVER)
    return nest(7, named(1, "limit"), nest(2, rate))


def _update(name: str, expression: bytes = b"") -> bytes:
    key = number(3, _UPDATE) + number(4, REGISTER)
    return nft.expression("dynset", named(1, name), key, expression)


def _is_question() -> tuple[bytes, bytes]:
    return matches.has_tcp_flags(SYN, among=SYN | ACK), _is_udp(_DESTINATION_PORT, DNS_PORT)


def _is_icmp_refusal() -> Iterator[bytes]:
    for version, refusals in _REFUSALS.items():
        for refusal in refusals:
            yield matches.is_protocol(version.icmp) + _has_field(0, int.from_bytes(refusal))


def _is_within(network: Network, load_address: bytes) -> bytes:
    version = _version_of(network)
    if not network.prefixlen:
        return nft.is_family(version.family)
    masked = load_address + version.mask(network.prefixlen)
    return nft.is_family(version.family) + masked + nft.equals(network.network_address.packed)


def _is_own(version: Version, load_address: bytes) -> bytes:
    return nft.is_family(version.family) + load_address + nft.in_set(f"own/{version.name}")


def _is_udp(at: int, port: int) -> bytes:
    return matches.is_protocol(socket.IPPROTO_UDP) + _has_field(at, port)


def _has_field(at: int, value: int) -> bytes:
    """Compare two bytes of the transport header."""
    return nft.load_payload(nft.TRANSPORT_HEADER, at, 2) + nft.equals(value.to_bytes(2))


def _has_length(relation: int, length: int) -> bytes:
    field = nft.load_payload(nft.TRANSPORT_HEADER, _UDP_LENGTH, 2)
    return (
        matches.is_protocol(socket.IPPROTO_UDP) + field + nft.compare(relation, length.to_bytes(2))
    )


def _go(chain: str, code: int = _GOTO) -> bytes:
    verdict = nest(2, number(1, code), named(2, chain) if chain else b"")
    return nft.expression("immediate", number(1, 0), nest(2, verdict))


def _long(kind: int, value: int) -> bytes:
    return attribute(kind, value.to_bytes(8))


def _version_of(network: Network) -> Version:
    return IPV4 if network.version == 4 else IPV6
