"""Polls for conditions, in a thread or in Trio.

Each wait ends as soon as its condition holds. Its limit only ends a test that has failed, and is
generous, so that a busy machine causes no failure.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import trio

IN_GUEST = "NEFIA_TEST_GUEST" in os.environ
"""True if the tests run on the emulated machine of tests/kernel."""
SLOWDOWN = 4 if IN_GUEST else 1
"""The factor for limits that only end a failed test."""
LIMIT_SECONDS = 60.0 * SLOWDOWN
POLL_SECONDS, MAX_POLL_SECONDS = 0.005, 0.5 if IN_GUEST else 0.05
"""The pause grows with the wait, because polling takes CPU time from the daemons."""
TRIO_POLL_SECONDS = 0.001
"""This pause is shorter, because it is the resolution of measurements in simulated time."""


def until(
    condition: Callable[[], Any],
    what: str,
    seconds: float = LIMIT_SECONDS,
    pause: float = POLL_SECONDS,
    max_pause: float = MAX_POLL_SECONDS,
) -> Any:
    """Return the first true value of `condition()`."""
    began = time.monotonic()
    while (waited := time.monotonic() - began) < seconds:
        if value := condition():
            return value
        time.sleep(max(pause, min(waited / 20, max_pause)))
    raise AssertionError(f"not within {seconds:g} s: {what}")


at_leisure = partial(until, pause=0.1)
"""Polls rarely, where frequent polling would disturb a measurement."""
as_soon_as = partial(until, max_pause=POLL_SECONDS)
"""Polls often, for a condition that holds only briefly."""


async def eventually(condition: Callable[[], object], seconds: float = LIMIT_SECONDS) -> float:
    """Assert that `condition` comes to hold, and return how long that took."""
    began = trio.current_time()
    with trio.move_on_after(seconds):
        while not condition():  # noqa: ASYNC110 - a test may wait for anything
            await trio.sleep(TRIO_POLL_SECONDS)
        return trio.current_time() - began
    raise AssertionError(f"not within {seconds:g} s: {condition}")


async def eventually_on_stderr(text: str) -> None:
    """Wait until another process has written `text`, in a test that uses `capfd`.

    Polling `capfd.readouterr` would lose what is written between its read and its truncation.
    """
    await eventually(lambda: text.encode() in Path("/proc/self/fd/2").read_bytes())


@contextmanager
def repeating(sample: Callable[[], object], seconds: float) -> Iterator[None]:
    """Call `sample` in a thread during the block. Its exception is raised at the end."""
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(seconds):
            sample()

    with ThreadPoolExecutor(1) as thread:
        sampling = thread.submit(repeat)
        try:
            yield
        finally:
            ended.set()
    sampling.result()
