"""The record that ties the VPN's expiries to dates."""

from enum import StrEnum

from nefia.state import limits
from nefia.state.records.record import Restore, Stored, TunnelRecord
from nefia.state.validation import between

MAX_EXPIRIES = 110_000
"""More than all devices, people and grants together, and few enough for one part of a restore."""


class CalendarPhase(StrEnum):
    STEADY = "steady"
    """No time is missing. If the wall clocks jump, the dates move, and no expiry does."""
    UNMEASURED = "unmeasured"
    """There has been an outage, and no majority of the clocks has said yet how long it was."""
    SETTLING = "settling"
    """The outage is made up for, but the clocks may still say that it was longer. A machine without
    a battery for its clock boots at the time of its shutdown, until NTP answers."""


class Calendar(TunnelRecord, frozen=True):
    """The VPN's expiries have the dates that follow if the cluster time `time_ms` is `utc_ms`."""

    stored = Stored("calendar", type_byte=145, level=12, key=(), restore=Restore.FILL)

    time_ms: int
    utc_ms: int
    phase: CalendarPhase = CalendarPhase.STEADY
    steady_from_ms: int = 0
    """When one of the other phases ends."""
    before_outage_ms: tuple[int, ...] = ()
    """In those phases, the expiries that were set before the outage, in order. Only they are late.

    A guest who gets eight hours while the clocks still disagree must not lose a weekend.
    """

    def check(self) -> None:
        between("utc_ms", self.utc_ms, 0, limits.MAX_UTC_MS)
        between("expiries", len(self.before_outage_ms), 0, MAX_EXPIRIES)
        for instant_ms in (self.time_ms, self.steady_from_ms, *self.before_outage_ms):
            between("time_ms", instant_ms, 0, limits.MAX_TIME_MS)

    def lost_ms(self, now: int, utc_ms: int) -> int:
        """Return how much more time has passed on the wall clocks than in the cluster."""
        return (utc_ms - self.utc_ms) - (now - self.time_ms)
