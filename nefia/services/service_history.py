"""Decides which of the services' starts, stops and failures the cluster's history gets.

The history is short, so a crash loop must not push its own first cause out of it. It is one story:

    app failed: …     app runs     app failed: …     app failed: …     app failed: …     app runs

After a first crash, the recovery is recorded at once. After another, it is recorded only when the
service has run for long enough to believe it. Meanwhile only the first few failures are recorded.
Status and the log still have each of them.
"""

import math
from collections import defaultdict
from collections.abc import Callable

import trio
from attrs import define

from nefia.api import history
from nefia.base.clock import NodeClock
from nefia.node.monitors.crash_loops import CRASHES, MIN_CALM_MS
from nefia.services.interface import ServiceState
from nefia.services.phases import Phase
from nefia.services.supervised import Supervised
from nefia.services.supervisor import STABLE_SECONDS, Supervisor

CALM_SECONDS = MIN_CALM_MS / 1000
"""A crash that follows the last one within this time belongs to the same loop."""


@define
class _Story:
    """One service's troubles, until it is stopped or the leadership ends."""

    failures: int = 0
    """How often it has failed since the history last said that it runs."""
    crashed_at: float = -math.inf
    must_run_for: float = 0.0
    """How long it has to run before its recovery is recorded, in seconds."""


class ServiceHistory:
    """Passes the events to `record`. Start `run` in the leadership scope."""

    def __init__(
        self,
        clock: NodeClock,
        supervisor: Callable[[], Supervisor],
        record: Callable[[history.Happening], None],
    ) -> None:
        self._clock = clock
        self._supervisor = supervisor
        self._record = record
        self._stories: defaultdict[str, _Story] = defaultdict(_Story)
        self._on_trial: dict[Supervised, float] = {}
        """The services that run again after several crashes, each with the end of its wait."""
        self._trial_begun = trio.Event()

    def forget(self) -> None:
        self._stories.clear()
        self._on_trial.clear()

    async def run(self) -> None:
        """Record the end of each crash loop, until cancelled."""
        while True:
            self._trial_begun = trio.Event()
            with self._clock.deadline_scope(min(self._on_trial.values(), default=math.inf)):
                await self._trial_begun.wait()
            now = self._clock.now()
            for each in [each for each, ends_at in self._on_trial.items() if ends_at <= now]:
                del self._on_trial[each]
                self._record_run(each)

    def state_changed(self, each: Supervised) -> None:
        self._on_trial.pop(each, None)
        if each.state is ServiceState.STOPPED:
            self._stories.pop(each.name, None)
            self._record(history.ServiceStopped(each.name))
        elif each.state is ServiceState.RUNNING:
            seconds = self._stories[each.name].must_run_for
            if seconds and each.failures:  # A reload clears them, since it may be the remedy.
                self._on_trial[each] = self._clock.now() + seconds
                self._trial_begun.set()
            else:
                self._record_run(each)

    def failed(self, each: Supervised) -> None:
        """Note a crash or a failed start. Further failed starts count as the same failure."""
        story = self._stories[each.name]
        now = self._clock.now()
        is_crash = each.phase is not Phase.STARTING
        if is_crash:
            if story.must_run_for or now - story.crashed_at < CALM_SECONDS:
                # A service that crashes every minute is not well after 30 seconds.
                needed = max(story.must_run_for, STABLE_SECONDS, 2 * (now - each.since))
                story.must_run_for = min(needed, CALM_SECONDS)
            story.crashed_at = now
        story.failures += 1
        if story.failures <= CRASHES:
            is_new = is_crash or story.failures == 1
            failure = history.ServiceFailure if is_new else history.RepeatedFailure
            self._record(failure(each.name, each.error))

    def _record_run(self, each: Supervised) -> None:
        story = self._stories[each.name]
        story.failures = 0
        story.must_run_for = 0.0
        self._record(history.ServiceRuns(each.name))
        supervisor = self._supervisor()
        is_any_on_trial = any(other.is_vital for other in self._on_trial)
        if each.is_vital and supervisor.all_run and not is_any_on_trial:
            names = [other.name for other in supervisor.vital if other.is_wanted]
            self._record(history.ServicesRunning(tuple(names)))
