"""A second process that fences commands and units if the guard does not.

The kill timer ends a frozen guard, and the other mechanisms act on its death. But a guard that
waits inside the kernel does not die. The watchdog therefore waits on a timer with the same
deadline. The guard sets that timer itself, so the watchdog sleeps until it is needed, and the guard
never waits for it. It also acts when the guard dies.

It is a fork of the guard and shares its memory, so it needs no disk either. It keeps the guard's
lock, so the next guard waits for it, and starts nothing that it could kill.
"""

from __future__ import annotations

import gc
import os
import select
import signal
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from nefia.guard.kinds import systemd
from nefia.guard.linux import cgroups
from nefia.guard.linux.processes import CLOSED, MAX_KILL_PASSES, Children, kill_leftovers
from nefia.guard.linux.syscalls import (
    BootTimer,
    lock_memory,
    orphans_not_adopted,
    raise_priority,
    set_process_title,
    signal_on_close,
)
from nefia.guard.logger import GuardLog

TITLE = "nefia-watchdog"


def fence_in_place_of_guard(
    mark: str, group: Path | None, units: Collection[str], stuck_guard: int | None = None
) -> list[OSError]:
    """Kill a guard's commands and units, and return the errors. One does not stop the rest. Blocks.

    For `mark` and `group`, see `kill_leftovers`. `stuck_guard` is its PID if it still exists.
    """

    def kill_remaining() -> None:
        for _ in range(MAX_KILL_PASSES):
            if not kill_leftovers(mark, group):
                return

    def steps() -> Iterator[Callable[[], None]]:
        """The steps that take microseconds come first."""
        if group is not None:
            yield partial(cgroups.kill, group)
        yield from (partial(systemd.kill_unit, unit) for unit in units)
        if stuck_guard is not None:
            yield Children(mark, parent=stuck_guard).kill_all
        yield kill_remaining
        if units:
            yield partial(systemd.end_fence_units, units)

    errors = []
    for step in steps():
        try:
            step()
        except OSError as error:
            errors.append(error)
    return errors


class Watchdog:
    """The guard's handle on its watchdog. `lock` is the descriptor of the guard's lock file."""

    def __init__(self, mark: str, group: Path | None, lock: int, log: GuardLog) -> None:
        self.why_missing = ""
        self._mark, self._group, self._lock, self._log = mark, group, lock, log
        self._guard = os.getpid()
        self._timer = BootTimer()
        self._is_wanted = False
        self._lifeline = CLOSED
        """A pipe to the watchdog. Each of the two processes sees there that the other has ended."""

    def set(self, deadline: float) -> None:
        """Set the time at which the watchdog fences. Infinity disarms it."""
        self._timer.set(deadline)
        if self._is_wanted:
            self.start()

    def start(self) -> None:
        """Start the watchdog unless it runs. From now on, one that is killed is replaced."""
        self._is_wanted = True
        if self._lifeline != CLOSED:
            if not _poll(self._lifeline, timeout=0):
                return
            os.close(self._lifeline)
            self._lifeline = CLOSED
            self._log.warning("watchdog_replaced")
        try:
            self._lifeline, self.why_missing = self._fork(), ""
        except OSError as error:
            self.why_missing = f"it cannot be started: {error}"

    def dismiss(self) -> None:
        """End the watchdog without fencing, because nothing is left."""
        with suppress(OSError):
            os.write(self._lifeline, b"!")

    def _fork(self) -> int:
        """Fork twice, since all of the guard's descendants are services. Return the lifeline."""
        theirs, ours = os.pipe()
        # Until the child has reset its handlers, they would report its signals as the guard's.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            with orphans_not_adopted():
                if (child := os.fork()) == 0:
                    self._run(theirs)
                if os.waitpid(child, 0)[1]:
                    raise OSError("the second fork has failed")
        except OSError:
            os.close(ours)
            raise
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            os.close(theirs)
        return ours

    def _run(self, lifeline: int) -> NoReturn:
        code = 1
        try:
            if os.fork() == 0:
                self._prepare(lifeline)
                self._watch(lifeline)
            code = 0
        finally:
            os._exit(code)

    def _prepare(self, lifeline: int) -> None:
        """Keep nothing open whose closing shows the guard's death. Signals stay blocked."""
        gc.disable()  # The guard's garbage would close descriptors that have been reused.
        null = os.open(os.devnull, os.O_RDWR)
        for standard in range(3):
            os.dup2(null, standard)
        kept = {0, 1, 2, lifeline, self._timer.fd, self._lock, self._log.fd}
        for fd in {*map(int, os.listdir("/proc/self/fd"))} - kept:
            with suppress(OSError):  # One of them was the directory's.
                os.close(fd)
        signal_on_close(lifeline, os.getpid(), signal.SIGCONT)  # It may have been stopped too.
        for improve in (
            raise_priority,
            partial(lock_memory, keeps_sharing=True),
            partial(set_process_title, TITLE),
        ):
            with suppress(OSError):
                improve()

    def _watch(self, lifeline: int) -> None:
        is_stuck = lifeline not in _poll(lifeline, self._timer.fd, timeout=None)
        if not is_stuck and os.read(lifeline, 1):
            return
        stuck_guard = self._guard if is_stuck else None
        units = systemd.units_of(self._guard)
        errors = fence_in_place_of_guard(self._mark, self._group, units, stuck_guard)
        reason = "the guard has missed its deadline" if is_stuck else "the guard has died"
        self._log.warning("watchdog_fenced", reason=reason)
        for error in errors:
            self._log.warning("fence_failed", reason=str(error))


def _poll(*fds: int, timeout: int | None) -> set[int]:
    """Return the descriptors that are readable, or whose other end is closed."""
    poll = select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN)
    return {fd for fd, _ in poll.poll(timeout)}
