"""From feature level 12 on, finished tasks get half of the limit, and results are always stored."""

import json

import msgspec
import pytest

from nefia.api.task_facts import DROPPED, OUTCOME_UNKNOWN
from nefia.base.errors import NotFound
from nefia.base.feature_levels import LEVEL_OF_0_11, SAFE_DEFAULTS_LEVEL
from nefia.cli.worker.result import CommandResult
from nefia.state import commands as c
from nefia.state import limits
from nefia.state.memory_limit import WORKER_START_MS
from nefia.state.queue.expiry import MAX_EVICTIONS
from nefia.state.records import DONE, PENDING, KvOutcome, Refusal, SessionOutcome, TasksOutcome
from nefia.state.restore import steps
from tests.state.dying import at_level, run
from tests.state.filling import LIMIT, MIB, fill, limited, push, reloaded, used
from tests.state.state_driver import DAY_MS, NEW_SESSION

pytestmark = pytest.mark.slow

MINUTE_MS = 60_000
TEN_KB = b'"%b"' % (b"r" * 10_000)
FAILED_COMMAND = b'{"exit_code":3,"output":""}'
WRITTEN = c.SetRetention(DAY_MS, MINUTE_MS)


def state(limit_bytes=LIMIT, level=LEVEL_OF_0_11):
    return at_level(level, limited(limit_bytes))


def work(driver, count, result=b"null", queue="busy", keys=None):
    """Push tasks, and finish them. `keys` is a prefix for their keys."""
    tasks = [c.NewTask(b"1", queue, key=f"{keys}{n}" if keys else "") for n in range(count)]
    pushed = driver.do(c.PushTasks(tuple(tasks)))
    assert isinstance(pushed, TasksOutcome), pushed
    while claimed := driver.claims(queue, limit=64):
        acks = tuple(c.AckTask(task.id, task.token, result) for task in claimed)
        assert driver.do(c.Exchange(queue, acks, None)).refused == ()
    return pushed.tasks


def flood(driver, rounds=40):
    """Do several times as many tasks as the state could hold, in under an hour."""
    for _ in range(rounds):
        driver.wait(MINUTE_MS + 1000)
        work(driver, 200)


def settle(driver):
    driver.do(c.AdvanceTime())
    while (driver.machine.next_expiry_ms() or DAY_MS**2) <= driver.now_ms:
        driver.do(c.AdvanceTime())


def is_there(driver, task):
    return driver.machine._queue.table.get(task.number) is not None


in_each_state = pytest.mark.parametrize("via", ["nothing", "snapshot", "restore"])


def carry_over(driver, via):
    if via == "snapshot":
        digest = driver.machine.digest()
        driver.machine = reloaded(driver.machine)
        assert driver.machine.digest() == digest
    elif via == "restore":
        saved = list(driver.machine.snapshot_records())
        driver.machine = state().machine
        for step in steps("r", saved, 1):
            assert not isinstance(driver.do(step), Refusal)


def details_of_gone(driver, task):
    with pytest.raises(NotFound) as gone:
        driver.machine.get_task(task.id)
    return gone.value.details


def until_refused(driver, **options):
    """Finish tasks until a push is refused, and return the error."""
    for number in range(1000):
        outcome = driver.do(push(queue="probe"))
        if isinstance(outcome, Refusal):
            return outcome.to_error()
        driver.do(c.RemoveTasks((outcome.tasks[0].id,)))
        keys = options.get("keys") and f"{number}-"
        work(driver, options.get("count", 5), options.get("result", b"null"), keys=keys)
        driver.wait(options.get("pause_ms", 0))
    raise AssertionError("no push was refused")


def goes_on(driver):
    """Tell whether the store, the sessions, the Reactor and a schedule can still add work."""
    event = c.NewTask(b"1", "_reactor", key="event")
    outcomes = [
        driver.do(c.PutValue("key", "value"), "put"),
        driver.do(NEW_SESSION, "open"),
        driver.do(c.PushBeaconEvent((event,), "web-1")),
    ]
    return [type(each) for each in outcomes] == [KvOutcome, SessionOutcome, TasksOutcome]


# What goes.


@pytest.mark.release
def test_a_queue_runs_for_as_long_as_it_likes():
    driver = state()
    flood(driver)
    settle(driver)
    assert 0.45 * LIMIT < driver.machine._queue.finished_bytes <= LIMIT / 2


def test_below_level_12_it_fills_the_state():
    with pytest.raises(AssertionError, match="overloaded"):
        flood(state(level=SAFE_DEFAULTS_LEVEL))


