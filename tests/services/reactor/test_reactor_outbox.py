"""The outbox on a mock clock: actions run at least once, are retried, and survive a failover."""

from typing import Any

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from nefia.base.errors import InvalidArgument, NefiaError, NoQuorum, NotLeader, OutcomeUnknown
from nefia.config.schema.reactor import AlertConfig, ExecConfig
from nefia.services.reactor.actions import ActionFailed
from nefia.services.reactor.outbox import (
    FAILURE_PAUSE_SECONDS,
    LEASE_SECONDS,
    WORKERS,
    retry_after_ms,
)
from nefia.services.reactor.rules import OUTBOX_QUEUE
from nefia.state.commands import AckTask, CancelTask, FailTask
from nefia.state.records import TaskState
from tests.services.reactor.driving import FakeNode
from tests.services.reactor.performer import ALERT, COMMAND, Performer, begun, only, ordered
from tests.waiting import eventually


async def at_once() -> dict[str, Any]:
    return {"status": 200}


async def never() -> dict[str, Any]:
    await trio.sleep_forever()
    raise AssertionError


async def test_an_action_is_performed_and_acknowledged(autojump_clock: MockClock) -> None:
    node, perform = FakeNode(), Performer(at_once)
    ordered(node, 20)
    async with trio.open_nursery() as nursery:
        begun(nursery, node, perform)
        await eventually(lambda: {t.state for t in node.tasks(OUTBOX_QUEUE)} == {TaskState.DONE})
        nursery.cancel_scope.cancel()
    assert sorted(perform.done) == list(range(1, 21))
    assert {task.result for task in node.tasks(OUTBOX_QUEUE)} == {b'{"status":200}'}
    assert {task.worker for task in node.tasks(OUTBOX_QUEUE)} == {"n1"}


async def test_an_idle_outbox_changes_nothing(autojump_clock: MockClock) -> None:
    node = FakeNode()
    async with trio.open_nursery() as nursery:
        begun(nursery, node, Performer(at_once))
        await trio.sleep(50)
        nursery.cancel_scope.cancel()
    assert node.commands == []


async def test_a_failing_action_is_retried_until_it_is_dead(
    autojump_clock: MockClock,
) -> None:
    async def fail() -> dict[str, Any]:
        raise ActionFailed("no route")

    node, perform = FakeNode(), Performer(fail)
    ordered(node)
    with trio.fail_after(100):
        async with trio.open_nursery() as nursery:
            begun(nursery, node, perform)
            while only(node).state is not TaskState.DEAD:  # noqa: ASYNC110
                await trio.sleep(0.1)
            nursery.cancel_scope.cancel()
    assert len(perform.done) == 3
    assert perform.times[1] - perform.times[0] >= 0.5
    assert perform.times[2] - perform.times[1] >= 1.0
    assert only(node).error == "no route"


async def test_concurrency_is_limited(autojump_clock: MockClock) -> None:
    node, perform = FakeNode(), Performer(never)
    ordered(node, 3 * WORKERS)
    async with trio.open_nursery() as nursery:
        begun(nursery, node, perform)
        await trio.sleep(5)
        assert len(perform.done) == WORKERS
        nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_a_long_action_keeps_its_task(autojump_clock: MockClock) -> None:
    async def long() -> dict[str, Any]:
        await trio.sleep(3 * LEASE_SECONDS)
        return {}

    node, perform = FakeNode(), Performer(long)
    ordered(node, action=COMMAND)
    async with trio.open_nursery() as nursery:
        begun(nursery, node, perform)
        begun(nursery, node, perform, "n2")
        with trio.fail_after(20 * LEASE_SECONDS):
            while only(node).state is not TaskState.DONE:  # noqa: ASYNC110
                await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
    assert perform.done == [1]


async def test_a_cancelled_task_is_abandoned(autojump_clock: MockClock) -> None:
    node, perform = FakeNode(), Performer(never)
    ordered(node, 1 + WORKERS)
    async with trio.open_nursery() as nursery:
        begun(nursery, node, perform)
        await eventually(lambda: len(perform.done) == WORKERS)
        node.driver.do(CancelTask("1"))
        await trio.sleep(LEASE_SECONDS / 2)
        assert len(perform.done) == WORKERS + 1, "its place was taken by the next"
        nursery.cancel_scope.cancel()


async def test_without_a_majority_an_action_ends_before_its_lease(
    autojump_clock: MockClock,
) -> None:
    """From then on, another leader may perform the action."""
    ended: list[float] = []

    async def endless() -> dict[str, Any]:
        try:
            return await never()
        finally:
            ended.append(trio.current_time())

    node, perform = FakeNode(), Performer(endless)
    ordered(node)
    async with trio.open_nursery() as nursery:
        begun(nursery, node, perform)
        await eventually(lambda: perform.done)
        node.error = NoQuorum("no majority")
        await trio.sleep(2 * LEASE_SECONDS)
        nursery.cancel_scope.cancel()
    lease_began_ms = only(node).lease_expires_ms - LEASE_SECONDS * 1000
    assert ended[0] * 1000 + 1_000_000 < lease_began_ms + LEASE_SECONDS * 1000


