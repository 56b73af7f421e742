"""Where a hub's peers are heard: kept in the replicated state for the next leader.

A peer goes on sending to a hub that is gone until it has heard nothing for 15 s (WireGuard paper,
section 6.2), and a new hub that knows where it is calls first.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Protocol

from nefia.base.errors import NefiaError
from nefia.services.tunnel.device import PeerFigures
from nefia.state.tunnel_terms import is_endpoint

MAX_ENDPOINTS = 1000
"""That are remembered of one tunnel: of more peers, those heard last."""
MAX_CHANGES = 100
"""Proposed at one look; a hub that has just come up hears from all its peers at once."""


class EndpointMemory(Protocol):
    """What the replicated state keeps for one service."""

    def remembered(self) -> Mapping[str, str]: ...

    async def remember(self, key: str, value: str) -> None:
        """Return once it is committed; "" forgets. Raises NefiaError."""


async def remember(memory: EndpointMemory, peers: Collection[PeerFigures]) -> None:
    """What is new of them. What cannot be committed now is left to the next time."""
    with suppress(NefiaError):
        for key, value in _changes(memory.remembered(), peers)[:MAX_CHANGES]:
            await memory.remember(key, value)


def _changes(known: Mapping[str, str], peers: Collection[PeerFigures]) -> list[tuple[str, str]]:
    """By public key; "" for a peer that the tunnel has no more.

    Only a handshake shows that the peer is where its endpoint says.
    """
    if not peers:
        return []
    heard = [peer for peer in peers if peer.endpoint and peer.latest_handshake]
    newest = sorted(heard, key=attrgetter("latest_handshake"), reverse=True)[:MAX_ENDPOINTS]
    found = {peer.public_key: peer.endpoint for peer in newest}
    gone = known.keys() - {peer.public_key for peer in peers}
    forgotten = [(key, "") for key in sorted(gone)]
    return forgotten + [(key, at) for key, at in found.items() if known.get(key) != at]


def usable(known: Mapping[str, str]) -> dict[str, str]:
    """Those that are an IP address and a port: another node wrote them, and wg gets them."""
    return {key: endpoint for key, endpoint in known.items() if is_endpoint(endpoint)}
