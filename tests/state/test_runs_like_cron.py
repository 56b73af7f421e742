"""Unless its `max_attempts` is written, a schedule repeats only a run that was interrupted."""

from itertools import count

import pytest

from nefia.api.task_facts import Ending
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.base.timetable import Timetable
from nefia.node.schedules import RunPlan, next_change
from nefia.state import commands as c
from nefia.state.records import CANCELLED, DEAD, PENDING
from tests.state.dying import at_level

EACH_MINUTE = Timetable("* * * * *", "UTC")


class Billing:
    def __init__(self, repeats_failures=False):
        self.driver = at_level(LEVEL_OF_0_12)
        self.job = RunPlan("billing", EACH_MINUTE, 3, repeats_failures)
        self._minutes = count(1_800_000_000, 60)
        self.next_minute()

    def next_minute(self):
        now = next(self._minutes)
        schedules = self.driver.machine.schedules
        while change := next_change(self.job, schedules.records.get("billing"), now):
            self.driver.do(change)

    def begin_run(self):
        self.next_minute()
        return self.driver.claim("billing")

    def fail(self, run, ending):
        self.driver.do(c.FailWithEnding(run.id, run.token, "why", None, ending))
        return self.state_of(run)

    def state_of(self, run):
        return self.driver.machine.get_task(run.id).state


@pytest.mark.parametrize(
    ("is_written", "ending", "state"),
    [
        (False, Ending.FAILED, DEAD),
        (False, Ending.UNKNOWN, PENDING),
        (False, Ending.NOT_BEGUN, PENDING),
        (True, Ending.FAILED, PENDING),
    ],
)
def test_what_is_repeated(is_written, ending, state):
    billing = Billing(repeats_failures=is_written)
    assert billing.fail(billing.begin_run(), ending) is state


def test_writing_the_key_loses_no_run():
    billing = Billing()
    billing.job = RunPlan("billing", EACH_MINUTE, 3, repeats_failures=True)
    assert billing.fail(billing.begin_run(), Ending.FAILED) is PENDING


@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.parametrize("lease_ends_first", [False, True])
def test_a_run_that_a_crash_has_interrupted_follows_no_newer_one(lease_ends_first, is_written):
    billing = Billing(repeats_failures=is_written)
    driver = billing.driver
    interrupted = billing.begin_run()
    driver.wait(20_000)
    newer = billing.begin_run()
    driver.wait(20_000 if lease_ends_first else 0)
    driver.task(c.AckTask(newer.id, newer.token, b"null"))
    driver.wait(20_000)
    driver.do(c.AdvanceTime())
    assert billing.state_of(interrupted) is (PENDING if is_written else CANCELLED)
