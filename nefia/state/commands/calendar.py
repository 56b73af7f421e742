"""The command that keeps the VPN's expiries on their dates (`state.tunnels.calendar`)."""

from nefia.base.feature_levels import LEVEL_OF_0_11
from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.validation import between


class TellTime(Command, frozen=True, tag=176):
    """Tell the VPN the time of day. After an outage, that brings its expiries forward."""

    action = "tell_time"
    level = LEVEL_OF_0_11

    utc_ms: int
    """The time on which a majority's clocks agree, or 0 if there is none."""
    is_after_outage: bool = False
    """Cluster time may have stood still before this leader was elected."""

    def check(self) -> None:
        between("utc_ms", self.utc_ms, 0, limits.MAX_UTC_MS)

    @property
    def weight(self) -> int:
        return limits.MAX_PAGE_RECORDS