@pytest.mark.release
def test_the_oldest_tasks_of_the_largest_queue_go():
    driver = state()
    quiet = work(driver, 50, queue="quiet")
    flood(driver)
    assert all(is_there(driver, task) for task in quiet)
    numbers = [task.number for task in driver.machine.list_tasks("busy", limit=1000)[0]]
    assert numbers[0] > 1000
    assert numbers == list(range(numbers[0], numbers[0] + 1000))


def test_old_tasks_make_way_for_a_backlog():
    driver = state()
    flood(driver, rounds=10)
    driver.wait(MINUTE_MS)
    assert fill(driver, lambda _: push()) > 0.95 * fill(state(), lambda _: push())


def test_old_tasks_make_way_for_a_large_push_unless_it_cannot_fit():
    driver = state()
    flood(driver, rounds=5)
    driver.wait(MINUTE_MS)
    assert driver.refused(c.PushTasks((c.NewTask(b"1"),) * 700)) == "overloaded"
    assert driver.machine.queue_stats()["busy"].done == 1000
    large = c.PushTasks((c.NewTask(b"1"),) * 500)
    assert driver.machine.budget.early_refusal(large, "r", driver.now_ms) is None
    assert driver.machine.queue_stats()["busy"].done == 1000
    assert len(driver.do(large).tasks) == 500


def test_a_task_that_has_gone_has_no_outcome():
    driver = state()
    work(driver, 1, b"7")
    flood(driver, rounds=10)
    with pytest.raises(NotFound, match="no longer kept") as gone:
        driver.machine.get_task("1")
    assert gone.value.details == {"is_gone": True}
    with pytest.raises(NotFound) as unknown:
        driver.machine.get_task("1000000")
    assert unknown.value.details == {}


def test_one_entry_evicts_a_bounded_number_and_the_rest_is_due_at_once():
    driver = state(64 * MIB)
    for _ in range(6):
        work(driver, 1000)
    driver.wait(MINUTE_MS)
    driver.do(c.SetStateLimit(MIB))
    assert driver.machine.has_backlog(driver.now_ms)
    assert driver.machine.next_expiry_ms() <= driver.now_ms
    driver.do(c.AdvanceTime())
    assert 0 < 6000 - driver.machine.queue_stats()["busy"].done < 1.1 * MAX_EVICTIONS
    settle(driver)
    assert used(driver) < 0.6 * MIB


def test_the_number_of_finished_tasks_has_a_bound_too(monkeypatch):
    monkeypatch.setattr(limits, "MAX_FINISHED_TASKS", 300)
    driver = state(64 * MIB)
    flood(driver, rounds=5)
    settle(driver)
    assert driver.machine.queue_stats()["busy"].done <= 300


# What stays.


@pytest.mark.parametrize("result", [None, FAILED_COMMAND, f'"{DROPPED}"'.encode()])
def test_a_task_that_has_not_succeeded_stays(result):
    driver = state()
    task = run(driver, result, queue="busy")
    flood(driver, rounds=10)
    assert is_there(driver, task)


@pytest.mark.parametrize(("result", "kept_ms"), [(TEN_KB, 60_000), (b"null", 10_000)])
def test_an_outcome_stays_long_enough_to_be_read(result, kept_ms):
    driver = state()
    [task] = work(driver, 1, result)
    until_refused(driver, result=result, count=5 if result == TEN_KB else 50)
    driver.wait(kept_ms - 1)
    settle(driver)
    assert is_there(driver, task)
    driver.wait(1)
    settle(driver)
    assert not is_there(driver, task)


@in_each_state
def test_a_success_without_a_result_is_known_for_ten_minutes_after_its_eviction(via):
    driver = state()
    [with_result] = work(driver, 1, b"7")
    driver.wait(MINUTE_MS)
    [removed, first] = work(driver, 2)
    driver.do(c.RemoveTasks((removed.id,)))
    while is_there(driver, first):
        driver.wait(2000)
        work(driver, 200)
    assert driver.now_ms < first.created_ms + MINUTE_MS
    carry_over(driver, via)
    driver.wait(10 * MINUTE_MS - 1)
    assert details_of_gone(driver, first) == {"is_gone": True, "has_succeeded": True}
    assert details_of_gone(driver, with_result) == {"is_gone": True}
    assert details_of_gone(driver, removed) == {"is_gone": True}
    driver.do(c.SetStateLimit(64 * MIB))
    driver.wait(10 * MINUTE_MS)
    settle(driver)
    assert details_of_gone(driver, first) == {"is_gone": True}


