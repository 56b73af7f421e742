"""Decides whether a version has passed its trial, from the status of the services. It is pure.

A version passes once each service of its trial is ready, and has stayed so for a while. It fails at
the first failure of one of them, or if they get nowhere. A service that an operator has stopped
neither passes nor fails.

A way back has only files that have passed, so its failures are not the version's: they move the
services as usual. It fails only if the services get nowhere on the node where they end up.
"""

import math
from collections.abc import Iterable, Sequence

from attrs import frozen

from nefia.api.remarks.data import DataUndeclared
from nefia.api.remarks.units import UnitNotReloaded
from nefia.api.services import ServiceStatus
from nefia.state.cluster.placement import AUTO_FAILURES
from nefia.state.queue.streaks import Streak
from nefia.state.records import Trial, Unproven

STEADY_SECONDS = 10.0
"""How long the services must stay ready. A program runs before it has loaded its code."""
STALLED_SECONDS = 60.0
"""How long in all they may be unready while nothing starts or stops, which has its own timeouts.
Examples are a new address whose interface is down, a container that keeps crashing, and a server
that passes its check only now and then."""
FAILED_TASKS = 3
"""Fewer different tasks may fail by their own payloads."""


@frozen
class Coverage:
    """The services of one trial, by the part that they have in it."""

    awaited: frozenset[str] = frozenset()
    """All that must serve for the version to pass."""
    changed: frozenset[str] = frozenset()
    """Those of them that differ from what has last passed. A way back's own are not among them."""
    dependants: frozenset[str] = frozenset()
    """Those of them that only need a changed service, or restart with one."""
    with_new_needs: frozenset[str] = frozenset()
    """The changed services whose wait for their start may be the version's fault."""
    down_before: frozenset[str] = frozenset()
    """The services that have failed with an earlier version. Their failures do not fail this one.
    If they now run steadily, they pass."""

    @classmethod
    def of(cls, trial: Trial, unproven: Iterable[Unproven]) -> Coverage:
        entries = [*unproven]
        waiting = [each for each in entries if not each.failed_in]
        dependants = frozenset(each.service for each in waiting if not each.changed_in)
        awaited = dependants.union(trial.pending)
        changed = [each for each in waiting if each.changed_in and each.service in awaited]
        if trial.replaces:
            # A way back may leave a stopped service with files that no trial has seen yet.
            untried = (it.service for it in changed if it.changed_in != trial.version)
            return cls(awaited, changed=frozenset(untried).intersection(trial.stopped))
        return cls(
            awaited,
            changed=frozenset(each.service for each in changed),
            dependants=dependants,
            with_new_needs=frozenset(each.service for each in changed if each.has_new_needs),
            down_before=frozenset(each.service for each in entries if each.failed_in) - awaited,
        )

    def blames(self, name: str) -> bool:
        """Return whether a failure of this service is the version's."""
        return name in self.changed or name in self.dependants


@frozen
class TrialResult:
    """How a trial has ended."""

    error: str = ""
    """Why the version has failed, or ""."""
    stopped: tuple[str, ...] = ()
    """The services that were not tried. Without any, and without an error, it is good."""
    has_run: bool = False
    """At least one service that the version has changed has passed."""
    recovered: tuple[str, ...] = ()
    """Those of `Coverage.down_before` that have passed, or that are no longer configured."""


