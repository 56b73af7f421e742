"""A state that keeps its dead tasks, and tasks that die or succeed in it."""

from nefia.base.feature_levels import SAFE_DEFAULTS_LEVEL
from nefia.raft.configuration import Configuration, Member
from nefia.state import commands as c
from nefia.state.records import Task
from tests.state.state_driver import Driver


def at_level(level: int = SAFE_DEFAULTS_LEVEL, driver: Driver | None = None) -> Driver:
    driver = driver or Driver()
    members = [Member("n1", "n1:9700", voter=True, features=level)]
    driver.machine.configure(driver.machine.applied_index + 1, 1, Configuration(members))
    return driver


def run(driver: Driver, result: bytes | None, payload: bytes = b"{}", **fields: str) -> Task:
    """Push a task, and finish it with this result. Without one, it dies."""
    pushed = driver.push(payload, max_attempts=1, **fields)
    task = driver.claim(pushed.queue, pushed.host)
    if result is None:
        return driver.task(c.FailTask(task.id, task.token, "broken", None))
    return driver.task(c.AckTask(task.id, task.token, result))