def test_the_last_run_of_each_schedule_stays():
    driver = state()
    runs = {}
    for day in (1, 2, 3):
        for name in ("backup", "report"):
            new = c.NewTask(b"1", "busy", key=f"{name}@2026-03-0{day}")
            driver.do(c.PushPeriod((new,), name, 1000))
            task = driver.claim()
            runs[name, day] = driver.task(c.AckTask(task.id, task.token, b"0"))
    driver.do(c.RemoveTasks((runs["report", 3].id,)))
    flood(driver, rounds=15)
    staying = [name for name, task in runs.items() if is_there(driver, task)]
    assert staying == [("report", 2), ("backup", 3)]


def test_the_tasks_of_events_stay_and_stop_no_push():
    driver = state()
    for number in range(200):
        queue = "_reactor" if number % 2 else "busy"
        driver.do(c.PushBeaconEvent((c.NewTask(b"1", queue, key=str(number)),), "web-1"))
        task = driver.claim(queue)
        driver.do(c.AckTask(task.id, task.token, b"null"))
    assert driver.machine._queue.finished.size_bytes == 0
    flood(driver, rounds=10)
    assert driver.machine.get_task("1").state is DONE
    assert driver.machine.get_task("2").state is DONE


def test_a_written_retention_is_kept_and_then_only_pushes_are_refused():
    driver = state()
    driver.do(WRITTEN)
    error = until_refused(driver, count=50, pause_ms=MINUTE_MS)
    assert driver.machine.get_task("2").state is DONE
    assert (error.code, error.details) == ("overloaded", {})
    assert "task_retention" in error.message
    assert '"busy"' in error.message
    assert driver.machine.budget.usage().ratio >= 1
    assert goes_on(driver)
    run_of_schedule = c.PushPeriod((c.NewTask(b"1", key="night"),), "backup", 1000)
    assert driver.task(run_of_schedule).state is PENDING
    driver.do(c.DEFAULT_RETENTION)
    assert driver.push().state is PENDING


def test_an_upgrade_evicts_nothing_until_the_leader_has_said_that_it_may():
    driver = state(level=SAFE_DEFAULTS_LEVEL)
    flood(driver, rounds=10)
    at_level(LEVEL_OF_0_11, driver)
    settle(driver)
    assert driver.machine.queue_stats()["busy"].done == 2000
    driver.do(c.DEFAULT_RETENTION)
    settle(driver)
    assert driver.machine.queue_stats()["busy"].done < 1500


def test_a_push_may_wait_for_the_results_of_the_last_minute():
    driver = state()
    assert until_refused(driver, result=TEN_KB).details == {"is_temporary": True}
    assert goes_on(driver)
    driver.wait(MINUTE_MS)
    assert driver.push().state is PENDING


def test_a_backlog_leaves_room_for_the_store():
    driver = state()
    fill(driver, lambda _: push())
    assert driver.do(push()).to_error().details == {"is_temporary": True}
    driver.wait(WORKER_START_MS)
    assert driver.do(push()).to_error().details == {}
    assert goes_on(driver)
    driver.claim()
    assert driver.do(push()).to_error().details == {"is_temporary": True}


# Failed tasks.


def command_result(exit_code, output):
    return json.dumps({"exit_code": exit_code, "output": output, "omitted_bytes": 5}).encode()


@in_each_state
@pytest.mark.parametrize("result", [None, FAILED_COMMAND])
@pytest.mark.parametrize(
    ("key", "later_key"), [("", ""), ("", "retry-of-2"), ("a@2026-03", "a@2026-03/retry-of-2")]
)
def test_a_failure_is_still_redone_when_the_success_is_evicted(via, result, key, later_key):
    driver = state()
    others = [
        run(driver, result, b"2", queue="busy"),
        run(driver, result, queue="busy", host="db"),
        run(driver, result, queue="busy", key="b@2026-03"),
        run(driver, result, queue="other"),
    ]
    failure = run(driver, result, queue="busy", key=key)
    success = run(driver, b"null", queue="busy", key=later_key)
    others.append(run(driver, result, queue="busy", key=key.replace("03", "04")))
    flood(driver, rounds=10)
    carry_over(driver, via)
    assert not is_there(driver, success)
    assert driver.machine.is_redone(failure)
    assert not any(map(driver.machine.is_redone, others))


