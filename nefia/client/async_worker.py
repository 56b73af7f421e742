"""`nefia.AsyncWorker`: runs an `async def` for many tasks at once, under Trio or asyncio.

The event loop only runs the tasks. Claims, reports and leases are the work of the same courier as
the blocking worker's, in two threads. So a task that blocks the loop costs no other task its lease,
and a cancellation never lands between a claim and its answer.
"""

import inspect
import math
import os
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, Literal

from nefia.api.queue import Task
from nefia.base.errors import InvalidArgument
from nefia.client.async_attempt import AsyncAttempt
from nefia.client.async_client import AsyncClient
from nefia.client.concurrent_courier import ConcurrentCourier, ConcurrentTasks
from nefia.client.held_tasks import Held, Lease
from nefia.client.overrun import Overrun, overrun_of
from nefia.client.reports import AttemptFailed, AttemptPostponed, Outcome
from nefia.client.running_loop import running_loop
from nefia.client.running_task import RUNNING
from nefia.client.termination import sigterm_deferred_for_all
from nefia.client.typed_client import Client
from nefia.client.worker import (
    GENERATORS,
    BaseWorker,
    deferred_work,
    failed,
    interrupted,
    is_one_of,
    not_run,
)

MAX_CONCURRENCY = 10_000
LAST_REPORTS_SECONDS = 5.0
"""How long a cancelled worker waits for its last reports. Its thread tries on after that."""
POSTPONE_SECONDS = 1.0
"""How long a task is returned for, while its earlier attempt goes on in this worker."""
STILL_RUNS = "its earlier attempt has not ended yet"


class AsyncWorker(BaseWorker):
    """Works on up to `concurrency` tasks of `queue` at once, each by `await do(task, lease)`.

    The other arguments are those of `Worker`, and so is what becomes of results and exceptions.

    After `time_limit` seconds `do` is cancelled, and its attempt has failed. The other tasks go on.
    `do` is also cancelled when its task is cancelled, or has gone to another worker.

    An attempt lasts until its calls of `asyncio.to_thread` and of the default executor have
    returned. This worker begins no other attempt of the task meanwhile.
    """

    def __init__(
        self,
        client: AsyncClient,
        queue: str,
        do: Callable[[Task, Lease], Awaitable[Any]],
        *,
        concurrency: int = 1,
        name: str | None = None,
        host: str = "",
        or_no_host: bool = False,
        order: Literal["fair", "oldest"] | None = None,
        lease: float = 30,
        time_limit: float | None = None,
        in_order: bool = False,
    ) -> None:
        if is_one_of(do, *GENERATORS):
            raise not_run("is a generator")
        if type(concurrency) is not int or not 1 <= concurrency <= MAX_CONCURRENCY:
            raise InvalidArgument(
                f"concurrency must be a whole number from 1 to {MAX_CONCURRENCY}, "
                f"not {concurrency!r}"
            )
        super().__init__(queue, name, host, or_no_host, order, lease, time_limit, in_order)
        self._client = client
        self._do = do
        self._concurrency = concurrency
        self._attempts: dict[str, AsyncAttempt] = {}
        """By task id. The threads of an attempt can outlast a `run` that is cancelled."""

    async def run(self) -> None:
        """Work until `stop` is called and the running tasks have ended, as `Worker.run` does.

        If this is cancelled, so are the running tasks. They are ready again at once, and have lost
        an attempt. The results of the finished tasks are still reported.
        """
        loop = running_loop()
        await loop.raise_if_cancelled()
        with (
            sigterm_deferred_for_all(self.stop),
            overrun_of(self._time_limit) as overrun,
            loop.counting_thread_calls(),
        ):
            await _Run(self, overrun).work()


