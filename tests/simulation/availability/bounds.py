"""What the cluster promises. A time counts from the last new fault or change of membership."""

from attrs import frozen

from nefia.raft.timing import Options
from tests.simulation.daemon_scenario import MAX_CLOCK_DRIFT

WRITE_TIMEOUTS = 5
SERVICE_TIMEOUTS = 15
KILL_TIMEOUTS = 2
SYNCS = 10
ROUND_TRIPS = 10
CATCH_UP_SYNCS = 6
"""A restarted node may repair the end of its log, install a snapshot and write one of its own,
before it can be elected. Each takes two syncs."""
STARTS = 2
"""One start may be in vain, on a node that then gives way."""

HARMLESS_CUT_SECONDS = 0.35
"""A cut of up to this length interrupts nothing, provided that UDP passes."""
RESUMED_CUT_SECONDS = 0.6
"""After a cut of up to this length, the services restart on the same node."""
SINGLE_CUT_PAUSE_SECONDS = 1.0
"""Those two promises hold for cuts that are at least this far apart."""
MAX_CUTS = 4
"""So many cuts may interrupt the services of one node, if another would do better."""
MAX_TURNS = 2
"""The lead bounces if it comes to one node more often than this under the same faults."""
MAX_MOVES = 3
"""Leaders may choose to move the lead to another server this often under the same faults."""
RETURN_SECONDS = 15.0
"""For this long, an able leader does not return the lead to a faulty node that has lost it."""


def round_trip_limit(options: Options) -> float:
    """Return the round trip below which a leader keeps its lease (docs/operate/timeouts.md).

    The answer to the next heartbeat must come before the lease ends, even on a fast clock.
    """
    return (options.leader_lease - options.heartbeat_interval) / (1 + MAX_CLOCK_DRIFT)


@frozen
class Bounds:
    """The limits in seconds."""

    timeout: float
    """The longest election timeout."""
    sync: float
    """A sync on the slowest working disk."""
    round_trip: float = 0.0
    """The longest round trip of a slow link, usually no more than `round_trip_limit`."""
    start: float = 0.0
    """The slowest start of the services."""
    restarted_sync: float = 0.0
    """A sync on the slowest disk of a node that has been restarted."""
    bulk: float = 0.0
    """The time in which the narrowest link carries a large change to all other voters."""
    cut: float = 0.0
    """The longest cut of a flapping link. A leader cannot judge its results or resign during it."""

    @property
    def _slowness(self) -> float:
        return SYNCS * self.sync + ROUND_TRIPS * self.round_trip + self.bulk

    @property
    def writes(self) -> float:
        return WRITE_TIMEOUTS * self.timeout + self._slowness + self.cut

    @property
    def services(self) -> float:
        catch_up = CATCH_UP_SYNCS * self.restarted_sync
        return SERVICE_TIMEOUTS * self.timeout + self._slowness + STARTS * self.start + catch_up

    @property
    def services_after_kill(self) -> float:
        """This holds if nothing else is wrong but slow disks."""
        return KILL_TIMEOUTS * self.timeout + SYNCS * self.sync
