"""A worker's reports and its next claim in one command, and the tasks that it may claim ahead."""

import pytest

from nefia.state import commands as c
from nefia.state.limits import MIN_STATE_LIMIT_BYTES
from nefia.state.records import Refusal, Task
from tests.state.dying import at_level
from tests.state.periods import from_snapshot
from tests.state.state_driver import DAY_MS, Driver

LEASE_MS = 30_000


@pytest.fixture
def driver():
    driver = at_level()
    yield driver
    assert driver.restored().digest() == driver.machine.digest()
    assert driver.restored().budget.used_bytes == driver.machine.budget.used_bytes


def exchange(*reports, counter=0, limit=8, queue="", delivery="d", **more) -> c.Exchange:
    claim = c.ClaimInSlot(
        "w", queue, "", LEASE_MS, limit, delivery=delivery, slot="s", counter=counter, **more
    )
    return c.Exchange(queue, reports, claim if counter else None)


def claimed(driver: Driver, counter: int, *reports, **options) -> list[Task]:
    outcome = driver.do(exchange(*reports, counter=counter, **options), f"claim {counter}")
    return list(outcome.tasks)


def refusals(driver: Driver, *reports, **options) -> dict[str, str]:
    return {id_: why.code for id_, why in driver.do(exchange(*reports, **options)).refused}


def numbers(tasks: list[Task]) -> list[int]:
    return [task.number for task in tasks]


def ack(task: Task, result: bytes = b"1") -> c.AckTask:
    return c.AckTask(task.id, task.token, result)


def state_of(driver: Driver, task: Task) -> tuple[str, int]:
    found = driver.machine.get_task(task.id)
    return found.state.value, found.attempt


def push(driver: Driver, count: int, **fields) -> None:
    for _ in range(count):
        driver.push(**fields)


def test_reports_apply_before_the_claim_and_only_once(driver):
    push(driver, 4)
    done, failed, returned = claimed(driver, 1, limit=3)
    reports = (
        ack(done),
        c.FailTask(failed.id, failed.token, "no", None),
        c.ReturnTask(returned.id, returned.token),
    )
    assert refusals(driver, *reports) == refusals(driver, *reports) == {}
    states = [state_of(driver, each) for each in (done, failed, returned)]
    assert states == [("done", 1), ("pending", 1), ("pending", 0)]
    [again] = claimed(driver, 2)
    assert numbers(claimed(driver, 3, c.ReturnTask(again.id, again.token))) == [3]


def test_a_refused_report_spoils_no_other(driver):
    push(driver, 2, queue="mail")
    push(driver, 1, queue="bills")
    cancelled, sound = claimed(driver, 1, queue="mail")
    [elsewhere] = claimed(driver, 2, queue="bills")
    driver.do(c.CancelTask(cancelled.id))
    reports = ack(cancelled), ack(elsewhere), c.AckTask("99", 1, b"1"), ack(sound)
    assert refusals(driver, *reports, queue="mail") == {
        "1": "conflict",
        "3": "not_found",
        "99": "not_found",
    }
    assert [state_of(driver, each)[0] for each in (sound, elsewhere)] == ["done", "leased"]


class TestWhatIsClaimedAlone:
    def claims_around(self, driver, make_second) -> list[list[int]]:
        push(driver, 1, queue="q", priority=1)
        make_second()
        push(driver, 2, queue="q")
        return [numbers(claimed(driver, counter, queue="q")) for counter in (1, 2, 3)]

    def test_a_task_with_one_attempt(self, driver):
        claims = self.claims_around(driver, lambda: driver.push(queue="q", max_attempts=1))
        assert claims == [[1], [2], [3, 4]]

    def test_the_run_of_a_schedule(self, driver):
        period = c.PushPeriod((c.NewTask(b"1", "q", key="tonight"),), "backup", DAY_MS)
        assert self.claims_around(driver, lambda: driver.do(period)) == [[1], [2], [3, 4]]

    def test_a_task_that_was_returned(self, driver):
        push(driver, 3)
        _, *ahead = claimed(driver, 1)
        refusals(driver, *[c.ReturnTask(each.id, each.token) for each in ahead])
        assert [numbers(claimed(driver, counter)) for counter in (2, 3)] == [[2], [3]]

    def test_a_task_that_crashes_its_workers_takes_no_neighbour_with_it(self, driver):
        push(driver, 5, max_attempts=2)
        for counter in range(1, 20):
            tasks = claimed(driver, counter)
            if 2 in numbers(tasks):
                driver.wait(LEASE_MS)
            else:
                refusals(driver, *map(ack, tasks))
        states = [task.state.value for task in driver.machine.list_tasks()[0]]
        assert states == ["done", "dead", "done", "done", "done"]


