"""`nefia.AsyncWorker` on the real state machine."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
from contextlib import asynccontextmanager
from random import Random

import anyio
import pytest

import nefia
from nefia.base.feature_levels import NEWEST_LEVEL
from nefia.client import concurrent_courier, held_tasks, kept_connections
from nefia.guard import STOP_TIMEOUT
from tests.client.event_loops import LIBRARIES, in_both_loops, soon
from tests.client.queue_daemon import QueueDaemon
from tests.manual.pages import program
from tests.state.dying import at_level
from tests.waiting import until

DONE = ("done", 1)
UNTOUCHED = ("pending", 0)
FAILED_ONCE = ("pending", 1)


@pytest.fixture
def daemon(tmp_path):
    with QueueDaemon(tmp_path) as daemon:
        at_level(NEWEST_LEVEL, daemon.driver)
        daemon.client = nefia.AsyncClient(tmp_path / "admin.sock")
        yield daemon
    kept_connections.close_idle()


@asynccontextmanager
async def working(daemon, do, **options):
    worker = nefia.AsyncWorker(daemon.client, "", do, **options)
    async with anyio.create_task_group() as group:
        group.start_soon(worker.run)
        yield worker
        worker.stop()


async def reach(daemon, states):
    await soon(lambda: daemon.states() == states, f"the tasks are {states}")


async def hang(task, lease):
    await anyio.sleep_forever()


@pytest.mark.parametrize("concurrency", [0, 1.5, True, None, 10_001])
def test_a_concurrency_is_a_whole_number(daemon, concurrency):
    with pytest.raises(nefia.InvalidArgument, match="concurrency"):
        nefia.AsyncWorker(daemon.client, "", hang, concurrency=concurrency)


def test_the_blocking_worker_names_the_one_for_this_client(daemon):
    with pytest.raises(nefia.InvalidArgument) as refusal:
        nefia.Worker(daemon.client, "", print)
    assert "nefia.AsyncWorker" in refusal.value.hint


@in_both_loops
async def test_it_claims_as_many_tasks_as_it_can_run(daemon):
    begun = []
    go_on = anyio.Event()

    async def do(task, lease):
        begun.append(task.payload)
        await go_on.wait()
        return task.payload

    daemon.push(range(100))
    async with working(daemon, do, concurrency=40):
        await soon(lambda: len(begun) == 40, "the worker is full")
        assert daemon.states() == [("leased", 1)] * 40 + [UNTOUCHED] * 60
        assert len(daemon.exchanges()) == 1
        go_on.set()
        await reach(daemon, [DONE] * 100)
    assert [json.loads(task.result) for task in daemon.tasks()] == sorted(begun)


@pytest.mark.landing(first=1)
@in_both_loops
async def test_a_result_is_sent_while_a_claim_waits(daemon, monkeypatch):
    monkeypatch.setattr(concurrent_courier, "RIDE_SECONDS", 3600)
    exchange = daemon.answers["queue_exchange"]
    is_waiting = threading.Event()

    def without_answer(request):
        if request.wait_ms and daemon.states() != [UNTOUCHED]:
            return is_waiting.set()
        return exchange(request)

    async def do(task, lease):
        await soon(is_waiting.is_set, "the next claim waits")

    daemon.answers["queue_exchange"] = without_answer
    daemon.push([1])
    async with working(daemon, do, concurrency=2, lease=3600):
        await reach(daemon, [DONE])


@pytest.mark.landing(first=1)
@in_both_loops
async def test_results_that_exceed_one_request_are_all_stored(daemon):
    begun = []

    async def do(task, lease):
        begun.append(task.id)
        return "x" * 200_000

    daemon.push(range(12))
    async with working(daemon, do, concurrency=12):
        await soon(lambda: len(begun) == 12, "all have begun")
    tasks = [daemon.driver.machine.get_task(str(number)) for number in range(1, 13)]
    assert {(task.state.value, len(task.result)) for task in tasks} == {("done", 200_002)}


@pytest.mark.parametrize("error", [KeyError("a"), SystemExit(3), asyncio.CancelledError()])
@in_both_loops
async def test_whatever_a_task_raises_fails_only_its_attempt(daemon, error):
    async def do(task, lease):
        if task.payload == 0:
            raise error

    daemon.push(range(3))
    async with working(daemon, do):
        await reach(daemon, [FAILED_ONCE, DONE, DONE])
    assert daemon.tasks()[0].error.startswith(type(error).__name__)


@pytest.mark.release
@in_both_loops
async def test_a_task_past_its_time_limit_is_ended_alone(daemon):
    """The second task begins after the first, and ends only once that has been cancelled."""
    begun = anyio.Event()
    cancelled = anyio.Event()

    async def do(task, lease):
        if task.payload == "hangs":
            begun.set()
            try:
                await anyio.sleep_forever()
            finally:
                cancelled.set()
        await cancelled.wait()

    daemon.push(["hangs"])
    async with working(daemon, do, concurrency=2, time_limit=1):
        await begun.wait()
        await anyio.sleep(0.7)
        daemon.push(["waits"])
        await reach(daemon, [FAILED_ONCE, DONE])
    assert "time limit" in daemon.tasks()[0].error


def test_an_asyncio_task_that_cancels_itself_fails_only_its_attempt(daemon):
    """This is how async-timeout 4.0.2 and many programs make a timeout."""

    async def do(task, lease):
        if task.payload == 0:
            asyncio.current_task().cancel()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                raise TimeoutError from None

    async def main():
        async with working(daemon, do):
            await reach(daemon, [FAILED_ONCE, DONE])

    daemon.push(range(2))
    asyncio.run(main())


@pytest.mark.release
def test_an_asyncio_task_may_await_its_clean_up(daemon):
    cleaned_up = []

    async def do(task, lease):
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)
            cleaned_up.append(task.id)
            worker.stop()

    daemon.push([1])
    worker = nefia.AsyncWorker(daemon.client, "", do, time_limit=0.3)
    asyncio.run(worker.run())
    assert cleaned_up == ["1"]


@in_both_loops
async def test_a_stop_lets_the_running_tasks_finish(daemon):
    go_on = [anyio.Event(), anyio.Event()]
    begun = []

    async def do(task, lease):
        begun.append(task)
        await go_on[task.payload].wait()

    daemon.push(range(3))
    async with working(daemon, do, concurrency=2) as worker:
        await soon(lambda: len(begun) == 2, "both have begun")
        worker.stop()
        go_on[0].set()
        await reach(daemon, [DONE, ("leased", 1), UNTOUCHED])
        go_on[1].set()
    assert daemon.states() == [DONE, DONE, UNTOUCHED]


@pytest.mark.landing(first=3)
@pytest.mark.parametrize("seed", range(3))
@in_both_loops
async def test_a_cancellation_at_any_moment_leaves_no_lease_and_loses_no_result(daemon, seed):
    random = Random(seed)
    begun = []
    finished = []

    async def do(task, lease):
        begun.append(task.id)
        if random.random() < 0.1:
            scope.cancel()
        for _ in range(random.randrange(4)):
            await anyio.sleep(random.choice((0, 0.001)))
        finished.append(task.id)

    daemon.push(range(60), max_attempts=100)
    worker = nefia.AsyncWorker(daemon.client, "", do, concurrency=8)
    for _ in range(4):
        with anyio.move_on_after(random.uniform(0, 0.03)) as scope:
            await worker.run()
        for task in daemon.tasks():
            assert task.state.value == ("done" if task.id in finished else "pending")
            assert task.attempt == begun.count(task.id)
            assert task.run_at_ms <= daemon.driver.now_ms
    assert len(set(finished)) == len(finished)


def test_a_cancelled_task_of_asyncio_returns_its_tasks(daemon):
    begun = []

    async def do(task, lease):
        begun.append(task)
        await asyncio.Event().wait()

    async def main():
        run = asyncio.create_task(nefia.AsyncWorker(daemon.client, "", do, concurrency=2).run())
        await soon(lambda: len(begun) == 2, "both have begun")
        run.cancel()
        with pytest.raises(asyncio.CancelledError):
            await run

    daemon.push(range(3))
    asyncio.run(main())
    assert daemon.states() == [FAILED_ONCE, FAILED_ONCE, UNTOUCHED]


@pytest.mark.landing(first=1)
@in_both_loops
async def test_all_leases_are_extended_while_a_task_blocks_the_loop(daemon, monkeypatch):
    monkeypatch.setattr(held_tasks, "EXTEND_SHARE", 0.005)

    def extended():
        return {each.params.id for each in daemon.requests if each.action == "queue_extend"}

    async def do(task, lease):
        until(lambda: len(extended()) == 20, "each lease is extended")

    daemon.push(range(20))
    async with working(daemon, do, concurrency=20):
        await reach(daemon, [DONE] * 20)


@pytest.mark.release
@in_both_loops
async def test_a_task_whose_time_is_over_before_its_turn_does_not_begin(daemon):
    begun = []

    async def do(task, lease):
        begun.append(task)
        until(lambda: daemon.states() == [FAILED_ONCE] * 2, "both time limits are over")

    daemon.push(range(2))
    async with working(daemon, do, concurrency=2, time_limit=0.3):
        await reach(daemon, [FAILED_ONCE] * 2)
    assert len(begun) == 1


@in_both_loops
async def test_work_that_was_not_awaited_is_not_acknowledged(daemon):
    async def do(task, lease):
        return hang(task, lease)

    daemon.push(range(2))
    with pytest.raises(nefia.InvalidArgument, match="would never run"):
        await nefia.AsyncWorker(daemon.client, "", do).run()
    assert daemon.states() == [FAILED_ONCE, UNTOUCHED]


@in_both_loops
async def test_a_permanent_error_is_raised_as_it_is(daemon):
    daemon.answers["queue_exchange"] = nefia.Permission("not this queue")
    with pytest.raises(nefia.Permission):
        await nefia.AsyncWorker(daemon.client, "", hang).run()


TWO_WORKERS = """
import os, signal, sys, anyio, nefia, nefia.client.overrun
nefia.client.overrun.GRACE_SECONDS = 0.5
begun = []

