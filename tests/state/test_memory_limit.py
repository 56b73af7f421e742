"""The state limit: admission, the reserves, and equal accounting on all nodes."""

from random import Random

import pytest
from msgspec.structs import replace

from nefia.base.errors import DataDamaged, InvalidArgument
from nefia.state import commands as c
from nefia.state import deduplication, footprint
from nefia.state.machine import Machine
from nefia.state.records import Refusal, StateLimit, TasksOutcome, TimeOutcome
from nefia.state.restore import steps
from tests.state.filling import (
    CLAIM,
    LARGE,
    LIMIT,
    MIB,
    fill,
    limited,
    new_id,
    push,
    reloaded,
    used,
)
from tests.state.state_driver import DAY_MS, HOUR_MS, NEW_SESSION, Driver
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

PEER = c.AddTunnelPeer("wg0", "laptop", "A" * 43 + "=", ("10.77.0.2/32",))


def drain(driver):
    """Claim and ack every task with request ids, and return their number."""
    done = 0
    while tasks := driver.do(CLAIM, new_id()).tasks:
        driver.task(c.AckTask(tasks[0].id, tasks[0].token, b'"sent"'), new_id())
        done += 1
    return done


NEW_WORK = {
    "tiny tasks": lambda n: push(),
    "large tasks": lambda n: push(LARGE),
    "batches": lambda n: c.PushTasks((c.NewTask(b"1"),) * 30),
    "new queues": lambda n: push(queue=f"q{n}", host=f"h{n}", key=f"k{n}", priority=n),
    "sessions": lambda n: replace(NEW_SESSION, id=f"{n:016x}", labels={"a": "é" * 300}),
}


@pytest.mark.parametrize("ids", [False, True])
@pytest.mark.parametrize("work", NEW_WORK)
def test_new_work_fills_the_limit_and_no_more(work, ids):
    driver = limited()
    fill(driver, NEW_WORK[work], ids=ids)
    assert 0.9 * LIMIT < used(driver) <= LIMIT


def test_one_entry_is_bounded_like_many():
    one, many = limited(), limited()
    accepted = fill(many, lambda n: push(queue=f"q{n}"))
    changes = [c.Change(one.now_ms, "", push(queue=f"q{n}")) for n in range(accepted + 50)]
    outcomes = one.machine.apply(2, changes)
    assert sum(isinstance(each, TasksOutcome) for each in outcomes) == accepted


def test_a_state_without_a_limit_has_no_record_of_one():
    driver = Driver()
    for _ in range(200):
        driver.push(LARGE, new_id())
    records = list(driver.machine.snapshot_records())
    assert {kind for kind, _ in records} == {"counters", "task", "request"}
    assert {r.outcome.tasks[0].payload for kind, r in records if kind == "request"} == {b""}


def test_the_refusal_says_what_fills_the_state():
    driver = limited()
    fill(driver, lambda n: push(LARGE), ids=True)
    message = driver.do(push(LARGE)).message
    assert "(tasks 1.9MiB, request ids " in message
    assert "state_limit of 2MiB" in message


def test_repetitions_are_answered_when_the_state_is_full():
    driver = limited()
    batch = c.PushTasks((c.NewTask(LARGE, key="k"), c.NewTask(b"2"), c.NewTask(b"3", key="k")))
    first = driver.do(batch, "once")
    fill(driver, lambda n: push())
    assert driver.do(batch, "once") == first
    assert driver.do(push(key="k")).changed == (False,)
    driver.do(c.RemoveTasks(("1", "2")))
    assert Driver(reloaded(driver.machine)).do(batch, "once") == first


@pytest.mark.parametrize("ids", [False, True])
@pytest.mark.parametrize("payload", [b"1", LARGE])
def test_a_full_queue_is_drained_under_request_ids(payload, ids):
    driver = limited()
    assert fill(driver, lambda n: push(payload), ids=ids) == drain(driver)


