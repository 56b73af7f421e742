"""Keeps the VPN's expiries on their dates, although cluster time stops during an outage.

A guest's last day is 31 March. After a weekend without power, cluster time is two days behind, and
the guest would stay until 2 April. So each expiry is brought forward by the length of the outage.
An expired device keeps its key, and a later expiry lets it in again.

Tasks' leases and all other times stay as they are. `hub.people.timekeeper` tells the time.
"""

from msgspec.structs import replace

from nefia.state import limits
from nefia.state.commands import TellTime
from nefia.state.records import Calendar, CalendarPhase, Outcome, Refusal, TimeOutcome
from nefia.state.tunnels.peers import Tunnels

TOLERANCE_MS = 10 * limits.SECOND_MS
"""A smaller difference is not worth an entry. A last day ends a minute before midnight."""
SETTLING_MS = limits.HOUR_MS
"""For this long after an outage is measured, a jump of the clocks still counts as a part of it."""
UNMEASURED_MS = 30 * limits.DAY_MS
"""Clocks that say that an outage ended before it began are wrong, as after a flat battery. If they
still say so after this long, it was the earlier clocks that were wrong."""


def calendar_of(tunnels: Tunnels) -> Calendar | None:
    return tunnels.of(Calendar).records.get(())


def tell_time(tunnels: Tunnels, command: TellTime, now: int) -> Outcome:
    if not 0 <= command.utc_ms <= limits.MAX_UTC_MS:
        return Refusal("invalid_argument", "This is no time of day.")
    calendar = calendar_of(tunnels)
    if calendar is None:
        if command.utc_ms:
            tunnels.of(Calendar).store(Calendar(now, command.utc_ms))
        return TimeOutcome()
    if command.is_after_outage:
        calendar = after_outage(calendar, tunnels, now)
    if command.utc_ms:
        calendar = _catch_up(calendar, tunnels, now, command.utc_ms)
    tunnels.of(Calendar).store(calendar)
    return TimeOutcome()


def is_news(calendar: Calendar, now: int, utc_ms: int) -> bool:
    """Tell whether this time of day is worth an entry."""
    lost_ms = calendar.lost_ms(now, utc_ms)
    match calendar.phase:
        case CalendarPhase.STEADY:
            return abs(lost_ms) > TOLERANCE_MS
        case CalendarPhase.UNMEASURED:
            return lost_ms >= -TOLERANCE_MS or now >= calendar.steady_from_ms
        case CalendarPhase.SETTLING:
            return lost_ms > TOLERANCE_MS or now >= calendar.steady_from_ms


def after_outage(calendar: Calendar, tunnels: Tunnels, now: int) -> Calendar:
    """Return the calendar with all present expiries waiting for the length of an outage."""
    if calendar.phase is CalendarPhase.UNMEASURED:
        # Nobody can tell the two outages apart, so an expiry from between them stays as it is.
        return calendar
    tables = tunnels.table, tunnels.people, tunnels.grants.table
    expiries = {each.expires_ms for table in tables for each in table.records.values()}
    return replace(
        calendar,
        phase=CalendarPhase.UNMEASURED,
        steady_from_ms=now + UNMEASURED_MS,
        before_outage_ms=tuple(sorted(expiries - {0})),
    )


def _catch_up(calendar: Calendar, tunnels: Tunnels, now: int, utc_ms: int) -> Calendar:
    if calendar.phase is CalendarPhase.STEADY:
        return Calendar(now, utc_ms)
    lost_ms = calendar.lost_ms(now, utc_ms)
    if lost_ms > 0:
        _bring_forward(tunnels, set(calendar.before_outage_ms), lost_ms)
        moved = {_earlier(each, lost_ms) for each in calendar.before_outage_ms}
        calendar = replace(
            calendar, time_ms=now, utc_ms=utc_ms, before_outage_ms=tuple(sorted(moved))
        )
    if calendar.phase is CalendarPhase.UNMEASURED and lost_ms >= -TOLERANCE_MS:
        return replace(calendar, phase=CalendarPhase.SETTLING, steady_from_ms=now + SETTLING_MS)
    if now >= calendar.steady_from_ms:
        return Calendar(now, utc_ms)
    return calendar


def _bring_forward(tunnels: Tunnels, late: set[int], by_ms: int) -> None:
    for peer in [it for it in tunnels.table.records.values() if it.expires_ms in late]:
        tunnels.shorten(peer, _earlier(peer.expires_ms, by_ms))
    for person in [it for it in tunnels.people.records.values() if it.expires_ms in late]:
        tunnels.put_person(replace(person, expires_ms=_earlier(person.expires_ms, by_ms)))
    for grant in [it for it in tunnels.grants.table.records.values() if it.expires_ms in late]:
        tunnels.grants.remove(grant.hash)
        tunnels.grants.put(replace(grant, expires_ms=_earlier(grant.expires_ms, by_ms)))


def _earlier(expires_ms: int, by_ms: int) -> int:
    """An outage can be longer than the cluster is old, and an expiry of 0 would mean never."""
    return max(expires_ms - by_ms, 1)
