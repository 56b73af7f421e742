"""Random producers and workers overload a small state, which must keep what it has promised.

A second machine applies the same entries, and is often replaced by its own snapshot.
"""

from collections import Counter
from itertools import count
from random import Random

import pytest

from nefia.base.feature_levels import LEVEL_OF_0_11
from nefia.state import commands as c
from nefia.state.records import DONE, LEASED, Refusal, Task
from tests.state.dying import at_level
from tests.state.filling import MIB, limited, reloaded
from tests.state.state_driver import DAY_MS, HOUR_MS
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

LIMIT = MIB
QUEUES = ("busy", "busy", "busy", "mail", "rare")
FAILED = b'{"exit_code":1,"output":"%b","omitted_bytes":0}' % (b"o" * 3000)
LONG = b'"%b"' % (b"r" * 500)
RESULTS = (b"null",) * 8 + (b"7", b'{"exit_code":0}', LONG, LONG, LONG, FAILED)
PAUSES_MS = (0,) * 6 + (1, 99, 2_000, 9_999, 10_000, 30_000, 59_999, 60_000, HOUR_MS // 4)


def has_failed(task: Task) -> bool:
    return task.result.startswith(b'{"exit_code":1')


class Scene:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.machine = at_level(LEVEL_OF_0_11, limited(LIMIT)).machine
        self.twin = reloaded(self.machine)
        self.now_ms = 1_000_000
        self.numbers = count(1)
        self.is_written = False
        self.leased: list[Task] = []
        self.known: dict[int, Task] = {}
        """Each task as the last answer has shown it, until it has gone."""
        self.keys: dict[tuple[str, str], Task] = {}
        self.runs: dict[int, str] = {}
        """The schedule of each run."""
        self.seen: Counter[str] = Counter()

    def apply(self, *changes: tuple[c.Command, str]) -> list:
        entry = [c.Change(self.now_ms, request_id, command) for command, request_id in changes]
        pushes = sum(len(getattr(command, "tasks", ())) for command, _ in changes)
        was_crowded = self.machine.budget.used_bytes > 0.49 * LIMIT or pushes > 100
        outcomes = self.machine.apply(self.machine.applied_index + 1, entry)
        assert self.twin.apply(self.twin.applied_index + 1, entry) == outcomes
        self.check_what_has_gone(was_crowded)
        for outcome in outcomes:
            for task in getattr(outcome, "tasks", ()):
                self.note(task.number)
        return outcomes

    def note(self, number: int) -> None:
        if task := self.machine._queue.table.get(number):
            self.known[number] = task
            if task.key:
                self.keys[task.queue, task.key] = task

    # The promises.

    def check_what_has_gone(self, was_crowded: bool) -> None:
        table = self.machine._queue.table
        for task in [it for it in self.known.values() if table.get(it.number) is None]:
            del self.known[task.number]
            assert task.is_finished
            age_ms = self.now_ms - task.finished_ms
            if age_ms >= DAY_MS:
                continue
            self.seen["evicted"] += 1
            assert was_crowded
            assert not self.is_written
            assert task.state is DONE
            assert not has_failed(task)
            if task.result == b"null":
                assert age_ms >= 10_000
                assert task.number in self.machine._queue.successes
            else:
                assert age_ms >= 60_000
            if task.number in self.runs:
                assert self.has_later_success(task)

    def has_later_success(self, run: Task) -> bool:
        later = [it for it in self.known.values() if it.number > run.number]
        successes = [it for it in later if it.state is DONE and not has_failed(it)]
        return any(self.runs.get(it.number) == self.runs[run.number] for it in successes)

    def check_the_room(self) -> None:
        while (due_ms := self.machine.next_expiry_ms()) is not None and due_ms <= self.now_ms:
            self.apply((c.AdvanceTime(), ""))
        assert self.machine.budget.used_bytes < 1.32 * LIMIT
        if self.machine._queue.finished_bytes > LIMIT / 2 and not self.is_written:
            old = [it for it in self.known.values() if self.now_ms - it.finished_ms > 61_000]
            successful = [it for it in old if it.state is DONE and not has_failed(it)]
            assert all(it.number in self.runs for it in successful)
        assert self.twin.digest() == self.machine.digest()
        assert self.twin.budget.usage() == self.machine.budget.usage()
        assert self.twin.next_expiry_ms() == self.machine.next_expiry_ms()

    # The steps.

    def push(self) -> None:
        random = self.random
        queue = random.choice(QUEUES)
        number = next(self.numbers)
        has_keys = random.random() < 0.15
        tasks = tuple(
            c.NewTask(b"%d" % n, queue, key=f"{number}-{n}" if has_keys else "", max_attempts=1)
            for n in range(random.choice((1, 1, 10, 10, 60, 60, 120)))
        )
        push = random.choice((c.PushTasks(tasks), c.PushInSlot(tasks, "s", number)))
        # Only a leader asks this, so it must leave no trace.
        self.machine.budget.early_refusal(push, f"r{number}", self.now_ms + 500)
        other = c.PushTasks((c.NewTask(b"0", "rare", max_attempts=1),))
        first, _, repeated = self.apply((push, f"r{number}"), (other, ""), (push, f"r{number}"))
        if isinstance(first, Refusal):
            assert first.code == "overloaded"
            self.seen["refused"] += 1
        else:
            assert repeated == first

    def push_run(self) -> None:
        schedule = self.random.choice(("backup", "report"))
        new = c.NewTask(b"0", "busy", key=f"{schedule}-{next(self.numbers)}", max_attempts=1)
        [outcome] = self.apply((c.PushPeriod((new,), schedule, 0), ""))
        if not isinstance(outcome, Refusal):
            self.runs[outcome.tasks[0].number] = schedule

    def push_again(self) -> None:
        if not self.keys:
            return
        task = self.random.choice(list(self.keys.values()))
        if task.is_finished and self.now_ms >= task.finished_ms + DAY_MS:
            return
        same = c.NewTask(task.payload, task.queue, key=task.key)
        other = c.NewTask(b"-1", task.queue, key=task.key)
        found, refused = self.apply((c.PushTasks((same,)), ""), (c.PushTasks((other,)), ""))
        assert (found.tasks[0].number, found.changed) == (task.number, (False,))
        assert refused.code == "conflict"
        self.seen["spent"] += task.number not in self.known

    def work(self) -> None:
        random = self.random
        reports = [
            c.FailTask(task.id, task.token, "broken", None)
            if random.random() < 0.02
            else c.AckWithLongResult(task.id, task.token, random.choice(RESULTS))
            for task in self.leased
        ]
        number = next(self.numbers)
        claim = c.ClaimTasks("w", random.choice(("", "", "busy")), "", DAY_MS, 64, rotation=number)
        exchanged, claimed = self.apply((c.Exchange("", tuple(reports), None), ""), (claim, ""))
        assert exchanged.refused == ()
        for report in reports:
            self.note(int(report.id))
            assert self.known[int(report.id)].result == getattr(report, "result", b"")
        self.leased = [] if isinstance(claimed, Refusal) else list(claimed.tasks)
        assert all(task.state is LEASED for task in self.leased)

    def store(self) -> None:
        [outcome] = self.apply((c.PutValue(f"key-{self.random.randrange(9)}", "v" * 99), ""))
        assert not isinstance(outcome, Refusal), outcome

    def reconfigure(self) -> None:
        is_written = self.random.random() < 0.2
        self.apply((c.SetRetention(DAY_MS, 60_000, is_upper_bound=not is_written), ""))
        self.is_written = is_written

    def reload(self) -> None:
        self.twin = reloaded(self.twin)

    def wait_for_hours(self) -> None:
        while self.leased:  # No lease runs out, so that each change of a task is seen.
            self.work()
        self.now_ms += 9 * HOUR_MS

    def play(self, steps: int) -> None:
        weights = {
            self.push: 35,
            self.work: 30,
            self.push_run: 4,
            self.push_again: 10,
            self.store: 8,
            self.check_the_room: 5,
            self.reconfigure: 1,
            self.reload: 2,
            self.wait_for_hours: 0.7,
        }
        for step in self.random.choices(list(weights), list(weights.values()), k=steps):
            self.now_ms += self.random.choice(PAUSES_MS)
            step()
        self.check_the_room()


@pytest.mark.parametrize("seed", mostly_for_release(range(30), landing=2))
def test_no_schedule_breaks_a_promise(seed: int) -> None:
    scene = Scene(seed)
    scene.play(600)
    assert scene.seen["evicted"] > 0
