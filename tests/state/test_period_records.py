"""A period's record goes with its task, however that task ends."""

import pytest

from nefia.state import commands as c
from nefia.state.records import Period
from tests.state.filling import used
from tests.state.periods import finish, from_snapshot, period
from tests.state.state_driver import DAY_MS, Driver


def die(driver, task):
    for _ in range(task.max_attempts):
        claimed = driver.claim("q")
        driver.task(c.FailTask(claimed.id, claimed.token, "exit code 1", 0))
    assert driver.machine.get_task(task.id).state.value == "dead"


def replace(driver, task):
    driver.task(period("2", only_newest=True))
    finish(driver)


ENDS = {
    "done": lambda driver, task: finish(driver),
    "dead": die,
    "cancelled": lambda driver, task: driver.task(c.CancelTask(task.id)),
    "replaced": replace,
    "removed": lambda driver, task: driver.do(c.RemoveTasks((task.id,))),
    "swept": lambda driver, task: driver.do(c.RemoveMatchingTasks("pending")),
}


@pytest.mark.parametrize("end", ENDS)
def test_nothing_is_left_of_a_period_whose_task_is_gone(end):
    driver = Driver()
    ENDS[end](driver, driver.task(period("1")))

    driver.wait(100 * DAY_MS)
    driver.do(c.AdvanceTime())

    assert not driver.machine.list_tasks("q")[0]
    assert not any(type(record) is Period for _, record in driver.machine.snapshot_records())
    assert used(driver) == used(from_snapshot(driver)) == 0
