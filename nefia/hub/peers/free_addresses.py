"""Counts the addresses that a tunnel can still give to new devices."""

import math
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import trio

from nefia.api.remarks.tunnel_addresses import NetworkNearlyFull
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.address_reuse import all_reusable
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.peers.peer_directory import FilePeers, PeerDirectory
from nefia.state.tunnels.validation import Span, span_of

FREE_SHARE = 0.1
"""Status has a notice once no more than this share of the addresses is free."""
POINT_TO_POINT = 2
"""A network with this many host addresses joins two sites, and is meant to be full."""
RECOUNT_SECONDS = 600.0
"""A removed device's address becomes reusable by time alone, so a full network is counted again."""


class Room(NamedTuple):
    free: int
    total: int

    @property
    def is_nearly_full(self) -> bool:
        return self.total > POINT_TO_POINT and self.free <= FREE_SHARE * self.total


def room_of(directory: PeerDirectory, now: int) -> Room:
    """Count for the scarcer IP version, since a device gets an address of each.

    It goes through all peers, so call it in a thread.
    """
    records = (it for it in directory.registry.peers.values() if it.service == directory.service)
    used = [*directory.file.reserved, *(ip for each in records for ip in each.allowed_ips)]
    taken = _merged(map(span_of, used))
    reusable = all_reusable(directory, now)
    rooms = []
    for is_ipv6 in {":" in each for each in directory.file.networks}:
        networks = [span_of(each) for each in directory.file.networks if (":" in each) == is_ipv6]
        # A network's first and last addresses are never given out.
        hosts = _merged((first + 1, last - 1) for first, last in networks if last - first > 1)
        total = sum(last - first + 1 for first, last in hosts)
        never_given = total - sum(_shared(pool, span) for pool in hosts for span in taken)
        rooms.append(Room(never_given + sum((":" in it) == is_ipv6 for it in reusable), total))
    return min(rooms, default=Room(0, 0))


def _merged(spans: Iterable[Span]) -> list[Span]:
    """Join the spans that overlap, so that no address is counted twice."""
    merged: list[Span] = []
    for first, last in sorted(spans):
        if merged and first <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(last, merged[-1][1])
        else:
            merged.append((first, last))
    return merged


def _shared(one: Span, other: Span) -> int:
    return max(0, min(one[1], other[1]) - max(one[0], other[0]) + 1)


class FreeAddresses:
    """The count of one running tunnel. It is made again only when it may have changed."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._room = Room(0, 0)
        self._counted_from: tuple[TunnelFile, HookOverrides, PeerRegistry] | None = None
        self._recount_at = math.inf

    async def update(
        self, hub: TunnelFile, hooks: HookOverrides, registry: PeerRegistry, now: float
    ) -> None:
        if (hub, hooks, registry) == self._counted_from and now < self._recount_at:
            return
        directory = PeerDirectory(self._service, FilePeers(hub, hooks), registry)
        self._room = await trio.to_thread.run_sync(
            room_of, directory, registry.time_ms, abandon_on_cancel=True
        )
        self._counted_from = hub, hooks, registry
        self._recount_at = now + RECOUNT_SECONDS if self._room.is_nearly_full else math.inf

    def notices(self) -> Iterator[NetworkNearlyFull]:
        if self._room.is_nearly_full:
            yield NetworkNearlyFull(self._service, self._room.free, self._room.total)
