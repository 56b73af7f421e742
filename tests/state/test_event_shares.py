"""The Reactor's part of the state: dropped payloads, the senders' shares, and the reserve for the
cluster's own events."""

from random import Random

import pytest

from nefia.state import commands as c
from nefia.state.queue.index import TaskIndex
from nefia.state.records import Refusal, SweepOutcome, TaskState
from tests.state.events import LARGE, OUTBOX, action, event
from tests.state.filling import MIB, fill, limited, new_id, push, reloaded, used
from tests.state.state_driver import DAY_MS, Driver

pytestmark = pytest.mark.slow

LIMIT = 4 * MIB


def perform(driver):
    task = driver.claim(OUTBOX)
    return driver.task(c.AckAction(task.id, task.token, b'{"status":200}'))


def held(driver, sender="web-1"):
    return driver.machine.budget.bytes_of_sender(sender)


def test_events_whose_actions_have_succeeded_take_little_room():
    driver = limited(16 * MIB)
    for _ in range(240):
        driver.task(event(payload=LARGE))
        assert perform(driver).payload == b"null"
    assert used(driver) < MIB


def test_the_released_ack_keeps_the_payload():
    driver = Driver()
    driver.task(c.PushTasks((action(LARGE),)))
    task = driver.claim(OUTBOX)
    assert driver.task(c.AckTask(task.id, task.token, b"1")).payload == LARGE


def test_a_payload_stays_while_a_remembered_answer_holds_it():
    driver = limited()
    task = driver.task(event(payload=LARGE))
    driver.task(c.CancelTask(task.id))
    driver.task(c.RetryTask(task.id), "retry")
    assert perform(driver).payload == LARGE
    assert reloaded(driver.machine).digest() == driver.machine.digest()


@pytest.mark.parametrize("first", [c.PushTasks, lambda tasks: c.PushBeaconEvent(tasks, "web-1")])
def test_a_repeated_event_adds_nothing_even_after_an_upgrade_or_over_the_share(first):
    driver = limited(LIMIT)
    tasks = (action(),)
    driver.task(first(tasks))
    perform(driver)
    repeated = c.PushBeaconEvent(tasks, "web-1")
    assert driver.do(repeated).changed == (False,)
    fill(driver, lambda n: event())
    assert driver.do(repeated).changed == (False,)


FLOODS = {
    "small": lambda n: event(),
    "large": lambda n: event(payload=LARGE),
    "tasks for ever new hosts": lambda n: event(queue="work", host=f"host-{n}"),
}


@pytest.mark.parametrize("flood", FLOODS)
def test_a_noisy_sender_gets_a_quarter_and_stops_nobody_else(flood):
    driver = limited(LIMIT)
    fill(driver, FLOODS[flood])
    assert 0.24 * LIMIT < used(driver) < 0.28 * LIMIT
    assert '"web-1" has used up its share' in driver.do(event()).message
    driver.task(event("web-2", LARGE))
    driver.push(LARGE)


def test_several_noisy_senders_leave_room_for_a_quiet_one():
    driver = limited(LIMIT)
    for sender in "abcde":
        fill(driver, lambda n, sender=sender: event(sender))
    driver.task(event("quiet"))


def test_all_senders_together_get_half():
    driver = limited(LIMIT)
    fill(driver, lambda n: event(f"host-{n}", queue="work", host=f"host-{n}"))
    assert 0.48 * LIMIT < used(driver) < 0.52 * LIMIT
    driver.push(LARGE)


def test_a_new_leader_gives_a_sender_no_new_share():
    driver = limited(LIMIT)
    fill(driver, lambda n: event())
    driver.machine = reloaded(driver.machine)
    assert driver.refused(event()) == "overloaded"


def test_a_share_is_free_again_after_a_day_or_a_removal():
    driver = limited(LIMIT)
    for make_room in (
        lambda: driver.wait(DAY_MS),
        lambda: driver.do(c.RemoveMatchingTasks("done", OUTBOX)),
    ):
        for _ in range(fill(driver, lambda n: event())):
            perform(driver)
        make_room()
        driver.do(c.AdvanceTime())
        assert held(driver) == 0


