"""A thread that does a store's blocking disk calls, so that the event loop never waits.

`trio.to_thread` starts or wakes a worker for each call, which costs about 150 us. This costs one
queue operation and one wake-up of the loop.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

import outcome
import trio

MAX_WAITING_JOBS = 1024
"""More waiting jobs mean that a caller submits them without awaiting the results."""

type Then[T] = Callable[[outcome.Outcome[T]], None]


class IoJob[T]:
    """A job of an `IoThread`. `IoThread.begin` creates it."""

    def __init__(self, work: Callable[[], T], then: Then[T]) -> None:
        self._work = work
        self._then = then
        self._token = trio.lowlevel.current_trio_token()
        self._result: outcome.Outcome[T] | None = None
        self._waiting: trio.lowlevel.Task | None = None

    async def wait(self) -> T:
        """Return the job's result or raise its error. Only one task may wait.

        A cancelled caller stops waiting, but the job is still carried out, in order.
        """
        if self._result is not None:
            await trio.lowlevel.checkpoint()
            return self._result.unwrap()
        self._waiting = trio.lowlevel.current_task()
        result: T = await trio.lowlevel.wait_task_rescheduled(self._abandon)
        return result

    def perform(self) -> None:
        """Run the job. The thread calls this."""
        result = outcome.capture(self._work)
        with suppress(trio.RunFinishedError):  # The event loop has ended.
            self._token.run_sync_soon(self._done, result)

    def _done(self, result: outcome.Outcome[T]) -> None:
        self._result = result
        self._then(result)
        if self._waiting is not None:
            trio.lowlevel.reschedule(self._waiting, result)

    def _abandon(self, _: object) -> trio.lowlevel.Abort:
        self._waiting = None
        return trio.lowlevel.Abort.SUCCEEDED


class IoThread:
    """Runs jobs one at a time, in the order of their submission."""

    def __init__(self, name: str) -> None:
        self._unfinished = 0
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._stopped = False
        # It is a daemon thread, so that a dead disk cannot keep the process alive.
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def begin[T](self, work: Callable[[], T], then: Then[T] = lambda result: None) -> IoJob[T]:
        """Queue `work`. It runs whether or not a task waits for it.

        Afterwards `then` is called in the event loop, and must not raise.
        """
        assert not self._stopped, "the store is closed"
        assert self._jobs.qsize() < MAX_WAITING_JOBS, "too many jobs are waiting"
        job = IoJob(work, partial(self._finished, then))
        self._unfinished += 1
        self._jobs.put(job.perform)
        return job

    def _finished[T](self, then: Then[T], result: outcome.Outcome[T]) -> None:
        self._unfinished -= 1
        then(result)

    @property
    def unfinished(self) -> int:
        """The number of jobs whose end the event loop has not seen yet."""
        return self._unfinished

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in the thread and return its result. See `IoJob.wait`."""
        await trio.lowlevel.checkpoint_if_cancelled()
        return await self.begin(work).wait()

    def stop(self) -> None:
        """Accept no more jobs. The thread ends after the queued ones."""
        self._stopped = True
        self._jobs.put(None)

    def join(self) -> None:
        """Block until the thread has ended. Do not call it in the event loop."""
        self._thread.join()

    def _work(self) -> None:
        while (perform := self._jobs.get()) is not None:
            perform()
            del perform  # Otherwise its result would stay in memory until the next job.
