"""When a client leaves without its claim's answer, only that delivery of the claim is undone."""

from typing import Any

import pytest
import trio

from tests.node.cluster import Cluster
from tests.node.connections import Connection

pytestmark = pytest.mark.release

CLAIM = {"worker": "w", "lease": "5m", "wait": "1m", "forward": True, "request_id": "r"}
SETTLE_SECONDS = 30.0
"""Every release has arrived or was given up after this long."""


def claim(cluster: Cluster, name: str, **changed: Any) -> Connection:
    params = {key: value for key, value in (CLAIM | changed).items() if value is not None}
    return Connection(cluster, name, "queue_claim", **params)


async def task_of(connection: Connection) -> dict[str, Any]:
    with connection:
        answer = await connection.answer()
    assert answer is not None
    assert answer["ok"], answer
    task: dict[str, Any] = answer["result"]["task"]
    assert task is not None
    return task


async def in_the_end(cluster: Cluster) -> tuple[str, int, int]:
    """Return the state, attempt and token of the only task."""
    await trio.sleep(SETTLE_SECONDS)
    task = (await cluster.ask(await cluster.new_leader(), "queue_get", id="1"))["task"]
    return task["state"], task["attempt"], task["token"]


@pytest.mark.parametrize("through", ["the same follower", "the other follower", "the leader"])
async def test_a_late_release_leaves_the_lease_of_the_retry(nodes: Cluster, through: str) -> None:
    await nodes.form("n1", "n2", "n3", "n4", "n5")
    await nodes.push("n1", 1)
    nodes.pause("n1")
    with claim(nodes, "n5"):
        await trio.sleep(0.3)
    nodes.pause("n5")  # Its release is on the way to the frozen leader.
    leader = await nodes.new_leader("n1")
    if through == "the same follower":
        nodes.resume("n5")
    other = next(name for name in ("n2", "n3") if name != leader)
    name = {"the same follower": "n5", "the other follower": other, "the leader": leader}[through]
    task = await task_of(claim(nodes, name))
    for name in sorted(nodes.paused):
        nodes.resume(name)
    assert await in_the_end(nodes) == ("leased", 1, task["token"])


async def test_a_frozen_node_that_finds_its_client_gone_leaves_the_retry_alone(
    cluster: Cluster,
) -> None:
    with claim(cluster, "n3"):
        await trio.sleep(0.1)
        cluster.pause("n3")
        cluster.crash("n1")
    await cluster.restart("n1")
    await cluster.push(await cluster.new_leader(), 1)
    task = await task_of(claim(cluster, "n2"))
    cluster.resume("n3")
    assert await in_the_end(cluster) == ("leased", 1, task["token"])


async def test_a_node_that_was_cut_off_while_the_leader_died_leaves_the_retry_alone(
    cluster: Cluster,
) -> None:
    with claim(cluster, "n3"):
        await trio.sleep(0.1)
        cluster.isolate("n3")
        await cluster.restart("n1")
        await trio.sleep(1)
    await cluster.push(await cluster.new_leader(), 1)
    task = await task_of(claim(cluster, "n2"))
    cluster.heal()
    assert await in_the_end(cluster) == ("leased", 1, task["token"])


async def test_a_leader_does_not_release_for_a_follower_that_goes_on(cluster: Cluster) -> None:
    """The follower has lost its connection to the leader, but not its client."""
    await cluster.push("n1", 1)
    cluster.up["n1"].node.replica.hold_proposals(0.4)
    with trio.move_on_after(0.1):
        await cluster.ask("n1", "queue_claim", **CLAIM, delivery="of-n2")
    task = (await cluster.ask("n1", "queue_claim", **CLAIM, delivery="of-n2"))["task"]
    claim(cluster, "n1", request_id="other", queue="empty").close()  # It starts the requeuer.
    assert await in_the_end(cluster) == ("leased", 1, task["token"])


@pytest.mark.parametrize("name", ["n1", "n2"])
@pytest.mark.parametrize("wait", ["1m", None])
@pytest.mark.parametrize("order", ["fair", "oldest"])
async def test_an_unread_claim_is_released(
    cluster: Cluster, name: str, wait: str | None, order: str
) -> None:
    await cluster.push("n1", 1)
    with claim(cluster, name, wait=wait, order=order) as connection:
        await connection.readable()
    assert await in_the_end(cluster) == ("pending", 0, 1)


@pytest.mark.parametrize("name", ["n1", "n2"])
async def test_a_claim_whose_client_leaves_during_the_commit_is_released(
    cluster: Cluster, name: str
) -> None:
    await cluster.push("n1", 1)
    cluster.up["n1"].node.replica.hold_proposals(0.4)
    with claim(cluster, name):
        await trio.sleep(0.1)
    assert await in_the_end(cluster) == ("pending", 0, 1)


async def test_a_release_outlasts_a_failover(cluster: Cluster) -> None:
    await cluster.push("n1", 1)
    with claim(cluster, "n3") as connection:
        await connection.readable()
        cluster.crash("n1")
    assert await in_the_end(cluster) == ("pending", 0, 1)


async def test_a_retry_that_leaves_does_not_undo_the_answer_that_was_read(cluster: Cluster) -> None:
    await cluster.push("n1", 1)
    task = await task_of(claim(cluster, "n1"))
    cluster.cut("n1", "n2")
    with claim(cluster, "n2"):
        await trio.sleep(0.1)
    cluster.net.reset("n1", "n2")
    cluster.heal()
    assert await in_the_end(cluster) == ("leased", 1, task["token"])


async def test_a_release_that_arrives_with_its_claim_does_not_overtake_it(cluster: Cluster) -> None:
    """The leader starts a task for each in one tick, and Trio runs those in either order."""
    await cluster.push("n2", 1, forward=True)
    for number in range(12):
        cluster.pause("n1")
        with claim(cluster, "n2", request_id=f"r{number}"):
            await trio.sleep(0.02)
        await trio.sleep(0.02)
        cluster.resume("n1")
        await trio.sleep(0.5)
        task = (await cluster.ask("n1", "queue_get", id="1"))["task"]
        assert (number, task["state"]) == (number, "pending")
