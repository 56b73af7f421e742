"""A key stands for one task, so no push is answered with the task of other work."""

import pytest

from nefia.state import commands as c
from nefia.state.records import Refusal, TasksOutcome
from tests.state.dying import at_level, run

FIRST = c.NewTask(b'{"a":1,"b":[true]}', key="k", host="web")


def payloads_in(driver):
    return [task.payload for task in driver.machine.list_tasks()[0]]


@pytest.mark.parametrize(
    ("payload", "host", "difference"),
    [
        (b'{"a":2,"b":[true]}', "web", "payload"),
        (b'{"a":"1","b":[true]}', "web", "payload"),
        (b'{"a":1,"b":[1]}', "web", "payload"),
        (b"9" * 5000, "web", "payload"),
        (FIRST.payload, "db", "host"),
        (FIRST.payload, "", "host"),
    ],
    ids=lambda value: str(value)[:24],
)
def test_other_work_is_refused_with_its_whole_batch(payload, host, difference):
    driver = at_level()
    driver.do(c.PushTasks((FIRST,)))
    other = c.NewTask(payload, key="k", host=host)
    refusal = driver.do(c.PushTasks((c.NewTask(b"0"), other)))
    assert refusal.code == "conflict"
    assert f'Task 1 has the key "k" and another {difference}' in refusal.message
    assert payloads_in(driver) == [FIRST.payload]


@pytest.mark.parametrize("payload", [FIRST.payload, b'{"b":[true],"a":1}'])
def test_the_same_work_is_answered_with_its_task(payload):
    driver = at_level()
    driver.do(c.PushTasks((FIRST,)))
    outcome = driver.do(c.PushTasks((c.NewTask(payload, key="k", host="web", priority=3),)))
    assert outcome.changed == (False,)
    assert outcome.tasks[0].number == 1


def test_one_push_cannot_give_a_key_to_two_tasks():
    driver = at_level()
    refusal = driver.do(c.PushTasks((c.NewTask(b"1", key="k"), c.NewTask(b"2", key="k"))))
    assert "An earlier task of this push" in refusal.message
    assert not payloads_in(driver)


def test_each_queue_has_its_own_keys():
    driver = at_level()
    tasks = (c.NewTask(b"1", queue="a", key="k"), c.NewTask(b"2", queue="b", key="k"))
    assert driver.do(c.PushTasks(tasks)).changed == (True, True)


@pytest.mark.parametrize("result", [b"{}", None], ids=["done", "dead"])
def test_a_finished_task_still_stands_for_its_key(result):
    driver = at_level()
    run(driver, result, b"1", key="k")
    assert isinstance(driver.do(c.PushTasks((c.NewTask(b"2", key="k"),))), Refusal)


def test_the_timers_of_a_period_may_differ_in_the_payload_only():
    driver = at_level()

    def push(payload, host):
        task = c.NewTask(payload, key="backup@2026-03-28", host=host)
        return driver.do(c.PushPeriod((task,), "backup", 1000))

    assert push(b"1", "web").changed == (True,)
    assert push(b"2", "web").changed == (False,)
    assert "another host" in push(b"1", "db").message


@pytest.mark.parametrize(
    "event", [c.PushClusterEvent, lambda tasks: c.PushBeaconEvent(tasks, "web")]
)
def test_an_event_that_is_sent_again_is_known_by_its_id(event):
    driver = at_level()
    driver.do(event((c.NewTask(b'{"received":1}', key="k"),)))
    assert driver.do(event((c.NewTask(b'{"received":2}', key="k"),))).changed == (False,)


def test_an_entry_from_before_the_level_applies_as_it_did():
    driver = at_level(10)
    driver.do(c.PushTasks((FIRST,)))
    outcome = driver.do(c.PushTasks((c.NewTask(b"2", key="k"),)))
    assert isinstance(outcome, TasksOutcome)
    assert outcome.changed == (False,)
