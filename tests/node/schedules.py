"""A leader's schedule on a bare state machine, with a time of day that the test sets."""

from datetime import datetime

from nefia.base.feature_levels import LEVEL_OF_0_11
from nefia.base.timetable import Timetable
from nefia.node.schedules import RunPlan, next_change
from nefia.state import commands as c
from nefia.state.records import Refusal
from tests.state.dying import at_level
from tests.state.state_driver import Driver

NAME = "backup"


def at(text):
    return int(datetime.fromisoformat(text).timestamp())


class Scheduled(Driver):
    """`now` is the true Unix time. Cluster time advances with it."""

    def __init__(self, cron, start, zone="UTC", max_attempts=3):
        super().__init__()
        at_level(LEVEL_OF_0_11, self)
        self.job = RunPlan(NAME, Timetable(cron, zone), max_attempts)
        self.now = start
        self.look()

    @property
    def record(self):
        return self.machine.schedules.records.get(NAME)

    def go_to(self, moment):
        assert moment >= self.now
        self.wait(1000 * (moment - self.now))
        self.now = moment

    def look(self, clock=None):
        """Do what the leader does when the agreed time is `clock`. Return the last change."""
        made = None
        while change := next_change(self.job, self.record, clock or self.now):
            c.validate(change)
            assert not isinstance(self.do(change), Refusal)
            made = change
        return made

    def work(self):
        """Run all ready tasks, and return their keys."""
        keys = []
        while tasks := self.claims(NAME):
            self.task(c.AckTask(tasks[0].id, tasks[0].token, b"null"))
            keys.append(tasks[0].key)
        return keys

    def runs_at(self, moment, clock=None):
        """Go to that moment, and return the times for which the job then runs."""
        self.go_to(moment)
        self.look(clock)
        return [int(key.partition("@")[2]) for key in self.work()]
