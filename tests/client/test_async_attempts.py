"""An attempt of `nefia.AsyncWorker` ends before the next begins."""

import asyncio
import os
import subprocess
import sys
import threading

import anyio
import pytest
import trio

import nefia
from nefia.base.feature_levels import NEWEST_LEVEL
from nefia.client import held_tasks, kept_connections
from nefia.client.async_worker import STILL_RUNS
from nefia.guard import STOP_TIMEOUT
from nefia.state import commands as c
from tests.client.event_loops import LIBRARIES, in_both_loops, soon
from tests.client.queue_daemon import QueueDaemon
from tests.state.dying import at_level


@pytest.fixture
def daemon(tmp_path, monkeypatch):
    monkeypatch.setattr(held_tasks, "EXTEND_SHARE", 0.001)
    monkeypatch.setattr("nefia.client.concurrent_courier.EXTEND_SHARE", 0.001, raising=False)
    with QueueDaemon(tmp_path) as daemon:
        at_level(NEWEST_LEVEL, daemon.driver)
        daemon.client = nefia.AsyncClient(tmp_path / "admin.sock")
        yield daemon
    kept_connections.close_idle()


def change(daemon, *commands, after_ms=0):
    with daemon.lock:
        daemon.driver.wait(after_ms)
        for command in commands:
            daemon.driver.do(command)


@in_both_loops
async def test_a_cancelled_task_is_cancelled(daemon):
    async def do(task, lease):
        worker.stop()
        change(daemon, c.CancelTask(task.id))
        await anyio.sleep_forever()

    daemon.push([1])
    worker = nefia.AsyncWorker(daemon.client, "", do)
    await worker.run()
    assert daemon.states() == [("cancelled", 1)]


@pytest.mark.landing(first=1)
@in_both_loops
async def test_a_lease_that_runs_out_cancels_nothing_until_another_worker_has_the_task(daemon):
    steps = []

    async def do(task, lease):
        worker.stop()
        change(daemon, c.AdvanceTime(), after_ms=60_000)
        await soon(lambda: not lease.held, "the lease has run out")
        asked = len(daemon.requests)
        await soon(lambda: len(daemon.requests) > asked + 1, "the worker asks again")
        steps.append("goes on")
        change(daemon, c.ClaimTasks("another", "", "", 30_000, 1))
        await anyio.sleep_forever()

    daemon.push([1])
    worker = nefia.AsyncWorker(daemon.client, "", do)
    await worker.run()
    assert steps == ["goes on"]
    assert daemon.tasks()[0].worker == "another"


def in_thread(function):
    if trio.lowlevel.in_trio_task():
        return trio.to_thread.run_sync(function)
    return asyncio.to_thread(function)


@pytest.mark.parametrize("cause", ["time limit", "cancellation"])
@pytest.mark.landing(first=2)
@in_both_loops
async def test_no_attempt_begins_while_the_thread_of_the_last_one_runs(daemon, cause):
    begun = []
    may_return = threading.Event()

    async def do(task, lease):
        begun.append(task.token)
        if len(begun) == 1:
            await in_thread(may_return.wait)

    def is_postponed():
        change(daemon, c.AdvanceTime(), after_ms=0 if daemon.states()[0][0] == "leased" else 10_000)
        return daemon.tasks()[0].error == STILL_RUNS or len(begun) > 1

    daemon.push([1])
    time_limit = 0.2 if cause == "time limit" else None
    worker = nefia.AsyncWorker(daemon.client, "", do, concurrency=2, time_limit=time_limit)
    async with anyio.create_task_group() as group:
        group.start_soon(worker.run)
        try:
            await soon(lambda: begun, "the first attempt has begun")
            if cause == "cancellation":
                change(daemon, c.CancelTask("1"), c.RetryTask("1"))
            await soon(is_postponed, "the worker has got the task again")
            assert len(begun) == 1
        finally:
            may_return.set()
        await soon(lambda: is_postponed() and daemon.states()[0][0] == "done", "it is done")
        worker.stop()
    assert len(begun) == 2


HANGING_THREAD = """
import asyncio, sys, threading, trio, nefia
from nefia.client import overrun

overrun.GRACE_SECONDS = 0.1
in_thread = asyncio.to_thread if sys.argv[2] == "asyncio" else trio.to_thread.run_sync

async def do(task, lease):
    await in_thread(threading.Event().wait)

worker = nefia.AsyncWorker(nefia.AsyncClient(sys.argv[1]), "", do, time_limit=0.1)
asyncio.run(worker.run()) if sys.argv[2] == "asyncio" else trio.run(worker.run)
"""


@pytest.mark.release
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_thread_that_hangs_ends_the_process_of_a_declared_worker(daemon, library):
    daemon.push([1])
    ended = subprocess.run(
        [sys.executable, "-c", HANGING_THREAD, daemon.client.socket, library],
        env=os.environ | {STOP_TIMEOUT: "10s"},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert ended.returncode == 1
    assert "task 1 still runs" in ended.stderr


def test_a_background_task_that_do_has_started_holds_up_no_success(daemon):
    may_return = threading.Event()
    background = []

    async def do(task, lease):
        worker.stop()
        background.append(asyncio.create_task(asyncio.to_thread(may_return.wait)))
        await asyncio.sleep(0)

    async def main():
        try:
            await asyncio.wait_for(worker.run(), 20)
        finally:
            may_return.set()

    daemon.push([1])
    worker = nefia.AsyncWorker(daemon.client, "", do)
    asyncio.run(main())
    assert daemon.states() == [("done", 1)]
