"""Tells whoever waits for a task that no worker serves it, as after a mistyped `--queue`."""

import time
from collections.abc import Sequence
from datetime import datetime

from nefia.api.queue import QueueStats, Task
from nefia.base.errors import NefiaError
from nefia.base.text import format_duration, listed
from nefia.cli.framework import Setup
from nefia.cli.output import note

PATIENCE_SECONDS = 5.0
ANSWER_SECONDS = 1.0


class UnclaimedTasks:
    """Gives one note for each queue in which a task is ready while nothing is leased."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._idle_since: dict[str, float] = {}
        self._noted: set[str] = set()

    def watch(self, pending: Sequence[Task]) -> None:
        """Print the notes that are due. Call this after each poll, with the tasks still pending."""
        ready = [task for task in pending if _is_ready(task)]
        for queue in sorted({task.queue for task in ready} - self._noted):
            now = time.monotonic()
            if now - self._idle_since.setdefault(queue, now) < PATIENCE_SECONDS:
                continue
            if self._is_worked_on(queue):
                del self._idle_since[queue]
                continue
            self._noted.add(queue)
            names = [task.host or f"task {task.id}" for task in ready if task.queue == queue]
            note(
                f"Still waiting. No worker has claimed {listed(names)} from the queue {queue} in "
                f"{format_duration(PATIENCE_SECONDS)}. Check the names, and that a worker runs: "
                "`nefia queue stats` and `nefia service list` show that."
            )

    def _is_worked_on(self, queue: str) -> bool:
        try:
            page = self._setup.call(QueueStats(queue=queue), timeout=ANSWER_SECONDS)
        except NefiaError:  # The workers' socket serves no statistics. The note is still true.
            return False
        return any(counts.leased for counts in page.queues.values())


def _is_ready(task: Task) -> bool:
    is_delayed = task.run_at > task.created_at
    return not is_delayed or datetime.fromisoformat(task.run_at).timestamp() <= time.time()
