"""The tasks that `bench` and `drill` push: no worker gets one, and they are removed afterwards."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from nefia.base.errors import NefiaError
from nefia.cli.node_client import NodeClient, poll_until
from nefia.cli.output import note

DELAY = "8760h"
"""The longest that a task may be delayed."""
MAX_REMOVED_TASKS = 1000
MAX_REMOVED_BYTES = 4 << 20
"""Of the payloads of tasks that one request removes: half of what a daemon takes."""
PATIENCE_SECONDS = 20.0
"""For a leader to be there again."""
PAUSE_SECONDS = 0.1


def remove(
    ways: Sequence[NodeClient], ids: Sequence[str], timeout: float, payload_bytes: int = 0
) -> Iterator[int]:
    """Yields how many each request has removed; ends early where no leader does it.

    `timeout`: the seconds for one answer, after which the next way is tried.
    """

    def removed(batch: Sequence[str]) -> bool:
        for way in ways:
            with suppress(NefiaError):
                way.ask("queue_remove", timeout, ids=batch, forward=True)
                return True
        return False

    count = min(MAX_REMOVED_TASKS, MAX_REMOVED_BYTES // (payload_bytes + 1))
    for start in range(0, len(ids), count):
        batch = ids[start : start + count]
        if not patiently(partial(removed, batch)):
            return
        yield len(batch)


def patiently(attempt: Callable[[], bool]) -> bool:
    """Whether it succeeds, tried again and again for PATIENCE_SECONDS."""
    return poll_until(attempt, PATIENCE_SECONDS, PAUSE_SECONDS)


def note_leftovers(left: int, queue: str) -> None:
    if left:
        note(
            f"note: up to {left} tasks are left in the queue {queue}. No worker gets them; "
            f"`nefia queue list --queue {queue} --state pending` shows them."
        )
