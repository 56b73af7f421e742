"""Lets a program finish its task before SIGTERM ends it, and report it before Ctrl-C does.

After SIGTERM and the task, the program unwinds by SystemExit, so that its `with`, `finally` and
`atexit` code runs. It then dies by the signal, because systemd counts the exit code 143 as a
failure.

A forked child would inherit the handler, and `multiprocessing` ends its children by SIGTERM. So a
child gets the default action back. The signal is blocked during the fork, because Python discards
a signal that reaches the child before that.
"""

import atexit
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from typing import NoReturn

SIGNAL_EXIT_BASE = 128
"""A shell reports a process that a signal has ended as this plus the signal's number."""
THREADS_SECONDS = 5
"""How long the program's other threads may delay its end, once the main thread has unwound."""
REPORT_SECONDS = 1.0
"""How long the last reports may take, before another Ctrl-C ends the wait for them."""
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)

_forking = threading.local()
_exiting = threading.Event()
_stops: list[Callable[[], None]] = []
"""Those of the async workers that run in the main thread."""
_deferral = ExitStack()


class _Handler:
    def __init__(self, stop: Callable[[], None]) -> None:
        self._stop = stop
        self.was_called = False

    def __call__(self, _number: int, _frame: object) -> None:
        self.was_called = True
        self._stop()


@contextmanager
def sigterm_deferred(stop: Callable[[], None]) -> Iterator[None]:
    """Make SIGTERM call `stop`, and raise SystemExit after the block.

    It does nothing outside the main thread, or if the program handles or ignores the signal.
    """
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    if _exiting.is_set():  # The program has caught the SystemExit, and would work on.
        _die()
    _watch_forks()
    handler = _Handler(stop)
    signal.signal(signal.SIGTERM, handler)
    try:
        yield
    finally:
        _remove_handler()
        if handler.was_called:
            _exit()


@contextmanager
def sigterm_deferred_for_all(stop: Callable[[], None]) -> Iterator[None]:
    """Like `sigterm_deferred`, for the blocks of one event loop. The last one to end raises."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if not _stops:
        _deferral.enter_context(sigterm_deferred(_stop_all))
    _stops.append(stop)
    handler = signal.getsignal(signal.SIGTERM)
    if isinstance(handler, _Handler) and handler.was_called:
        stop()
    try:
        yield
    finally:
        _stops.remove(stop)
        if not _stops:
            _deferral.close()


def _stop_all() -> None:
    for stop in _stops:
        stop()


@contextmanager
def exits_deferred(stop: Callable[[], None], is_in_task: Callable[[], bool]) -> Iterator[None]:
    """Between tasks, make Ctrl-C or a handler that exits call `stop`, and raise after the block.

    Python would raise it anywhere, such as between the end of a task and its report. Within a
    task, an exit calls `stop` too, since it would pass for the task's own.
    """
    pid = os.getpid()
    deferred: BaseException | None = None
    deferred_at = 0.0

    def handle(handler: Callable[..., object], *arguments: object) -> None:
        nonlocal deferred, deferred_at
        try:
            handler(*arguments)
        except (SystemExit, KeyboardInterrupt) as error:
            if is_in_task() or os.getpid() != pid:
                if isinstance(error, SystemExit):
                    stop()
                raise
            if deferred is None:
                deferred = error
                deferred_at = time.monotonic()
                stop()
            elif time.monotonic() >= deferred_at + REPORT_SECONDS:
                raise

    wrapped = []
    is_main = threading.current_thread() is threading.main_thread()
    for number in STOP_SIGNALS if is_main else ():
        handler = signal.getsignal(number)
        if callable(handler):
            wrapper = partial(handle, handler)
            signal.signal(number, wrapper)
            wrapped.append((number, handler, wrapper))
    try:
        yield
    finally:
        for number, handler, wrapper in wrapped:
            if signal.getsignal(number) is wrapper:
                signal.signal(number, handler)
    if deferred is not None:
        raise deferred


def _remove_handler() -> None:
    """Restore the default action, unless the program has installed its own handler since."""
    if isinstance(signal.getsignal(signal.SIGTERM), _Handler):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _exit() -> NoReturn:
    _exiting.set()
    # `atexit` would be too late, since Python first waits for the threads. `concurrent.futures`
    # shuts its pools down by this private hook too.
    threading._register_atexit(_limit_wait_for_threads)  # type: ignore[attr-defined]
    raise SystemExit(SIGNAL_EXIT_BASE + signal.SIGTERM)


def _limit_wait_for_threads() -> None:
    """Have `_die` called when the threads have ended, or else after `THREADS_SECONDS`."""
    atexit.register(_die)
    signal.signal(signal.SIGALRM, lambda *_: _die())
    signal.alarm(THREADS_SECONDS)


def _die() -> NoReturn:
    """Call the program's `atexit` functions, and end the process by SIGTERM."""
    signal.alarm(0)
    atexit.unregister(_die)
    atexit._run_exitfuncs()
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError, ValueError):
            stream.flush()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)
    # The kernel drops the signal for the first process of a container.
    os._exit(SIGNAL_EXIT_BASE + signal.SIGTERM)


@cache
def _watch_forks() -> None:
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset_child)


def _block() -> None:
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset_child() -> None:
    _remove_handler()
    _exiting.clear()
    _unblock()
