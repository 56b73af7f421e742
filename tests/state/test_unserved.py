"""Which queues count as not served, and which waits have a good reason."""

import pytest

from nefia.state import commands as c
from tests.state.dying import at_level
from tests.state.filling import reloaded
from tests.state.state_driver import DAY_MS

LONG_MS = 300_000


@pytest.fixture
def driver():
    return at_level(12)


def unserved_after(driver, wait_ms=LONG_MS):
    driver.wait(wait_ms)
    driver.do(c.AdvanceTime())
    found = [*driver.machine.unserved_queues(driver.now_ms - LONG_MS)]
    assert [*reloaded(driver.machine).unserved_queues(driver.now_ms - LONG_MS)] == found
    return [each.task.number for each in found]


def claim_in_order(driver):
    claim = c.ClaimInOrder("w", "default", "", DAY_MS, 1, delivery="d", slot="s", counter=1)
    return driver.task(claim)


def test_a_misspelt_queue_is_unserved_beside_a_busy_one(driver):
    driver.push(queue="mail")
    driver.claim("mail", lease_ms=DAY_MS)
    lost = driver.push(queue="mial")
    assert unserved_after(driver, LONG_MS - 1) == []
    assert unserved_after(driver, 1) == [lost.number]


@pytest.mark.parametrize(
    "fields", [{"queue": "_reactor"}, {"key": "backup@2026-03"}, {"delay_ms": 1}]
)
def test_own_queues_scheduled_jobs_and_a_delay_do_not_count(driver, fields):
    driver.push(**fields)
    assert unserved_after(driver) == []


def test_a_running_task_excuses_the_wait_until_its_lease_ends(driver):
    hanging = driver.push()
    driver.push()
    driver.claim(lease_ms=2 * LONG_MS)
    assert unserved_after(driver) == []
    assert unserved_after(driver) == []
    assert unserved_after(driver) == [hanging.number]


@pytest.mark.parametrize("has_succeeded", [True, False])
def test_the_wait_counts_from_the_end_of_the_task_ahead(driver, has_succeeded):
    driver.push(max_attempts=1, host="a")
    waiting = driver.push(host="b")
    task = driver.claim(lease_ms=DAY_MS)
    driver.wait(LONG_MS)
    if has_succeeded:
        driver.do(c.AckTask(task.id, task.token, b"null"))
    else:
        driver.do(c.FailTask(task.id, task.token, "broken", None))
    assert unserved_after(driver, LONG_MS - 1) == []
    assert unserved_after(driver, 1) == [waiting.number]


def test_a_higher_priority_excuses_the_wait(driver):
    driver.push(host="a")
    driver.push(host="b", priority=1)
    driver.claim(lease_ms=DAY_MS)
    assert unserved_after(driver) == []


def test_the_worker_of_another_host_excuses_nothing(driver):
    passed_over = driver.push(host="db")
    for _ in range(2):
        driver.push(host="web")
        task = driver.claim(host="web", lease_ms=DAY_MS)
    driver.wait(LONG_MS)
    driver.do(c.AckTask(task.id, task.token, b"null"))
    assert unserved_after(driver, 0) == [passed_over.number]


def test_a_task_that_became_ready_behind_a_later_one_may_wait(driver):
    driver.push(host="a", delay_ms=1000)
    driver.push(host="b")
    driver.claim(lease_ms=DAY_MS)
    assert unserved_after(driver, 2 * LONG_MS) == []


def test_a_wait_behind_a_hosts_retry_does_not_count(driver):
    driver.push(host="a")
    driver.push(host="a")
    task = claim_in_order(driver)
    driver.do(c.FailTask(task.id, task.token, "unreachable", DAY_MS))
    assert unserved_after(driver) == []
    other = driver.push(host="b")
    assert unserved_after(driver) == [other.number]


def test_a_hosts_next_task_may_wait_for_a_worker_that_took_a_later_one(driver):
    for host in "aab":
        driver.push(host=host)
    first = claim_in_order(driver)
    claim_in_order(driver)
    driver.do(c.AckTask(first.id, first.token, b"null"))
    assert unserved_after(driver) == []
