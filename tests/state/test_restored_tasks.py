"""Whatever task a restore accepts, no command turns it into one that a snapshot refuses."""

from itertools import product

import pytest
from msgspec.structs import replace

from nefia.base.errors import InvalidArgument
from nefia.state import commands as c
from nefia.state.commands import validate
from nefia.state.records import Refusal, TaskState
from tests.fuzz.states import stored
from tests.state.crafted import BEGIN, END, TASK, part
from tests.state.state_driver import HOUR_MS, Driver

FIELDS = {
    "attempt": (0, 1, 2, 3),
    "max_attempts": (1, 2),
    "token": (0, 9),
    "worker": ("", "w"),
    "lease_expires_ms": (0, 2_000),
    "result": (b"", b"1"),
    "finished_ms": (0, 500),
    "updated_ms": (0, 500),
}
CLAIM = c.ClaimTasks("worker", "q", "", 30_000, 1)
MOVES = {
    "a claim": CLAIM,
    "an extension": c.ExtendTask("1", 9, 30_000),
    "a success": c.AckTask("1", 9, b"1"),
    "a failure": c.FailTask("1", 9, "it broke", 0),
    "a cancellation": c.CancelTask("1"),
    "a retry": c.RetryTask("1"),
}


def restored(task):
    """Return a driver whose state has only this task, or None if the restore is refused."""
    driver = Driver(now_ms=BEGIN.time_ms)
    for step in (BEGIN, part(task), END):
        try:
            validate(step)
        except InvalidArgument:
            return None
        if isinstance(driver.do(step), Refusal):
            return None
    return driver


@pytest.mark.release
@pytest.mark.parametrize("state", TaskState)
def test_a_restored_task_stays_storable(state):
    tasks = (
        replace(TASK, state=state, **dict(zip(FIELDS, values, strict=True)))
        for values in product(*FIELDS.values())
    )
    accepted = [*filter(restored, tasks)]
    assert accepted
    for task, move in product(accepted, MOVES.values()):
        driver = restored(task)
        driver.do(move)
        stored(driver.machine)
        driver.wait(HOUR_MS)  # Any lease runs out.
        driver.do(CLAIM)
        stored(driver.machine)
