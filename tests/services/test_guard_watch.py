"""A daemon that has stood still itself does not take its healthy guard for one that does."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from nefia.base.errors import GuardLost
from nefia.services.guard.ipc import FromGuard
from nefia.services.guard.kernel import boottime
from nefia.services.guard_client import HEARING_SECONDS, open_guard
from nefia.services.guard_connection import GuardConnection
from tests.services.guard.guard_driver import hook
from tests.services.test_guard_client import CLOCK, STOP_BUDGET, TENURE, begin, guard_of, over


def stand_still(seconds: float) -> None:
    time.sleep(seconds)


async def test_one_that_wakes_a_little_later_cleans_up(tmp_path: Path) -> None:
    config, budget = hook("true", f"touch {tmp_path}/demoted"), 2.0
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await over(guard)
        await guard.begin(1, boottime() + 60, budget)
        await guard.service(config).start(TENURE)
        pid = guard_of(tmp_path)
        os.kill(pid, signal.SIGSTOP)
        guard.end("the lease is over")
        stand_still(budget)
        await trio.sleep(3 * HEARING_SECONDS)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
        await over(guard)
        assert (tmp_path / "demoted").exists()


async def test_what_it_has_said_counts_though_it_is_not_read_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a pause the task that reads and the one that watches run in either order."""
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
        os.kill(pid, signal.SIGSTOP)  # so that its answer does not come before the pause
        soon = trio.lowlevel.current_trio_token().run_sync_soon
        soon(os.kill, pid, signal.SIGCONT)
        soon(stand_still, 0.4)
        with suppress(GuardLost):
            await guard.begin(1, boottime() + 0.2, STOP_BUDGET)
        guard.end("the lease is over")
        await trio.sleep(STOP_BUDGET)
        assert guard_of(tmp_path) == pid
