"""No short command makes the state do unbounded work or hold unbounded memory."""

import pytest
from msgspec.structs import replace

from nefia.state import restore
from nefia.state.commands import (
    AckTask,
    AdvanceTime,
    FailTask,
    NewTask,
    PushTasks,
    RemoveTasks,
    SweepTasks,
)
from nefia.state.queue import attempts
from nefia.state.records import SweepOutcome
from tests.state.crafted import BEGIN, TASK, part
from tests.state.state_driver import DAY_MS, Driver

LARGE = b"1" * 250_000


def test_one_key_does_not_multiply_a_large_task() -> None:
    """Remembered under a request id, such an outcome would fit into no snapshot."""
    driver, again = Driver(), (NewTask(b"1", key="k"),) * 99
    assert driver.refused(PushTasks((NewTask(LARGE, key="k"), *again))) == "too_large"
    assert driver.push(LARGE, key="k").number == 1
    assert driver.refused(PushTasks(again)) == "too_large"


def test_large_tasks_go_a_few_at_a_time() -> None:
    driver = Driver()
    ids = tuple(driver.push(LARGE, max_attempts=1).id for _ in range(40))
    assert driver.refused(RemoveTasks(ids)) == "too_large"
    assert driver.do(SweepTasks("pending", dry_run=True)) == SweepOutcome(33, 0, "33")
    for _ in ids:
        driver.claim()
    for _ in ("their leases end", "they are forgotten"):
        driver.wait(2 * DAY_MS)
        driver.do(AdvanceTime())
        assert 0 < driver.machine.queue_stats("default")["default"].dead < len(ids)
        driver.do(AdvanceTime())
    assert not driver.machine.queue_stats()


def test_results_and_errors_are_bounded_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "MAX_GROWN_TASKS_BYTES", len(LARGE))
    driver = Driver()
    driver.do(PushTasks((NewTask(b"1"),) * 2))
    first, second = driver.claims(limit=2)
    driver.task(AckTask(first.id, first.token, LARGE))
    assert driver.refused(AckTask(second.id, second.token, LARGE)) == "overloaded"
    assert driver.refused(FailTask(second.id, second.token, "why", None)) == "overloaded"
    driver.task(AckTask(second.id, second.token, b"null"))


def test_a_restore_brings_no_more_than_a_state_holds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restore, "MAX_RESTORED_BYTES", 1)
    driver = Driver()
    driver.do(BEGIN)
    driver.do(part(TASK))
    assert driver.refused(replace(part(replace(TASK, number=2)), number=1)) == "invalid_argument"
    assert not driver.machine.restoring
