"""A host's tasks run one at a time and in order, and a retry in bulk undoes no later one."""

import tracemalloc
from dataclasses import dataclass
from random import Random

import pytest

from nefia.api.task_facts import NOT_BEGUN, Ending, ending_of_error
from nefia.state import commands as c
from nefia.state.records import OvertakenOutcome, Refusal
from nefia.state.restore import steps
from tests.state.dying import at_level

QUEUE = "fleet"
UNREACHABLE = f"ssh: exit code 255{NOT_BEGUN}\nConnection refused"
LEASE_MS = 30_000


class Fleet:
    def __init__(self, level=12):
        self.driver = at_level(level)

    @property
    def orders(self):
        return self.driver.machine.host_orders

    def push(self, host="web-1", queue=QUEUE, **fields):
        return self.driver.push(queue=queue, host=host, **fields).number

    def claims(self, limit=9, host="", queue=QUEUE, or_no_host=False):
        claim = c.ClaimInOrder(
            "w", queue, host, LEASE_MS, 1, or_no_host=or_no_host, delivery="d", slot="s", counter=1
        )
        claimed = []
        while len(claimed) < limit:
            outcome = self.driver.do(c.Exchange(queue, (), claim))
            if not outcome.tasks:
                break
            claimed.append(outcome.tasks[0].number)
        return claimed

    def task(self, number):
        return self.driver.machine.get_task(str(number))

    def ack(self, number, result=b"null"):
        self.driver.task(c.AckTask(str(number), self.task(number).token, result))

    def fail(self, number, error=UNREACHABLE, kind=c.FailTask, after_ms=5000):
        self.driver.task(kind(str(number), self.task(number).token, error, after_ms))

    def run(self, number, result=b"null"):
        assert self.claims() == [number]
        self.ack(number, result)

    def dead(self, error=UNREACHABLE):
        number = self.push(max_attempts=1)
        assert self.claims() == [number]
        self.fail(number, error)
        return number

    def retry_all(self, state="dead", dry_run=False):
        """Return the tasks that are skipped."""
        sweep = c.SweepTasks(state, QUEUE, dry_run=dry_run, in_place=True)
        outcome = self.driver.do(sweep)
        return [*outcome.overtaken] if isinstance(outcome, OvertakenOutcome) else []

    def wait(self, milliseconds):
        self.driver.wait(milliseconds)
        self.driver.do(c.AdvanceTime())

    def held_up(self):
        return [(each.task.number, each.waiting) for each in self.orders.held_up()]


@pytest.fixture
def fleet():
    return Fleet()


def test_a_retry_holds_up_its_own_host_and_no_other(fleet):
    v1 = fleet.push()
    assert fleet.claims() == [v1]
    fleet.fail(v1)
    assert fleet.held_up() == []

    v2 = fleet.push()
    other = fleet.push("web-2")
    assert fleet.claims() == [other]
    assert fleet.held_up() == [(v1, 1)]
    assert fleet.orders.waits_for(fleet.task(v2)) == v1

    fleet.wait(5000)
    assert fleet.held_up() == []
    fleet.run(v1)
    fleet.run(v2)


@pytest.mark.parametrize("kind", [c.FailTask, c.PostponeTask])
def test_a_retry_ends_the_pause_and_keeps_the_place(fleet, kind):
    v1 = fleet.push()
    fleet.claims()
    fleet.fail(v1, kind=kind, after_ms=300_000)
    v2 = fleet.push()
    fleet.wait(1000)
    attempt = fleet.task(v1).attempt
    assert fleet.driver.refused(c.RetryTask(str(v1))) == "conflict"  # As below feature level 12.
    assert fleet.driver.task(c.RetryTask(str(v1), hastens=True)).attempt == attempt
    fleet.run(v1)
    fleet.run(v2)


def test_a_retry_does_not_end_the_delay_of_a_push(fleet):
    delayed = fleet.push(delay_ms=300_000)
    assert fleet.driver.refused(c.RetryTask(str(delayed), hastens=True)) == "conflict"


def test_priority_orders_only_different_hosts(fleet):
    v1 = fleet.push()
    fleet.push(priority=9)
    other = fleet.push("web-2", priority=1)
    assert fleet.claims() == [other, v1]


