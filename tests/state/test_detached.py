"""Tasks whose work goes on without their worker."""

from random import Random

import pytest

from nefia.api.task_facts import Ending, ending_of_error
from nefia.state import commands as c
from nefia.state.machine import Machine
from nefia.state.records import CANCELLED, DEAD, DONE, LEASED, PENDING
from nefia.state.restore import steps
from tests.state.dying import at_level

LEASE_MS = 30_000


class Fleet:
    def __init__(self):
        self.driver = at_level(12)
        self.do = self.driver.do

    def push(self, host="web-1", **fields):
        return self.driver.push(queue="q", host=host, **{"max_attempts": 1} | fields).id

    def claim(self, detaches=True):
        options = {"delivery": "d", "slot": "s", "counter": 1, "detaches": detaches}
        claim = c.ClaimInOrder("w", "q", "", LEASE_MS, 1, **options)
        return next(iter(self.do(c.Exchange("q", (), claim)).tasks), None)

    def begun(self, **fields):
        self.push(**fields)
        task = self.claim()
        self.do(c.DetachTask(task.id, task.token, "run", 0))
        return task

    def now(self, task):
        return self.driver.machine.get_task(task.id)

    def record(self, task):
        return self.driver.machine.detached_tasks.get(task)

    def wait(self, milliseconds=LEASE_MS):
        self.driver.wait(milliseconds)
        self.do(c.AdvanceTime())


@pytest.fixture
def fleet():
    return Fleet()


def test_lost_leases_cost_no_attempt_and_keep_the_handle_and_the_hosts_turn(fleet):
    task = fleet.begun()
    fleet.push(priority=9)
    for _ in range(3):
        fleet.wait()
        again = fleet.claim()
        assert (again.id, again.attempt) == (task.id, 1)
        assert fleet.record(task).handle == "run"
    fleet.do(c.AckTask(task.id, again.token, b"1"))
    assert fleet.record(task) is None


def test_a_lease_that_ends_before_the_handle_is_stored_proves_that_nothing_has_begun(fleet):
    fleet.push()
    task = fleet.claim()
    fleet.wait()
    assert fleet.driver.refused(c.DetachTask(task.id, task.token, "run", 0)) == "lease_lost"
    again = fleet.claim()
    assert (again.attempt, fleet.record(task).handle) == (1, "")
    assert ending_of_error(again.error) is not Ending.UNKNOWN


def test_the_loss_of_a_worker_that_stores_no_handles_is_never_forgotten(fleet):
    fleet.push(max_attempts=9)
    fleet.claim(detaches=False)
    for _ in range(2):
        fleet.wait()
        assert ending_of_error(fleet.claim().error) is Ending.UNKNOWN


def test_a_failed_attempt_ends_its_handle_and_a_postponement_does_not(fleet):
    task = fleet.begun(max_attempts=2)
    fleet.do(c.PostponeTask(task.id, task.token, "unreachable", 0))
    again = fleet.claim()
    assert fleet.record(task).handle == "run"
    fleet.do(c.FailTask(task.id, again.token, "exit code 75", 0))
    assert fleet.record(task) is None


def test_a_cancellation_before_the_handle_keeps_the_work_from_beginning(fleet):
    fleet.push()
    task = fleet.claim()
    assert fleet.driver.task(c.CancelTask(task.id)).state is CANCELLED
    assert fleet.driver.refused(c.DetachTask(task.id, task.token, "run", 0))


@pytest.mark.parametrize("is_postponed", [False, True])
def test_a_cancelled_task_is_offered_at_once_and_ends_with_the_report(fleet, is_postponed):
    task = fleet.begun(max_attempts=3)
    fleet.push()
    if is_postponed:
        fleet.do(c.PostponeTask(task.id, task.token, "unreachable", 60_000))
    fleet.wait(1)
    assert fleet.driver.task(c.CancelTask(task.id)).state is PENDING
    stopping = fleet.claim()
    assert (stopping.id, fleet.record(task).is_cancelled) == (task.id, True)
    assert fleet.driver.task(c.CancelTask(task.id)) == stopping
    stopped = fleet.driver.task(c.FailTask(task.id, stopping.token, "stopped", None))
    assert (stopped.state, stopped.error) == (CANCELLED, "stopped")