@pytest.mark.parametrize("ids", [False, True])
@pytest.mark.parametrize("how", ["ack", "fail"])
def test_results_and_errors_end_with_the_reserve(how, ids):
    driver = limited()
    fill(driver, lambda n: push())
    tasks = driver.claims(limit=500, lease_ms=DAY_MS)

    def answer(n):
        if how == "ack":
            return c.AckTask(tasks[n].id, tasks[n].token, LARGE)
        return c.FailTask(tasks[n].id, tasks[n].token, "e" * 16_000, None)

    refused = tasks[fill(driver, answer, ids=ids)]
    assert 1.2 * LIMIT < used(driver) <= 1.25 * LIMIT
    assert driver.task(c.AckTask(refused.id, refused.token, b"null"), new_id()).is_finished


def test_a_session_cannot_grow_into_the_reserve():
    driver = limited()
    driver.open(cwd="/" * 100)
    fill(driver, lambda n: push())
    assert driver.refused(c.UpdateSession(NEW_SESSION.id, "/" * 4000, None)) == "overloaded"
    assert driver.session(c.UpdateSession(NEW_SESSION.id, "/", None)).cwd == "/"
    driver.session(c.TouchSession(NEW_SESSION.id), new_id())


ESSENTIAL = [
    c.CancelTask("1"),
    c.SweepTasks("pending"),
    c.RemoveTasks(("2",)),
    c.CloseSession(NEW_SESSION.id),
    PEER,
    c.RemoveTunnelPeer("wg0", "laptop", PEER.public_key),
    c.Remember("wg0", "key", "192.0.2.7:51820"),
    c.AcquireTenure(3),
    c.RecordEvent("elected", "node-1", 1, "", "", 0),
    c.SetStateLimit(2 * LIMIT),
]


@pytest.mark.parametrize("command", ESSENTIAL, ids=lambda command: command.action)
def test_essential_changes_work_when_every_reserve_is_used_up(command):
    driver = limited()
    driver.open()
    fill(driver, lambda n: push(LARGE))
    fill(driver, lambda n: replace(CLAIM, queue="empty"), ids=True)
    for _ in range(300):
        driver.do(c.CancelTask("999999"), new_id())
    assert 1.31 * LIMIT < used(driver) < 1.32 * LIMIT
    assert not isinstance(driver.do(command, new_id()), Refusal)


def test_a_deletion_is_remembered_beyond_the_reserve_for_work():
    driver = limited()
    driver.open()
    fill(driver, lambda n: replace(CLAIM, queue="empty"), ids=True)
    close = c.CloseSession(NEW_SESSION.id)
    assert driver.session(close, "once") == driver.session(close, "once")


def test_the_fixed_bound_on_request_ids_holds_back_no_deletion(monkeypatch):
    monkeypatch.setattr(deduplication, "MAX_REQUESTS", 1)
    driver = limited()
    driver.push(request_id=new_id())
    assert driver.refused(push(), new_id()) == "overloaded"
    assert driver.do(c.RemoveTasks(("1",)), new_id()) == TimeOutcome()
    assert [kind for kind, _ in driver.machine.snapshot_records()].count("request") == 1


def test_removing_tasks_makes_room_at_once():
    driver = limited()
    accepted = fill(driver, lambda n: push(LARGE), ids=True)
    driver.do(c.RemoveTasks(tuple(str(n + 1) for n in range(accepted))))
    assert fill(driver, lambda n: push(LARGE), ids=True) > 0.9 * accepted


def test_a_payload_counts_once_for_as_long_as_a_request_id_has_it():
    driver = limited()
    driver.push(LARGE)
    assert drain(driver) == 1
    driver.do(c.RemoveTasks(("1",)))
    assert 1.5 * len(LARGE) < used(driver) < 2 * len(LARGE)
    assert reloaded(driver.machine).budget.used_bytes == used(driver)
    driver.wait(HOUR_MS)
    driver.do(c.AdvanceTime())
    assert used(driver) == 0


def oversized(how):
    large = Driver()
    for _ in range(3000):
        large.push()
    if how == "lowered":
        large.do(c.SetStateLimit(LIMIT))
        return large
    driver = limited()
    for step in steps("restore", large.machine.snapshot_records(), 1):
        assert driver.do(step, new_id()) == TimeOutcome()
    return driver


