"""Counts the calls that an attempt has given to asyncio's default executor.

A task awaits `asyncio.to_thread(upload)`, and is cancelled. That ends only the wait: the upload
goes on in its thread, and would run beside the next attempt. So an attempt lasts until such calls
have returned. asyncio has no hook for that, and its default executor may be the program's own. So
the loop's `run_in_executor`, which `to_thread` uses too, is wrapped while a worker runs.

Trio needs none of this, since a cancelled `trio.to_thread.run_sync` waits for its thread.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

CALLS: ContextVar[set[Future[None]]] = ContextVar("nefia.thread_calls")
"""The calls of the running attempt. A future is done once its call has ended, or never begins."""

_workers: Counter[asyncio.AbstractEventLoop] = Counter()
"""The number of running workers of each loop that has any."""


@contextmanager
def counting_calls(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    original = loop.run_in_executor
    if not _workers[loop]:
        loop.run_in_executor = partial(_run_in_executor, original)  # type: ignore[assignment]
    _workers[loop] += 1
    try:
        yield
    finally:
        _workers[loop] -= 1
        if not _workers[loop]:
            del _workers[loop]
            del loop.run_in_executor


def _run_in_executor(
    original: Callable[..., asyncio.Future[Any]],
    executor: Executor | None,
    func: Callable[..., object],
    *args: object,
) -> asyncio.Future[Any]:
    calls = CALLS.get(None)
    if calls is None or executor is not None:
        return original(executor, func, *args)
    ended: Future[None] = Future()

    def call() -> object:
        if not ended.set_running_or_notify_cancel():
            return None
        try:
            return func(*args)
        finally:
            ended.set_result(None)

    awaited = original(None, call)
    calls.add(ended)
    ended.add_done_callback(calls.discard)
    awaited.add_done_callback(lambda _: ended.cancel())  # It has no effect once the call has begun.
    return awaited