def test_a_result_that_crosses_the_cancellation_counts(fleet):
    task = fleet.begun()
    fleet.do(c.CancelTask(task.id))
    assert not fleet.do(c.Exchange("q", (c.AckTask(task.id, task.token, b"1"),), None)).refused
    assert fleet.now(task).state is DONE


def test_work_that_may_run_is_removed_only_after_it_is_abandoned(fleet):
    task = fleet.begun()
    fleet.wait()
    assert fleet.driver.refused(c.RemoveTasks((task.id,))) == "conflict"
    assert fleet.do(c.RemoveMatchingTasks("pending")).affected == 0
    assert fleet.driver.task(c.CancelTask(task.id, abandons=True)).state is CANCELLED
    assert fleet.do(c.RemoveMatchingTasks("cancelled")).affected == 1


def test_abandoned_work_has_overtaken_an_earlier_failure(fleet):
    fleet.push()
    first = fleet.claim()
    assert fleet.driver.task(c.FailTask(first.id, first.token, "no", None)).state is DEAD
    task = fleet.begun()
    fleet.wait()
    fleet.do(c.CancelTask(task.id, abandons=True))
    assert fleet.driver.refused(c.RetryTask(first.id, in_place=True)) == "conflict"


def test_a_restore_keeps_the_handle(fleet):
    task = fleet.begun()
    restored = Fleet()
    for step in steps("restore", list(fleet.driver.machine.snapshot_records()), 1):
        restored.do(step)
    assert restored.record(task).handle == "run"


def test_only_the_new_level_detaches():
    claim = c.ClaimInSlot("w", "q", "", 1000, 1, delivery="d", slot="s", counter=1, detaches=True)
    assert c.Exchange("q", (), claim).needed_level == 12
    assert c.CancelTask("1", abandons=True).needed_level == 12


@pytest.mark.landing(first=3)
@pytest.mark.parametrize("seed", range(10))
def test_begun_work_keeps_its_handle_and_its_host_until_a_worker_reports(fleet, seed):
    random = Random(seed)
    held = []
    running = {}  # By host, the task whose work has begun.
    fleet.driver.machine.watch(lambda event: None)
    for _ in range(300):
        if random.random() < 0.3:
            fleet.push(random.choice("ab"), delay_ms=random.choice((0, 0, 9000)), max_attempts=2)
        if claimed := fleet.claim():
            assert running.get(claimed.host, claimed).id == claimed.id
            held.append(claimed)
        fleet.wait(random.choice((1, 1, 1, 5000, LEASE_MS)))
        if not held:
            continue
        task = random.choice(held[-3:])
        lease = task.id, task.token
        command = random.choice(
            (
                *[c.DetachTask(*lease, "run", 0)] * 3,
                c.AckTask(*lease, b"1"),
                c.FailTask(*lease, "no", 10),
                c.PostponeTask(*lease, "later", 7000),
                c.CancelTask(task.id),
                c.RetryTask(task.id, in_place=True),
            )
        )
        is_holder = fleet.now(task).state is LEASED and fleet.now(task).token == task.token
        fleet.do(command)
        if is_holder and type(command) is c.DetachTask:
            running[task.host] = task
        elif is_holder and type(command) in (c.AckTask, c.FailTask):
            running.pop(task.host, None)
        records = fleet.driver.machine.detached_tasks.table.records.values()
        assert {it.number for it in records if it.handle} == {it.number for it in running.values()}
    machine = fleet.driver.machine
    assert Machine.from_records(machine.snapshot_records()).digest() == machine.digest()


@pytest.mark.parametrize("detaches", [True, False])
def test_a_worker_that_cannot_collect_is_told_that_the_work_may_have_run(fleet, detaches):
    """0.10.0's `queue work --ssh` would otherwise start the command again."""
    fleet.begun()
    fleet.wait()
    assert (ending_of_error(fleet.claim(detaches).error) is Ending.UNKNOWN) != detaches
