"""Tenures under a real guard process."""

import os
from contextlib import suppress
from pathlib import Path

import trio

from nefia.base.clock import NodeClock
from nefia.base.errors import GuardLost
from nefia.linux.syscalls import boottime
from nefia.services.guard_client.client import GuardClient
from nefia.services.interface import Tenure
from tests.waiting import LIMIT_SECONDS

LEASE_SECONDS = 60.0
STOP_BUDGET = 0.5
TENURE = Tenure("node-1", "cluster", 1, "it was elected")


class OnBoottime:
    """A `NodeClock` on the guard's clock, although the test's Trio loop uses another."""

    def now(self) -> float:
        return boottime()

    async def sleep_until(self, when: float) -> None:
        await trio.sleep(max(0.0, when - boottime()))

    def deadline_scope(self, when: float) -> trio.CancelScope:
        return trio.CancelScope(deadline=trio.current_time() + when - boottime())

    def move_deadline(self, scope: trio.CancelScope, when: float) -> None:
        scope.deadline = trio.current_time() + when - boottime()


CLOCK: NodeClock = OnBoottime()


async def begin(guard: GuardClient, term: int = 1, *, lease: float = LEASE_SECONDS) -> None:
    with trio.fail_after(LIMIT_SECONDS):
        await guard.over()
        await guard.begin(term, boottime() + lease, STOP_BUDGET)


async def over(guard: GuardClient) -> None:
    with trio.fail_after(LIMIT_SECONDS):
        await guard.over()


async def lost(guard: GuardClient) -> GuardLost:
    with trio.fail_after(LIMIT_SECONDS):
        return await guard.lost()


def guard_of(state_dir: Path) -> int:
    """Return the pid of this directory's guard. Unlike its log writer, it leads a session."""
    for entry in os.listdir("/proc"):
        with suppress(OSError, ValueError):
            pid = int(entry)
            words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
            is_one = b"nefia.guard" in words and os.fsencode(state_dir) in words
            if is_one and os.getsid(pid) == pid:
                return pid
    raise AssertionError("no guard runs")
