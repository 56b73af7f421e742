"""`nefia.Worker`: claims tasks, extends their leases during the work, and reports the results."""

from __future__ import annotations

import inspect
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, TypeVar

from nefia.admin.attempts import TRANSIENT, pauses
from nefia.admin.client import Abandoned, abandoned_when, new_request_id
from nefia.admin.task_text import error_text, result_text, shortened_error
from nefia.admin.termination import exits_noted, sigterm_deferred
from nefia.admin.typed_client import Client, Task
from nefia.base.errors import (
    AddressUnavailable,
    Conflict,
    DataDamaged,
    DataInUse,
    Internal,
    InvalidArgument,
    LeaseLost,
    NefiaError,
    NotFound,
    NotInitialized,
    Overloaded,
    TooLarge,
)
from nefia.base.text import format_duration

T = TypeVar("T")

WAIT_SECONDS = 20.0
"""How long one claim waits for a task."""
PAUSE_SECONDS = 1.0
SHORTEN_AFTER_SECONDS = 0.5
"""Allows one retry before a short form is stored, in case the leader was only busy."""
DROPPED = "the result was dropped, since the state was full"
ERROR_DROPPED = "the error was dropped, since the state was full"
CERTAIN_SHARE = 0.95
"""The part of a lease that a worker relies on. The rest allows for clocks that drift."""

_RETRYABLE = (*TRANSIENT, Overloaded, NotInitialized, AddressUnavailable, DataDamaged, DataInUse)
_TASK_IS_GONE = (LeaseLost, Conflict, NotFound)

_log = logging.getLogger("nefia.worker")


def _now() -> float:
    """Seconds on a clock that keeps running while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class AttemptFailed(Exception):
    """Fails an attempt with exactly this error. `retry_after` is that of `Client.fail`.

    `short_error` is stored instead if the state has no room for the error.
    """

    def __init__(self, error: str, retry_after: float | None = None, short_error: str = "") -> None:
        super().__init__(error)
        self.error = error
        self.retry_after = retry_after
        self.short_error = short_error


@dataclass(frozen=True)
class ShortenableResult:
    """A result of `do`, with a short form that is stored if the state has no room for it."""

    whole: object
    short: object


class Lease:
    """Tells the function that works on a task whether the task is still this worker's."""

    def __init__(self) -> None:
        self._until = 0.0
        self._is_timed_out = False

    @property
    def held(self) -> bool:
        """False once another worker may have the task."""
        return _now() < self._until and not self._is_timed_out

    def check(self) -> None:
        """Raise LeaseLost unless the lease is held."""
        if self._is_timed_out:
            raise LeaseLost(
                "the time limit has ended the lease, so another worker may have the task"
            )
        if not self.held:
            raise LeaseLost("the lease could not be extended, so another worker may have the task")


