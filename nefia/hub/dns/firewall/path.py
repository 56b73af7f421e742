"""Follows a device's query through the chains of one table.

A condition such as `meta mark 7` may or may not hold. The walk then goes both ways, and the result
is certain only if all ways end alike.
"""

from collections.abc import Callable, Iterable
from enum import Enum, IntEnum, auto
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import NamedTuple, TypeAlias

from attrs import frozen

from nefia.hub.dns.messages import DNS_PORT

Match: TypeAlias = bool | None
"""Whether a condition holds. None if nefia cannot tell, or if it holds for only some devices."""


class Numbers(NamedTuple):
    """Ports or addresses from `first` to `last`."""

    first: int
    last: int

    @classmethod
    def of_network(cls, network: IPv4Network | IPv6Network) -> Numbers:
        return cls(int(network.network_address), int(network.broadcast_address))

    def are_within(self, other: Numbers) -> Match:
        if self.last < other.first or other.last < self.first:
            return False
        return True if other.first <= self.first and self.last <= other.last else None


DESTINATION_PORT = Numbers(DNS_PORT, DNS_PORT)
SOURCE_PORTS = Numbers(32768, 65535)
"""The ports from which operating systems send queries."""


@frozen
class Query:
    """The first packet of a query from any device of a tunnel."""

    interface: str
    protocol: str
    """`udp` or `tcp`."""
    network: IPv4Network | IPv6Network
    """The devices' addresses."""
    address: IPv4Address | IPv6Address
    """The hub's address."""

    @property
    def sources(self) -> Numbers:
        return Numbers.of_network(self.network)

    @property
    def destination(self) -> Numbers:
        return Numbers(int(self.address), int(self.address))


class Passage(IntEnum):
    """What becomes of a query. Of several chains, the one with the largest value decides."""

    OPEN = auto()
    UNKNOWN = auto()
    CLOSED = auto()


class RuleAction(Enum):
    """What a firewall rule does with a packet that matches it."""

    ACCEPT = auto()
    DROP = auto()
    RETURN = auto()
    JUMP = auto()
    GOTO = auto()
    UNKNOWN = auto()
    """Such as a queue, from which a program decides."""


class Step(NamedTuple):
    """What one rule does to the query."""

    applies: Match
    verdict: RuleAction
    chain: str = ""
    """Where a jump or a goto leads."""


def all_of(matches: Iterable[Match]) -> Match:
    found = set(matches)
    if False in found:
        return False
    return None if None in found else True


def any_of(matches: Iterable[Match]) -> Match:
    return negated(all_of(map(negated, matches)))


def negated(match: Match) -> Match:
    return None if match is None else not match


def follow(steps_of: Callable[[str], Iterable[Step]], base: str, policy: RuleAction) -> Passage:
    """Walk from the chain `base`. The kernel refuses loops, so the walk ends."""

    @cache
    def ends_of(chain: str) -> frozenset[RuleAction]:
        ends: set[RuleAction] = set()
        for step in steps_of(chain):
            if step.applies is False:
                continue
            reached = {*ends_of(step.chain)} if step.chain else {step.verdict}
            comes_back = step.verdict is RuleAction.JUMP and RuleAction.RETURN in reached
            if comes_back:
                reached.remove(RuleAction.RETURN)
            ends |= reached
            if step.applies and not comes_back:
                return frozenset(ends)
        return frozenset({*ends, RuleAction.RETURN})

    ends = {policy if each is RuleAction.RETURN else each for each in ends_of(base)}
    if ends == {RuleAction.ACCEPT}:
        return Passage.OPEN
    return Passage.CLOSED if ends == {RuleAction.DROP} else Passage.UNKNOWN
