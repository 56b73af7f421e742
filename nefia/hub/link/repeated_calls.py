"""Decides which peers may leave the link for a moment, so that they can be called again.

After a failover, the new hub *calls* each peer: it starts a handshake. If that packet is lost,
WireGuard waits 5 s before it sends another. But a peer that is removed and added again is called at
once.
"""

from collections.abc import Iterable, Mapping

from nefia.hub.link.device import PeerStatus
from nefia.hub.link.nesting import inner_peers


def removable(keys: Iterable[str], peers: Mapping[str, PeerStatus]) -> set[str]:
    """Return those of `keys` whose removal ends no session, and gives no other peer anything."""
    unanswered = {key for key in keys if key in peers and not _was_heard(peers[key])}
    return unanswered.difference(*inner_peers(peers).values())


def _was_heard(peer: PeerStatus) -> bool:
    """A peer that has sent bytes and has no handshake is in the middle of its own call."""
    return bool(peer.latest_handshake or peer.received_bytes)
