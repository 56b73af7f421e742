"""Ends the process of a worker whose function hangs beyond its time limit.

A task waits on a socket that never answers. Its time limit fails the attempt, but Python cannot
interrupt the function, so the worker never takes another task. Only a new process helps. The same
holds for an `async def` that blocks its event loop, outlasts its cancellation, or leaves a thread.

That is safe only where somebody starts the process again, and where it has no other job. So it is
done only in a service that nefia knows as a worker, and only if the worker runs in the main thread.
"""

import logging
import math
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext

from nefia.base.errors import EXIT_FAILED
from nefia.base.text import format_duration
from nefia.client.held_tasks import boot_time
from nefia.guard import STOP_TIMEOUT
from nefia.linux.syscalls import KillTimer

GRACE_SECONDS = 30.0
"""How long after its time limit the function may still return. Its failure is reported by then."""
KILL_SECONDS = 5.0
"""How much later the kernel kills the process. No thread of ours can end it while the function
keeps Python's global interpreter lock, or a lock of the log."""

_log = logging.getLogger("nefia.worker")


class Overrun:
    """Ends the process if a call of the worker's function takes longer than `seconds`."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._pid = os.getpid()
        self._calls: dict[object, tuple[str, float]] = {}
        """The task's id and the deadline of each call that is going on, the oldest first."""
        self._task_id = ""
        self._deadline = math.inf
        self._timer = KillTimer()
        self._is_closed = threading.Event()
        threading.Thread(target=self._watch, name="nefia-overrun", daemon=True).start()

    @contextmanager
    def watching(self, task_id: str) -> Iterator[None]:
        call = object()
        self._calls[call] = task_id, boot_time() + self._seconds
        self._watch_oldest()
        try:
            yield
        finally:
            del self._calls[call]
            self._watch_oldest()

    def close(self) -> None:
        if os.getpid() == self._pid:
            self._is_closed.set()
            self._timer.close()

    def _watch_oldest(self) -> None:
        task_id, deadline = next(iter(self._calls.values()), ("", math.inf))
        # A child that a task has forked has no timer and no thread.
        if deadline != self._deadline and os.getpid() == self._pid:
            self._task_id = task_id
            self._deadline = deadline
            self._timer.set(deadline + KILL_SECONDS)

    def _watch(self) -> None:
        # A later call gets its whole time, so this thread need not be woken when one begins.
        while (left_seconds := self._deadline - boot_time()) > 0:
            if self._is_closed.wait(min(left_seconds, self._seconds, threading.TIMEOUT_MAX)):
                return
        _log.error("task %s hangs here:\n%s", self._task_id, _main_threads_stack())
        # Status shows a failed service's last line.
        _log.error(
            "task %s still runs %s after its time limit, so the worker's process ends",
            self._task_id,
            format_duration(GRACE_SECONDS),
        )
        os._exit(EXIT_FAILED)


def _main_threads_stack() -> str:
    """Return where the main thread is, without the worker's own frames."""
    frames = traceback.extract_stack(sys._current_frames().get(threading.main_thread().ident or 0))
    own_directory = os.path.dirname(__file__)
    programs = [each for each in frames if os.path.dirname(each.filename) != own_directory]
    return "".join(traceback.format_list(programs)).rstrip()


def overrun_of(time_limit: float | None) -> AbstractContextManager[Overrun | None]:
    """Return the watch for a worker that runs in this thread. It gives None if none is due."""
    is_declared_worker = STOP_TIMEOUT in os.environ
    is_main = threading.current_thread() is threading.main_thread()
    if time_limit is None or not is_declared_worker or not is_main:
        return nullcontext()
    return closing(Overrun(time_limit + GRACE_SECONDS))
