"""Request ids. Repeating one within an hour of cluster time returns the first outcome and changes
nothing, even after a leader change or a snapshot."""

from io import BytesIO
from itertools import permutations

import pytest
from msgspec.structs import astuple, replace

from nefia.state import deduplication
from nefia.state.commands import (
    AckTask,
    AdvanceTime,
    CancelTask,
    ClaimTasks,
    ClaimTasksV4,
    NewTask,
    OpenSession,
    PushTasks,
    ReleaseClaim,
    ReleaseDelivery,
    TouchSession,
    UpdateSession,
)
from nefia.state.records import Outcome, TasksOutcome, TaskState
from nefia.state.watch_events import WatchEvent
from nefia.storage.snapshot import format as snapshot_format
from tests.state.state_driver import HOUR_MS, NEW_SESSION, Driver
from tests.storage.sample_snapshots import described

PUSH = PushTasks((NewTask(b"1"),))
CLAIM = ClaimTasks("worker", "default", "", 30_000, 1)


def twice(driver: Driver, first: OpenSession, second: OpenSession) -> tuple[Outcome, Outcome]:
    return driver.do(first, "r"), driver.do(second, "r")


def test_a_repetition_answers_as_the_first_did_and_changes_nothing() -> None:
    driver = Driver()
    first = driver.do(PUSH, "r")
    driver.wait(HOUR_MS - 1)
    assert driver.do(PUSH, "r") == first
    assert driver.machine.queue_stats()["default"].pending == 1


def test_after_an_hour_the_id_is_new_again() -> None:
    driver = Driver()
    driver.do(PUSH, "r")
    driver.wait(HOUR_MS)
    assert driver.push(request_id="r").id == "2"


def test_the_answer_is_the_first_one_even_if_the_task_has_moved_on() -> None:
    """Otherwise a late worker would get the token of the task's current holder."""
    driver = Driver()
    driver.do(PUSH)
    first = driver.do(CLAIM, "r")
    driver.wait(30_000)
    driver.claim()
    assert driver.do(CLAIM, "r") == first


def test_the_same_id_with_other_content_is_a_conflict() -> None:
    driver = Driver()
    driver.do(PUSH, "r")
    assert driver.refused(PushTasks((NewTask(b"2"),)), "r") == "conflict"
    assert driver.refused(CLAIM, "r") == "conflict"
    assert driver.refused(CancelTask("1"), "r") == "conflict"
    assert driver.machine.queue_stats()["default"].pending == 1


def test_values_that_the_leader_generates_are_not_content() -> None:
    again = replace(NEW_SESSION, id="f" * 16, ttl_ms=1, idle_timeout_ms=1)
    first, second = twice(Driver(), NEW_SESSION, again)
    assert first == second
    first, second = twice(Driver(), NEW_SESSION, replace(again, cwd="/tmp"))
    assert first != second


def test_the_order_of_labels_is_not_content() -> None:
    one = replace(NEW_SESSION, labels={"a": "1", "b": "2"})
    other = replace(NEW_SESSION, labels={"b": "2", "a": "1"})
    first, second = twice(Driver(), one, other)
    assert first == second


def test_no_labels_are_not_the_same_as_unchanged_labels() -> None:
    driver = Driver()
    session = driver.open()
    driver.do(UpdateSession(session.id, None, None), "r")
    assert driver.refused(UpdateSession(session.id, None, {}), "r") == "conflict"


def test_refusals_are_outcomes_too() -> None:
    driver = Driver()
    assert driver.refused(CancelTask("1"), "r") == "not_found"
    driver.do(PUSH)
    assert driver.refused(CancelTask("1"), "r") == "not_found"


def test_a_claim_that_found_nothing_is_remembered_unless_it_waits() -> None:
    driver = Driver()
    waiting = replace(CLAIM, wait=True)
    nothing = TasksOutcome((), ())
    assert driver.do(CLAIM, "final") == nothing
    assert driver.do(waiting, "waiting") == nothing
    driver.do(PUSH)
    assert driver.do(CLAIM, "final") == nothing
    first = driver.do(waiting, "waiting")
    assert first != nothing
    assert driver.do(replace(waiting, wait=False), "waiting") == first