def test_priorities_come_first_and_queues_take_turns(driver):
    push(driver, 3, queue="a")
    push(driver, 2, queue="b")
    push(driver, 1, queue="b", priority=1)
    assert numbers(claimed(driver, 1, limit=5, rotation=1)) == [6, 1, 4, 2, 5]


class TestTheSlot:
    def test_the_state_does_not_grow_with_the_claims(self, driver):
        sizes = set()
        tasks = []
        for counter in range(1, 20):
            push(driver, 2)
            tasks = claimed(driver, counter, *map(ack, tasks))
            sizes.add(driver.machine.budget.usage().request_ids_bytes)
        assert len(sizes) == 1

    def test_a_repeated_claim_gets_the_tasks_that_are_still_leased(self, driver):
        push(driver, 5)
        assert numbers(claimed(driver, 1, limit=3)) == [1, 2, 3]
        driver.do(c.CancelTask("2"))
        driver.machine = from_snapshot(driver).machine
        assert numbers(claimed(driver, 1, limit=3)) == [1, 3]
        driver.wait(LEASE_MS)
        assert driver.refused(exchange(counter=1, limit=3), "claim 1") == "lease_lost"

    def test_a_late_copy_of_a_claim_takes_nothing(self, driver):
        push(driver, 3)
        claimed(driver, 1, limit=1)
        claimed(driver, 2, limit=1)
        assert driver.refused(exchange(counter=1, limit=1), "claim 1") == "conflict"

    @pytest.mark.parametrize(
        ("deliveries", "state"),
        [(["d"], ("pending", 0)), (["e"], ("leased", 1)), (["d", "e"], ("leased", 1))],
    )
    def test_only_an_unread_claim_is_released(self, driver, deliveries, state):
        push(driver, 2)
        for delivery in deliveries:
            tasks = claimed(driver, 1, delivery=delivery)
        driver.do(c.ReleaseDelivery("claim 1", "d"))
        assert [state_of(driver, each) for each in tasks] == [state, state]


def test_nothing_is_claimed_while_a_result_has_no_room(driver):
    driver.do(c.SetStateLimit(MIN_STATE_LIMIT_BYTES))
    while not isinstance(driver.do(c.PushTasks((c.NewTask(b"1"),))), Refusal):
        pass
    [task] = claimed(driver, 1, limit=1)
    long = c.AckWithLongResult(task.id, task.token, b'"%b"' % (b"r" * 200_000))
    outcome = driver.do(exchange(long, counter=2), "claim 2")
    assert (outcome.tasks, outcome.refused[0][1].code) == ((), "overloaded")


class TestALateResult:
    @pytest.mark.parametrize("key", ["", "k"])
    @pytest.mark.parametrize("max_attempts", [1, 3])
    def test_counts_if_nobody_has_claimed_the_task_since(self, driver, max_attempts, key):
        seen = []
        driver.push(max_attempts=max_attempts, key=key)
        [task] = claimed(driver, 1)
        driver.wait(2 * LEASE_MS)
        driver.machine.watch(lambda event: seen.append(event.change))
        assert refusals(driver, ack(task, b"49")) == {}
        done = driver.machine.get_task(task.id)
        assert (done.state.value, done.result, done.error) == ("done", b"49", "")
        assert (seen, driver.machine.outstanding_tasks()) == (["lease_lost", "done"], [])

    def test_is_refused_once_another_worker_has_the_task(self, driver):
        driver.push()
        [task] = claimed(driver, 1)
        driver.wait(LEASE_MS)
        driver.claim()
        assert refusals(driver, ack(task)) == {"1": "conflict"}

    def test_is_refused_once_its_key_is_free(self, driver):
        driver.push(max_attempts=1, key="k")
        [task] = claimed(driver, 1)
        for wait_ms in (LEASE_MS, 2 * DAY_MS):
            driver.wait(wait_ms)
            driver.do(c.AdvanceTime())
        assert refusals(driver, ack(task)) == {"1": "lease_lost"}
