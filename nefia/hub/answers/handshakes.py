"""Notices that a tunnel's own UDP packets are lost.

No question then comes out of the tunnel, or no answer arrives, and its devices call for a new
handshake. So do devices with an old preshared key. But their calls arrive, unlike those at a closed
port, and they had no session just before, unlike those whose answers are dropped.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from ipaddress import ip_address

from nefia.base.text import format_address
from nefia.hub.answers.silence import OF_HANDSHAKES, Silence
from nefia.hub.answers.table import Call
from nefia.hub.link.device import PeerStatus
from nefia.hub.link.endpoints import CONNECTED_SECONDS


class Handshakes:
    def __init__(self) -> None:
        self.silence = Silence(OF_HANDSHAKES)
        self.caller = b""
        """The address from which one of the waiting devices calls."""
        self.peers: Mapping[str, PeerStatus] = {}
        """The link's peers at the last poll."""
        self._newest = 0
        """The time of the newest handshake of any peer."""
        self._cut_off: set[str] = set()
        """The devices that had a session when they began to call, and still wait."""

    def note(self, calls: Iterable[Call], peers: Mapping[str, PeerStatus], now: float) -> None:
        before = self.peers
        self.peers = peers
        newest = max((each.latest_handshake for each in peers.values()), default=0)
        if newest != self._newest:
            self._newest = newest
            self._cut_off = set()
            self.silence.answered(now)
            return
        waiting = _waiting(calls, peers)
        since = time.time() - CONNECTED_SECONDS
        self._cut_off |= {key for key in waiting if peers[key].latest_handshake > since}
        others = (peers.keys() & before.keys()) - self._cut_off
        if any(peers[key].received_bytes > before[key].received_bytes for key in others):
            self.silence.answered(now)
            return
        self.silence.expire(now)
        for key, call in waiting.items():
            self.silence.asked(key, b"", now - call.age)
            self.caller = call.ip


def _waiting(calls: Iterable[Call], peers: Mapping[str, PeerStatus]) -> dict[str, Call]:
    """Return the calls that no handshake has followed, by the key of the peer at that endpoint."""
    by_endpoint = {format_address(str(ip_address(each.ip)), each.port): each for each in calls}
    found = {}
    for key, peer in peers.items() if by_endpoint else ():
        call = by_endpoint.get(peer.endpoint)
        # wg gives whole seconds.
        if call and time.time() - call.age > peer.latest_handshake + 1:
            found[key] = call
    return found
