"""Pushes the runs of the services that have a `schedule`, and says how those stand.

The leader compares each schedule's record (`state.cluster.schedules`) with the time of day on which
a majority agrees. `next_change` is that comparison, and is pure. The service itself is a worker,
which runs the tasks (`services.guarded.scheduled_command`).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import tzinfo
from functools import lru_cache
from itertools import islice

import trio
from attrs import evolve, frozen

from nefia.api.queue import time_of_run
from nefia.api.remarks.tasks import JobMissed, ScheduleHeldUp
from nefia.api.services import LastRun, ScheduleStatus
from nefia.base.clock import NodeClock, tick
from nefia.base.errors import NefiaError
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.base.timetable import Timetable
from nefia.config import ServiceConfig
from nefia.config.schema.top_level import MAX_SERVICES
from nefia.node.leader_services import LeaderServices
from nefia.node.monitors.clock_skew import AGREED_SECONDS
from nefia.node.monitors.dead_tasks import MAX_QUEUES
from nefia.node.replication.replica import Replica
from nefia.state.cluster.schedules import ENDING, MISSED_MS
from nefia.state.commands import BeginSchedule, Command, EndSchedule, PushRun
from nefia.state.limits import MAX_PERIOD_MS
from nefia.state.records import LEASED, Refusal, Schedule, Task

LOOK_SECONDS = 1.0
"""The time of day can jump, so the leader looks again instead of sleeping until the next run."""
ON_TIME_SECONDS = 60
SET_BACK_SECONDS = 2 * AGREED_SECONDS
"""The agreed time goes back by less than this when another majority tells it."""
MAX_COUNTED_RUNS = 1000
"""Counting more missed runs would hold up the leader."""
NO_AGREED_TIME = "no majority of the members agrees on the time"


@frozen
class RunPlan:
    """What a service's configuration says about its runs."""

    service: str
    timetable: Timetable
    max_attempts: int
    repeats_failures: bool = True
    """If False, only a run that was interrupted is tried again."""


def next_change(job: RunPlan, known: Schedule | None, now: int) -> BeginSchedule | PushRun | None:
    """Return what the schedule needs at the Unix time `now`."""
    timetable = job.timetable
    is_new = known is None or known.timetable != str(timetable)
    if known is None or is_new or now < known.since_s - SET_BACK_SECONDS:
        return BeginSchedule(job.service, str(timetable), now, job.repeats_failures)
    if known.repeats_failures != job.repeats_failures:  # The schedule goes on from where it is.
        return BeginSchedule(job.service, known.timetable, known.since_s, job.repeats_failures)
    since = known.since_s
    if since < known.run_s < now - ON_TIME_SECONDS:
        since = known.run_s  # The clocks were wrong for a while. This run needs no making up.
    first = _next_time(timetable, timetable.rules, since)
    if first is None or first > now:
        return None
    due = timetable.newest(since, now) or first
    following = _next_time(timetable, timetable.rules, due) or now
    return PushRun(
        job.service,
        known.timetable,
        known.since_s,
        due_s=due,
        missed=len([*islice(timetable.between(since, due - 1), MAX_COUNTED_RUNS)]),
        is_on_time=now <= due + ON_TIME_SECONDS,
        ends_in_ms=min(max(following - now, 0) * 1000, MAX_PERIOD_MS),
        max_attempts=job.max_attempts,
    )


@lru_cache(maxsize=2 * MAX_SERVICES)
def _next_time(timetable: Timetable, rules: tzinfo, after: int) -> int | None:
    """`rules` is part of the cache's key, since an update of tzdata replaces them."""
    return next(timetable.after(after), None)


