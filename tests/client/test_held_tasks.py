"""When a worker claims ahead, reports and returns its tasks. The tests set the time."""

from types import SimpleNamespace

import pytest

from nefia.client.held_tasks import MAX_TASKS, HeldTasks
from nefia.client.reports import AttemptFailed, Outcome


def holding(count, **options):
    tasks = HeldTasks(30, **options)
    tasks.add([SimpleNamespace(id=str(n), token=n) for n in range(1, count + 1)], 0.0, 0.0)
    return tasks


def run(tasks, began, ended):
    held = tasks.begin(began)
    tasks.finish(held, Outcome.done(held.task, None), ended)


def sent(tasks, now):
    finished = tasks.due_reports(now)
    for held in finished:
        tasks.reported(held, None, now)
    return [(held.task.id, held.outcome.report.outcome) for held in finished]


@pytest.mark.parametrize(("seconds", "limit"), [(0, MAX_TASKS), (0.0045, 4), (0.05, 1)])
def test_a_claim_takes_20_milliseconds_of_work(seconds, limit):
    tasks = holding(20)
    limits = []
    for _ in range(20):
        run(tasks, 0, seconds)
        limits.append(tasks.next_limit())
    assert limits[-1] == limit
    assert limits[0] <= 2


def test_one_slow_task_ends_the_claiming_ahead():
    tasks = holding(10)
    for _ in range(9):
        run(tasks, 0, 0)
        tasks.next_limit()
    run(tasks, 0, 1)
    assert tasks.next_limit() == 1


def test_a_task_begins_even_if_each_commit_takes_half_of_its_lease():
    tasks = holding(1)
    held = tasks.next_waiting
    assert not tasks.is_confirmed(held, 15)
    tasks.extended(held, asked_at=15)
    assert tasks.is_confirmed(held, 30)
    assert not tasks.is_confirmed(held, 45), "that answer has come after the lease's end"


def test_a_slow_task_holds_up_neither_a_result_nor_another_task():
    tasks = holding(4)
    run(tasks, 0, 0)
    tasks.begin(0)
    assert sent(tasks, 0.001) == []
    assert tasks.next_due <= 0.025
    assert sent(tasks, 0.025) == [("1", "done")]
    assert tasks.next_due <= 0.05
    assert sent(tasks, 0.05) == [("3", "returned"), ("4", "returned")]
    assert tasks.next_due == 10, "only the running task's extension is left"


def test_a_task_that_has_waited_for_long_is_returned_instead_of_begun():
    """The thread that returns it may not have got the interpreter's lock."""
    tasks = holding(2)
    run(tasks, 0, 5)
    assert tasks.begin(5) is None
    assert sent(tasks, 5) == [("1", "done"), ("2", "returned")]


def test_tasks_are_returned_while_the_first_waits_for_the_confirmation_of_its_lease():
    tasks = holding(2)
    assert sent(tasks, 0.05) == [("2", "returned")]
    assert tasks.next_due > 0.05, "the thread would spin"
    assert tasks.begin(1).task.id == "1"


def test_a_lease_is_kept_until_its_task_is_reported():
    tasks = holding(1)
    run(tasks, 0, 9)
    assert tasks.due_extension(10).task.id == "1"


def test_a_result_after_the_time_limit_fails_even_if_no_thread_has_noticed():
    tasks = holding(1, time_limit=1)
    run(tasks, 0, 2)
    assert sent(tasks, 3) == [("1", "failed")]


@pytest.mark.parametrize("has_result", [True, False])
def test_only_a_late_result_is_logged_as_lost(caplog, has_result):
    """An `async def` that is cancelled at its time limit has had no result to lose."""
    tasks = holding(1, time_limit=1)
    held = tasks.begin(0)
    cancelled = Outcome.failed(held.task, AttemptFailed("TimeoutError"))
    tasks.finish(held, Outcome.done(held.task, 7) if has_result else cancelled, 2)
    assert len(caplog.records) == (2 if has_result else 1)


def test_the_time_limit_counts_from_the_start_of_each_task():
    tasks = holding(2, time_limit=0.02)
    run(tasks, 0, 0.015)
    run(tasks, 0.015, 0.03)
    assert sent(tasks, 1) == [("1", "done"), ("2", "done")]
