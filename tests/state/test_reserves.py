"""From feature level 13 on, a full state goes on working."""

from collections import Counter
from random import Random

import pytest

from nefia.base.feature_levels import LEVEL_OF_0_11, LEVEL_OF_0_12
from nefia.state import commands as c
from nefia.state.limits import SHORT_TEXT_BYTES
from nefia.state.records import DEAD, PENDING, KvOutcome, Refusal, TasksOutcome
from tests.state.dying import at_level
from tests.state.filling import LIMIT, fill, limited, push, reloaded, used
from tests.state.state_driver import DAY_MS

pytestmark = pytest.mark.slow

LONG_ERROR = "exit code 3\n" + "é" * 7000 + "the cause"


def full(level=LEVEL_OF_0_12, payload=b"1", limit=LIMIT, **fields):
    driver = at_level(level, limited(limit))
    accepted = fill(driver, lambda _: push(payload, queue="first", **fields))
    return driver, accepted


def successor(task, queue=None, payload=None, **fields):
    new = c.NewTask(payload or task.payload, queue or task.queue, **fields)
    return c.PushByTask((new,), task.id, task.token)


def test_each_attempt_of_a_running_task_may_push_once():
    driver, _ = full()
    task = driver.claim()
    driver.task(successor(task))
    driver.machine = reloaded(driver.machine)
    assert driver.refused(successor(task)) == "overloaded"
    driver.do(c.FailTask(task.id, task.token, "", 0))
    driver.wait(1)
    again = driver.claim()
    assert again.number == task.number
    assert driver.refused(successor(task)) == "overloaded", "the old token has no reserve"
    driver.task(successor(again))


def test_a_much_larger_task_gets_no_reserve():
    driver, _ = full()
    large = b'"%b"' % (b"x" * 100_000)
    assert driver.refused(successor(driver.claim(), payload=large)) == "overloaded"


def test_tasks_that_push_and_fail_cannot_stop_the_claims():
    driver, _ = full(max_attempts=1000)
    for _ in range(300):
        task = driver.claim()
        driver.do(successor(task))
        driver.do(c.FailTask(task.id, task.token, "", DAY_MS))
    assert used(driver) < 1.04 * LIMIT


def test_one_queue_keeps_nearly_all_its_room_and_blocks_no_other():
    _, before = full(LEVEL_OF_0_11, limit=2 * LIMIT)
    driver, accepted = full(limit=2 * LIMIT)
    assert accepted > 0.96 * before
    assert fill(driver, lambda _: push(queue="second")) > 3
    assert fill(driver, lambda _: push(queue="third")) > 0
    assert used(driver) <= 2 * LIMIT * 15 / 16
    assert isinstance(driver.do(c.PutValue("key", "value")), KvOutcome)


def test_the_failures_of_one_queue_block_no_other():
    driver, _ = full(payload=b'"%b"' % (b"x" * 9000), max_attempts=1)
    while claimed := driver.claims("first"):
        driver.do(c.FailTask(claimed[0].id, claimed[0].token, "broken", None))
    assert driver.refused(push(queue="first")) == "overloaded"
    driver.push(queue="second")


@pytest.mark.parametrize("is_alone", [True, False])
def test_a_long_error_is_shortened_at_once(is_alone):
    driver, _ = full()
    errors = []
    for task in driver.claims(limit=10):
        report = c.FailWithLongError(task.id, task.token, LONG_ERROR, None)
        driver.do(report if is_alone else c.Exchange("", (report,), None))
        failed = driver.machine.get_task(task.id)
        assert failed.state is PENDING
        errors.append(failed.error)
    assert errors[0] == LONG_ERROR
    assert len(errors[-1]) <= SHORT_TEXT_BYTES
    assert errors[-1].startswith("exit code 3\n")
    assert errors[-1].endswith("the cause")


def test_level_12_refuses_a_long_error_as_before():
    driver, _ = full(LEVEL_OF_0_11)
    reports = [
        c.FailWithLongError(it.id, it.token, LONG_ERROR, None) for it in driver.claims(limit=3)
    ]
    assert isinstance([*map(driver.do, reports)][-1], Refusal)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", range(20))
def test_an_accepted_backlog_gets_done(seed):
    """Three queues, whose tasks push to the next. The producer takes all room that comes free."""
    random = Random(seed)
    following = {"first": "second", "second": "third", "third": None}
    padding = b"x" * random.choice([4000, 0, 500, 40_000])
    result = b'"%b"' % (b"r" * random.choice([10_000, 0, 30_000]))
    driver = at_level(LEVEL_OF_0_12, limited())
    accepted = Counter()
    done = Counter()
    running = []
    for step in range(100_000):
        if step < 50:
            accepted["first"] += fill(driver, lambda _: push(b'"%b"' % padding, queue="first"))
        queue = random.choices([*following], weights=(5, 2, 1))[0]
        claimed = driver.do(c.ClaimTasks("worker", queue, "", DAY_MS, random.randint(1, 8)))
        running += claimed.tasks if isinstance(claimed, TasksOutcome) else ()
        random.shuffle(running)
        while len(running) > random.randint(0, 4):
            task = running.pop()
            if task.attempt < task.max_attempts and random.random() < 0.3:
                driver.task(c.FailWithLongError(task.id, task.token, LONG_ERROR, None))
                continue
            if later := following[task.queue]:
                driver.task(successor(task, later))
                accepted[later] += 1
            driver.task(c.AckWithLongResult(task.id, task.token, result))
            done[task.queue] += 1
        driver.wait(random.choice([10, 1000, 20_000]))
        assert used(driver) < 1.6 * LIMIT
        if step % 200 == 0:
            passing_bytes = driver.machine._queue.passing_bytes
            driver.machine = reloaded(driver.machine)
            assert driver.machine._queue.passing_bytes == passing_bytes
        if step >= 50 and done == accepted:
            break
    assert done == dict.fromkeys(following, accepted["first"])
    assert driver.machine.list_tasks(state=DEAD) == ((), None)
