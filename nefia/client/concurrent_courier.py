"""The courier of a worker that runs many tasks at once (`async_worker`).

It claims as many tasks as the worker has room for, and they all begin at once. So none is claimed
ahead. The results that have come meanwhile travel with the next claim. While that claim waits for a
task, the thread that keeps the leases sends them instead.
"""

import math
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from nefia.api.queue import QueueExchange, Task
from nefia.api.values import MAX_CLAIM_TASKS
from nefia.base.errors import Conflict, LeaseLost, NefiaError, NotFound
from nefia.client.admin_client import ABANDON_SECONDS
from nefia.client.courier import Courier
from nefia.client.held_tasks import EXTEND_SHARE, Held, HeldTasks, Phase, boot_time
from nefia.client.kept_connections import MAX_IDLE
from nefia.client.reports import Outcome
from nefia.client.typed_client import Client

REPORT_SECONDS = 0.005
"""How long a result waits for others, while no claim is expected."""
RIDE_SECONDS = 0.25
"""How long a result waits for a claim that is expected to take it along."""


class ConcurrentTasks(HeldTasks):
    """The tasks of a worker that runs up to `concurrency` at once."""

    def __init__(self, lease_seconds: float, time_limit: float | None, concurrency: int) -> None:
        super().__init__(lease_seconds, time_limit)
        self._concurrency = concurrency
        self._busy: set[Held] = set()
        """The tasks whose function has not returned, even if their time limit is over."""

    def next_limit(self) -> int:
        self._durations.clear()
        return min(self._concurrency - len(self._busy), MAX_CLAIM_TASKS)

    def add(self, tasks: Sequence[Task], asked_at: float, now: float) -> None:
        super().add(tasks, asked_at, now)
        for held in self._waiting:
            held.due = math.inf

    def begin(self, now: float) -> Held | None:
        if held := super().begin(now):
            self._busy.add(held)
        return held

    def finish(self, held: Held, outcome: Outcome, now: float) -> None:
        super().finish(held, outcome, now)
        self._busy.remove(held)

    def ask_again(self, held: Held, now: float) -> None:
        """Go on with the extensions of a lease that has run out, to hear of the next claim."""
        if held.phase is Phase.RUNNING:
            held.extend_at = now + EXTEND_SHARE * self._lease_seconds

    def hasten_reports(self, due: float) -> None:
        for held in self._all:
            if held.phase is Phase.FINISHED:
                held.due = min(held.due, due)

    def return_unstarted(self, now: float) -> None:
        """Return the tasks that the event loop has not got to. All that it has are finished."""
        for held in self._busy:
            if held.phase is Phase.RUNNING:
                self._set_outcome(held, Outcome.returned(held.task), now)


class ConcurrentCourier(Courier):
    """One thread calls `claim`, `begin` and `drain`. The event loop calls only `finish`.

    `on_taken` is called, in any thread, with a task that is cancelled or has another attempt.
    """

    _tasks: ConcurrentTasks
    _extensions_at_once = MAX_IDLE

    def __init__(
        self,
        client: Client,
        wanted: QueueExchange,
        tasks: ConcurrentTasks,
        is_stopping: Callable[[], bool],
        on_taken: Callable[[Held], None],
    ) -> None:
        super().__init__(client, wanted, tasks, is_stopping)
        self._on_taken = on_taken
        self._room = threading.Condition(self._lock)
        self._report_seconds = RIDE_SECONDS

    def claim(self) -> None:
        """Wait for room, and then claim as `Courier` does."""
        with self._lock:
            while not (self._tasks.next_limit() or self._is_stopping()):
                self._room.wait(ABANDON_SECONDS)  # A signal's handler must not take the lock.
        if not self._is_stopping():
            super().claim()

    def finish(self, held: Held, outcome: Outcome) -> None:
        with self._lock:
            now = boot_time()
            self._tasks.finish(held, outcome, now)
            held.due = now + self._report_seconds
            self._wake_by(held.due)
            self._room.notify()

    def drain(self, await_tasks: Callable[[], object]) -> None:
        """Report each task as it ends, until `await_tasks` returns. Return all the others."""
        with self._lock:
            self._tasks.return_waiting(boot_time())
        with self._reporting_meanwhile():
            await_tasks()
        with self._lock:
            self._tasks.return_unstarted(boot_time())

    def _lose(self, held: Held, refusal: NefiaError) -> None:
        """A task whose lease has only run out goes on, since its late result may still count."""
        with self._lock:
            self._tasks.lost(held)
            if isinstance(refusal, LeaseLost):
                self._tasks.ask_again(held, boot_time())
                self._wake_by(held.next_due)
        if isinstance(refusal, Conflict | NotFound):
            self._on_taken(held)

    def _report_and_wait(self) -> None:
        # `_report_all` might never end, since further tasks finish all the time.
        self._retry(self._report_finished, lambda: not self._is_stopping())
        with self._lock:
            limit = self._tasks.next_limit()
        with self._reporting_meanwhile():
            self._wait_for_tasks(limit)

    @contextmanager
    def _reporting_meanwhile(self) -> Iterator[None]:
        with self._lock:
            self._report_seconds = REPORT_SECONDS
            self._tasks.hasten_reports(boot_time() + REPORT_SECONDS)
            self._wake_by(self._tasks.next_due)
        try:
            yield
        finally:
            self._report_seconds = RIDE_SECONDS