def test_each_queue_has_its_own_order(fleet):
    first = fleet.push()
    second = fleet.push(queue="checks")
    assert fleet.claims() == [first]
    assert fleet.claims(queue="checks") == [second]


def test_tasks_without_a_host_keep_no_order(fleet):
    hosted = fleet.push()
    free = [fleet.push(host=""), fleet.push(host="")]
    fleet.push("web-2")
    assert fleet.claims(limit=1, or_no_host=True) == free[:1]
    assert fleet.claims(host="web-1", or_no_host=True) == [hosted, free[1]]


@pytest.mark.parametrize("is_leased", [False, True])
def test_a_cancellation_frees_the_host(fleet, is_leased):
    v1 = fleet.push()
    v2 = fleet.push()
    fleet.claims()
    if not is_leased:
        fleet.fail(v1)
    fleet.driver.task(c.CancelTask(str(v1)))
    assert fleet.claims() == [v2]


def test_an_expired_lease_keeps_the_turn(fleet):
    v1 = fleet.push()
    fleet.push()
    fleet.claims()
    fleet.wait(LEASE_MS)
    assert fleet.claims() == [v1]


def test_a_delayed_task_takes_its_place_when_it_is_due(fleet):
    delayed = fleet.push(delay_ms=1000)
    before = fleet.push()
    assert fleet.claims() == [before]
    also_before = fleet.push()
    fleet.wait(2000)
    after = fleet.push()
    fleet.ack(before)
    assert fleet.claims() == [also_before]
    fleet.fail(also_before)
    fleet.wait(5000)
    fleet.run(also_before)
    assert fleet.claims() == [delayed]
    fleet.fail(delayed)
    assert fleet.claims() == []
    fleet.wait(5000)
    fleet.run(delayed)
    fleet.run(after)


def test_a_postponed_task_keeps_its_turn_and_its_only_attempt(fleet):
    v1 = fleet.push(max_attempts=1)
    fleet.push()
    fleet.claims()
    fleet.fail(v1, "task 0 still runs", c.PostponeTask)
    assert fleet.task(v1).attempt == 0
    assert fleet.claims() == []
    assert fleet.held_up() == [(v1, 1)]
    fleet.wait(5000)
    fleet.run(v1)


def test_a_retry_in_bulk_skips_an_overtaken_task_even_if_the_later_one_is_gone(fleet):
    v1 = fleet.dead()
    v2 = fleet.push()
    fleet.run(v2)
    fleet.driver.do(c.RemoveTasks((str(v2),)))
    assert fleet.retry_all(dry_run=True) == [v1]
    assert fleet.retry_all() == [v1]
    assert fleet.orders.overtaken_by(fleet.task(v1)) == v2
    assert fleet.driver.refused(c.RetryTask(str(v1), in_place=True)) == "conflict"
    assert fleet.claims() == []


def test_a_retry_in_bulk_keeps_the_places_of_tasks_that_never_reached_the_host(fleet):
    v1 = fleet.dead()
    v2 = fleet.dead()
    v3 = fleet.push()
    fleet.wait(1)
    assert fleet.retry_all() == []
    for number in (v1, v2, v3):
        fleet.run(number)


def test_a_command_that_has_failed_on_the_host_has_run(fleet):
    v1 = fleet.dead()
    fleet.dead(error="exit code 75")
    assert fleet.retry_all() == [v1]


def test_a_retry_by_id_goes_to_the_end(fleet):
    v1 = fleet.dead()
    v2 = fleet.push()
    fleet.wait(1)
    fleet.driver.task(c.RetryTask(str(v1)))
    fleet.run(v2)
    fleet.run(v1)


def test_a_copy_of_a_done_task_would_come_after_a_waiting_one(fleet):
    v1 = fleet.push()
    fleet.run(v1, b'{"exit_code": 1}')
    fleet.push(delay_ms=1000)
    assert fleet.orders.overtaken_by(fleet.task(v1)) is None
    v2 = fleet.push()
    assert fleet.orders.overtaken_by(fleet.task(v1)) == v2


def test_what_has_run_before_the_first_claim_in_order_counts(fleet):
    v1 = fleet.push(max_attempts=1)
    v2 = fleet.push()
    v3 = fleet.push()
    fleet.driver.claims(limit=2)
    fleet.fail(v1)
    fleet.ack(v2)
    assert fleet.claims() == [v3]
    fleet.fail(v3)
    assert fleet.retry_all() == [v1]


