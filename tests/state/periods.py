"""Pushes a schedule's periods, finishes their tasks, and copies the state by a snapshot."""

from nefia.state import commands as c
from tests.state.filling import reloaded
from tests.state.state_driver import DAY_MS, Driver

WEEK_MS = 7 * DAY_MS


def period(name, *hosts, schedule="report", ends_in_ms=WEEK_MS, only_newest=False):
    tasks = tuple(
        c.NewTask(b"1", "q", host, key=f"{schedule}@{name}/{host}") for host in hosts or [""]
    )
    return c.PushPeriod(tasks, schedule, ends_in_ms, only_newest)


def finish(driver):
    task = driver.claim("q")
    return driver.task(c.AckTask(task.id, task.token, b"null"))


def from_snapshot(driver):
    other = Driver(reloaded(driver.machine), driver.now_ms)
    assert other.machine.digest() == driver.machine.digest()
    return other