def test_beyond_the_limit_new_ids_are_overloaded_until_old_ones_are_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(deduplication, "MAX_REQUESTS", 2)
    driver = Driver()
    first = driver.do(PUSH, "r1")
    driver.do(PUSH, "r2")
    assert driver.refused(PUSH, "r3") == "overloaded"
    assert driver.do(PUSH, "r1") == first
    assert driver.machine.queue_stats()["default"].pending == 2
    driver.do(PUSH)
    driver.wait(HOUR_MS)
    assert driver.push(request_id="r3").id == "4"


def test_remembered_answers_are_bounded_equally_on_every_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A few large answers count like many small ones, even after a restart from a snapshot."""
    driver = Driver()
    session = driver.open(labels={"l": "x" * 1000})
    monkeypatch.setattr(deduplication, "MAX_REQUESTS_BYTES", 3 * session.size_bytes - 100)
    for number in range(3):
        driver.do(UpdateSession(session.id, f"/{number}", None), f"r{number}")
    for machine in (driver.restored(), driver.machine):
        driver.machine = machine
        assert driver.refused(PUSH, "new") == "overloaded"
        assert driver.session(UpdateSession(session.id, "/0", None), "r0").cwd == "/0"
    driver.wait(HOUR_MS)
    driver.do(AdvanceTime())
    assert driver.push(request_id="new").id == "1"


def test_forgetting_is_bounded_and_an_overdue_id_is_new(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deduplication, "MAX_EXPIRIES_PER_APPLY", 1)
    driver = Driver()
    for number in range(3):
        driver.do(PUSH, f"r{number}")
    driver.wait(HOUR_MS)
    assert driver.push(request_id="r2").id == "4"
    assert driver.push(request_id="r2").id == "4"
    driver.do(AdvanceTime())
    assert driver.machine.next_expiry_ms() == driver.now_ms + HOUR_MS


def test_outcomes_outlive_a_snapshot_and_their_tasks() -> None:
    driver = Driver()
    driver.wait(1)
    driver.push(b'"payload"')
    claimed = driver.claim()
    ack = AckTask(claimed.id, claimed.token, b'"result"')
    done = driver.do(ack)
    driver.wait(24 * HOUR_MS - 1)
    pushed_again = PushTasks((NewTask(b'"payload"'),))
    remembered = driver.do(pushed_again, "push")
    assert driver.do(CancelTask(claimed.id), "cancel") != done
    for _ in range(2):
        machine = driver.restored()
        assert machine.digest() == driver.machine.digest()
        driver.machine = machine
        assert driver.do(pushed_again, "push") == remembered
        driver.wait(1)
        driver.do(AdvanceTime())


def test_a_snapshot_does_not_repeat_payloads_and_results() -> None:
    driver = Driver()
    payload, result = b'"' + b"p" * 1000 + b'"', b'"' + b"r" * 1000 + b'"'
    driver.do(PushTasks((NewTask(payload, key="k"),)), "push")
    claimed = driver.claim()
    driver.do(AckTask(claimed.id, claimed.token, result), "ack")
    text = repr(list(driver.machine.snapshot_records()))
    assert text.count("p" * 1000) == 1
    assert text.count("r" * 1000) == 1


def test_a_task_that_is_as_its_outcome_left_it_is_in_memory_once() -> None:
    """That holds after a restart too. Otherwise a request id on each push would double the
    memory.
    """
    driver = Driver()
    driver.task(PUSH, "push")
    for _ in range(2):
        assert driver.task(PUSH, "push") is driver.machine.get_task("1")
        driver.machine = driver.restored()


def test_an_outcome_keeps_its_payload_when_its_task_has_gone() -> None:
    driver = Driver()
    driver.push(b'"payload"', key="k")
    driver.do(CancelTask("1"))
    driver.wait(24 * HOUR_MS - 1)
    push = PushTasks((NewTask(b'"other"', key="k"),))
    first = driver.do(push, "r")
    driver.wait(1)
    driver.do(AdvanceTime())
    assert driver.machine.list_tasks() == ((), None)
    driver.machine = driver.restored()
    assert driver.do(push, "r") == first


def test_sessions_are_remembered_likewise() -> None:
    driver = Driver()
    session = driver.open()
    driver.wait(5)
    first = driver.do(TouchSession(session.id), "r")
    driver.wait(5)
    assert driver.do(TouchSession(session.id), "r") == first
    assert driver.machine.get_session(session.id).last_used_ms == driver.now_ms - 5


# Claims whose answer no client has read.


def test_a_claim_can_be_released_without_a_trace() -> None:
    driver = Driver()
    driver.push(max_attempts=1)
    seen: list[WatchEvent] = []
    driver.machine.watch(seen.append)
    for _ in range(3):
        claimed = driver.task(CLAIM, "claim")
        assert claimed.attempt == 1
        released = driver.task(ReleaseClaim("claim"))
        assert (released.state, released.attempt) == (TaskState.PENDING, 0)
        assert driver.refused(AckTask(claimed.id, claimed.token, b"1")) == "conflict"
    assert [happening.change for happening in seen] == ["claimed", "released"] * 3
    assert driver.machine.queue_rates("default").failed == 0
    assert driver.restored().digest() == driver.machine.digest()


def test_a_repeated_claim_is_not_released_since_work_may_have_begun() -> None:
    driver = Driver()
    driver.push()
    claimed = driver.task(CLAIM, "claim")
    assert driver.task(CLAIM, "claim") == claimed
    for machine in (driver.restored(), driver.machine):
        driver.machine = machine
        assert driver.do(ReleaseClaim("claim")) == TasksOutcome((), ())
    assert driver.task(CLAIM, "claim") == claimed


def delivered(delivery: str) -> ClaimTasksV4:
    return ClaimTasksV4(*astuple(CLAIM), delivery)


@pytest.mark.parametrize("restores", [False, True])
def test_no_order_of_claims_and_releases_takes_a_task_from_the_delivery_that_stays(
    restores: bool,
) -> None:
    """Both deliveries are forwarded twice, and the one whose client has gone is released twice."""
    stays, release = delivered("stays"), ReleaseDelivery("claim", "gone")
    for order in set(permutations([delivered("gone"), stays, release] * 2)):
        driver, tokens = Driver(), set()
        driver.push()
        for command in order:
            outcome = driver.do(command, "" if command is release else "claim")
            if command is stays:
                tokens.add(outcome.tasks[0].token)
            if restores:
                driver.machine = driver.restored()
        task = driver.machine.get_task("1")
        assert (task.state, task.attempt, {task.token}) == (TaskState.LEASED, 1, tokens), order


@pytest.mark.parametrize("release", [ReleaseDelivery("claim", "d"), ReleaseClaim("claim")])
def test_a_delivery_that_was_forwarded_twice_can_be_released(release: ReleaseClaim) -> None:
    driver = Driver()
    driver.push()
    assert driver.task(delivered("d"), "claim") == driver.task(delivered("d"), "claim")
    driver.machine = driver.restored()
    assert driver.task(release).state is TaskState.PENDING


@pytest.mark.parametrize("claims", [(CLAIM,), (CLAIM, delivered("d")), (delivered("d"), CLAIM)])
def test_a_delivery_without_a_name_is_never_released_for_another(claims: tuple) -> None:
    driver = Driver()
    driver.push()
    assert len({driver.task(claim, "claim") for claim in claims}) == 1
    assert driver.do(ReleaseDelivery("claim", "d")) == TasksOutcome((), ())


@pytest.mark.parametrize(
    ("claims", "expected"),
    [((CLAIM,), 1), ((delivered("d"),), 3), ((delivered("d"), delivered("other")), 1)],
)
def test_only_a_named_delivery_needs_snapshot_format_3(claims: tuple, expected: int) -> None:
    driver = Driver()
    driver.push()
    for claim in claims:
        driver.do(claim, "claim")
    written = list(driver.machine.snapshot_records())
    encoder, sealer = snapshot_format.Encoder(written), snapshot_format.Sealer()
    chunk = sealer.seal(encoder.next_chunk())
    info = sealer.info(described(9), encoder.kinds)
    assert info.format == expected
    assert list(snapshot_format.read_records(BytesIO(chunk), info, "file")) == written


def test_an_expired_claim_or_another_request_is_not_released() -> None:
    driver = Driver()
    driver.do(PUSH, "push")
    driver.do(CLAIM, "claim")
    driver.wait(30_000)
    newer = driver.claim()
    for request_id in ("push", "claim", "unknown"):
        assert driver.do(ReleaseClaim(request_id)) == TasksOutcome((), ())
    assert driver.machine.get_task(newer.id) == newer
    assert driver.task(PUSH, "push").id == newer.id
