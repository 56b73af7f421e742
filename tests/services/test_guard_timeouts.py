"""A daemon kills a frozen guard, but no healthy one after its own pause, and no other process."""

import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import trio

from nefia.base.clock import NodeClock
from nefia.base.errors import GuardLost
from nefia.guard.ipc import Ask, FromGuard, GuardHello
from nefia.linux.syscalls import boottime
from nefia.services.guard_client import connection as guard_connection
from nefia.services.guard_client.client import RECEIVE_SECONDS, UNIT_ONLY, open_guard
from nefia.services.guard_client.connection import GuardConnection
from tests.guard import guard_driver
from tests.guard.guard_driver import hook
from tests.guard.hidden_processes import without
from tests.processes import lives
from tests.services.real_guard import CLOCK, STOP_BUDGET, TENURE, begin, guard_of, over
from tests.waiting import eventually

pytestmark = pytest.mark.realtime


def freeze(seconds: float) -> None:
    time.sleep(seconds)


async def test_a_guard_that_wakes_a_little_later_cleans_up(tmp_path: Path) -> None:
    config, budget = hook("true", f"touch {tmp_path}/demoted"), 2.0
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await over(guard)
        await guard.begin(1, boottime() + 60, budget)
        await guard.service(config).start(TENURE)
        pid = guard_of(tmp_path)
        os.kill(pid, signal.SIGSTOP)
        guard.end("the lease is over")
        freeze(budget)
        await trio.sleep(3 * RECEIVE_SECONDS)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
        await over(guard)
        assert (tmp_path / "demoted").exists()


async def test_its_messages_count_although_they_are_not_read_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a pause, the reading task and the watching task run in either order."""
    receive, reads_at = GuardConnection._receive, 0.0

    async def late(connection: GuardConnection) -> FromGuard:
        await trio.lowlevel.wait_readable(connection._socket)
        await CLOCK.sleep_until(reads_at)
        return await receive(connection)

    monkeypatch.setattr(GuardConnection, "_receive", late)
    async with open_guard([], tmp_path, CLOCK) as guard:
        await begin(guard)
        pid, reads_at = guard_of(tmp_path), boottime() + STOP_BUDGET
        guard.end("the lease is over")
        await trio.sleep(2 * STOP_BUDGET)
        assert guard_of(tmp_path) == pid


async def test_a_tenure_may_be_over_before_its_beginning_is_heard_of(tmp_path: Path) -> None:
    async with open_guard([], tmp_path, CLOCK) as guard:
        await over(guard)
        pid = guard_of(tmp_path)
        os.kill(pid, signal.SIGSTOP)  # This keeps its answer from arriving before the pause.
        soon = trio.lowlevel.current_trio_token().run_sync_soon
        soon(os.kill, pid, signal.SIGCONT)
        soon(freeze, 0.4)
        with suppress(GuardLost):
            await guard.begin(1, boottime() + 0.2, STOP_BUDGET)
        guard.end("the lease is over")
        await trio.sleep(STOP_BUDGET)
        assert guard_of(tmp_path) == pid


@pytest.mark.parametrize("listens", [False, True])
async def test_a_guard_frozen_before_its_hello_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, listens: bool
) -> None:
    """It holds the lock that every later guard would wait for."""
    monkeypatch.setattr(guard_connection, "HELLO_SECONDS", 0.1)
    hello, stopped = GuardConnection.hello, list[int]()

    async def of_a_stopped_one(connection: GuardConnection, clock: NodeClock) -> GuardHello:
        await connection._receive()
        stopped.append(connection.pid)
        os.kill(stopped[0], signal.SIGSTOP)
        monkeypatch.setenv(UNIT_ONLY, "unit")  # No other guard is needed.
        return await hello(connection, clock)

    monkeypatch.setattr(GuardConnection, "hello", of_a_stopped_one)
    with ExitStack() as stack:
        if listens:
            stack.enter_context(guard_driver.guard(tmp_path, listens=True)).connection.close()
        async with open_guard([], tmp_path, CLOCK):
            await eventually(lambda: bool(stopped) and not lives(stopped[0]))


@pytest.fixture
def stranger() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        yield process


async def test_the_pid_that_it_reports_may_belong_to_another_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stranger: subprocess.Popen[bytes]
) -> None:
    """That is the case for a guard in its own PID namespace."""
    monkeypatch.setenv(UNIT_ONLY, "unit")
    with ExitStack() as stack:
        says = f"lambda version, _, refused: ipc.GuardHello(version, {stranger.pid}, refused)"
        without(monkeypatch, f"from nefia.guard import ipc, loop; loop.GuardHello = {says}")
        unit = stack.enter_context(guard_driver.guard(tmp_path, listens=True))
        stack.callback(unit.kill)
        unit.connection.close()
        async with open_guard([], tmp_path, CLOCK) as guard:
            await begin(guard)
            unit.process.send_signal(signal.SIGSTOP)
            guard.end("the lease is over")
            await eventually(lambda: not (lives(unit.process.pid) and lives(stranger.pid)))
            assert lives(stranger.pid)


async def test_a_guard_that_does_not_read_ends_only_its_connection() -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection = GuardConnection(ours, pid=0)
    with theirs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.run, pytest.fail)
            while not connection.lost_because:
                connection.send(Ask())
                await trio.lowlevel.checkpoint()
    assert connection.lost_because == "it does not read"
