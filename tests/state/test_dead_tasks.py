"""A dead task stays until its work is done, or until an operator has dealt with it."""

from random import Random

import pytest

from nefia.base.errors import DataDamaged
from nefia.base.feature_levels import SAFE_DEFAULTS_LEVEL
from nefia.state import commands as c
from nefia.state.limits import MAX_SWEPT_TASKS, MIN_STATE_LIMIT_BYTES
from nefia.state.machine import Machine
from nefia.state.records import DeadTaskFate, Refusal, Task, TaskState
from nefia.state.restore import steps
from tests.state.dying import at_level, run
from tests.state.periods import from_snapshot
from tests.state.state_driver import DAY_MS, HOUR_MS, Driver

pytestmark = pytest.mark.slow

FAILED_COMMAND = b'{"exit_code": 3, "output": "", "omitted_bytes": 0}'
SHARE_BYTES = MIN_STATE_LIMIT_BYTES // 8


def later(driver: Driver, milliseconds: int = 3 * DAY_MS) -> None:
    driver.wait(milliseconds)
    driver.do(c.AdvanceTime())
    while (due_ms := driver.machine.next_expiry_ms()) is not None and due_ms <= driver.now_ms:
        driver.do(c.AdvanceTime())


def stored(driver: Driver) -> list[int]:
    return [it.number for kind, it in driver.machine.snapshot_records() if kind == "task"]


def reported(driver: Driver) -> int:
    return sum(count for _, count in driver.machine.outstanding_tasks())


def restored(driver: Driver) -> Driver:
    other = at_level(driver=Driver(now_ms=driver.now_ms))
    for step in steps("r", driver.machine.snapshot_records(), 1):
        assert not isinstance(other.do(step), Refusal)
    return other


NIGHT = {"key": "backup@2026-03-28"}
NEXT_NIGHT = {"key": "backup@2026-03-29"}


@pytest.mark.parametrize("is_past_retention", [False, True])
@pytest.mark.parametrize(
    ("dead", "done", "is_made_good"),
    [
        ({}, {}, True),
        ({"payload": b"1"}, {"payload": b"2"}, False),
        ({}, {"host": "web"}, False),
        ({}, {"queue": "other"}, False),
        (NIGHT, NEXT_NIGHT | {"payload": b"2"}, True),
        (NIGHT, {"key": "backup@2026-03-28/retry-of-7"}, True),
        (NIGHT, {}, True),
        ({}, NIGHT, True),
        (NIGHT, {"key": "report@2026-03-29"}, False),
        ({"key": "invoice@2026-03/anna"}, {"key": "invoice@2026-03/ben"}, False),
    ],
)
def test_only_the_same_work_makes_it_good(dead, done, is_made_good, is_past_retention) -> None:
    driver = at_level()
    task = run(driver, None, **dead)
    if is_past_retention:
        later(driver)
    run(driver, b"null", **done)
    assert reported(driver) == (0 if is_made_good else 1)
    later(driver)
    assert stored(driver) == ([] if is_made_good else [task.number])


@pytest.mark.parametrize("is_past_retention", [False, True])
@pytest.mark.parametrize("dead", [{}, NIGHT], ids=["by hand", "scheduled"])
def test_a_task_that_is_made_good_is_named_no_more(dead, is_past_retention) -> None:
    """Its work may succeed again and again, while another task of the host stays named."""
    driver = at_level()
    other = run(driver, None, b"2")
    run(driver, None, **dead)
    if is_past_retention:
        later(driver)
    for fields in ({}, NEXT_NIGHT, {}):
        run(driver, b"null", **fields)
        assert driver.machine.outstanding_tasks() == [(other, 1)]
        assert driver.restored().outstanding_tasks() == [(other, 1)]
    run(driver, b"null", b"2")
    assert driver.machine.outstanding_tasks() == []


def test_one_success_makes_good_its_schedule_and_its_payload() -> None:
    """A run by hand and the schedule's own run have died."""
    driver = at_level()
    run(driver, None, b"1", **NIGHT)
    run(driver, None, b"2")
    run(driver, b"null", b"2", **NEXT_NIGHT)
    assert reported(driver) == 0


def test_neither_an_earlier_task_nor_a_failed_command_makes_it_good() -> None:
    driver = at_level()
    driver.push(b"{}")
    earlier = driver.claim()
    run(driver, None)
    driver.do(c.AckTask(earlier.id, earlier.token, b"null"))
    run(driver, FAILED_COMMAND)
    assert reported(driver) == 1


@pytest.mark.parametrize(("level", "queue"), [(10, "mail"), (SAFE_DEFAULTS_LEVEL, "_reactor")])
def test_older_levels_and_own_queues_have_the_plain_retention(level: int, queue: str) -> None:
    driver = at_level(level)
    run(driver, None, queue=queue)
    later(driver, DAY_MS)
    assert stored(driver) == []


def test_an_upgrade_keeps_the_tasks_that_have_died_before() -> None:
    driver = at_level(10)
    task = run(driver, None)
    later(at_level(driver=driver))
    assert stored(driver) == [task.number]