def test_a_redone_failure_passes_its_mark_on_and_loses_it_in_a_retry():
    driver = state()
    older = run(driver, None)
    newer = run(driver, FAILED_COMMAND)
    success = run(driver, b"null")
    driver.do(c.RemoveTasks((success.id, newer.id)))
    assert driver.machine.is_redone(older)
    driver.do(c.RetryTask(older.id))
    assert not driver.machine.is_redone(older)


def test_the_mark_of_a_redone_failure_counts_the_same_in_every_release():
    """Nodes that counted it differently would evict different tasks."""

    def used_after_success(payload):
        driver = state()
        run(driver, FAILED_COMMAND, b"1")
        driver.do(c.RemoveTasks((run(driver, b"null", payload).id,)))
        return used(driver)

    assert used_after_success(b"1") - used_after_success(b"2") == 256


def test_below_level_12_no_failure_is_marked():
    driver = state(level=SAFE_DEFAULTS_LEVEL)
    failure = run(driver, FAILED_COMMAND)
    driver.do(c.RemoveTasks((run(driver, b"null").id,)))
    assert not driver.machine.is_redone(failure)


@pytest.mark.parametrize("characters", [1400, 2000, 15_000])
def test_the_output_of_a_failing_backlog_holds_back_no_claim_for_long(characters):
    driver = state()
    driver.machine.watch(lambda event: None)
    backlog = fill(driver, lambda _: push())
    result = command_result(3, "o" * characters + "the end")
    results = 0
    has_waited = False
    while results < backlog:
        outcome = driver.do(c.ClaimTasks("w", "", "", 30_000, 4))
        if isinstance(outcome, Refusal):
            assert not has_waited
            has_waited = True
            driver.wait(MINUTE_MS)
            settle(driver)
            continue
        has_waited = False
        for task in outcome.tasks:
            assert driver.task(c.AckWithLongResult(task.id, task.token, result)).result == result
        results += len(outcome.tasks)
    assert driver.machine.queue_stats()["default"].done == backlog


def test_the_oldest_long_results_are_cut_after_a_minute_and_keep_their_end():
    driver = state()
    long = command_result(255, "é" * 1000 + "o" * 9000 + OUTCOME_UNKNOWN)
    driver.push(queue="busy")
    task = driver.claim()
    ack = c.AckWithLongResult(task.id, task.token, long)
    answer = driver.do(ack, "ack")
    [foreign] = work(driver, 1, b'{"exit_code":4,"log":%b}' % TEN_KB)
    newest = work(driver, 50, long)[-1]
    driver.wait(MINUTE_MS - 1)
    settle(driver)
    assert driver.machine.get_task(task.id).result == long
    assert driver.do(push()).to_error().details == {"is_temporary": True}

    driver.wait(1)
    settle(driver)
    carry_over(driver, "snapshot")
    cut = msgspec.json.decode(driver.machine.get_task(task.id).result, type=CommandResult)
    assert cut.is_outcome_unknown
    assert cut.omitted_bytes + len(cut.output) == 5 + 11_000 + len(OUTCOME_UNKNOWN)
    foreign = driver.machine.get_task(foreign.id)
    assert (foreign.result, bool(foreign.error)) == (b'{"exit_code":4}', True)
    assert driver.machine.get_task(newest.id).result == long
    assert driver.do(ack, "ack") == answer
    assert driver.push().state is PENDING


@pytest.mark.parametrize(("retention", "count"), [(WRITTEN, 80), (c.DEFAULT_RETENTION, 50)])
def test_no_result_is_cut_under_a_written_retention_or_while_there_is_room(retention, count):
    driver = state()
    driver.do(retention)
    long = command_result(3, "o" * 10_000)
    first = work(driver, count, long)[0]
    driver.wait(MINUTE_MS)
    settle(driver)
    assert driver.machine.get_task(first.id).result == long


# Keys.


@in_each_state
def test_a_key_outlasts_its_task(via):
    driver = state()
    task = run(driver, b"7", b'{"a":1,"b":[2.0]}', queue="busy", host="web", key="invoice-7")
    flood(driver, rounds=15)
    carry_over(driver, via)
    assert not is_there(driver, task)
    fields = {"queue": "busy", "host": "web", "key": "invoice-7"}
    same = push(b'{"b":[2.0],"a":1}', **fields)
    driver.now_ms = task.finished_ms + DAY_MS - 1
    outcome = driver.do(same, "again")
    [answer] = outcome.tasks
    assert (answer.number, answer.state, outcome.changed) == (task.number, DONE, (False,))
    assert (answer.result, "no longer kept" in answer.error) == (b"", True)
    assert driver.do(same, "again") == outcome
    assert "payload" in driver.do(push(b'{"a":1,"b":[2]}', **fields)).message
    assert "host" in driver.do(push(task.payload, **fields | {"host": "db"})).message
    driver.wait(1)
    assert driver.do(same).changed == (True,)


