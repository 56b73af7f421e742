"""The peers of the tunnels: added, given addresses, removed for good (SPEC 9, "The hub's peers").

No record ever goes: that is how a key stays out which a file still names, and how no address is
given twice. Among the active peers of one tunnel no two have the same name or any address.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise

from sortedcontainers import SortedList

from nefia.base.errors import Conflict, InvalidArgument, TooLarge
from nefia.state.commands import AddTunnelPeer, RemoveTunnelPeer
from nefia.state.records import Outcome, PeerState, Refusal, TunnelOutcome, TunnelPeer
from nefia.state.tables import Table
from nefia.state.tunnel_terms import MAX_NETWORKS, MAX_NETWORKS_TO_REMOVE, Span, host_at, span_of


class Tunnels:
    """`table` is by service and public key; all else is derived from it.

    `now` is always the time of the state: to expire changes no record.
    """

    def __init__(self, peers: Iterable[TunnelPeer] = ()) -> None:
        self.table: Table[tuple[str, str], TunnelPeer] = Table()
        self._expiries: SortedList[int] = SortedList()
        self._networks = 0
        for peer in peers:
            self._put(peer)

    def add(self, command: AddTunnelPeer, now: int) -> Outcome:
        try:
            command.check()
            return self._add(command, now)
        except (Conflict, InvalidArgument, TooLarge) as error:
            return Refusal(error.code, error.message)

    def _add(self, command: AddTunnelPeer, now: int) -> Outcome:
        """A key that is there already, under this name, keeps what is not given, but its expiry."""
        former = self.table.records.get((command.service, command.public_key))
        if former is not None:
            _require_same(former, command)
        others = [
            each
            for each in self.table.records.values()
            if each.service == command.service and each is not former
        ]
        kept = former or command
        called = command if command.endpoint else kept
        peer = TunnelPeer(
            service=command.service,
            name=command.name,
            public_key=command.public_key,
            allowed_ips=command.allowed_ips or kept.allowed_ips or _free_addresses(command, others),
            sealed_key=command.sealed_key or kept.sealed_key,
            endpoint=called.endpoint,
            keepalive_seconds=called.keepalive_seconds,
            expires_ms=now + command.lifetime_ms if command.lifetime_ms else 0,
        )
        if clash := clash_among([*others, peer], now):
            raise Conflict(clash)
        self._require_room(peer, former, MAX_NETWORKS)
        self._put(peer)
        return TunnelOutcome(peer, peer != former)

    def remove(self, command: RemoveTunnelPeer, _: int) -> Outcome:
        former = self.table.records.get((command.service, command.public_key))
        of = former or command
        peer = TunnelPeer(of.service, of.name, of.public_key, of.allowed_ips, is_removed=True)
        try:
            command.check()
            self._require_room(peer, former, MAX_NETWORKS_TO_REMOVE)
        except (InvalidArgument, TooLarge) as error:
            return Refusal(error.code, error.message)
        self._put(peer)
        return TunnelOutcome(peer, peer != former)

    def replaced_by(self, peers: Iterable[TunnelPeer]) -> Tunnels:
        """Those of a restored snapshot; but what was removed since stays removed."""
        return Tunnels([*peers, *[each for each in self.table.records.values() if each.is_removed]])

    def next_expiry_ms(self, now: int) -> int | None:
        return next(self._expiries.irange(max(now, 0), inclusive=(False, True)), None)

    def _require_room(self, peer: TunnelPeer, former: TunnelPeer | None, most: int) -> None:
        more = _counted(peer) - _counted(former)
        if more > 0 and self._networks + more > most:
            raise TooLarge(f"The tunnels' peers, removed ones too, may have {most} networks.")

    def _put(self, peer: TunnelPeer) -> None:
        place = peer.service, peer.public_key
        former = self.table.records.get(place)
        if former is not None:
            self._expiries.remove(former.expires_ms)
        self._expiries.add(peer.expires_ms)
        self._networks += _counted(peer) - _counted(former)
        self.table.put(place, peer)


def _counted(peer: TunnelPeer | None) -> int:
    return 0 if peer is None else max(len(peer.allowed_ips), 1)


def _require_same(former: TunnelPeer, command: AddTunnelPeer) -> None:
    if former.is_removed:
        raise Conflict(f"This key was removed for good, with {former.name}. Make a new one.")
    if former.name != command.name:
        raise Conflict(f"This is the key of {former.name}.")


def clash_among(peers: Iterable[TunnelPeer], now: int) -> str:
    """Why they cannot be together, in words that do not depend on their order; "" if they can."""
    active = [each for each in peers if each.state(now) is PeerState.ACTIVE]
    for (service, name), other in pairwise(sorted([(each.service, each.name) for each in active])):
        if (service, name) == other:
            return f"{service} has a peer {name} already. Remove it, or choose another name."
    claims = [(p.service, *span_of(ip), ip, p.name) for p in active for ip in p.allowed_ips]
    for before, (service, first, _, ip, name) in pairwise(sorted(claims)):
        its_service, _, its_last, its_ip, its_name = before
        if service == its_service and first <= its_last:
            return f"{ip} of {name} overlaps {its_ip} of {its_name}."
    return ""


def _free_addresses(command: AddTunnelPeer, others: Iterable[TunnelPeer]) -> tuple[str, ...]:
    """Of each IP version the first that nobody has or had. Raises Conflict."""
    given = [ip for each in others for ip in each.allowed_ips]
    taken = sorted(map(span_of, (*command.reserved, *given)))
    by_version: dict[bool, str] = {}
    for network in command.networks:
        is_ipv6 = ":" in network
        by_version[is_ipv6] = by_version.get(is_ipv6) or _first_free(span_of(network), taken)
    if not by_version or not all(by_version.values()):
        raise Conflict(
            f"{command.service} has no address left that was never given. Add a network to the "
            "Address in its file, or name that of a removed peer as allowed IPs."
        )
    return tuple(by_version.values())


def _first_free(network: Span, taken: Sequence[Span]) -> str:
    """Neither the network's own address nor its last; "" if there is none. `taken` in order."""
    number = network[0] + 1
    for first, last in taken:
        if first > number:
            break
        number = max(number, last + 1)
    return host_at(number) if number < network[1] else ""
