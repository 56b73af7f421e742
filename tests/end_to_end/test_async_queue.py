"""`nefia.AsyncClient` and `nefia.AsyncWorker` on real daemons."""

from collections import Counter
from contextlib import aclosing

import anyio
import pytest

import nefia
from tests.client.event_loops import at_once, in_both_loops, soon
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT

pytestmark = pytest.mark.end_to_end

PRODUCERS = 64


@pytest.fixture
def cluster(tmp_path):
    with new_cluster(tmp_path, 3, raft=PATIENT) as cluster:
        yield cluster.form()


@pytest.fixture
def daemon(tmp_path):
    with new_cluster(tmp_path, 1, raft=PATIENT) as cluster:
        yield cluster.form().wait_leader()


@pytest.mark.parametrize("place", ["follower", "leader"])
@in_both_loops
async def test_a_killed_leader_loses_and_repeats_no_task(cluster, place):
    """The program on the leader's own machine waits until that daemon is started again."""
    leader = cluster.wait_leader()
    own = leader if place == "leader" else next(it for it in cluster.daemons if it is not leader)
    client = nefia.AsyncClient(own.socket, timeout=90)
    pushed = {}
    runs = Counter()
    numbers = iter(range(1500))

    async def produce():
        for number in numbers:
            pushed[number] = await client.push(number, queue="q")

    async def do(task, lease):
        runs[task.payload] += 1
        if len(runs) == 300:
            assert len(pushed) < 1400, "the pushes must go on through the failover"
            leader.kill()
            leader.start()
        await anyio.sleep(0.01)
        return task.payload**2

    worker = nefia.AsyncWorker(client, "q", do, concurrency=100, lease=90)
    async with anyio.create_task_group() as group:
        group.start_soon(worker.run)
        assert await at_once(*[produce() for _ in range(PRODUCERS)]) == [None] * PRODUCERS
        await soon(lambda: len(runs) == len(pushed), "each task has run")
        done = await at_once(*map(client.wait, pushed.values()))
        worker.stop()

    assert [task.result for task in done] == [number**2 for number in pushed]
    assert {task.attempt for task in done} == set(runs.values()) == {1}
    assert len([task async for task in client.tasks("q")]) == 1500


@in_both_loops
async def test_concurrent_pushes_share_commits_and_all_calls_work(daemon):
    client = nefia.AsyncClient(daemon.socket)
    await client.push(0)
    before = (await client.call("status"))["commit_index"]
    await at_once(*[client.push(number) for number in range(PRODUCERS)])
    assert (await client.call("status"))["commit_index"] - before <= PRODUCERS / 8

    await client.ack(await client.claim(), "it")
    assert (await client.wait("1")).result == "it"
    assert len(await client.push_many(range(1500))) == 1500
    stored = await client.kv.put("a", "1")
    assert [each async for each in client.kv.list()] == [stored]
    session = await client.open_session("host")
    assert [each.id async for each in client.sessions()] == [session.id]

    async def push_on():
        while True:
            await client.push(1)
            await anyio.sleep(0.05)

    async with anyio.create_task_group() as group, aclosing(client.watch("queue")) as events:
        group.start_soon(push_on)
        async for event in events:
            if event.get("change") == "pushed":
                break
        group.cancel_scope.cancel()


@pytest.mark.release
@in_both_loops
async def test_claims_that_are_cancelled_at_any_moment_cost_no_attempt(daemon):
    client = nefia.AsyncClient(daemon.socket)
    await client.push_many(range(100))
    claimed = []
    for number in range(100):
        with anyio.move_on_after(number * 0.00005):
            claimed.append((await client.claim(lease=3600)).id)

    def leased():
        return {task["id"] for task in all_tasks(daemon) if task["attempt"]}

    await soon(lambda: leased() == set(claimed), "only the claims that have returned count")
    assert len(claimed) < 100
