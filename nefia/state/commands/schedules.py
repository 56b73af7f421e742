"""Commands about the services' schedules (`state.cluster.schedules`)."""

from typing import Annotated

from nefia.api.queue import RUN_PAYLOAD, key_of_run
from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.commands.tasks import NewTask, PushPeriod
from nefia.state.levels import Since
from nefia.state.records import Schedule


class BeginSchedule(Command, frozen=True, tag=120):
    """Makes a schedule begin with its first time after `since_s`."""

    action = "begin_schedule"
    level = 12

    service: str
    timetable: str
    since_s: int
    repeats_failures: Annotated[bool, Since(13)] = True

    def check(self) -> None:
        Schedule(self.service, self.timetable, self.since_s).check()


class PushRun(Command, frozen=True, tag=121):
    """Pushes the run for `due_s`, if the schedule still has this `timetable` and `since_s`."""

    action = "push_run"
    level = 12

    service: str
    timetable: str
    since_s: int
    due_s: int
    missed: int
    """How many earlier times have passed without a run."""
    is_on_time: bool
    ends_in_ms: int
    """The time until the next run."""
    max_attempts: int

    def as_period(self, time_s: int) -> PushPeriod:
        key = key_of_run(self.service, time_s)
        task = NewTask(RUN_PAYLOAD, self.service, key=key, max_attempts=self.max_attempts)
        return PushPeriod((task,), self.service, self.ends_in_ms, only_newest=True)

    def check(self) -> None:
        Schedule(self.service, self.timetable, self.since_s, self.due_s, self.missed).check()
        self.as_period(self.due_s).check()

    @property
    def weight(self) -> int:
        return limits.MAX_SWEPT_TASKS


class EndSchedule(Command, frozen=True, tag=122):
    """Forgets a schedule, and cancels its runs that wait."""

    action = "end_schedule"
    level = 12

    service: str

    def check(self) -> None:
        Schedule(self.service, "any", 0).check()

    @property
    def weight(self) -> int:
        return limits.MAX_SWEPT_TASKS