def test_a_later_task_that_another_claim_has_leased_keeps_the_host_busy(fleet):
    v1 = fleet.push()
    v2 = fleet.push(priority=1)
    assert fleet.driver.claim().number == v2
    assert fleet.claims() == []
    fleet.ack(v2)
    assert fleet.claims() == [v1]


def test_other_claims_keep_no_order(fleet):
    v1 = fleet.dead()
    fleet.run(fleet.push())
    later = [fleet.push(), fleet.push()]
    assert [task.number for task in fleet.driver.claims(limit=2)] == later
    assert fleet.retry_all() == []
    assert fleet.task(v1).state == "pending"


def test_a_hosts_records_go_with_its_tasks(fleet):
    v1 = fleet.dead()
    fleet.retry_all()
    fleet.driver.do(c.RemoveTasks((str(v1),)))
    kinds = {kind for kind, _ in fleet.driver.machine.snapshot_records()}
    assert not kinds & {"host_order", "task_place"}


def test_the_new_commands_need_level_12():
    claim = c.ClaimInOrder("w", QUEUE, "", LEASE_MS, 1, delivery="d", slot="s", counter=1)
    assert c.Exchange(QUEUE, (), claim).needed_level == 12
    assert c.Exchange(QUEUE, (c.PostponeTask("1", 1, "", 1),), None).needed_level == 12
    assert c.Exchange(QUEUE, (c.ReturnTask("1", 1),), None).needed_level == 11
    assert c.SweepTasks("dead", in_place=True).needed_level == 12
    assert c.RetryTask("1", in_place=True).needed_level == 12
    assert c.RetryTask("1", hastens=True).needed_level == 12


def test_a_claim_reads_no_more_tasks_behind_a_long_line(fleet, monkeypatch):
    fleet.driver.do(c.PushTasks((c.NewTask(b"1", QUEUE, "web-1", priority=1),) * 1000))
    other = fleet.push("web-2")
    assert fleet.claims(limit=1) == [1]
    table = type(fleet.driver.machine._queue.table)
    reads = []
    read = table.__getitem__
    monkeypatch.setattr(table, "__getitem__", lambda *both: reads.append(both) or read(*both))
    assert fleet.claims() == [other]
    assert len(reads) < 10


def test_the_orders_records_fit_into_what_the_tasks_count():
    tracemalloc.start()
    try:
        fleet = Fleet()
        before = tracemalloc.get_traced_memory()[0]
        for host in range(200):
            fleet.push(f"web-{host}", delay_ms=1, max_attempts=1)
        fleet.wait(1)
        for number in fleet.claims(limit=200):
            fleet.fail(number)
        fleet.retry_all()
        fleet.driver.machine.digest()
        taken = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    assert 1.5 * taken <= fleet.driver.machine.budget.used_bytes


# What 0.10.0 has left.


class OldFleet(Fleet):
    def __init__(self):
        super().__init__(level=11)

    def attempt(self, host="web-1", **fields):
        number = self.push(host, **fields)
        assert self.driver.claim().number == number
        return number

    def upgrade(self):
        """The nodes restart from their snapshots, and then the level rises."""
        self.driver.machine = self.driver.restored()
        at_level(12, self.driver)


@pytest.fixture
def old():
    return OldFleet()


def succeeds(fleet, number):
    fleet.ack(number)


def dies_on_the_host(fleet, number):
    fleet.fail(number, "exit code 75")


def is_cancelled_on_the_host(fleet, number):
    fleet.driver.task(c.CancelTask(str(number)))


ENDS = [succeeds, dies_on_the_host, is_cancelled_on_the_host]


@pytest.mark.parametrize("end", ENDS)
def test_a_retry_in_bulk_skips_what_was_overtaken_before_the_upgrade(old, end):
    old.fail(v1 := old.attempt(max_attempts=1))
    old.fail(elsewhere := old.attempt("web-2", max_attempts=1))
    end(old, old.attempt(max_attempts=1))
    old.fail(old.attempt(max_attempts=1))
    old.upgrade()
    old.driver.do(c.RemoveMatchingTasks("done"))

    assert old.retry_all() == [v1]
    assert old.task(elsewhere).state == "pending"


