"""Threads for the calls that may wait for one of the kernel's locks.

Another program can hold such a lock for many seconds, and not even SIGKILL ends the wait. Each lock
has its own thread, so that a slow firewall reload does not keep addresses from being refreshed. A
thread makes its calls in order, so a removal never overtakes the addition that it undoes.
"""

import os
import threading
import traceback
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from queue import SimpleQueue

from nefia.base.errors import EXIT_FAILED
from nefia.guard.plan import KernelLock
from nefia.linux.syscalls import raise_priority

THREAD_STACK_BYTES = 256 * 1024
"""The guard locks all of its memory, which would include a stack of the usual 8 MiB."""
MAX_WAKEUPS_AT_ONCE = 4096

_waiting: set[Callable[[], None]] = set()


def start_thread(target: Callable[[], None]) -> threading.Thread:
    """Start a thread that does not delay the guard's exit. Raises OSError."""
    thread = threading.Thread(target=target, daemon=True)
    threading.stack_size(THREAD_STACK_BYTES)
    try:
        thread.start()
    except RuntimeError as error:
        raise OSError(f"the guard cannot start a thread: {error}") from None
    return thread


def submit(lock: KernelLock, call: Callable[[], None]) -> None:
    """Have the lock's thread make the call, which must not raise. Raises OSError."""
    _queue_of(lock).put(call)


def submit_once(lock: KernelLock, call: Callable[[], None]) -> None:
    """Submit a recurring call, unless it already waits for its turn. Raises OSError."""

    def make() -> None:
        _waiting.discard(call)
        call()

    if call not in _waiting:
        queue = _queue_of(lock)
        _waiting.add(call)
        queue.put(make)


def wait_for(lock: KernelLock) -> None:
    """Block until the calls that were submitted so far have returned. Raises OSError."""
    done = threading.Event()
    submit(lock, done.set)
    done.wait()


@cache
def _queue_of(_lock: KernelLock) -> SimpleQueue[Callable[[], None]]:
    """Return the lock's queue, and start its thread at the first call.

    A service has only a few calls pending at a time, which bounds the queue.
    """
    calls: SimpleQueue[Callable[[], None]] = SimpleQueue()
    start_thread(lambda: _work(calls))
    return calls


def _work(calls: SimpleQueue[Callable[[], None]]) -> None:
    # The priority is not inherited, and a starved thread would keep the interpreter's lock.
    with suppress(OSError):
        raise_priority()
    try:
        while True:
            calls.get()()
    except BaseException:  # The guard's death fences the services, whereas a dead thread would not.
        traceback.print_exc()
        os._exit(EXIT_FAILED)


class PendingCalls:
    """The calls that the loop has submitted for its services, and not yet collected."""

    def __init__(self) -> None:
        self.fd, self._wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        """Readable when there is something to `collect`."""
        self._counts: Counter[int] = Counter()
        self._returned: deque[tuple[int, Callable[[str], None], str]] = deque()

    @property
    def runs(self) -> frozenset[int]:
        """The runs that have a pending call."""
        return frozenset(self._counts)

    def submit(
        self, lock: KernelLock, run: int, call: Callable[[], str], then: Callable[[str], None]
    ) -> None:
        """Make a call that returns its error, or "". `collect` passes that on to `then`."""

        def finish(error: str) -> None:
            self._returned.append((run, then, error))
            with suppress(BlockingIOError):
                os.write(self._wakeup, b"!")

        self._counts[run] += 1
        try:
            submit(lock, lambda: finish(call()))
        except OSError as error:
            finish(str(error))

    def collect(self) -> None:
        with suppress(BlockingIOError):
            os.read(self.fd, MAX_WAKEUPS_AT_ONCE)
        while self._returned:
            run, then, error = self._returned.popleft()
            self._counts -= Counter([run])
            then(error)
