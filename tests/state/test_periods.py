"""The tasks of a schedule's periods: how long their keys last, and `only_newest`."""

import pytest

from nefia.base.errors import DataDamaged, NotFound
from nefia.state import commands as c
from nefia.state.machine import Machine
from nefia.state.records import Period, Refusal, TaskState
from nefia.state.restore import decode_step, encode_step, steps
from tests.state.filling import fill, limited, used
from tests.state.periods import WEEK_MS, finish, from_snapshot, period
from tests.state.state_driver import DAY_MS, Driver


def states(driver):
    return [task.state.value for task in driver.machine.list_tasks("q")[0]]


def restored(driver):
    other = Driver(now_ms=driver.now_ms)
    for step in steps("r", driver.machine.snapshot_records(), 1):
        step = decode_step(encode_step(step))
        step.check()
        assert not isinstance(other.do(step), Refusal)
    return other


@pytest.mark.parametrize("copy", [lambda driver: driver, from_snapshot, restored])
def test_a_key_lasts_until_a_day_after_its_period(copy):
    driver = Driver()
    first = driver.task(period("1"))
    finish(driver)
    driver = copy(driver)
    driver.wait(WEEK_MS + DAY_MS - 1)
    assert driver.task(period("1", ends_in_ms=0)).id == first.id
    driver.wait(1)
    driver.do(c.AdvanceTime())
    with pytest.raises(NotFound):
        driver.machine.get_task(first.id)
    assert used(driver) == 0


def test_a_task_that_outlasts_its_period_keeps_its_key_for_a_day():
    driver = Driver()
    first = driver.task(period("1"))
    driver.wait(2 * WEEK_MS)
    finish(driver)
    driver.wait(DAY_MS - 1)
    assert driver.task(period("1")).id == first.id


def test_a_retry_of_the_push_may_have_less_of_the_period_left():
    driver = Driver()
    first = driver.task(period("1"), "request")
    assert driver.task(period("1", ends_in_ms=5), "request") == first


def test_only_the_newest_of_sixty_periods_waits():
    driver = Driver()
    for minute in range(60):
        driver.task(period(f"{minute:02}", only_newest=True))
    assert states(driver) == ["cancelled"] * 59 + ["pending"]
    assert driver.task(period("58", only_newest=True)).state is TaskState.CANCELLED


def test_a_late_push_cancels_no_newer_period():
    driver = Driver()
    driver.task(period("2", only_newest=True))
    driver.task(period("1", only_newest=True))
    assert states(driver) == ["pending", "pending"]


def test_other_schedules_hosts_and_tasks_stay():
    driver = Driver()
    driver.do(period("1", "a", "b"))
    driver.do(period("1", "a", schedule="backup"))
    driver.push(queue="q", host="a", key="report@0/a")
    driver.do(period("2", "a", only_newest=True))
    assert states(driver) == ["cancelled", "pending", "pending", "pending", "pending"]


def test_a_run_that_has_begun_keeps_its_attempts():
    driver = Driver()
    driver.task(period("1"))
    task = driver.claim("q")
    driver.task(period("2", only_newest=True))
    driver.task(c.FailTask(task.id, task.token, "exit code 1", None))
    driver.task(period("3", only_newest=True))
    assert states(driver) == ["pending", "cancelled", "pending"]


def test_periods_count_against_the_limit():
    driver = limited()
    assert fill(driver, lambda n: period(str(n)), ids=True) > 10
    assert used(driver) <= driver.machine.budget.limit_bytes


def test_a_period_after_its_task_is_damage():
    driver = Driver()
    driver.task(period("1"))
    records = sorted(driver.machine.snapshot_records(), key=lambda it: type(it[1]) is Period)
    with pytest.raises(DataDamaged, match="period of task 1"):
        Machine.from_records(records)
