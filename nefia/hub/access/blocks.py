"""Sets of destinations. A destination is an address with a protocol and a port.

The rule "10.1.0.0/16 on 443/tcp" opens a *block*: some ports at some addresses. A list of blocks
stands for their union.

The ports of all protocols are numbered in one sequence: 443/tcp is 443, and 443/udp is 65,535 +
443. So a block's ports are `Spans`, or ranges of numbers, just as its addresses are.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

from nefia.api.hub import access as api
from nefia.hub.access.spans import Spans

_LAST_PORT = api.ALL_PORTS[1]
_OFFSETS = {"tcp": 0, "udp": _LAST_PORT, "icmp": 2 * _LAST_PORT}
"""What is added to a port of each protocol. Port 0 has no number, since nothing listens there."""
_OTHERS = 3 * _LAST_PORT + 1

OTHER_PROTOCOLS = Spans.of([(_OTHERS, _OTHERS)])
"""Such as GRE, which only a rule without ports opens."""
ALL_PORTS = Spans.of([(1, _OTHERS)])


@lru_cache(maxsize=api.MAX_RULES)
def ports_of(text: str) -> Spans:
    """Return the numbers of a rule's ports. An empty text stands for all."""
    if not text:
        return ALL_PORTS
    protocol, first, last = api.parse_ports(text)
    offset = _OFFSETS[protocol]
    return Spans.of([(offset + max(first, 1), offset + last)])


def tcp_and_udp(port: int) -> Spans:
    return ports_of(f"{port}/tcp") | ports_of(f"{port}/udp")


def port_texts(ports: Spans) -> Iterator[str]:
    """Yield the ports as rules have them. `OTHER_PROTOCOLS` cannot be written, and is left out."""
    for protocol, offset in _OFFSETS.items():
        for first, last in (ports & ports_of(protocol)).ranges:
            if last - first + 1 == _LAST_PORT:
                yield protocol
            elif first == last:
                yield f"{first - offset}/{protocol}"
            else:
                yield f"{first - offset}-{last - offset}/{protocol}"


class Block(NamedTuple):
    """Each of these ports at each of these addresses."""

    addresses: Spans
    ports: Spans

    def overlaps(self, other: Block) -> bool:
        return self.addresses.overlaps(other.addresses) and self.ports.overlaps(other.ports)

    def __and__(self, other: Block) -> Block:
        return Block(self.addresses & other.addresses, self.ports & other.ports)


def within(blocks: Iterable[Block], bounds: Sequence[Block]) -> list[Block]:
    """Return the parts of `blocks` that `bounds` have too."""
    return [block & bound for block in blocks for bound in bounds if block.overlaps(bound)]


def without(blocks: Iterable[Block], holes: Iterable[Block]) -> list[Block]:
    """Return the parts of `blocks` that no hole has."""
    left = _merged(blocks)
    for hole in holes:
        if not left:
            break
        if any(map(hole.overlaps, left)):
            left = _merged(part for block in left for part in _around(block, hole))
    return left


def by_addresses(blocks: Iterable[Block]) -> list[Block]:
    """Join the blocks that have the same addresses."""
    ports: defaultdict[Spans, Spans] = defaultdict(Spans)
    for block in blocks:
        ports[block.addresses] |= block.ports
    return [Block(*each) for each in ports.items()]


def _around(block: Block, hole: Block) -> list[Block]:
    if not block.overlaps(hole):
        return [block]
    other_addresses = Block(block.addresses - hole.addresses, block.ports)
    other_ports = Block(block.addresses & hole.addresses, block.ports - hole.ports)
    return [other_addresses, other_ports]


def _merged(blocks: Iterable[Block]) -> list[Block]:
    """Leave out the empty blocks, and join the blocks that have the same ports."""
    by_ports: dict[Spans, Spans] = {}
    for addresses, ports in blocks:
        if addresses and ports:
            by_ports[ports] = by_ports[ports] | addresses if ports in by_ports else addresses
    return [Block(addresses, ports) for ports, addresses in by_ports.items()]
