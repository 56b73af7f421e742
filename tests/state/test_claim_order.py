"""Claims that take the oldest task of any queue."""

from random import Random

import pytest

from nefia.state import codec
from nefia.state.commands import CancelTask, Change, ClaimOldestTasks, ReleaseClaim
from tests.state.state_driver import Driver


def oldest(limit=1, host="", or_no_host=False):
    return ClaimOldestTasks("worker", "", host, 3_600_000, limit, or_no_host=or_no_host)


@pytest.mark.parametrize("seed", range(20))
def test_tasks_come_by_priority_and_then_by_age(seed):
    random, driver, ready = Random(seed), Driver(), []
    for _ in range(200):
        host = random.choice(["", "web", "db"])
        if random.random() < 0.7:
            queue, priority = random.choice("abcd"), random.choice([0, 0, 1, -1])
            ready.append(driver.push(queue=queue, host=host, priority=priority))
        elif ready and random.random() < 0.2:
            driver.task(CancelTask(ready.pop(random.randrange(len(ready))).id))
        else:
            claim = oldest(random.randint(1, 3), host, or_no_host=random.random() < 0.5)
            hosts = {host, ""} if claim.or_no_host else {host} if host else {"", "web", "db"}
            ready.sort(key=lambda task: (-task.priority, task.number))
            expected = [task.id for task in ready if task.host in hosts][: claim.limit]
            assert [task.id for task in driver.do(claim).tasks] == expected
            ready = [task for task in ready if task.id not in expected]


def test_a_repeated_claim_keeps_its_task():
    driver = Driver()
    driver.push()
    first = driver.task(oldest(), "claim")
    assert driver.task(oldest(), "claim") == first
    assert driver.do(ReleaseClaim("claim")).tasks == ()


def test_the_command_survives_the_log():
    change = Change(1, "r", oldest())
    assert codec.decode_batch(codec.batch_of([codec.encode_change(change)])).changes == (change,)