class Scheduler:
    """`agreed_time` returns Unix seconds, or None while the members' clocks disagree."""

    def __init__(
        self,
        replica: Replica,
        clock: NodeClock,
        agreed_time: Callable[[], float | None],
        services: Callable[[], LeaderServices],
    ) -> None:
        self._replica = replica
        self._clock = clock
        self._agreed_time = agreed_time
        self._services = services
        self._jobs: dict[str, RunPlan] = {}
        self._configured = trio.Event()
        self._held_up: dict[str, str] = {}
        """By service, why this leader cannot push its runs."""

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        self._jobs = {}
        for each in services:
            if cron := each.cron:
                timetable = Timetable(cron.schedule, cron.zone)
                job = RunPlan(each.name, timetable, cron.max_attempts, cron.repeats_failures)
                self._jobs[each.name] = job
        self._configured.set()

    @property
    def _known(self) -> Mapping[str, Schedule]:
        return self._replica.applier.machine.schedules.records

    # The leader's task.

    async def lead(self) -> None:
        await self._replica.inherited_state()
        try:
            while True:
                if not (self._jobs or self._known):
                    self._held_up = {}
                    self._configured = trio.Event()
                    await self._configured.wait()
                services = self._services()
                # A leader that may start no service may still have the last version's schedules.
                if services.has_tenure and not services.is_held:
                    self._held_up = await self._look()
                await tick(self._clock, LOOK_SECONDS)
        finally:
            self._held_up = {}

    async def _look(self) -> dict[str, str]:
        """Make the changes that are due. Return why each of the others is held up."""
        changes: dict[str, Command] = {
            name: EndSchedule(name)
            for name in self._known
            if name not in self._jobs and not self._awaits_last_run(name)
        }
        held_up = {}
        now = self._agreed_time()
        for name, job in self._jobs.items():
            if now is None:
                held_up[name] = NO_AGREED_TIME
            elif change := next_change(self._as_possible(job), self._known.get(name), int(now)):
                changes[name] = change
        outcomes = await self._replica.change_all([*changes.values()]) if changes else []
        for name, outcome in zip(changes, outcomes, strict=True):
            if isinstance(outcome, Refusal | NefiaError):
                held_up[name] = outcome.message.removesuffix(".")
        return held_up

    def _as_possible(self, job: RunPlan) -> RunPlan:
        """A member of 0.11.0 repeats every run that fails."""
        if self._replica.feature_level < LEVEL_OF_0_12:
            return evolve(job, repeats_failures=True)
        return job

    def _awaits_last_run(self, service: str) -> bool:
        run = self._replica.applier.machine.last_run(service)
        return self._known[service].timetable == ENDING and run is not None and run.state is LEASED

    # What operators see.

    def status(self, service: str) -> ScheduleStatus | None:
        if (job := self._jobs.get(service)) is None:
            return None
        timetable = job.timetable
        now = self._agreed_time()
        following = None if now is None else next(timetable.after(int(now)), None)
        task = self._replica.applier.machine.last_run(service)
        known = self._known.get(service)
        last = None
        if task is not None:
            last = _last_run(timetable, task)
        elif known and known.run_s:
            last = LastRun(timetable.shown(known.run_s), task=None, outcome="unknown")
        return ScheduleStatus(
            cron=timetable.cron,
            zone=timetable.zone,
            max_attempts=job.max_attempts,
            last=last,
            next_at=None if following is None else timetable.shown(following),
        )

    def notices(self) -> Iterator[JobMissed | ScheduleHeldUp]:
        for name, why in sorted(self._held_up.items())[:MAX_QUEUES]:
            yield ScheduleHeldUp(name, why)
        if self._replica.applier.failure is not None:
            return  # The state may be half changed.
        now_ms = self._replica.cluster_ms(self._clock.now())
        recent = [it for it in self._known.values() if it.missed and _left_ms(it, now_ms) > 0]
        for each in sorted(recent, key=lambda it: it.service)[:MAX_QUEUES]:
            yield JobMissed(each.service, each.missed, _left_ms(each, now_ms) // 1000)


def _left_ms(schedule: Schedule, now_ms: int) -> int:
    return schedule.missed_ms + MISSED_MS - now_ms


def _last_run(timetable: Timetable, task: Task) -> LastRun:
    outcomes = {"leased": "running", "done": "ok", "dead": "failed", "cancelled": "cancelled"}
    waiting = "retrying" if task.attempt else "waiting"
    time_s = time_of_run(task.key)
    at = None if time_s is None else timetable.shown(time_s)
    return LastRun(at, task.id, outcomes.get(task.state.value, waiting))
