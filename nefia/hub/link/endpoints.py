"""Records in the replicated state where and when the hub last heard each peer.

A peer keeps sending to a dead hub until it has heard nothing for 15 s (WireGuard paper, section
6.2). A new hub that knows the peer's endpoint starts the handshake at once.
"""

import math
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import batched
from typing import Protocol

from nefia.api.remarks.tunnels import SourceMissing
from nefia.base.errors import NefiaError, TooLarge
from nefia.base.text import listed
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.link.device import PeerStatus
from nefia.state.records import PeerSighting
from nefia.state.tunnels.validation import is_endpoint

CONNECTED_SECONDS = 180
"""A session ends this long after its handshake (WireGuard paper, 6.1: Reject-After-Time)."""
SIGHTINGS_PER_COMMAND = 250
HANDSHAKE_SECONDS = 60.0
"""A handshake from a known endpoint is recorded within this time. A connected peer makes one every
two minutes, and each alone is not worth a write to every disk."""
MAX_CHANGES = 100
"""Deleting an endpoint in the older form needs a command. One update proposes this many."""


class EndpointStore(Protocol):
    """The endpoints of one tunnel in the replicated state, by public key.

    Methods that change the state raise NefiaError.
    """

    @property
    def service(self) -> str: ...

    def sightings(self) -> Mapping[str, PeerSighting]:
        """Return the endpoints and handshakes that were recorded at feature level 3."""

    def orphaned_sightings(self) -> Sequence[PeerSighting]:
        """Return the sightings of tunnels that were renamed, or removed from the configuration."""

    async def record(self, sightings: Sequence[PeerSighting]) -> None:
        """Commit the sightings. One without an endpoint deletes the peer's sighting."""

    def remembered(self) -> Mapping[str, str]:
        """Return the endpoints that were stored below feature level 3."""

    async def remember(self, key: str, value: str) -> None:
        """Commit one endpoint in the older form. An empty `value` deletes it."""


def last_sightings(memory: EndpointStore) -> dict[str, PeerSighting]:
    """Return each peer's last sighting. It wins over the older form, which has no time."""
    remembered = memory.remembered().items()
    older = {key: PeerSighting(memory.service, key, endpoint, 0) for key, endpoint in remembered}
    return {**older, **memory.sightings()}


def recently_connected(sightings: Mapping[str, PeerSighting], unix_time: float) -> set[str]:
    """Return the keys of the peers that may still have a session, with this hub or the last."""
    since = unix_time - CONNECTED_SECONDS - HANDSHAKE_SECONDS
    return {key for key, each in sightings.items() if each.handshake > since}


def peers_to_call(
    memory: EndpointStore, admitted: Container[str], unix_time: float
) -> tuple[list[str], list[str]]:
    """Return the keys of the peers that were connected, and of the others with a known endpoint.

    Both begin with the peer that was heard last.
    """
    sightings = {key: each for key, each in last_sightings(memory).items() if key in admitted}
    in_order = sorted(sightings, key=lambda key: sightings[key].handshake, reverse=True)
    connected = len(recently_connected(sightings, unix_time))
    return in_order[:connected], in_order[connected:]


def missing_source(
    config: WireguardConfig, heard: Mapping[str, PeerStatus], peers: Mapping[str, WireguardPeer]
) -> Iterator[SourceMissing]:
    """Warn of clients that a new hub would call from another address than the one they dial.

    A hub without any `source` has its address moved in another way. A peer with a configured
    endpoint expects calls from anywhere. A client counts even without a handshake, since some
    versions of wireguard-go answer it from the wrong address too.
    """
    if len(config.sources) != 1:
        return
    lacks_ipv6 = ":" not in config.sources[0]
    names = [
        peers[key].name
        for key, status in heard.items()
        if status.received_bytes and _is_ipv6(status.endpoint) == lacks_ipv6
        if key in peers and not peers[key].endpoint
    ]
    if names:
        yield SourceMissing(config.name, 6 if lacks_ipv6 else 4, listed(sorted(names)))


def _is_ipv6(endpoint: str) -> bool:
    return endpoint.startswith("[") and not endpoint.startswith("[::ffff:")


class EndpointRecorder:
    """Records the peers' endpoints. A change that cannot be committed waits for the next update."""

    def __init__(self, memory: EndpointStore) -> None:
        self._memory = memory
        self._handshakes_due = -math.inf
        self.problem = ""
        """A clause for the status if some endpoints cannot be stored."""

    async def update(self, peers: Collection[PeerStatus], kept: Container[str], now: float) -> None:
        """Record `peers`, and delete the endpoints of all keys that are not in `kept`."""
        # Only a handshake shows that a peer is where its endpoint says.
        heard = [peer for peer in peers if peer.latest_handshake and peer.public_key in kept]
        self.problem = ""
        with suppress(NefiaError):
            await self._record(heard, kept, now)

    async def _record(self, heard: list[PeerStatus], kept: Container[str], now: float) -> None:
        memory = self._memory
        known = self._memory.sightings()
        are_due = now >= self._handshakes_due

        def is_new(peer: PeerStatus) -> bool:
            before = known.get(peer.public_key)
            if before is None or before.endpoint != peer.endpoint:
                return is_endpoint(peer.endpoint)
            age = peer.latest_handshake - before.handshake
            return age > CONNECTED_SECONDS or (are_due and age > 0)

        changes = [PeerSighting(memory.service, key, "", 0) for key in known if key not in kept]
        changes += [
            PeerSighting(s.service, s.public_key, "", 0) for s in memory.orphaned_sightings()
        ]
        changes += [
            PeerSighting(memory.service, peer.public_key, peer.endpoint, peer.latest_handshake)
            for peer in filter(is_new, heard)
        ]
        try:
            for some in batched(changes, SIGHTINGS_PER_COMMAND):
                await memory.record(some)
        except TooLarge as error:
            self.problem = f"some endpoints will be lost at a failover: {error.message.rstrip('.')}"
        if are_due:
            self._handshakes_due = now + HANDSHAKE_SECONDS
        superseded = [key for key in memory.remembered() if key in known or key not in kept]
        for key in superseded[:MAX_CHANGES]:
            await memory.remember(key, "")
