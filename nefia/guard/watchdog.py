"""A second process that fences commands and units if the guard does not.

The kill timer ends a frozen guard, and the other mechanisms act on its death. But a guard that
waits inside the kernel does not die. The watchdog therefore waits on a timer with the same
deadline. The guard sets that timer itself, so the watchdog sleeps until it is needed, and the guard
never waits for it. It also acts when the guard dies. The guard asks it now and then whether it is
there, and replaces one that has died or does not answer.

It is a fork of the guard and shares its memory, so it needs no disk either. It keeps the guard's
lock, so the next guard waits for the watchdog's exit. Otherwise an old watchdog could kill the new
guard's services.
"""

import gc
import math
import os
import select
import signal
import socket
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from nefia.base.linux import orphans_not_adopted, set_process_title
from nefia.base.protection import lock_memory
from nefia.guard.kinds import systemd
from nefia.guard.logger import GuardLog
from nefia.guard.processes import MAX_KILL_PASSES, Children, kill_leftovers
from nefia.linux import cgroups
from nefia.linux.syscalls import (
    BootTimer,
    boottime,
    raise_priority,
    signal_on_close,
)

TITLE = "nefia-watchdog"
ANSWER_SECONDS = 0.5
"""The least time between two questions. A watchdog that has not answered by the next is stuck."""
MAX_UNKILLABLE = 3
"""With this many stuck watchdogs that have not died yet, no other is started."""

_PID_BYTES = 4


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


class _Process:
    """The guard's connections to one watchdog."""

    def __init__(self) -> None:
        self.pid = 0
        self.their_lifeline, self.lifeline = os.pipe()
        """Each of the two processes sees at this pipe that the other has ended."""
        try:
            self.their_line, self.line = (each.detach() for each in socket.socketpair())
            """For the PID, and then for questions and answers."""
        except OSError:
            _close(self.their_lifeline, self.lifeline)
            raise
        self._asked_at = math.inf

    def has_ended(self) -> bool:
        return bool(_poll(self.lifeline, timeout=0))

    def is_stuck(self) -> bool:
        """Return True if the last answer is overdue. If it has come, ask again. Never blocks."""
        if boottime() < self._asked_at + ANSWER_SECONDS:
            return False
        if not _poll(self.line, timeout=0):
            return True
        self.ask()
        return False

    def ask(self) -> None:
        self._asked_at = boottime()
        with suppress(OSError):  # It has just died, which the lifeline shows.
            if _poll(self.line, timeout=0):
                os.read(self.line, 1)
            os.write(self.line, b"?")

    def kill(self) -> None:
        """From now on it fences nothing, even if it is thawed before it dies."""
        if not self.has_ended():  # Otherwise the PID may be another process's.
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def close(self) -> None:
        _close(self.lifeline, self.line)


class Watchdog:
    """The guard's handle on its watchdog. `lock` is the descriptor of the guard's lock file."""

    def __init__(self, mark: str, group: Path | None, lock: int, log: GuardLog) -> None:
        self.why_missing = ""
        self._mark, self._group, self._lock, self._log = mark, group, lock, log
        self._guard = os.getpid()
        self._timer = BootTimer()
        self._is_wanted = False
        self._current: _Process | None = None
        self._dying: list[_Process] = []
        """The watchdogs that have been replaced and killed."""

    def set(self, deadline: float) -> None:
        """Set the time at which the watchdog fences. Infinity disarms it."""
        self._timer.set(deadline)
        self.check()

    def start(self) -> None:
        """Start the watchdog unless it runs. From now on, `check` keeps one running."""
        self._is_wanted = True
        self.check()

    def check(self) -> None:
        """Replace a watchdog that has died or is stuck, and update `why_missing`."""
        if not self._is_wanted:
            return
        if self._current is None:
            self._replace("")
        elif self._current.has_ended():
            self._replace("it has died")
        elif self._current.is_stuck():
            self._replace(f"process {self._current.pid} is stopped or frozen")
        else:
            self.why_missing = ""

    def dismiss(self) -> None:
        """End the watchdog without fencing, because nothing is left."""
        if self._current is not None:
            self._current.kill()

    def _replace(self, fault: str) -> None:
        """A stuck watchdog stays until there is another, since it may recover."""
        for ended in [each for each in self._dying if each.has_ended()]:
            self._dying.remove(ended)
            ended.close()
        try:
            if len(self._dying) >= MAX_UNKILLABLE:
                raise OSError("earlier watchdogs cannot be killed; thaw them, or reboot this node")
            old, self._current = self._current, self._fork()
        except OSError as error:
            subject = f"{fault}, and another" if fault else "it"
            self.why_missing = f"{subject} cannot be started: {error}"
            return
        self.why_missing = ""
        if old is not None:
            old.kill()
            self._dying.append(old)
            self._log.warning("watchdog_replaced", reason=fault)

    def _fork(self) -> _Process:
        """Fork twice, since all of the guard's descendants are services."""
        process = _Process()
        # Until the child has reset its handlers, they would report its signals as the guard's.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            with orphans_not_adopted():
                if (child := os.fork()) == 0:
                    self._run(process.their_lifeline, process.their_line)
                if os.waitpid(child, 0)[1]:
                    raise OSError("the second fork has failed")
            process.pid = int.from_bytes(os.read(process.line, _PID_BYTES))
        except OSError:
            process.close()
            raise
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            _close(process.their_lifeline, process.their_line)
        process.ask()
        return process

    def _run(self, lifeline: int, line: int) -> NoReturn:
        code = 1
        try:
            if pid := os.fork():
                os.write(line, pid.to_bytes(_PID_BYTES))
            else:
                self._prepare(lifeline, line)
                self._watch(lifeline, line)
            code = 0
        finally:
            os._exit(code)

    def _prepare(self, lifeline: int, line: int) -> None:
        """Keep nothing open whose closing shows the guard's death. Signals stay blocked."""
        gc.disable()  # The guard's garbage would close descriptors that have been reused.
        null = os.open(os.devnull, os.O_RDWR)
        for standard in range(3):
            os.dup2(null, standard)
        kept = {0, 1, 2, lifeline, line, self._timer.fd, self._lock, self._log.fd}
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

    def _watch(self, lifeline: int, line: int) -> None:
        while True:
            ready = _poll(lifeline, self._timer.fd, line, timeout=None)
            if ready != {line} or not _answer(line):
                break
        is_stuck = self._timer.fd in ready and lifeline not in ready
        stuck_guard = self._guard if is_stuck else None
        units = systemd.units_of(self._guard)
        errors = fence_in_place_of_guard(self._mark, self._group, units, stuck_guard)
        reason = "the guard has missed its deadline" if is_stuck else "the guard has died"
        self._log.warning("watchdog_fenced", reason=reason)
        for error in errors:
            self._log.warning("fence_failed", reason=str(error))


def _answer(line: int) -> bool:
    """Answer the guard's question. Return False if the guard has died."""
    with suppress(OSError):
        return bool(os.write(line, os.read(line, 1)))
    return False


def _close(*fds: int) -> None:
    for fd in fds:
        os.close(fd)


def _poll(*fds: int, timeout: int | None) -> set[int]:
    """Return the descriptors that are readable, or whose other end is closed."""
    poll = select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN)
    return {fd for fd, _ in poll.poll(timeout)}