@pytest.mark.parametrize("how", ["lowered", "restored"])
def test_a_state_beyond_its_limit_opens_and_can_be_drained(how):
    driver = oversized(how)
    driver.machine = reloaded(driver.machine)
    assert used(driver) > 4 * LIMIT
    assert driver.refused(push()) == "overloaded"
    assert drain(driver) == 3000
    driver.wait(2 * DAY_MS)
    for _ in range(10):
        driver.do(c.AdvanceTime())
    assert driver.machine.budget.limit == StateLimit(LIMIT, 0)
    driver.push()


def test_the_limit_is_part_of_the_digest():
    assert limited(LIMIT).machine.digest() != limited(LIMIT + 1).machine.digest()


def test_impossible_limits_are_refused():
    with pytest.raises(InvalidArgument):
        c.validate(c.SetStateLimit(0))
    counters, limit = limited().machine.snapshot_records()
    for records in ([limit, limit], [("state_limit", StateLimit(LIMIT, -1))]):
        with pytest.raises(DataDamaged):
            Machine.from_records([counters, *records])


def test_no_pushed_task_counts_more_than_a_push_reckons_with():
    driver = limited()
    names = {"queue": "😀" + "q" * 124, "host": "😀" + "h" * 251, "key": "😀" + "k" * 252}
    driver.push(request_id=new_id(), priority=1, **names)
    assert used(driver) < footprint.MAX_NEW_TASK_BYTES


def random_command(random, driver):
    tasks = driver.machine.list_tasks(limit=40)[0]
    task = random.choice(tasks) if tasks else None
    text = random.choice(["", "é" * 50, "x" * 4000])
    session_id = f"{random.randrange(9):016x}"
    new = c.NewTask(
        random.choice([b"1", LARGE, LARGE]),
        queue=f"q{random.randrange(3)}",
        host=random.choice(["", "h"]),
        priority=random.randrange(2),
        key=random.choice(["", "", f"k{random.randrange(20)}"]),
    )
    choices = [
        *[c.PushTasks((new,) * random.randint(1, 3))] * 6,
        replace(CLAIM, lease_ms=random.choice([1000, HOUR_MS]), limit=3),
        replace(NEW_SESSION, id=session_id, cwd=text),
        c.UpdateSession(session_id, text, {"a": text[:99]}),
        c.CloseSession(session_id),
    ]
    if task:
        choices += [
            c.AckTask(task.id, task.token, random.choice([b"null", LARGE])),
            c.FailTask(task.id, task.token, text, 0),
            c.CancelTask(task.id),
            c.RetryTask(task.id),
            c.RemoveTasks((task.id,)),
        ]
    return random.choice(choices)


@pytest.mark.release
@pytest.mark.parametrize("seed", mostly_for_release(range(3), landing=1))
def test_a_node_that_loads_a_snapshot_counts_and_decides_the_same(seed):
    random, driver = Random(seed), limited(MIB)
    driver.do(c.SetRetention(60_000, 60_000))
    refused = 0
    for _ in range(120):
        other = reloaded(driver.machine)
        assert other.budget.usage() == driver.machine.budget.usage()
        driver.wait(random.choice([0, 0, 2000, 70_000, HOUR_MS // 4]))
        changes = [
            c.Change(driver.now_ms, random.choice(["", new_id()]), random_command(random, driver))
            for _ in range(random.randint(1, 8))
        ]
        driver.machine.budget.early_refusal(push(LARGE), "", driver.machine.time_ms)
        index = other.applied_index + 1
        outcomes = driver.machine.apply(index, changes)
        assert other.apply(index, changes) == outcomes
        assert other.digest() == driver.machine.digest()
        assert used(driver) < 1.4 * MIB
        assert driver.machine.budget.spare_bytes <= max(0, MIB - used(driver))
        refused += any(getattr(each, "code", "") == "overloaded" for each in outcomes)
    assert refused


def test_leases_that_run_out_use_up_spare_room():
    driver = limited()
    driver.do(c.PushTasks((c.NewTask(b"1"),) * 500))
    driver.do(c.ClaimTasks("w" * 100, "", "", 1000, 500))
    driver.do(c.TouchSession(NEW_SESSION.id))
    driver.machine.budget.spare_bytes = LIMIT - used(driver)
    driver.wait(2000)
    driver.do(c.TouchSession(NEW_SESSION.id))
    assert driver.machine.budget.spare_bytes <= LIMIT - used(driver)
