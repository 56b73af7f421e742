"""Cleans up the tasks that `bench` and `drill` push. A long delay hides them from workers."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from nefia.api.queue import QueueRemove
from nefia.base.errors import NefiaError
from nefia.cli.node_client import NodeClient, poll_until
from nefia.cli.output import note

DELAY = "8760h"
"""The longest that a task may be delayed."""
MAX_REMOVED_TASKS = 1000
MAX_REMOVED_BYTES = 4 << 20
"""The limit on the payloads that one request removes: half of what a daemon accepts."""
RETRY_SECONDS = 20.0
"""How long to wait for a new leader."""
PAUSE_SECONDS = 0.1


def remove(
    clients: Sequence[NodeClient], ids: Sequence[str], timeout: float, payload_bytes: int = 0
) -> Iterator[int]:
    """Remove tasks in batches, and yield the size of each. Stop early if no leader responds.

    After `timeout` seconds without an answer, the next client is tried.
    """

    def removed(batch: Sequence[str]) -> bool:
        for client in clients:
            with suppress(NefiaError):
                client.call(QueueRemove(tuple(batch)), timeout, forward=True)
                return True
        return False

    count = min(MAX_REMOVED_TASKS, MAX_REMOVED_BYTES // (payload_bytes + 1))
    for start in range(0, len(ids), count):
        batch = ids[start : start + count]
        if not retry(partial(removed, batch)):
            return
        yield len(batch)


def retry(attempt: Callable[[], bool]) -> bool:
    """Retry `attempt` for up to `RETRY_SECONDS`, and return whether it succeeded."""
    return poll_until(attempt, RETRY_SECONDS, PAUSE_SECONDS)


def note_leftovers(left: int, queue: str) -> None:
    if left:
        note(
            f"note: up to {left} tasks are left in the queue {queue}. No worker gets them; "
            f"`nefia queue list --queue {queue} --state pending` shows them."
        )
