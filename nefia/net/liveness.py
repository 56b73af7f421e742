"""Detects that a peer's process has died, so that an election can start before the timeout.

When a process dies, its kernel closes its connections and refuses new ones. An *incarnation* is the
random id of one start of the peer's process. A peer that exits on purpose says *goodbye* first.
"""

import math

REFUSAL_FRESH_SECONDS = 0.1
"""A refused dial counts as evidence for this long before the last connection ends.

A dying process closes its sockets one after the other, and the first close already causes a dial.
"""


class LivenessDetector:
    """The pure rule, for one peer.

    A peer is lost if all connections to and from it have ended without a goodbye and a dial at
    about that time was refused, or if another incarnation of it has connected. One closed lane or a
    silent network loses no peer. A loss is no proof of death, so it may only trigger a pre-vote.

    The methods return True when they detect a loss, once for each loss.
    """

    def __init__(self) -> None:
        self._incarnation = ""
        self._connections: set[object] = set()
        """The open connections to and from `_incarnation`."""
        self._refused_at = -math.inf
        self.said_goodbye = False
        self._settled = True
        """True if there is no loss to report: the peer said goodbye, was reported, or never
        came.
        """

    @property
    def connected(self) -> bool:
        return bool(self._connections)

    def is_current(self, connection: object) -> bool:
        """Return whether `connection` is open, and to the peer's newest process."""
        return connection in self._connections

    def opened(self, connection: object, incarnation: str) -> bool:
        """Note a completed handshake with the peer."""
        lost = False
        if incarnation != self._incarnation:
            lost = not self._settled
            # The old process has ended, even if its connections still look open here.
            self._connections.clear()
            self._incarnation = incarnation
            self.said_goodbye = False
        self._connections.add(connection)
        self._settled = self.said_goodbye
        return lost

    def ended(self, connection: object, now: float) -> bool:
        """Note the end of a connection. One of an earlier incarnation is ignored."""
        if connection not in self._connections:
            return False
        self._connections.discard(connection)
        return self._lost(now)

    def refused(self, now: float) -> bool:
        """Note that the peer's host refused a dial."""
        self._refused_at = now
        return self._lost(now)

    def goodbye(self, connection: object) -> None:
        if connection in self._connections:
            self.said_goodbye = True
            self._settled = True

    def _lost(self, now: float) -> bool:
        fresh = now - self._refused_at <= REFUSAL_FRESH_SECONDS
        if self._settled or self._connections or not fresh:
            return False
        self._settled = True
        return True
