"""From feature level 13 on, a task states its schedule and how its last attempt has ended."""

import pytest

from nefia.api.task_facts import DROPPED_RESULT, NOT_BEGUN, Ending
from nefia.base.feature_levels import LEVEL_OF_0_11, LEVEL_OF_0_12
from nefia.state import commands as c
from nefia.state.queue.facts import ending_of, has_failed, schedule_of
from nefia.state.queue.streaks import Streak
from nefia.state.restore import steps
from tests.state.dying import at_level, run
from tests.state.filling import reloaded
from tests.state.periods import period

FAILED_COMMAND = b'{"exit_code":3,"output":"","omitted_bytes":0}'
OWN_RESULT = b'{"exit_code":1,"rows":7}'


@pytest.fixture
def driver():
    return at_level(LEVEL_OF_0_12)


def outstanding(driver):
    return [task.number for task, _ in driver.machine.outstanding_tasks()]


def run_period(driver, day, result, schedule="report"):
    driver.do(period(f"2027-01-{day}", schedule=schedule))
    task = driver.claim("q")
    return driver.task(c.AckTask(task.id, task.token, result))


def test_a_key_that_looks_like_a_period_makes_no_schedule(driver):
    dead = run(driver, None, b"11", key="acme@2027-01-11")
    run(driver, b"null", b"12", key="acme@2027-01-12")
    assert outstanding(driver) == [dead.number]
    assert driver.machine.scheduled_jobs() == []


def test_a_push_with_a_period_names_its_schedule(driver):
    assert run_period(driver, 11, b"null").schedule == "report"


@pytest.mark.parametrize(
    ("result", "ending"),
    [
        (b"null", Ending.SUCCEEDED),
        (OWN_RESULT, Ending.SUCCEEDED),
        (FAILED_COMMAND, Ending.FAILED),
        (DROPPED_RESULT, Ending.UNKNOWN),
    ],
)
def test_an_ack_without_an_ending_gets_one(driver, result, ending):
    task = run(driver, result)
    assert task.ending is ending
    assert has_failed(task) == (ending is not Ending.SUCCEEDED)


def test_a_stated_ending_counts_whatever_the_texts_say(driver):
    driver.push()
    task = driver.claim()
    failed = driver.task(c.FailWithEnding(task.id, task.token, f"x{NOT_BEGUN}", 0, Ending.FAILED))
    assert ending_of(failed) is Ending.FAILED
    driver.wait(1)
    task = driver.claim()
    done = driver.task(c.AckWithEnding(task.id, task.token, FAILED_COMMAND, Ending.SUCCEEDED))
    assert not has_failed(done)


def test_an_ack_keeps_its_ending_beside_a_substitute_for_its_result(driver):
    driver.push()
    task = driver.claim()
    done = driver.task(c.AckWithEnding(task.id, task.token, b'"text"', Ending.FAILED, "too large"))
    assert has_failed(done)
    assert done.error == "too large"


def test_a_lease_that_runs_out_is_unknown_until_a_retry(driver):
    driver.push(max_attempts=1)
    task = driver.claim()
    driver.wait(60_000)
    driver.do(c.AdvanceTime())
    assert driver.machine.get_task(task.id).ending is Ending.UNKNOWN
    assert driver.task(c.RetryTask(task.id)).ending is Ending.NONE


def test_a_success_by_hand_that_goes_marks_the_failures_of_all_schedules_with_its_payload(driver):
    failures = [run_period(driver, 11, FAILED_COMMAND, schedule) for schedule in ("a", "b")]
    driver.do(c.RemoveTasks((run(driver, b"null", b"1", queue="q").id,)))
    assert all(map(driver.machine.is_redone, failures))


@pytest.mark.parametrize("via", ["upgrade", "restore"])
def test_stored_tasks_get_their_facts(via):
    driver = at_level(LEVEL_OF_0_11)
    dead = run(driver, None, b"11", key="acme@2027-01-11")
    run(driver, OWN_RESULT)
    redone = run(driver, FAILED_COMMAND, b"3")
    driver.do(c.RemoveTasks((run(driver, b"null", b"3").id,)))
    run_period(driver, 11, b"null")
    run(driver, b"null")
    if via == "upgrade":
        events = []
        driver.machine.watch(events.append)
        at_level(LEVEL_OF_0_12, driver)
        assert events == []
    else:
        saved = list(driver.machine.snapshot_records())
        driver = at_level(LEVEL_OF_0_12)
        for step in steps("r", saved, 1):
            driver.do(step)
    tasks, _ = driver.machine.list_tasks()
    assert [(schedule_of(it), ending_of(it), has_failed(it)) for it in tasks] == [
        ("", Ending.FAILED, True),
        ("", Ending.SUCCEEDED, False),
        ("", Ending.FAILED, True),
        ("report", Ending.SUCCEEDED, False),
        ("", Ending.SUCCEEDED, False),
    ]
    assert driver.machine.is_redone(redone)
    assert [job.queue for job in driver.machine.scheduled_jobs()] == ["q"]
    twin = reloaded(driver.machine)
    assert twin.digest() == driver.machine.digest()
    assert twin.budget.usage() == driver.machine.budget.usage()
    run(driver, b"null", b"12", key="acme@2027-01-12")
    assert outstanding(driver) == [dead.number]


def test_a_member_of_level_12_gets_no_restored_task_with_facts(driver):
    run(driver, b"null")
    parts = steps("r", driver.machine.snapshot_records(), 1)
    assert max(step.needed_level for step in parts) == LEVEL_OF_0_12


def test_a_streak_counts_the_tasks_that_have_failed_since_the_last_success(driver):
    run(driver, b"null")
    succeeded_ms = driver.now_ms
    driver.wait(5)
    run(driver, None)
    driver.wait(5)
    run(driver, FAILED_COMMAND)
    driver.push()
    task = driver.claim()
    driver.do(c.FailWithEnding(task.id, task.token, "stopped", 60_000, Ending.UNKNOWN))
    assert driver.machine.streak_of("default") == Streak(succeeded_ms, succeeded_ms + 5, tasks=2)
    run(driver, b"1")
    assert driver.machine.streak_of("default") == Streak(last_success_ms=driver.now_ms)