def test_a_retry_in_bulk_skips_what_was_overtaken_in_a_restored_older_snapshot(old, fleet):
    old.fail(v1 := old.attempt(max_attempts=1))
    old.ack(old.attempt())
    for step in steps("restore", old.driver.machine.snapshot_records(), term=1):
        assert not isinstance(fleet.driver.do(step), Refusal)

    assert fleet.retry_all() == [v1]


def test_a_failure_that_is_done_is_overtaken_after_the_upgrade(old):
    old.ack(v1 := old.attempt(), b'{"exit_code":1}')
    old.ack(v2 := old.attempt())
    old.upgrade()
    assert old.orders.overtaken_by(old.task(v1)) == v2


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("ends_first", [True, False])
def test_an_overtaken_task_that_waits_at_the_upgrade_runs_only_by_its_id(old, end, ends_first):
    old.fail(v1 := old.attempt())
    v2 = old.attempt(max_attempts=1)
    if ends_first:
        end(old, v2)
    old.upgrade()
    if not ends_first:
        end(old, v2)
    v3 = old.push()
    old.wait(5000)

    old.run(v3)
    assert old.task(v1).state == "dead"
    assert f"task {v2} has run" in old.task(v1).error
    assert v1 in old.retry_all()
    old.driver.task(c.RetryTask(str(v1)))
    old.run(v1)


def test_an_overtaken_task_whose_worker_has_died_may_still_have_succeeded(old):
    v1 = old.attempt()
    old.ack(old.attempt())
    old.wait(LEASE_MS)
    old.upgrade()
    assert old.claims() == []
    assert old.task(v1).state == "dead"
    assert ending_of_error(old.task(v1).error) is Ending.UNKNOWN


def test_commands_that_never_reached_their_host_run_in_order_after_the_upgrade(old):
    old.fail(v1 := old.attempt())
    old.fail(v2 := old.attempt(max_attempts=1))
    old.fail(v3 := old.attempt())
    old.driver.task(c.CancelTask(str(old.push())))
    old.upgrade()
    old.wait(5000)
    assert old.retry_all() == []
    for number in (v1, v2, v3):
        old.run(number)


def test_a_worker_without_an_order_repeats_its_tasks_after_the_upgrade(old):
    old.fail(dead := old.attempt(max_attempts=1))
    old.fail(waiting := old.attempt())
    old.ack(old.attempt())
    old.upgrade()
    old.wait(5000)
    assert old.driver.claim().number == waiting
    at_level(12, old.driver)  # A later change of the members begins no order.
    assert old.retry_all() == []
    assert old.task(dead).state == "pending"


# Random schedules.


@dataclass
class Command:
    """What an operator knows of a command, without any of the state's records."""

    host: str
    place: tuple[int, int]


