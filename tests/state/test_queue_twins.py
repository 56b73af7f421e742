"""Hosts' orders, failures and evictions together, through an upgrade and restores.

A twin that is often replaced by its own snapshot must answer each entry as the state does.
"""

from itertools import count
from random import Random

import pytest

from nefia.api.task_facts import NOT_BEGUN
from nefia.state import commands as c
from nefia.state.queue.facts import has_failed
from nefia.state.records import DONE, LEASED, Refusal
from nefia.state.restore import steps
from tests.state.dying import at_level
from tests.state.filling import MIB, limited, reloaded
from tests.state.state_driver import HOUR_MS, Driver
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

QUEUE = "fleet"
LONG = b'{"exit_code":%d,"output":"%b","omitted_bytes":0}'
RESULTS = (b"null", b"null", LONG % (0, b"o" * 9000), LONG % (1, b""), LONG % (1, b"o" * 40_000))
PAUSES_MS = (0,) * 9 + (1, 1000, 10_000, 10_000, 60_000, 60_000, HOUR_MS // 2)


class Twins:
    def __init__(self, seed):
        self.random = Random(seed)
        self.driver = at_level(11, limited(MIB))
        self.twin = Driver(reloaded(self.driver.machine))
        self.numbers = count(1)
        self.is_upgraded = False
        self.kinds = set()
        """The kinds of records that its snapshots have had."""

    def do(self, command, request_id=""):
        self.twin.now_ms = self.driver.now_ms
        outcome = self.driver.do(command, request_id)
        assert self.twin.do(command, request_id) == outcome
        return outcome

    def tasks(self, state=None):
        tasks = self.driver.machine._queue.table.snapshot()
        return [task for task in tasks if state in (None, task.state)]

    def new_id(self):
        return self.random.choice(("", f"r{next(self.numbers)}"))

    def new_task(self):
        choice = self.random.choice
        return c.NewTask(
            choice((b"1", b"2", b"3")),
            QUEUE,
            host=choice(("", "", "a", "b", "c")),
            priority=choice((0, 0, 0, 1)),
            delay_ms=choice((0, 0, 0, 5000)),
            key=choice(("", "", "", f"job@{next(self.numbers):010}")),
            max_attempts=choice((1, 2)),
        )

    def push(self):
        self.do(c.PushTasks(tuple(self.new_task() for _ in range(4))), self.new_id())

    def push_period(self):
        task = c.NewTask(b"1", QUEUE, host="a", key=f"night@{next(self.numbers):010}")
        self.do(c.PushPeriod((task,), "night", HOUR_MS, only_newest=True))

    def claim(self):
        if self.is_upgraded and self.random.random() < 0.9:
            options = {"delivery": "d", "slot": "s", "counter": 1}
            detaches = self.random.random() < 0.3
            claim = c.ClaimInOrder("w", QUEUE, "", 90_000, 1, **options, detaches=detaches)
            for _ in range(6):
                self.do(c.Exchange(QUEUE, (), claim))
        else:
            self.do(c.ClaimTasks("w", QUEUE, "", 90_000, 6), self.new_id())

    def report(self):
        for task in self.tasks(LEASED):
            lease = task.id, task.token
            reports = [c.AckWithLongResult(*lease, result) for result in RESULTS]
            reports.append(c.FailTask(*lease, self.random.choice(("broken", NOT_BEGUN)), 1000))
            if self.is_upgraded:
                reports.append(c.PostponeTask(*lease, "busy", 1000))
                reports.append(c.DetachTask(*lease, "run", 1000))
            self.do(self.random.choice(reports), self.new_id() if task.number % 9 == 0 else "")

    def manage(self):
        if tasks := self.tasks():
            task_id = self.random.choice(tasks).id
            commands = (
                c.CancelTask(task_id),
                c.RetryTask(task_id),
                c.RemoveTasks((task_id,)),
                c.SweepTasks("dead", QUEUE, in_place=self.is_upgraded),
            )
            self.do(self.random.choice(commands), self.new_id())

    def upgrade(self):
        at_level(12, self.driver)
        at_level(12, self.twin)
        self.do(c.DEFAULT_RETENTION)
        self.is_upgraded = True

    def restore(self):
        if self.is_upgraded:
            saved = list(self.driver.machine.snapshot_records())
            for step in steps(f"restore-{next(self.numbers)}", saved, 1):
                assert not isinstance(self.do(step), Refusal)
            self.reload()

    def reload(self):
        machine = self.driver.machine
        self.twin.machine = reloaded(self.twin.machine)
        assert self.twin.machine.digest() == machine.digest()
        assert self.twin.machine.budget.usage() == machine.budget.usage()
        assert self.twin.machine.next_expiry_ms() == machine.next_expiry_ms()
        assert self.twin.machine.host_orders.held_up() == machine.host_orders.held_up()
        self.kinds |= {kind for kind, _ in machine.snapshot_records()}

    def standing_failures(self):
        """Return the newest task of each work, if it has failed and is not redone."""
        newest = {}
        for task in self.tasks():
            if task.state is DONE or has_failed(task):
                newest[task.host, task.key.partition("@")[0], task.payload] = task
        failed = filter(has_failed, newest.values())
        return {task.number for task in failed if not self.driver.machine.is_redone(task)}

    def evict(self):
        """An eviction brings no failure back. No lease runs out and no retention ends meanwhile."""
        self.do(c.AdvanceTime())
        before = self.standing_failures()
        if self.is_upgraded:
            self.do(c.SetStateLimit(MIB // 2))
            self.do(c.SetStateLimit(MIB))
        assert self.standing_failures() == before

    def play(self, count):
        weights = {
            self.push: 20,
            self.push_period: 3,
            self.claim: 30,
            self.report: 30,
            self.manage: 8,
            self.evict: 3,
            self.reload: 3,
            self.restore: 0.7,
        }
        for step in self.random.choices(list(weights), list(weights.values()), k=count):
            self.driver.wait(self.random.choice(PAUSES_MS))
            step()
        self.reload()


@pytest.mark.release
@pytest.mark.parametrize("seed", mostly_for_release(range(20), landing=1))
def test_a_loaded_state_goes_on_like_the_one_that_was_saved(seed):
    twins = Twins(seed)
    twins.play(60)
    twins.upgrade()
    twins.play(700)
    assert twins.kinds >= {"host_order", "task_place", "redone_task", "success_block", "spent_key"}
