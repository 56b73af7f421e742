"""The leader's task that tells the VPN the time of day (`state.tunnels.calendar`).

Cluster time can be lost only between two leaders. If the wall clocks gain on it while one leader
runs, somebody has set them, and that ends nobody's access.
"""

from contextlib import suppress

from nefia.api.history import ExpiriesBroughtForward
from nefia.base.clock import tick
from nefia.base.errors import NefiaError
from nefia.base.text import format_days
from nefia.hub.hubs import Hubs
from nefia.state.commands import TellTime
from nefia.state.records import CalendarPhase, unless_refused
from nefia.state.tunnels.calendar import TOLERANCE_MS, calendar_of, is_news

POLL_SECONDS = 5.0
NOTEWORTHY_MS = 120_000
"""Any restart of a single node loses up to a minute, which is not worth a line in the history."""


async def keep_dates(hubs: Hubs) -> None:
    await hubs.node.replica.inherited_state()
    is_after_outage = _may_follow_outage(hubs)
    while True:
        with suppress(NefiaError):
            await _tell_time(hubs, is_after_outage=is_after_outage)
            is_after_outage = False
        await tick(hubs.node.history.clock, POLL_SECONDS)


def _may_follow_outage(hubs: Hubs) -> bool:
    calendar = calendar_of(hubs.node.machine.tunnels)
    if calendar is None:
        return False
    if not hubs.node.replica.cluster_clock.has_heard_leader:
        return True
    # The first leader after an outage may have crashed before it could say so.
    utc_ms = _agreed_ms(hubs)
    return not utc_ms or calendar.lost_ms(hubs.now(), utc_ms) > TOLERANCE_MS


async def _tell_time(hubs: Hubs, *, is_after_outage: bool) -> None:
    calendar = calendar_of(hubs.node.machine.tunnels)
    utc_ms = _agreed_ms(hubs)
    if calendar is None:
        if utc_ms and hubs.tunnels():
            unless_refused(await hubs.node.replica.change(TellTime(utc_ms)))
        return
    now = hubs.now()
    if not (is_after_outage or (utc_ms and is_news(calendar, now, utc_ms))):
        return
    unless_refused(await hubs.node.replica.change(TellTime(utc_ms, is_after_outage)))

    after = calendar_of(hubs.node.machine.tunnels)
    if after and after.phase is CalendarPhase.SETTLING and after.before_outage_ms:
        lost_ms = calendar.lost_ms(after.time_ms, after.utc_ms)
        if lost_ms > NOTEWORTHY_MS:
            await hubs.record(ExpiriesBroughtForward(format_days(lost_ms // 60_000 * 60)))


def _agreed_ms(hubs: Hubs) -> int:
    """Return the time of day by a majority's clocks, or 0."""
    return max(round((hubs.node.agreed_time.now() or 0) * 1000), 0)