async def do(task, lease):
    if task.payload == "blocks":
        signal.pause()
    begun.append(task)
    while len(begun) < 2:
        await anyio.sleep(0.01)
    signal.raise_signal(signal.SIGTERM)
    await anyio.sleep(task.payload)

async def main():
    async with anyio.create_task_group() as group:
        for _ in range(2):
            client = nefia.AsyncClient(sys.argv[1])
            group.start_soon(nefia.AsyncWorker(client, "", do, time_limit=float(sys.argv[3])).run)

anyio.run(main, backend=sys.argv[2])
"""


@pytest.mark.release
@pytest.mark.parametrize("library", LIBRARIES)
def test_sigterm_lets_all_workers_of_a_loop_finish(daemon, library):
    daemon.push([0, 0.3, 0])
    argv = [sys.executable, "-c", TWO_WORKERS, daemon.client.socket, library, "60"]
    assert subprocess.run(argv, timeout=60).returncode == -signal.SIGTERM
    assert daemon.states() == [DONE, DONE, UNTOUCHED]


@pytest.mark.release
def test_a_task_that_blocks_the_loop_for_ever_ends_a_declared_worker(daemon):
    daemon.push(["blocks"])
    argv = [sys.executable, "-c", TWO_WORKERS, daemon.client.socket, "asyncio", "0.5"]
    ended = subprocess.run(argv, env=os.environ | {STOP_TIMEOUT: "600"}, timeout=60)
    assert ended.returncode == 1
    assert daemon.states() == [FAILED_ONCE]


@pytest.mark.release
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize(
    "number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.release)]
)
def test_the_guides_programs(daemon, library, number):
    """The guide says how its programs change for Trio."""

    def argv(name):
        text = program("docs/guides/queue.md", name)
        if library == "trio" and name == "async_worker.py":
            text = text.replace("asyncio.run(main())", "trio.run(main)").replace("asyncio", "trio")
        return [sys.executable, "-c", text, daemon.client.socket, "squares"]

    with subprocess.Popen(argv("async_worker.py"), stderr=subprocess.DEVNULL) as worker:
        try:
            printed = subprocess.check_output(argv("async_producer.py"), text=True, timeout=60)
            worker.send_signal(number)
            assert worker.wait(30) == -number
        finally:
            worker.kill()
    assert json.loads(printed) == [each**2 for each in range(100)]


@pytest.mark.release
@pytest.mark.parametrize("name", ["producer.py", "async_producer.py"])
def test_the_guides_producers_name_the_error_of_a_dead_task(daemon, name):
    def do(task, lease):
        raise ValueError("no such number")

    text = program("docs/guides/queue.md", name).replace("queue=", "max_attempts=1, queue=")
    argv = [sys.executable, "-c", text.replace("range(100)", "[1]"), daemon.client.socket, "q"]
    worker = nefia.Worker(nefia.Client(daemon.client.socket), "q", do)
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        ended = subprocess.run(argv, capture_output=True, text=True, timeout=60)
    finally:
        worker.stop()
        thread.join()
    assert ended.returncode == 1
    assert "no such number" in ended.stderr
