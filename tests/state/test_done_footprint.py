"""From feature level 11 on, a done task counts less against the state limit."""

import pytest

from nefia.base.feature_levels import SAFE_DEFAULTS_LEVEL
from nefia.state import commands as c
from tests.state.dying import at_level
from tests.state.filling import limited, reloaded, used
from tests.state.state_driver import DAY_MS


def finish(driver, worker="worker"):
    """Return what one more empty task counts, once it is done."""
    before = used(driver)
    driver.push(b"null")
    task = driver.task(c.ClaimTasks(worker, "", "", DAY_MS, 1))
    driver.task(c.AckTask(task.id, task.token, b"null"))
    return used(driver) - before


@pytest.mark.parametrize(
    ("level", "size"), [(SAFE_DEFAULTS_LEVEL - 1, 1292), (SAFE_DEFAULTS_LEVEL, 716)]
)
def test_what_an_empty_done_task_counts(level, size):
    driver = at_level(level, limited())
    finish(driver)
    assert finish(driver) == size
    assert reloaded(driver.machine).budget.used_bytes == used(driver)


def test_the_first_task_of_each_worker_counts_its_name_too():
    driver = at_level(driver=limited())
    finish(driver)
    assert [finish(driver, name) for name in ("a", "b", "a")] == [1292, 1292, 716]


def test_an_upgrade_recounts_the_tasks_and_their_retention_frees_all():
    driver = at_level(SAFE_DEFAULTS_LEVEL - 1, limited())
    for name in "aab":
        finish(driver, name)
    before = used(driver)
    at_level(driver=driver)
    assert used(driver) == before - (1292 - 716)
    driver.now_ms += DAY_MS
    driver.do(c.AdvanceTime())
    assert used(driver) == 0
