"""Where a hub's peers are heard: kept in the replicated state for the next leader.

A peer goes on sending to a hub that is gone until it has heard nothing for 15 s (WireGuard paper,
section 6.2), and a new hub that knows where it is calls first.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from contextlib import suppress
from heapq import nlargest
from typing import Protocol

from nefia.base.errors import NefiaError
from nefia.services.tunnel.device import PeerFigures

MAX_ENDPOINTS = 1000
"""That are remembered of one tunnel: of more peers, those heard last."""
CONNECTED_SECONDS = 180
"""A session ends so long after its handshake (WireGuard paper, 6.1: Reject-After-Time)."""
MAX_CHANGES = 100
"""Proposed at one look; a hub that has just come up hears from all its peers at once."""


class EndpointMemory(Protocol):
    """What the replicated state keeps for one service."""

    def remembered(self) -> Mapping[str, str]: ...

    async def remember(self, key: str, value: str) -> None:
        """Return once it is committed; "" forgets. Raises NefiaError."""


async def remember(
    memory: EndpointMemory, peers: Collection[PeerFigures], admitted: Container[str]
) -> None:
    """What is new of them. What cannot be committed now is left to the next time."""
    with suppress(NefiaError):
        for key, value in _changes(memory.remembered(), peers, admitted)[:MAX_CHANGES]:
            await memory.remember(key, value)


def _changes(
    known: Mapping[str, str], peers: Collection[PeerFigures], admitted: Container[str]
) -> list[tuple[str, str]]:
    """By public key; "" for a peer that the tunnel has no more, or that has to make room.

    Only a handshake shows that the peer is where its endpoint says.
    """
    heard = {peer.public_key: peer for peer in peers if peer.endpoint and peer.latest_handshake}
    lately = max([peer.latest_handshake for peer in heard.values()], default=0) - CONNECTED_SECONDS

    def rank(key: str) -> tuple[int, bool]:
        """Those that are connected do not displace each other with every handshake."""
        return min(heard[key].latest_handshake, lately) if key in heard else 0, key in known

    kept = nlargest(MAX_ENDPOINTS, [key for key in {**known, **heard} if key in admitted], rank)
    found = {key: heard[key].endpoint for key in kept if key in heard}
    forgotten = [(key, "") for key in sorted(known.keys() - kept)]
    return forgotten + [(key, at) for key, at in found.items() if known.get(key) != at]
