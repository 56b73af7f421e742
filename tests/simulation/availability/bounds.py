"""What the cluster promises. A time counts from the last new fault or change of membership."""

from __future__ import annotations

from attrs import frozen

WRITE_TIMEOUTS = 5
SERVICE_TIMEOUTS = 15
KILL_TIMEOUTS = 2
SYNCS = 10

HARMLESS_CUT_SECONDS = 0.35
"""A cut of up to this length interrupts nothing, provided that UDP passes."""
RESUMED_CUT_SECONDS = 0.6
"""After a cut of up to this length, the services restart on the same node."""
MAX_CUTS = 4
"""So many cuts may interrupt the services of one node, if another would do better."""
MAX_TURNS = 2
"""The lead bounces if it comes to one node more often than this under the same faults."""


@frozen
class Bounds:
    """The limits in seconds, for the longest election timeout and the slowest working disk."""

    timeout: float
    sync: float

    @property
    def writes(self) -> float:
        return WRITE_TIMEOUTS * self.timeout + SYNCS * self.sync

    @property
    def services(self) -> float:
        return SERVICE_TIMEOUTS * self.timeout + SYNCS * self.sync

    @property
    def services_after_kill(self) -> float:
        """This holds if nothing else is wrong but slow disks."""
        return KILL_TIMEOUTS * self.timeout + SYNCS * self.sync