@pytest.mark.parametrize("loses", [False, True])
async def test_a_lost_acknowledgement_is_repeated(loses: bool, autojump_clock: MockClock) -> None:
    node = FakeNode(loses=loses)

    async def then_fail() -> dict[str, Any]:
        node.error = OutcomeUnknown("no majority")
        return {}

    perform = Performer(then_fail)
    ordered(node)
    async with trio.open_nursery() as nursery:
        begun(nursery, node, perform)
        await eventually(lambda: perform.done)
        await trio.sleep(2)
        node.error = None
        await trio.sleep(2)
        nursery.cancel_scope.cancel()
    assert only(node).state is TaskState.DONE
    assert perform.done == [1]


async def test_a_stopping_leader_releases_its_running_actions(autojump_clock: MockClock) -> None:
    node, first, second = FakeNode(), Performer(never), Performer(at_once)
    ordered(node)
    async with trio.open_nursery() as nursery:
        begun(nursery, node, first)
        await eventually(lambda: first.done)
        nursery.cancel_scope.cancel()
    assert isinstance(node.commands[-1], FailTask)
    stopped_at = trio.current_time()
    async with trio.open_nursery() as nursery:
        begun(nursery, node, second, "n2")
        await eventually(lambda: only(node).state is TaskState.DONE)
        nursery.cancel_scope.cancel()
    assert second.times[0] - stopped_at < 1


async def test_an_action_finished_during_a_stop_is_not_repeated(
    autojump_clock: MockClock,
) -> None:
    node = FakeNode()
    async with trio.open_nursery() as nursery:

        async def stop() -> dict[str, Any]:
            nursery.cancel_scope.cancel()
            return {}

        ordered(node)
        begun(nursery, node, Performer(stop))
    assert isinstance(node.commands[-1], AckTask)
    assert only(node).state is TaskState.DONE


@pytest.mark.parametrize("error", [NotLeader("n2 leads"), NoQuorum("nobody answers")])
@pytest.mark.parametrize(("action", "seconds"), [(ALERT, 0), (COMMAND, LEASE_SECONDS)])
async def test_the_next_leader_performs_the_actions_of_a_dead_one(
    error: NefiaError, action: AlertConfig | ExecConfig, seconds: float, autojump_clock: MockClock
) -> None:
    node, first, second = FakeNode(), Performer(never), Performer(at_once)
    ordered(node, action=action)
    async with trio.open_nursery() as nursery:
        begun(nursery, node, first)
        await eventually(lambda: first.done)
        node.error = error
        nursery.cancel_scope.cancel()
    node.error = None
    died_at = trio.current_time()
    async with trio.open_nursery() as nursery:
        begun(nursery, node, second, "n2")
        with trio.fail_after(2 * LEASE_SECONDS):
            while only(node).state is not TaskState.DONE:  # noqa: ASYNC110
                await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
    assert second.times[0] - died_at == pytest.approx(seconds, abs=1)


async def test_an_invalid_task_does_not_stop_the_outbox(autojump_clock: MockClock) -> None:
    node, perform = FakeNode(), Performer(at_once)
    node.driver.push(b'{"run": ["/bin/rm"]}', queue=OUTBOX_QUEUE, max_attempts=1)
    async with trio.open_nursery() as nursery:
        begun(nursery, node, perform)
        await eventually(lambda: only(node).state is TaskState.DEAD)
        nursery.cancel_scope.cancel()
    assert perform.done == []
    assert "not an action" in only(node).error


async def test_a_target_that_hangs_holds_up_no_other(autojump_clock: MockClock) -> None:
    """That includes a target that is known only from its tasks."""
    node, perform = FakeNode(), Performer(never)
    ordered(node, 20)
    ordered(node, action=COMMAND, name="other")
    with trio.move_on_after(1):
        async with trio.open_nursery() as nursery:
            begun(nursery, node, perform)
    assert sorted(perform.done) == [*range(1, WORKERS + 1), 21]


@pytest.mark.parametrize("action", [AlertConfig(), COMMAND])
def test_by_default_an_action_is_retried_each_minute_for_hours(
    action: AlertConfig | ExecConfig,
) -> None:
    node = FakeNode()
    ordered(node, action=action)
    task = only(node)
    pauses = [
        retry_after_ms(replace(task, attempt=n, token=n)) for n in range(1, task.max_attempts)
    ]
    assert sum(pauses) / 3_600_000 == pytest.approx(6, abs=0.5)
    assert max(pauses) <= 60_000


async def failing_for(seconds: float, node: FakeNode, error: NefiaError) -> int:
    """Return the number of attempts that are made."""

    async def fail() -> dict[str, Any]:
        raise error

    perform = Performer(fail)
    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            begun(nursery, node, perform)
    return len(perform.done)


async def test_a_target_that_is_down_is_not_tried_in_a_flood(autojump_clock: MockClock) -> None:
    node = FakeNode()
    ordered(node, 200)
    assert (
        await failing_for(9.5 * FAILURE_PAUSE_SECONDS, node, ActionFailed("down")) == 10 * WORKERS
    )


async def test_a_permanent_failure_is_not_retried(autojump_clock: MockClock) -> None:
    node = FakeNode()
    ordered(node, action=COMMAND)
    assert await failing_for(5, node, InvalidArgument("a gap")) == 1
    assert (only(node).state, only(node).error) == (TaskState.CANCELLED, "a gap")