class Judge:
    """Watches one trial on one leader. The next leader's judge begins afresh."""

    def __init__(self, coverage: Coverage) -> None:
        self.coverage = coverage
        self.paused_because = ""
        """What the trial waited for at the last look, if that time has not counted."""
        self._failures: dict[str, str] = {}
        """The first error of each service that has failed with the version's files."""
        self._unready_for_others: set[str] = set()
        """The services that have missed their `start_timeout` while the push restarted others."""
        self._restarting: set[str] = set()
        """The services that were stopped or starting for this version at the last look."""
        self._restarting_at: dict[str, float] = {}
        """When each service was last among those."""
        self._seen_at = math.inf
        self._ready_since = math.inf
        self._stalled_seconds = 0.0

    def note_failure(self, name: str, error: str) -> None:
        self._failures.setdefault(name, error)

    def has_failed_by(self, name: str) -> bool:
        return name in self._failures and self.coverage.blames(name)

    def excuses_check(self, name: str, since: float) -> bool:
        """Return whether a failed check says nothing, since the push has had others down.

        A proxy's check may go through the application, whose migration takes minutes.
        """
        if name in self.coverage.changed:
            return False
        meanwhile = {other for other, at in self._restarting_at.items() if at >= since}
        return bool((self._restarting | meanwhile) - {name})

    def note_excused_start(self, name: str) -> None:
        """Two services that both stay unready must not excuse each other for good."""
        self._unready_for_others.add(name)

    def see(self, services: Sequence[ServiceStatus], now: float) -> TrialResult | None:
        """Take the leader's services, and return the verdict if there is one by now."""
        coverage = self.coverage
        self._note_restarting(filter(self._is_restarting, services), now)
        # A removed service is listed until it is gone.
        listed = [each for each in services if each.name in coverage.awaited]
        tried = [each for each in listed if each.wanted]
        stopped = tuple(
            each.name for each in listed if not each.wanted and each.name not in coverage.dependants
        )
        has_run = any(each.name not in coverage.dependants for each in tried)
        if not tried or (stopped and not has_run):
            return TrialResult(stopped=stopped)
        if errors := [f"{each.name}: {error}" for each in tried if (error := self._error(each))]:
            return TrialResult("; ".join(errors), stopped)
        if awaited_among(tried):
            return self._see_unready(tried, services, now)

        recovering = [each for each in services if self._is_recovering(each)]
        if awaited_among(recovering):
            return self.wait(now)
        self._seen_at = now
        self.paused_because = ""
        # A service may have restarted between two looks.
        last_start = now - min(each.since_ms for each in (*tried, *recovering)) / 1000
        self._ready_since = max(min(self._ready_since, now), last_start)
        if now < self._ready_since + STEADY_SECONDS:
            return None
        removed = coverage.down_before - {each.name for each in services}
        return TrialResult(
            "", stopped, has_run, (*(it.name for it in recovering), *sorted(removed))
        )

    def wait(self, now: float, *, stalled_by: str = "", paused_by: str = "") -> TrialResult | None:
        """Note that the version does not run yet.

        With `stalled_by`, the time counts against the version, since no timeout will end that wait.
        With `paused_by`, the last good version could not run either.
        """
        if stalled_by:
            self._stalled_seconds += max(0.0, now - self._seen_at)
        self._seen_at = now
        self._ready_since = math.inf
        self.paused_because = paused_by
        if stalled_by and self._stalled_seconds >= STALLED_SECONDS:
            return TrialResult(f"after {STALLED_SECONDS:g} s, {stalled_by}")
        return None

    def see_installation(self, services: Iterable[ServiceStatus], now: float) -> None:
        """Take the services while the leader installs the version, for which it stops some."""
        self._note_restarting(filter(self._is_down_for_it, services), now)
        self.wait(now)

    def _note_restarting(self, services: Iterable[ServiceStatus], now: float) -> None:
        self._restarting = {each.name for each in services}
        self._restarting_at |= dict.fromkeys(self._restarting, now)

    def _is_down_for_it(self, service: ServiceStatus) -> bool:
        """Return whether a service of the trial does not run, although it has not failed."""
        if service.name in self._failures or service.name in self._unready_for_others:
            return False
        is_down = service.wanted and service.state != "running" and not service.awaits_jobs
        return is_down and service.name in self.coverage.awaited

    def _is_restarting(self, service: ServiceStatus) -> bool:
        if not self._is_down_for_it(service):
            return False
        if service.state in ("stopping", "starting"):
            return True
        # It waits for its turn, and not for its data or for a service that has failed.
        return not service.error and service.name not in self.coverage.dependants

    def _error(self, service: ServiceStatus) -> str:
        if self.has_failed_by(service.name):
            return self._failures[service.name]
        if service.state != "running" or service.detail is None:
            return ""
        # A way back only has to serve as before, even with undeclared data.
        fatal = {UnitNotReloaded.code()} if service.name not in self.coverage.dependants else set()
        if service.name in self.coverage.changed:
            fatal.add(DataUndeclared.code())
        return next((each.message for each in service.detail.remarks if each.code in fatal), "")

    def _see_unready(
        self, tried: Sequence[ServiceStatus], services: Sequence[ServiceStatus], now: float
    ) -> TrialResult | None:
        if any(map(_progresses, services)):
            return self.wait(now)
        if stalled_by := awaited_among([each for each in tried if self._stalls(each)]):
            return self.wait(now, stalled_by=stalled_by)
        blocked = [each for each in tried if each.state not in ("running", "starting")]
        return self.wait(now, paused_by=awaited_among(blocked))

    def _stalls(self, service: ServiceStatus) -> bool:
        """Return whether it counts against the version if this service is not ready.

        It does not if the service cannot even begin its start, for a reason that the version has
        not brought: the holder of its data is off, or an unchanged service that it needs is down.
        """
        if service.state in ("running", "stopping") or service.name in self._failures:
            return True
        return service.state != "starting" and service.name in self.coverage.with_new_needs

    def _is_recovering(self, service: ServiceStatus) -> bool:
        if service.name not in self.coverage.down_before or service.name in self._failures:
            return False
        if service.state == "running" and (service.waits_for or _has_fault(service)):
            self._failures[service.name] = service.waits_for
            return False
        return service.wanted and service.state in ("starting", "running")


def why_tasks_fail(queue: str, streak: Streak, pushed_ms: int, started_ms: int) -> str:
    """Return an error if a changed worker fails all its tasks, and its queue did not before."""
    is_failing = streak.tasks >= FAILED_TASKS and streak.last_success_ms < started_ms
    if not is_failing or streak.began_ms < pushed_ms:
        return ""
    return (
        f"at least {FAILED_TASKS} tasks of the queue {queue} have failed, and none has succeeded; "
        f"see nefia queue list --queue {queue}"
    )


def is_down(service: ServiceStatus) -> bool:
    """Return whether a service does not work, or has only just recovered, before a push."""
    if service.state == "running":
        is_new = service.since_ms < 1000 * STEADY_SECONDS
        return bool(service.waits_for) or (is_new and service.failures > 0)
    return not service.wanted or bool(service.failures or service.error)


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


def _has_fault(service: ServiceStatus) -> bool:
    codes = {each.code for each in service.detail.remarks} if service.detail else set()
    return not codes.isdisjoint({UnitNotReloaded.code(), DataUndeclared.code()})


def _progresses(service: ServiceStatus) -> bool:
    """The retries of a failing service never end, and nor may the stop of a hung process."""
    if service.failures >= AUTO_FAILURES:
        return False
    if service.state == "stopping":
        return service.since_ms <= (service.stop_timeout_ms or 0)
    return service.state == "starting"