def test_one_success_has_a_bounded_effort() -> None:
    driver = at_level()
    for _ in range(MAX_SWEPT_TASKS + 1):
        run(driver, None)
    run(driver, b"null")
    assert reported(driver) == 1
    run(driver, b"null")
    assert reported(driver) == 0


@pytest.mark.parametrize("has_own_hosts", [False, True])
def test_past_their_share_the_oldest_go_and_are_counted(has_own_hosts: bool) -> None:
    driver = at_level()
    driver.do(c.SetStateLimit(MIN_STATE_LIMIT_BYTES))
    hosts = [f"web-{number}" if has_own_hosts else "" for number in range(30)]
    died = [run(driver, None, b"1" * 5000, host=host).number for host in hosts]
    later(driver, HOUR_MS)
    assert stored(driver) == died, "the share does not shorten the retention"
    later(driver)
    dropped = driver.machine.dead_task_keeping.dropped
    assert 0 < dropped < len(died)
    assert stored(driver) == died[dropped:]
    assert SHARE_BYTES / 2 < driver.machine.budget.usage().tasks_bytes <= SHARE_BYTES
    assert from_snapshot(driver).machine.dead_task_keeping.dropped == dropped
    driver.do(c.RemoveMatchingTasks("dead"))
    assert driver.machine.dead_task_keeping.dropped == 0


@pytest.mark.parametrize("number", [1, 3])
def test_a_snapshot_with_the_fate_of_no_dead_task_is_corrupt(number: int) -> None:
    driver = at_level()
    run(driver, b"null")
    run(driver, None)
    fate = DeadTaskFate(number, is_made_good=False)
    with pytest.raises(DataDamaged, match="out of place"):
        Machine.from_records([*driver.machine.snapshot_records(), (fate.stored.kind, fate)])


class Story:
    """Random work on two replicas, of which one is often loaded from its snapshot."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.driver = at_level()
        self.twin = at_level()
        self.undone: dict[int, tuple[str, str, bytes]] = {}
        """The host, the schedule and the payload of each dead task whose work is undone."""
        self.work: dict[int, tuple[str, str, bytes]] = {}

    def do(self, command: c.Command):
        self.twin.now_ms = self.driver.now_ms
        outcome = self.driver.do(command)
        assert self.twin.do(command) == outcome
        return outcome

    def push(self) -> None:
        host = self.random.choice(["", "web"])
        schedule = self.random.choice(["", "", "backup", "report"])
        payload = self.random.choice([b"1", b"2", b"3"])
        key = schedule and f"{schedule}@{1_700_000_000 + len(self.work)}"
        new = c.NewTask(payload, host=host, key=key, max_attempts=1)
        [task] = self.do(c.PushTasks((new,))).tasks
        self.work[task.number] = host, schedule, payload

    def finish(self) -> None:
        for task in self.do(c.ClaimTasks("worker", "", "", 1000, 1)).tasks:
            end = self.random.choice(["succeeds", "exits with 3", "fails", "vanishes"])
            if end == "succeeds":
                self.do(c.AckTask(task.id, task.token, b"null"))
                self.undone = {n: it for n, it in self.undone.items() if not self.redoes(task, n)}
            elif end == "exits with 3":
                self.do(c.AckTask(task.id, task.token, FAILED_COMMAND))
            else:
                if end == "fails":
                    self.do(c.FailTask(task.id, task.token, "broken", None))
                self.wait(1000)
                self.undone[task.number] = self.work[task.number]

    def redoes(self, task: Task, dead: int) -> bool:
        host, schedule, payload = self.work[task.number]
        its_host, its_schedule, its_payload = self.work[dead]
        is_same = schedule == its_schedule if schedule and its_schedule else payload == its_payload
        return is_same and host == its_host and task.number > dead

    def wait(self, milliseconds: int = 0) -> None:
        self.driver.wait(milliseconds or self.random.choice([1, HOUR_MS, 2 * DAY_MS]))
        self.do(c.AdvanceTime())

    def attend(self) -> None:
        for task in self.driver.machine.list_tasks(state=TaskState.DEAD, limit=1)[0]:
            self.do(self.random.choice([c.RetryTask(task.id), c.RemoveTasks((task.id,))]))
            self.undone.pop(task.number, None)

    def restart(self) -> None:
        self.twin = from_snapshot(self.twin)

    def restore(self) -> None:
        self.driver = restored(self.driver)
        self.twin = restored(self.twin)


@pytest.mark.parametrize("seed", range(10))
def test_no_schedule_loses_undone_work_or_keeps_other_tasks(seed: int) -> None:
    story = Story(seed)
    actions = [story.push, story.finish, story.wait, story.attend, story.restart, story.restore]
    for action in story.random.choices(actions, weights=[12, 12, 4, 2, 2, 1], k=200):
        action()
        assert set(story.undone) <= set(stored(story.driver))
        assert reported(story.driver) == reported(story.twin) == len(story.undone)
        assert story.driver.machine.digest() == story.twin.machine.digest()
    story.do(c.SweepTasks("pending"))
    later(story.driver)
    assert stored(story.driver) == sorted(story.undone)
