"""Many waiting claims, or a slow watcher, cost the event loop no more than a few."""

from typing import Any

import pytest
import trio

from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest
from nefia.api.watch import MissedEvent
from nefia.node import watchers
from nefia.node.claim_waiters import MAX_WAKEUPS_PER_TICK
from nefia.state.records import RECORD_OVERHEAD_BYTES
from tests.node.cluster import Cluster
from tests.rounds import counted_rounds

pytestmark = pytest.mark.slow

MANY = 200
WATCH = parse_request(b'{"action":"watch","events":["queue"]}')
SOON_SECONDS = 0.1


@pytest.mark.release
async def test_a_change_checks_only_the_claims_that_it_may_concern(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = cluster.up["n1"].machine
    looks: list[tuple[str, str]] = []
    genuine = machine.ready

    def ready(queue: str, host: str, in_order: bool) -> int:
        looks.append((queue, host))
        return genuine(queue, host, in_order)

    monkeypatch.setattr(machine, "ready", ready)
    claims = [
        cluster.begin("n1", "queue_claim", worker="w", wait="60s", queue=f"q{number}")
        for number in range(MANY)
    ]
    await trio.sleep(SOON_SECONDS)
    assert len(looks) == MANY
    looks.clear()
    await cluster.push("n1", 1, queue="other", host="web")
    await trio.sleep(SOON_SECONDS)
    assert looks == []
    await cluster.push("n1", 1, queue="q7", host="web")
    await trio.sleep(SOON_SECONDS)
    assert looks == [("q7", "")]
    assert [claim.task is not None for claim in claims].index(True) == 7


@pytest.mark.release
@pytest.mark.parametrize("why", ["push", "isolate"])
async def test_claims_that_are_woken_together_take_turns(
    cluster: Cluster, nursery: trio.Nursery, why: str
) -> None:
    """Each then claims, or is told that the node has lost leadership."""
    waiters = cluster.up["n1"].node.waiters
    came: list[int] = []
    with counted_rounds() as rounds:

        async def wait(number: int) -> None:
            await waiters.wait("", ("",), 3600)
            rounds.note()
            came.append(number)

        for number in range(MANY):
            nursery.start_soon(wait, number)
            await trio.lowlevel.checkpoint()
        if why == "push":
            await cluster.ask("n1", "queue_push", tasks=[{"payload": 1}] * MANY)
        else:
            cluster.isolate("n1")
        await cluster.until(lambda: len(came) == MANY)
        assert rounds.most <= MAX_WAKEUPS_PER_TICK
    batches = [
        came[start : start + MAX_WAKEUPS_PER_TICK] for start in range(0, MANY, MAX_WAKEUPS_PER_TICK)
    ]
    assert [sorted(batch) for batch in batches] == [
        list(range(start, min(start + MAX_WAKEUPS_PER_TICK, MANY)))
        for start in range(0, MANY, MAX_WAKEUPS_PER_TICK)
    ]


@pytest.mark.release
async def test_workers_that_wait_on_a_follower_hold_no_slot_that_others_need(
    cluster: Cluster,
) -> None:
    """Waiting claims must not use up the slots for forwarding changes."""
    for number in range(MANY // 4):
        cluster.begin("n2", "queue_claim", worker="w", wait="60s", queue=f"q{number}", forward=True)
    await trio.sleep(1)
    began = trio.current_time()
    push = cluster.begin("n2", "queue_push", payload=1, queue="other", forward=True)
    await cluster.until(lambda: push.over)
    assert push.error is None
    assert push.ended_at - began < SOON_SECONDS


@pytest.mark.release
async def test_a_claim_that_ends_on_a_follower_gets_no_task(cluster: Cluster) -> None:
    with trio.move_on_after(1):
        await cluster.ask("n2", "queue_claim", worker="gone", wait="60s", forward=True)
    await trio.sleep(SOON_SECONDS)
    await cluster.push("n1", 1)
    await trio.sleep(SOON_SECONDS)
    task = (await cluster.ask("n1", "queue_get", id="1"))["task"]
    assert (task["state"], task["attempt"]) == ("pending", 0)


async def test_unread_events_of_a_watcher_are_bounded_in_bytes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Events come in small batches, and a gap is reported at the point where it occurred."""
    labels = {"l": "x" * 1000}
    opened = (await cluster.ask("n1", "session_open", host="web", labels=labels))["session"]
    size_bytes = cluster.up["n1"].machine.get_session(opened["id"]).size_bytes
    monkeypatch.setattr(watchers, "MAX_EVENTS_BYTES", 3 * size_bytes)
    monkeypatch.setattr(watchers, "TAKEN_BYTES", size_bytes + 1)
    with cluster.up["n1"].node.watchers.watch(["session", "queue"]) as watcher:
        for _ in range(5):
            await cluster.ask("n1", "session_touch", id=opened["id"])
        assert size_bytes > RECORD_OVERHEAD_BYTES
        assert len(await watcher.take()) == 2
        # There is room again, but this event must follow the report of the gap.
        await cluster.push("n1", 1)
        last, missed = await watcher.take()
        assert not isinstance(last, dict)
        assert missed == MissedEvent(3)
        await cluster.push("n1", 2)
        assert len(await watcher.take()) == 1


async def test_a_watcher_yields_to_other_tasks(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That holds even if each line is sent at once, so that the watcher never has to wait."""
    monkeypatch.setattr(watchers, "TAKEN_BYTES", 1)
    process = cluster.up["n1"]
    with counted_rounds() as rounds:
        seen: list[Any] = []

        async def follow() -> None:
            assert isinstance(WATCH, AdminRequest)
            async for events in process.actions.handle(WATCH, None):
                rounds.note()
                seen.extend(events)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow)
            await trio.sleep(SOON_SECONDS)
            await cluster.ask("n1", "queue_push", tasks=[{"payload": 1}] * MANY)
            await cluster.until(lambda: len(seen) > MANY)
            nursery.cancel_scope.cancel()
        assert rounds.most == 1