def test_the_clusters_events_have_room_when_all_other_reserves_are_used_up():
    driver = limited(MIB)
    pushed = fill(driver, lambda n: push())
    for task in driver.claims(limit=pushed):
        driver.do(c.FailTask(task.id, task.token, "x" * 2000, None), new_id())
    for _ in range(200):
        driver.do(c.RemoveTasks(()), new_id())
    assert used(driver) > 1.31 * MIB
    assert driver.refused(event()) == "overloaded"
    assert fill(driver, lambda n: c.PushClusterEvent((action(),))) >= 10
    assert used(driver) <= 1.375 * MIB
    assert perform(driver).state is TaskState.DONE


def test_removing_by_state_takes_only_the_matching_tasks():
    driver = Driver()
    for queue, host in (("a", "x"), ("a", "y"), ("b", "x"), (OUTBOX, "x")):
        driver.task(c.CancelTask(driver.push(queue=queue, host=host).id))
        driver.push(queue=queue, host=host)

    def removed(*which, **options):
        return driver.do(c.RemoveMatchingTasks(*which, **options))

    assert removed("cancelled", dry_run=True) == SweepOutcome(3, 0, None)
    assert removed("cancelled", "a", "x") == SweepOutcome(1, 1, None)
    assert removed("cancelled") == SweepOutcome(2, 2, None)
    assert removed("cancelled", OUTBOX) == SweepOutcome(1, 1, None)
    stats = driver.machine.queue_stats()
    assert [(each.pending, each.cancelled) for each in stats.values()] == [(1, 0), (2, 0), (1, 0)]


def test_removing_by_state_goes_in_steps():
    driver = Driver()
    driver.do(c.PushTasks((c.NewTask(b"1"),) * 1000))
    driver.push()
    first = driver.do(c.RemoveMatchingTasks("pending"))
    assert first == SweepOutcome(1000, 1000, "1000")
    last = driver.do(c.RemoveMatchingTasks("pending", cursor=first.cursor))
    assert last == SweepOutcome(1, 1, None)


def test_the_largest_queue_goes_by_size_and_not_by_count():
    driver = Driver()
    assert driver.machine.largest_queue() is None
    for _ in range(5):
        driver.push(queue="many")
    driver.push(queue="large")
    task = driver.claim("large")
    driver.task(c.AckTask(task.id, task.token, LARGE))
    assert driver.machine.largest_queue() == ("large", TaskState.DONE)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", range(5))
def test_a_node_that_loads_a_snapshot_counts_and_decides_alike(seed):
    random = Random(seed)
    driver = limited(MIB)
    other = limited(MIB)

    def next_command():
        tasks = driver.machine.list_tasks(random.choice((OUTBOX, "work")), limit=1000)[0]
        task = random.choice(tasks) if tasks else None
        where = random.choice(({}, {"queue": "work", "host": random.choice(("", "x", "y"))}))
        commands = [
            *[event(random.choice("ab"), random.choice((b"1", LARGE)), **where)] * 3,
            *[c.ClaimTasks("n1", random.choice((OUTBOX, "work")), "", 1000, 3)] * 2,
            c.RemoveMatchingTasks(random.choice(("done", "cancelled")), OUTBOX),
        ]
        if task:
            commands += [
                *[c.AckAction(task.id, task.token, b"1")] * 5,
                c.FailTask(task.id, task.token, "é", 0),
                c.CancelTask(task.id),
                c.RetryTask(task.id),
                c.RemoveTasks((task.id,)),
            ]
        return random.choice(commands)

    refusals = 0
    for step in range(200):
        command = next_command()
        request_id = random.choice(("", "", new_id()))
        driver.wait(random.choices((0, 600, DAY_MS), (100, 10, 1))[0])
        other.now_ms = driver.now_ms
        outcome = driver.do(command, request_id)
        assert other.do(command, request_id) == outcome
        refusals += isinstance(outcome, Refusal) and outcome.code == "overloaded"
        if step % 20 == 0:
            other.machine = reloaded(driver.machine)
        assert other.machine.digest() == driver.machine.digest()
        assert (used(other), held(other, "a")) == (used(driver), held(driver, "a"))
    assert refusals
    queue = driver.machine._queue
    assert queue.index.queue_bytes == TaskIndex(list(queue.table.snapshot())).queue_bytes
