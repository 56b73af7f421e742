"""Lets the workers finish their jobs before a planned stop of the services.

A job may need ten more minutes, and anything can happen in that time. So the wait decides nothing.
The workers take no new task, and all other services are supervised and reported as usual. Whoever
has asked for the wait checks afterwards whether the stop is still possible. If it is not, the
workers start again, and no client has noticed anything.

    WORKING ─begin─► AWAITING_JOBS ─cut_short─► CUT_SHORT

`end` leads back to WORKING from both. Cutting the wait short harms no job yet: the planned stop
interrupts the jobs that still run when it begins (`services.supervisor`).
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import Enum, auto

import structlog
import trio

from nefia.api.remarks import Cause

_log = structlog.get_logger("nefia.services")


class State(Enum):
    WORKING = auto()
    """Nobody wants to stop the services, so the workers take tasks."""
    AWAITING_JOBS = auto()
    """The workers take no new task, and the stop may begin once their jobs have ended."""
    CUT_SHORT = auto()
    """The workers take no new task, and the stop may begin now: after a failure or a restore."""


class Workers:
    """The workers among a node's services. This base class is for a node without any."""

    def pause(self, reason: str) -> None:
        """Let each worker finish its jobs and stop. None starts until `resume`."""

    def resume(self) -> None:
        """Let the workers start again."""

    @property
    def may_have_jobs(self) -> bool:
        return False

    def outage(self) -> str:
        """Return why the clients of this node are not served, or ""."""
        return ""

    async def await_change(self) -> None:
        """Wait until `may_have_jobs` or `outage` may have changed, or until `notify`."""
        await trio.sleep_forever()

    def notify(self) -> None:
        """End the waits of `await_change`."""


def timeout_of(workers: Iterable[str]) -> str:
    """Return the reason why jobs were interrupted that have taken too long."""
    return f"the stop_timeout of {', '.join(sorted(workers))} has run out"


class JobWait:
    """One node's wait. It lasts while anybody asks for it, such as a drain and a shutdown."""

    def __init__(self, workers: Workers) -> None:
        self.state = State.WORKING
        self.askers: set[object] = set()
        self.timed_out: set[str] = set()
        """The workers whose jobs have outlasted their `stop_timeout` since the wait began."""
        self.cause: Cause | None = None
        """What has cut the wait short, unless that was a failure of this node."""
        self._workers = workers

    def begin(self, asker: object, reason: str) -> None:
        self.askers.add(asker)
        if self.state is State.WORKING:
            self.state = State.AWAITING_JOBS
            self.timed_out.clear()
            self.cause = None
            if self._workers.may_have_jobs:
                _log.info("jobs_awaited", reason=reason)
            self._workers.pause(reason)

    def cut_short(self, reason: Cause | str) -> None:
        """Wait no longer, even if the failure should be over before the stop begins."""
        if self.state is State.AWAITING_JOBS and self._workers.may_have_jobs:
            self.state = State.CUT_SHORT
            self.cause = reason if isinstance(reason, Cause) else None
            _log.warning("jobs_not_awaited", reason=str(reason))
            self._workers.notify()

    def end(self, asker: object) -> None:
        self.askers.discard(asker)
        if not self.askers and self.state is not State.WORKING:
            self.state = State.WORKING
            self._workers.resume()

    @contextmanager
    def begun(self, reason: str) -> Iterator[None]:
        """Ask for the wait, for the length of the block."""
        asker = object()
        self.begin(asker, reason)
        try:
            yield
        finally:
            self.end(asker)

    def holds_up_stop(self) -> bool:
        """Return whether the stop still has to wait. An outage cuts the wait short."""
        if self.state is not State.AWAITING_JOBS or not self._workers.may_have_jobs:
            return False
        if outage := self._workers.outage():
            self.cut_short(outage)
        return not outage

    async def until_over(self) -> None:
        """Wait until the stop may begin. The workers' `stop_timeout` limits that."""
        while self.holds_up_stop():
            await self._workers.await_change()
