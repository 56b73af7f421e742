"""Accepted work can finish, however much its first tasks have printed."""

import json

import pytest

from nefia.state import commands as c
from nefia.state.records import Refusal, TaskState
from tests.state.filling import MIB, limited, new_id

pytestmark = pytest.mark.slow

OUTPUT = "x" * 15 * 1024
LONG = json.dumps({"exit_code": 3, "output": OUTPUT, "omitted_bytes": 0}).encode()
SHORT = json.dumps({"exit_code": 3, "output": "", "omitted_bytes": len(OUTPUT)}).encode()


def work(hosts, long, short):
    """Work like `nefia queue work`, until a change is refused. Return the tasks' states."""
    driver = limited(16 * MIB)
    tasks = tuple(c.NewTask(b'"uptime"', "fleet", f"web-{number}") for number in range(hosts))
    assert not isinstance(driver.do(c.PushTasks(tasks), new_id()), Refusal)
    while True:
        driver.wait(1)
        claimed = driver.do(c.ClaimTasks("worker", "fleet", "", 30_000, 1), new_id())
        if isinstance(claimed, Refusal) or not claimed.tasks:
            break
        [task] = claimed.tasks
        reports = (driver.do(report(task.id, task.token), new_id()) for report in (long, short))
        if all(isinstance(outcome, Refusal) for outcome in reports):
            break
    return driver.machine.queue_stats("fleet")["fleet"]


def acks(kind):
    return lambda *task: kind(*task, LONG), lambda *task: c.AckTask(*task, SHORT)


def failures(kind):
    short = "exit code 3\n[15360 bytes are left out]"
    return lambda *task: kind(*task, OUTPUT, 0), lambda *task: c.FailTask(*task, short, 0)


@pytest.mark.parametrize("hosts", [350, 1000])
def test_every_task_is_done(hosts):
    assert work(hosts, *acks(c.AckWithLongResult)).done == hosts


@pytest.mark.release
def test_every_task_has_all_its_attempts():
    assert getattr(work(700, *failures(c.FailWithLongError)), TaskState.DEAD) == 700


@pytest.mark.parametrize("reports", [acks(c.AckTask), failures(c.FailTask)])
def test_without_the_kept_room_the_queue_stalls(reports):
    assert work(350, *reports).pending > 0