class Worker:
    """Works on the tasks of `queue`, or of all queues if it is empty, one task at a time.

    `do(task, lease)` returns the task's result, and whatever it raises fails the attempt, even
    SystemExit. A thread extends the lease meanwhile. The other arguments are those of
    `Client.claim`.

    `do` must have finished its work when it returns. An `async def` or a generator has not even
    begun by then, so it is refused with InvalidArgument.

    After `time_limit` seconds the attempt fails and the lease ends, so that another worker can take
    the task. Python cannot interrupt `do`. This worker waits for it, and discards what it returns.
    """

    def __init__(
        self,
        client: Client,
        queue: str,
        do: Callable[[Task, Lease], Any],
        *,
        name: str | None = None,
        host: str = "",
        or_no_host: bool = False,
        order: Literal["fair", "oldest"] | None = None,
        lease: float = 30,
        time_limit: float | None = None,
    ) -> None:
        if _defers_its_work(do):
            raise _not_run("is an async function or a generator")
        if time_limit is not None and not _is_time_limit(time_limit):
            raise InvalidArgument(
                f"time_limit must be a number of seconds above 0, or None, not {time_limit!r}"
            )
        self._time_limit = time_limit
        self._client = client
        self._do = do
        self._lease_seconds = lease
        self._claim = partial(
            client.claim,
            queue,
            worker=name,
            host=host,
            or_no_host=or_no_host,
            order=order,
            lease=lease,
            wait=WAIT_SECONDS,
        )
        self._stopping = False

    def stop(self) -> None:
        """Make `run` return after the current task. Safe in other threads and signal handlers."""
        self._stopping = True

    def run(self) -> None:
        """Work until `stop` is called, through failovers and outages of any length.

        In the main thread, SIGTERM lets the current task finish and then raises SystemExit, unless
        the program has its own handler. After the program's clean-up the process dies by that
        signal. Other threads may delay this by 5 seconds at most.

        Raises permanent errors, such as InvalidArgument and Permission. A task's KeyboardInterrupt,
        or its SystemExit while the worker is stopping, is raised again once the attempt has failed.
        """
        with exits_noted(self.stop), sigterm_deferred(self.stop):
            while not self._stopping:
                self._take_task()

    def _take_task(self) -> None:
        # These are raised only while the worker is stopping.
        with suppress(Abandoned, *_RETRYABLE):
            with abandoned_when(lambda: self._stopping):
                task = self._retry(self._claim, lambda: not self._stopping)
            if task:
                self._perform(task)

    def _perform(self, task: Task) -> None:
        lease = Lease()
        finished = threading.Event()
        try:
            # The answer to a repeated claim may be old, so the lease is confirmed first.
            self._extend(task, lease, lambda: not self._stopping)
            threading.Thread(
                target=self._keep_lease, args=(task, lease, finished), daemon=True
            ).start()
            self._attempt(task, lease, finished)
        except (*_TASK_IS_GONE, Internal, Overloaded) as error:
            _log.warning("task %s was given up: %s", task.id, error)
        finally:
            finished.set()

    def _attempt(self, task: Task, lease: Lease, finished: threading.Event) -> None:
        """Call `do`, and report its outcome unless the time limit has failed the attempt."""
        failure = None
        result = None
        pid = os.getpid()
        try:
            with self._time_limited(task, lease, finished):
                result = self._do(task, lease)
        except AttemptFailed as error:
            failure = error
        except BaseException as error:
            if os.getpid() != pid:
                raise  # A child that the task has forked must end, and not become a second worker.
            if self._ends_the_program(error):
                self.stop()
                with suppress(NefiaError):  # The task then returns when its lease expires.
                    self._fail(task, AttemptFailed(error_text(error), retry_after=0), lease)
                raise
            _log.warning("task %s failed", task.id, exc_info=True)
            failure = AttemptFailed(error_text(error))
        if lease._is_timed_out:
            _log.warning("task %s has ended after its time limit, so its outcome is lost", task.id)
        elif failure is not None:
            self._fail(task, failure, lease)
        else:
            self._refuse_deferred_work(task, result, lease)
            self._acknowledge(task, result, lease)

    def _ends_the_program(self, error: BaseException) -> bool:
        if isinstance(error, BaseExceptionGroup):  # Trio wraps the exceptions of its tasks.
            return any(map(self._ends_the_program, error.exceptions))
        if isinstance(error, SystemExit):
            return self._stopping
        return isinstance(error, KeyboardInterrupt)

    @contextmanager
    def _time_limited(self, task: Task, lease: Lease, finished: threading.Event) -> Iterator[None]:
        """After the block, the time limit has either failed the attempt or never will."""
        if self._time_limit is None:
            yield
            return
        error = f"the attempt has exceeded its time limit of {format_duration(self._time_limit)}"

        def time_out() -> None:
            lease._is_timed_out = True
            finished.set()  # The lease then expires, even if the failure cannot be reported.
            _log.warning("task %s: %s", task.id, error)
            with suppress(NefiaError):
                self._fail(task, AttemptFailed(error), lease)

        timer = threading.Timer(self._time_limit, time_out)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()

    def _refuse_deferred_work(self, task: Task, result: object, lease: Lease) -> None:
        """Catch what a wrapper, such as a lambda or a decorator, has hidden from the constructor.

        This ends `run`, since the same mistake would use up the attempts of every task.
        """
        is_generator = inspect.isgenerator(result) or inspect.isasyncgen(result)
        is_pending = inspect.isawaitable(result) or isinstance(result, Future)
        if not is_generator and not is_pending:
            return
        if inspect.iscoroutine(result):
            result.close()
        mistake = _not_run(f"has returned an object of the type {type(result).__name__}")
        with suppress(NefiaError):  # The task then returns when its lease expires.
            self._fail(task, AttemptFailed(mistake.message, retry_after=0), lease)
        raise mistake

    def _acknowledge(self, task: Task, result: Any, lease: Lease) -> None:
        """Acknowledge finished work in any case.

        A result that nefia refuses is sent as text. One that does not fit into the state is
        replaced by its short form, or else dropped.
        """
        short: object = DROPPED
        patience = self._lease_seconds
        if isinstance(result, ShortenableResult):
            short = result.short
            patience = SHORTEN_AFTER_SECONDS
            result = result.whole
        try:
            try:
                self._report(partial(self._client.ack, task, result), lease, patience)
            except (InvalidArgument, TooLarge) as refusal:
                _log.warning("the result of task %s is stored as text: %s", task.id, refusal)
                self._report(partial(self._client.ack, task, result_text(result)), lease)
        except Overloaded:
            _log.warning("the result of task %s is cut, since the state is full", task.id)
            self._report(partial(self._client.ack, task, short), lease)

    def _fail(self, task: Task, failure: AttemptFailed, lease: Lease) -> None:
        fail = partial(self._client.fail, task, retry_after=failure.retry_after)
        patience = SHORTEN_AFTER_SECONDS if failure.short_error else self._lease_seconds
        try:
            self._report(partial(fail, shortened_error(failure.error)), lease, patience)
        except Overloaded:
            _log.warning(
                "the error of task %s is dropped, since the state is full: %s", task.id, failure
            )
            self._report(partial(fail, failure.short_error or ERROR_DROPPED), lease)

    def _report(
        self, answer: Callable[..., Task], lease: Lease, patience: float | None = None
    ) -> None:
        """Send a task's result or error, with retries.

        If the state is full, retry only for `patience` seconds, by default for one lease. The
        state gets room only when tasks finish, so all workers could otherwise wait for ever.
        """
        full_until = _now() + (patience or self._lease_seconds)
        self._retry(answer, lambda: lease.held or not self._stopping, full_until)

    def _keep_lease(self, task: Task, lease: Lease, finished: threading.Event) -> None:
        try:
            while not finished.wait(self._lease_seconds / 3):
                self._extend(task, lease, lambda: not finished.is_set())
        except NefiaError:
            lease._until = 0.0

    def _extend(self, task: Task, lease: Lease, go_on: Callable[[], bool]) -> None:
        """Extend the lease. If it has expired by the time of the answer, extend it again."""
        while True:
            asked_at = _now()
            self._retry(lambda request_id: self._client.extend(task, self._lease_seconds), go_on)
            lease._until = asked_at + CERTAIN_SHARE * self._lease_seconds
            if lease.held:
                return

    def _retry(
        self, change: Callable[..., T], go_on: Callable[[], bool], full_until: float = math.inf
    ) -> T:
        """Retry a change under one request id until it has an outcome or `go_on` returns False."""
        request_id = new_request_id()
        pause = pauses(PAUSE_SECONDS)
        while True:
            try:
                return change(request_id=request_id)
            except _RETRYABLE as error:
                if not go_on() or (isinstance(error, Overloaded) and _now() >= full_until):
                    raise
                _log.warning("retrying after %s: %s", error.code, error)
            time.sleep(next(pause))


def _defers_its_work(do: Callable[..., object]) -> bool:
    kinds = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    return any(is_kind(do) or is_kind(type(do).__call__) for is_kind in kinds)


def _not_run(mistake: str) -> InvalidArgument:
    return InvalidArgument(
        f"the worker's function {mistake}, so its work would never run",
        hint="pass a plain function that returns when the work is done; for async code, see "
        "docs/guides/queue.md#async-programs",
    )


def _is_time_limit(seconds: object) -> bool:
    return isinstance(seconds, int | float) and 0 < seconds < threading.TIMEOUT_MAX