class Schedule:
    """Several workers, failures, crashes and operators, in a random order."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.fleet = Fleet()
        self.commands = {}
        self.leased = set()
        self.last_run = {}
        """By host, the latest place whose command has reached it."""
        self.twin = None
        """A node that has loaded a snapshot, and then applies the same entries."""
        self.events = set()
        apply = self.fleet.driver.machine.apply

        def apply_to_both(*entry, **term):
            outcomes = apply(*entry, **term)
            if self.twin:
                assert self.twin.apply(*entry, **term) == outcomes
            return outcomes

        self.fleet.driver.machine.apply = apply_to_both

    @property
    def now(self):
        return self.fleet.driver.now_ms

    def in_state(self, *states):
        tasks, _ = self.fleet.driver.machine.list_tasks(limit=1000)
        return [task for task in tasks if task.state in states]

    def step(self):
        often = [self.push, self.claim, self.claim, self.report, self.report, self.pass_time]
        seldom = [self.cancel, self.retry, self.retry_all, self.evict, self.load_snapshot]
        self.random.choice(3 * often + seldom)()
        if self.twin:
            assert self.twin.digest() == self.fleet.driver.machine.digest()
            assert self.twin.host_orders.held_up() == self.fleet.orders.held_up()

    def push(self):
        host = self.random.choice(["a", "b", "c"])
        delay_ms = self.random.choice([0, 0, 0, 4000])
        number = self.fleet.push(
            host,
            delay_ms=delay_ms,
            priority=self.random.choice([0, 0, 5]),
            max_attempts=self.random.choice([1, 2]),
        )
        self.commands[number] = Command(host, (self.now + delay_ms, number))

    def claim(self):
        busy = {self.commands[number].host for number in self.leased}
        first = {}
        for task in sorted(self.in_state("pending"), key=lambda it: self.commands[it.number].place):
            first.setdefault(task.host, task)
        due = [it for it in first.values() if it.host not in busy and it.run_at_ms <= self.now]
        expected = sorted(due, key=lambda task: (-task.priority, task.number))[:1]
        assert self.fleet.driver.machine.ready(QUEUE, "", in_order=True) == len(due)
        claimed = self.fleet.claims(limit=1)
        for number in claimed:
            command = self.commands[number]
            assert command.host not in busy, "two commands run at once"
            assert command.place >= self.last_run.get(command.host, (0, 0)), "out of order"
            self.leased.add(number)
        assert claimed == [task.number for task in expected]

    def has_run(self, number):
        self.leased.remove(number)
        command = self.commands[number]
        self.last_run[command.host] = command.place

    def report(self):
        if not self.leased:
            return
        number = self.random.choice(sorted(self.leased))
        outcome = self.random.choice(["done", "failed", "unreachable", "postponed", "returned"])
        if outcome == "done":
            self.fleet.ack(number)
        elif outcome == "failed":
            self.fleet.fail(number, "exit code 75")
        elif outcome == "unreachable":
            self.fleet.fail(number)
        elif outcome == "postponed":
            self.fleet.fail(number, "busy", c.PostponeTask)
        else:
            returned = c.ReturnTask(str(number), self.fleet.task(number).token)
            self.fleet.driver.do(c.Exchange(QUEUE, (returned,), None))
        if outcome in ("done", "failed"):
            self.has_run(number)
        else:
            self.leased.remove(number)

    def pass_time(self):
        """The longest time is a failover, in which all leases expire."""
        self.fleet.wait(self.random.choice([1, 1000, 3000, 3000, LEASE_MS]))
        for number in self.leased - {task.number for task in self.in_state("leased")}:
            self.has_run(number)

    def cancel(self):
        if tasks := self.in_state("pending", "leased"):
            task = self.random.choice(tasks)
            self.fleet.driver.task(c.CancelTask(task.id))
            if task.state == "leased":
                self.has_run(task.number)

    def retry(self):
        self.pass_time()  # Within one millisecond, the numbers would decide.
        if tasks := self.in_state("dead", "cancelled"):
            task = self.random.choice(tasks)
            self.fleet.driver.task(c.RetryTask(task.id))
            self.commands[task.number].place = (self.now, task.number)

    def retry_all(self):
        self.pass_time()
        state = self.random.choice(["dead", "cancelled"])
        begun = dict(self.last_run)
        begun |= {self.commands[it].host: self.commands[it].place for it in self.leased}
        overtaken = []
        for task in self.in_state(state):
            command = self.commands[task.number]
            if command.place < begun.get(task.host, (0, 0)):
                overtaken.append(task.number)
            else:
                command.place = min(command.place, (self.now, task.number))
        assert self.fleet.retry_all(state) == overtaken
        if overtaken:
            self.events.add("skipped")

    def evict(self):
        self.fleet.driver.do(c.RemoveMatchingTasks("done"))
        left = {task.host for task in self.in_state("pending", "leased", "dead", "cancelled")}
        self.last_run = {host: place for host, place in self.last_run.items() if host in left}

    def load_snapshot(self):
        self.twin = self.fleet.driver.restored()
        self.events.add("loaded")


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", range(12))
def test_no_command_runs_twice_at_once_or_out_of_order(seed):
    schedule = Schedule(seed)
    for _ in range(600):
        schedule.step()
    assert schedule.events == {"skipped", "loaded"}


def test_a_restore_keeps_the_order(fleet):
    v0 = fleet.dead()
    fleet.run(fleet.push())
    v1 = fleet.dead()
    v2 = fleet.push()
    fleet.wait(1)
    assert fleet.retry_all() == [v0]

    other = Fleet()
    for step in steps("restore", fleet.driver.machine.snapshot_records(), term=1):
        assert not isinstance(other.driver.do(step), Refusal)
    other.driver.now_ms = fleet.driver.now_ms
    assert other.retry_all() == [v0]
    other.run(v1)
    other.run(v2)