class _Run:
    """One call of `AsyncWorker.run`."""

    def __init__(self, worker: AsyncWorker, overrun: Overrun | None) -> None:
        self._worker = worker
        self._overrun = overrun
        self._loop = running_loop()
        self._pid = os.getpid()
        client = Client(worker._client.socket, timeout=worker._client.timeout)
        tasks = ConcurrentTasks(worker._lease_seconds, worker._time_limit, worker._concurrency)
        self._courier = ConcurrentCourier(
            client, worker._claim(), tasks, self._is_stopping, self._on_taken
        )
        self._claimed: deque[Held | None] = deque()
        """What the thread hands to the event loop. None follows the last task."""
        self._arrival = self._loop.event()
        self._is_ending = False
        self._tasks_ended = threading.Event()
        self._thread_ended = self._loop.event()
        self._error: BaseException | None = None
        """What `run` raises once the other tasks have ended."""

    def _is_stopping(self) -> bool:
        return self._is_ending or self._worker._stopping

    def _end_with(self, error: BaseException) -> None:
        self._error = self._error or error
        self._is_ending = True

    # The event loop.

    async def work(self) -> None:
        threading.Thread(target=self._carry, name="nefia-claims", daemon=True).start()
        try:
            await self._run_tasks()
            await self._thread_ended.wait()
        except BaseException:
            await self._loop.wait_despite_cancel(self._thread_ended, LAST_REPORTS_SECONDS)
            raise
        if self._error:
            raise self._error

    async def _run_tasks(self) -> None:
        try:
            async with self._loop.task_group() as start:
                try:
                    while held := await self._next_claimed():
                        start(partial(self._attempt, held))
                finally:
                    self._is_ending = True
        finally:
            self._tasks_ended.set()

    async def _next_claimed(self) -> Held | None:
        while not self._claimed:
            self._arrival = self._loop.event()
            await self._arrival.wait()
        return self._claimed.popleft()

    async def _attempt(self, held: Held) -> None:
        """Call `do`, and give its outcome to the courier."""
        await self._loop.raise_if_cancelled()
        task = held.task
        if not held.lease.held:  # The loop was blocked for long. Another worker may have the task.
            self._courier.finish(held, Outcome.returned(task))
            return
        earlier = self._worker._attempts.get(task.id)
        if earlier is not None and earlier.is_going_on:
            earlier.cancel()
            postponed = AttemptPostponed(STILL_RUNS, POSTPONE_SECONDS)
            self._courier.finish(held, Outcome.failed(task, postponed))
            return
        try:
            result = await self._call_within_limit(held)
            if os.getpid() != self._pid:
                raise SystemExit
        except BaseException as error:
            if os.getpid() != self._pid:
                raise  # A child that the task has forked must end, and not become a second worker.
            # A task of asyncio counts as cancelled even if it has only cancelled itself, as some
            # timeouts do. Its ordinary errors must not end the worker.
            is_cancelled = self._loop.is_cancelled() and not isinstance(error, Exception)
            if is_cancelled or self._worker._ends_the_program(error):
                self._courier.finish(held, interrupted(task, error))
                raise
            self._courier.finish(held, failed(task, error))
        else:
            if mistake := deferred_work(result):
                self._end_with(mistake)  # The same mistake would use up the attempts of every task.
                self._courier.finish(held, Outcome.failed(task, AttemptFailed(mistake.message, 0)))
            else:
                self._courier.finish(held, Outcome.done(task, result))

    async def _call_within_limit(self, held: Held) -> object:
        task_id = held.task.id
        attempt = self._worker._attempts[task_id] = AsyncAttempt(held, self._loop)
        try:
            with self._overrun.watching(task_id) if self._overrun else nullcontext():
                return await attempt.run(self._call(held), self._worker._time_limit or math.inf)
        finally:
            if not attempt.is_going_on and self._worker._attempts.get(task_id) is attempt:
                del self._worker._attempts[task_id]

    def _cancel(self, held: Held) -> None:
        attempt = self._worker._attempts.get(held.task.id)
        if attempt is not None and attempt.held is held:
            attempt.cancel()

    async def _call(self, held: Held) -> object:
        with RUNNING.set((held.task.id, held.task.token)):
            work: object = self._worker._do(held.task, held.lease)
            return await work if inspect.isawaitable(work) else work

    # The courier's threads.

    def _on_taken(self, held: Held) -> None:
        self._loop.call_from_thread(partial(self._cancel, held))

    def _carry(self) -> None:
        try:
            with self._courier as courier:
                try:
                    while not self._is_stopping():
                        courier.claim()
                        self._hand_over(*iter(courier.begin, None))
                finally:
                    self._hand_over(None)
                    courier.drain(self._tasks_ended.wait)
        except BaseException as error:
            self._end_with(error)
            self._hand_over(None)
        finally:
            self._loop.call_from_thread(self._thread_ended.set)

    def _hand_over(self, *claimed: Held | None) -> None:
        self._claimed.extend(claimed)
        self._loop.call_from_thread(lambda: self._arrival.set())
