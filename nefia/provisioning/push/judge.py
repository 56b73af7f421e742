"""Decides whether a version has passed its trial, from the status of the services. It is pure.

A version passes once each service that it has changed is ready, and has stayed so for a while. It
fails at the first failure of one of them, or if they get nowhere. A service that an operator has
stopped neither passes nor fails.
"""

import math
from collections.abc import Collection, Sequence

from attrs import frozen

from nefia.api.remarks.data import DataUndeclared
from nefia.api.remarks.units import UnitNotReloaded
from nefia.api.services import ServiceStatus

STEADY_SECONDS = 10.0
"""How long the changed services must stay ready. A program runs before it has loaded its code."""
STALLED_SECONDS = 60.0
"""How long in all they may be unready while nothing starts or stops, which has its own timeouts.
Examples are a service whose interface is down, a container that keeps crashing, and a server that
passes its check only now and then."""


@frozen
class Verdict:
    error: str = ""
    """Why the version has failed, or ""."""
    stopped: tuple[str, ...] = ()
    """The changed services that were not tried. Without any, and without an error, it is good."""
    has_run: bool = False
    """A changed service has passed."""


class Judge:
    """Watches one trial on one leader. The next leader's judge begins afresh.

    The way back from a failed version only has to serve as before, even with undeclared data.
    """

    def __init__(self, changed: Collection[str], *, is_way_back: bool = False) -> None:
        self._changed = changed
        self._fatal = {UnitNotReloaded.code()}
        """The codes of the remarks with which a running service fails the version."""
        if not is_way_back:
            self._fatal.add(DataUndeclared.code())
        self._seen_at = math.inf
        self._ready_since = math.inf
        self._stalled_seconds = 0.0

    def see(self, services: Sequence[ServiceStatus], now: float) -> Verdict | None:
        """Take the leader's services, and return the verdict if there is one by now."""
        # A removed service is listed until it is gone.
        changed = [each for each in services if each.name in self._changed]
        tried = [each for each in changed if each.wanted]
        stopped = tuple(dict.fromkeys(each.name for each in changed if not each.wanted))
        if not tried:
            return Verdict(stopped=stopped)
        if errors := [f"{it.name}: {why}" for it in tried if (why := _failure(it, self._fatal))]:
            return Verdict("; ".join(errors))
        if awaited := awaited_among(tried):
            return self.wait(now, stalled_by="" if any(map(_progresses, services)) else awaited)
        self._seen_at = now
        # A service may have restarted between two looks.
        last_start = now - min(each.since_ms for each in tried) / 1000
        self._ready_since = max(min(self._ready_since, now), last_start)
        if now < self._ready_since + STEADY_SECONDS:
            return None
        return Verdict(stopped=stopped, has_run=True)

    def wait(self, now: float, *, stalled_by: str) -> Verdict | None:
        """Note that the version does not run yet. With `stalled_by`, no timeout will end that."""
        if stalled_by:
            self._stalled_seconds += max(0.0, now - self._seen_at)
        self._seen_at = now
        self._ready_since = math.inf
        if stalled_by and self._stalled_seconds >= STALLED_SECONDS:
            return Verdict(f"after {STALLED_SECONDS:g} s, {stalled_by}")
        return None


def awaited_among(services: Sequence[ServiceStatus]) -> str:
    """Return a clause about the first service that is not ready, or ""."""
    for each in services:
        if each.state == "running" and each.waits_for:
            return f"{each.name} does not run steadily: {each.waits_for}"
        if each.awaits_jobs:
            return f"{each.name} waits until the running jobs have ended"
        if each.state != "running":
            why = each.waits_for or each.error
            return f"{each.name} is {each.state}" + (f": {why}" if why else "")
    return ""


def _failure(service: ServiceStatus, fatal: Collection[str]) -> str:
    """A stopped service may still show the failures of an earlier tenure."""
    if service.state == "running":
        remarks = service.detail.remarks if service.detail else ()
        return next((it.message for it in remarks if it.code in fatal), "")
    if service.failures and service.state != "stopped" and not service.awaits_jobs:
        return service.error or "it has failed"
    return ""


def _progresses(service: ServiceStatus) -> bool:
    """The retries of a failing service never end, and nor may the stop of a hung process."""
    if service.failures:
        return False
    if service.state == "stopping":
        return service.since_ms <= (service.stop_timeout_ms or 0)
    return service.state == "starting"