def test_keys_that_fill_the_half_are_named_and_can_be_removed():
    driver = state()
    other = work(driver, 1, queue="other", keys="k")[0]
    error = until_refused(driver, count=50, keys=True, pause_ms=MINUTE_MS + 1000)
    assert error.details == {}
    assert "nefia queue remove" in error.message
    assert driver.machine.largest_finished_queue() == ("busy", DONE)
    assert driver.push(queue="other", key="k0").number == other.number
    counted = driver.do(c.RemoveMatchingTasks("done", "busy", dry_run=True))
    assert counted.matched > 1900
    removed = 0
    cursor = ""
    while cursor is not None:
        swept = driver.do(c.RemoveMatchingTasks("done", "busy", cursor=cursor))
        removed += swept.affected
        cursor = swept.cursor
    assert removed == counted.matched
    assert driver.do(push(queue="busy", key="0-0")).changed == (True,)
    assert driver.push(queue="other", key="k0").number == other.number


def test_spent_keys_expire():
    driver = state()
    until_refused(driver, count=50, keys=True, pause_ms=MINUTE_MS + 1000)
    driver.wait(DAY_MS)
    assert driver.machine.next_expiry_ms() <= driver.now_ms
    settle(driver)
    assert used(driver) == 0


# Results.


def test_a_backlog_keeps_all_its_results_and_its_claims_wait():
    driver = state()
    backlog = fill(driver, lambda _: push())
    results = waits = 0
    while results < backlog:
        outcome = driver.do(c.ClaimTasks("w", "", "", 30_000, 4))
        if isinstance(outcome, Refusal):
            assert outcome.to_error().details == {"is_temporary": True}
            assert isinstance(driver.do(c.PutValue("key", "value")), KvOutcome)
            waits += 1
            driver.wait(MINUTE_MS)
            continue
        for task in outcome.tasks:
            assert driver.task(c.AckWithLongResult(task.id, task.token, TEN_KB)).result == TEN_KB
        results += len(outcome.tasks)
        assert used(driver) < 1.3 * LIMIT
    assert waits > 0


def test_the_leases_are_bounded_and_their_largest_results_are_stored():
    driver = state(48 * MIB)
    driver.do(c.PushTasks((c.NewTask(b"1"),) * 200))
    driver.do(c.PushClusterEvent((c.NewTask(b"1", "_reactor"),)))
    leased = driver.claims(limit=1000)
    assert len(leased) == 128
    assert driver.refused(c.ClaimTasks("w", "", "", 30_000, 1)) == "overloaded"
    assert driver.claims("idle") == []
    assert len(driver.claims("_reactor")) == 1
    largest = b'"%b"' % (b"r" * (limits.MAX_RESULT_BYTES - 2))
    for task in leased:
        assert driver.task(c.AckWithLongResult(task.id, task.token, largest), task.id).result


# Request ids.


def test_a_push_in_a_slot_is_repeated_with_or_without_it():
    driver = state()
    driver.push(key="old")
    tasks = (c.NewTask(b"2", delay_ms=5), c.NewTask(b"1", key="old"), c.NewTask(b"3", key="new"))
    first = driver.do(c.PushInSlot(tasks, "s", 1), "r1")
    driver.wait(1000)
    driver.machine = reloaded(driver.machine)
    assert driver.do(c.PushInSlot(tasks, "s", 1), "r1") == first
    assert driver.do(c.PushTasks(tasks), "r1") == first
    assert driver.refused(c.PushTasks(tasks[:1]), "r1") == "conflict"
    driver.do(c.PushInSlot(tasks[:1], "s", 2), "r2")
    assert driver.refused(c.PushInSlot(tasks, "s", 1), "r1") == "conflict"
    assert driver.machine.queue_stats()["default"].pending == 4


def test_the_request_id_of_a_batch_is_as_small_as_that_of_one_task():
    sizes = []
    for count in (1, 300):
        driver = state()
        driver.do(c.PushTasks((c.NewTask(b"1"),) * count), "r")
        sizes.append(driver.machine.budget.usage().request_ids_bytes)
    assert sizes[0] == sizes[1]
