"""Records how far each service's `schedule` has got, so that every due run is pushed once.

Suppose that the leader pushes the backup of 04:30, and dies before it hears the answer. The same
change has moved the schedule's record on to 04:30, so the next leader finds nothing due. If the
change was lost, the record has not moved either.

A run is a task like that of `queue push --period --only-newest`, in the queue that has the
service's name. The state knows neither the time of day nor cron: the leader decides what is due
(`node.schedules`).
"""

from collections.abc import Iterable
from itertools import islice

from msgspec.structs import replace

from nefia.state.commands import BeginSchedule, CancelTask, EndSchedule, PushPeriod, PushRun
from nefia.state.limits import MAX_COUNTED, MAX_SWEPT_TASKS
from nefia.state.memory_limit import Budget
from nefia.state.queue import manage, pushes
from nefia.state.queue.facts import is_scheduled
from nefia.state.queue.index import ANY
from nefia.state.queue.tasks import Queue
from nefia.state.records import (
    CANCELLED,
    LEASED,
    PENDING,
    Outcome,
    Refusal,
    Schedule,
    Task,
    TasksOutcome,
    TaskState,
    TimeOutcome,
)
from nefia.state.tables import Table

MAX_SCHEDULES = 256
"""Enough for a push that replaces all services."""
MISSED_MS = 3_600_000
"""For this long a missed run is reported, and further ones are added to its count."""
LONG_AGO_MS = 3 * 3_600_000
"""A run that was pushed this much before its time is no run for that time."""
ENDING = "ending"
"""The `timetable` of a schedule that is removed, while its last run goes on."""


class ScheduleTable(Table[str, Schedule]):
    """The schedules by service. The methods take the queue, since a restore replaces that."""

    def __init__(self, schedules: Iterable[Schedule]) -> None:
        super().__init__((each.service, each) for each in schedules)

    def in_order(self) -> list[Schedule]:
        return [self.records[service] for service in sorted(self.records)]

    def begin(self, command: BeginSchedule, _: int) -> Outcome:
        if known := self.records.get(command.service):
            schedule = replace(known, timetable=command.timetable, since_s=command.since_s)
        elif len(self.records) >= MAX_SCHEDULES:
            return Refusal(
                "overloaded", f"There are {MAX_SCHEDULES} schedules, which is the limit."
            )
        else:
            schedule = Schedule(command.service, command.timetable, command.since_s)
        self.put(schedule.service, replace(schedule, repeats_failures=command.repeats_failures))
        return TimeOutcome()

    def push_run(self, queue: Queue, budget: Budget, command: PushRun, now: int) -> Outcome:
        known = self.records.get(command.service)
        seen = (command.timetable, command.since_s)
        if known is None or (known.timetable, known.since_s) != seen:
            return Refusal("conflict", f"The schedule of {command.service} has moved on.")
        cancelled_before = queue.stats(command.service).cancelled
        outcome = _push(queue, budget, command.as_period(command.due_s), now)
        if command.is_on_time and _has_run_long_ago(outcome, now):
            # All clocks were ahead then. No schedule has a time one second after a full minute.
            outcome = _push(queue, budget, command.as_period(command.due_s + 1), now)
        if isinstance(outcome, Refusal):
            return outcome
        replaced = queue.stats(command.service).cancelled - cancelled_before
        moved = replace(known, since_s=command.due_s, run_s=command.due_s)
        self.put(known.service, _with_missed(moved, command.missed + replaced, now))
        return outcome

    def end(self, queue: Queue, command: EndSchedule, now: int) -> Outcome:
        """A run that has begun may finish, like the job of any worker that a push removes.

        The queue stays reserved meanwhile, or another worker could get that run's next attempt.
        """
        if known := self.records.get(command.service):
            _cancel_runs(queue, known.service, (PENDING,), now)
            if queue.stats(known.service).leased:
                self.put(known.service, replace(known, timetable=ENDING))
            else:
                self.remove(known.service)
        return TimeOutcome()

    def void(self, restored: Queue, now: int) -> None:
        """Restart each schedule after a restore, without the runs of the snapshot's time."""
        for each in self.in_order():
            self.remove(each.service)
            _cancel_runs(restored, each.service, (PENDING, LEASED), now)

    def push_period(self, queue: Queue, command: PushPeriod, now: int) -> Outcome:
        """Refuse the push of a timer that a schedule has replaced: the job would run twice."""
        name = command.tasks[0].queue if command.tasks else ""
        if name in self.records and self.records[name].timetable != ENDING:
            return Refusal(
                "conflict",
                f"The service {name} has a schedule, so nefia pushes its runs. Remove the timer "
                f"that makes this push. To run the job now, use nefia service run {name}.",
            )
        return pushes.push_period(queue, command, now)


def as_restored(task: Task, now: int) -> Task:
    """Do what `ScheduleTable.void` does, for a cluster that is made from a backup."""
    if task.is_finished or not is_scheduled(task):
        return task
    return replace(task, state=CANCELLED, lease_expires_ms=0, updated_ms=now, finished_ms=now)


def _push(queue: Queue, budget: Budget, push: PushPeriod, now: int) -> Outcome:
    outcome = budget.refusal(push, False, now) or pushes.push_period(queue, push, now)
    queue.flush()
    return outcome


def _has_run_long_ago(outcome: Outcome, now: int) -> bool:
    """Return whether a push has found its key with a task that was finished long ago."""
    if not isinstance(outcome, TasksOutcome):
        return False
    task = outcome.tasks[0]
    return task.is_finished and task.created_ms < now - LONG_AGO_MS


def _with_missed(schedule: Schedule, missed: int, now: int) -> Schedule:
    if not missed:
        return schedule
    if now < schedule.missed_ms + MISSED_MS:
        missed += schedule.missed
    return replace(schedule, missed=min(missed, MAX_COUNTED), missed_ms=now)


def _cancel_runs(queue: Queue, service: str, states: Iterable[TaskState], now: int) -> None:
    for state in states:
        numbers = [*islice(queue.index.numbers_after(0, service, state, ANY), MAX_SWEPT_TASKS)]
        for number in numbers:
            if is_scheduled(task := queue.table[number]):
                manage.cancel(queue, CancelTask(task.id), now)
