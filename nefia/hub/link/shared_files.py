"""Notices that two devices use one file.

WireGuard sends to whichever of them it has heard last, so each loses about half of its packets. To
the hub they are one peer whose endpoint keeps returning to where it has just been. A device that
roams moves on, or returns after a long time.
"""

from collections import deque
from collections.abc import Mapping

from nefia.hub.link.device import PeerStatus

RETURNS = 4
"""How often the endpoint must return to an earlier one within `WINDOW_SECONDS`."""
WINDOW_SECONDS = 300.0
MAX_MOVES = 12


class SharedFiles:
    """The recent moves of one tunnel's peers."""

    def __init__(self) -> None:
        self._moves: dict[str, deque[tuple[float, str]]] = {}
        """When a peer came to each endpoint, by public key."""

    def update(
        self, before: Mapping[str, PeerStatus], after: Mapping[str, PeerStatus], now: float
    ) -> None:
        for key, peer in after.items():
            old = before.get(key)
            # The hub also sets endpoints itself, when it calls a peer.
            if old and old.endpoint != peer.endpoint and old.received_bytes < peer.received_bytes:
                self._moves.setdefault(key, deque(maxlen=MAX_MOVES)).append((now, peer.endpoint))
        since = now - WINDOW_SECONDS
        self._moves = {key: moves for key, moves in self._moves.items() if moves[-1][0] > since}

    def endpoints(self, key: str, now: float) -> tuple[str, ...]:
        """Return the endpoints between which this peer alternates, if it does."""
        recent = [to for at, to in self._moves.get(key, ()) if at > now - WINDOW_SECONDS]
        distinct = sorted(set(recent))
        return tuple(distinct) if len(recent) - len(distinct) >= RETURNS else ()
