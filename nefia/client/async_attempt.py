"""One attempt of an `AsyncWorker` at a task: its call of `do`, and the threads that `do` uses."""

from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from nefia.client.event_loops import EventLoop
from nefia.client.held_tasks import Held
from nefia.client.reports import AttemptFailed

TAKEN = "stopped, since the task is cancelled or has another attempt"


class AsyncAttempt:
    """Only the event loop may use it."""

    def __init__(self, held: Held, loop: EventLoop) -> None:
        self.held = held
        self._loop = loop
        self._calls: set[Future[None]] = set()
        self._end_now: Callable[[], None] | None = None
        """Cancels `do`. It is None unless `do` runs."""
        self._is_cancelled = False

    @property
    def is_going_on(self) -> bool:
        return self._end_now is not None or bool(self._calls)

    def cancel(self) -> None:
        if self._end_now is not None and not self._is_cancelled:
            self._is_cancelled = True
            self._end_now()

    async def run(self, work: Coroutine[Any, Any, object], time_limit: float) -> object:
        """Return the result of `work`, or raise its error once its threads have ended.

        A task that has succeeded has no next attempt, so nothing waits for its threads. Nor does a
        worker that is itself cancelled.
        """
        try:
            result = await self._within_limit(work, time_limit)
        except Exception:
            await self._await_threads()
            raise
        if self._is_cancelled:  # It has caught that, and the task may come again.
            await self._await_threads()
        self._calls = set()
        return result

    async def _within_limit(self, work: Coroutine[Any, Any, object], time_limit: float) -> object:
        try:
            with self._loop.noting_thread_calls(self._calls):
                return await self._loop.within(time_limit, work, self._begin)
        except TimeoutError:
            if self._is_cancelled:
                raise AttemptFailed(TAKEN, 0) from None
            raise
        finally:
            self._end_now = None

    def _begin(self, end_now: Callable[[], None]) -> None:
        self._end_now = end_now

    async def _await_threads(self) -> None:
        """Later calls do not count, since a background task of `do` may make them for ever."""
        for call in self._calls.copy():  # The threads remove their calls.
            await self._await_end(call)
        self._calls = set()

    async def _await_end(self, call: Future[None]) -> None:
        ended = self._loop.event()
        call.add_done_callback(lambda _: self._loop.call_from_thread(ended.set))
        await ended.wait()
