"""How far each service's `schedule` has got (`state.cluster.schedules`)."""

from typing import Annotated

from nefia.state import limits, validation
from nefia.state.levels import Since
from nefia.state.records.record import Record, Restore, Stored, Value
from nefia.state.validation import between

MAX_TIMETABLE_BYTES = 1024
MAX_UNIX_SECONDS = 10**10 - 1
"""A run's key has its time as ten digits."""


class Schedule(Value, Record, frozen=True):
    """The schedule of one service. Its runs are tasks in the queue that has the service's name.

    Times that end in `_s` are Unix seconds. No restore brings the record back, since the job would
    then make up for a run of the past.
    """

    stored = Stored("schedule", type_byte=120, level=12, key=("service",), restore=Restore.VOID)

    service: str
    timetable: str
    """The cron expression and the zone. The state only compares it."""
    since_s: int
    """Only later times are due."""
    run_s: int = 0
    """The time of the run that was pushed last."""
    missed: int = 0
    """How many runs were missed since the last hour in which none was."""
    missed_ms: int = 0
    """When the last of those was noticed."""
    repeats_failures: Annotated[bool, Since(13)] = True
    """If False, only an interrupted run is tried again, and not once a newer run has finished."""

    def check(self) -> None:
        validation.not_empty("service", self.service)
        validation.not_empty("timetable", self.timetable, MAX_TIMETABLE_BYTES)
        between("since_s", self.since_s, 0, MAX_UNIX_SECONDS)
        between("run_s", self.run_s, 0, MAX_UNIX_SECONDS)
        between("missed", self.missed, 0, limits.MAX_COUNTED)
        between("missed_ms", self.missed_ms, 0, limits.MAX_TIME_MS)
