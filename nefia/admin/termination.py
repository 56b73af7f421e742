"""Lets a program finish its task before SIGTERM ends it.

A forked child would inherit the handler, and `multiprocessing` ends its children by SIGTERM. So a
child gets the default action back. The signal is blocked during the fork, because Python discards
a signal that reaches the child before that.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import NoReturn

SIGNAL_EXIT_BASE = 128
"""A shell reports a process that a signal has ended as this plus the signal's number."""

_forking = threading.local()


class _Handler:
    def __init__(self, stop: Callable[[], None]) -> None:
        self._stop = stop
        self.was_called = False

    def __call__(self, _number: int, _frame: object) -> None:
        self.was_called = True
        self._stop()


@contextmanager
def sigterm_deferred(stop: Callable[[], None]) -> Iterator[None]:
    """Make SIGTERM call `stop`, and end the process only after the block.

    It does nothing outside the main thread, or if the program handles or ignores the signal.
    """
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    _watch_forks()
    handler = _Handler(stop)
    signal.signal(signal.SIGTERM, handler)
    try:
        yield
    finally:
        _remove_handler()
        if handler.was_called:
            _terminate()


def _remove_handler() -> None:
    """Restore the default action, unless the program has installed its own handler since."""
    if isinstance(signal.getsignal(signal.SIGTERM), _Handler):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _terminate() -> NoReturn:
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError, ValueError):
            stream.flush()
    signal.raise_signal(signal.SIGTERM)
    # The kernel drops the signal for the first process of a container.
    sys.exit(SIGNAL_EXIT_BASE + signal.SIGTERM)


@cache
def _watch_forks() -> None:
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset_child)


def _block() -> None:
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset_child() -> None:
    _remove_handler()
    _unblock()
