"""`nefia.Worker`: claims tasks, extends their leases during the work, and reports the results."""

from __future__ import annotations

import inspect
import logging
import math
import reprlib
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Literal, TypeVar

from nefia.admin.typed_client import TRANSIENT, Client, Task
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

T = TypeVar("T")

WAIT_SECONDS = 20.0
"""How long one claim waits for a task, and so how long an idle worker may take to stop."""
PAUSE_SECONDS = 1.0
MAX_TEXT_CHARACTERS = 4000
"""The length of an error, or of a result that is sent as text."""
DROPPED = "the result was dropped, since the state was full"
CERTAIN_SHARE = 0.95
"""The part of a lease that a worker relies on. The rest allows for clocks that drift."""

_RETRYABLE = (*TRANSIENT, Overloaded, NotInitialized, AddressUnavailable, DataDamaged, DataInUse)
_TASK_IS_GONE = (LeaseLost, Conflict, NotFound)

_log = logging.getLogger("nefia.worker")


def _now() -> float:
    """Seconds on a clock that keeps running while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Lease:
    """Tells the function that works on a task whether the task is still this worker's."""

    def __init__(self) -> None:
        self._until = 0.0

    @property
    def held(self) -> bool:
        """False once another worker may have the task."""
        return _now() < self._until

    def check(self) -> None:
        """Raise LeaseLost unless the lease is held."""
        if not self.held:
            raise LeaseLost("the lease could not be extended, so another worker may have the task")


class Worker:
    """Works on the tasks of `queue`, or of all queues if it is empty, one task at a time.

    `do(task, lease)` returns the task's result, and an exception fails the attempt. A thread
    extends the lease meanwhile. The other arguments are those of `Client.claim`.

    `do` must have finished its work when it returns. An `async def` or a generator has not even
    begun by then, so it is refused with InvalidArgument.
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
    ) -> None:
        if _defers_its_work(do):
            raise _not_run("is an async function or a generator")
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

        Raises permanent errors, such as InvalidArgument and Permission.
        """
        while not self._stopping:
            with suppress(*_RETRYABLE):  # These are raised only while the worker is stopping.
                if task := self._retry(self._claim, lambda: not self._stopping):
                    self._perform(task)

    def _perform(self, task: Task) -> None:
        lease, finished = Lease(), threading.Event()
        try:
            # The answer to a repeated claim may be old, so the lease is confirmed first.
            self._extend(task, lease, lambda: not self._stopping)
            threading.Thread(
                target=self._keep_lease, args=(task, lease, finished), daemon=True
            ).start()
            try:
                result = self._do(task, lease)
            except Exception as error:
                _log.warning("task %s failed", task.id, exc_info=True)
                self._report(partial(self._client.fail, task, _as_text(error)), lease)
            else:
                self._refuse_deferred_work(task, result, lease)
                self._acknowledge(task, result, lease)
        except (*_TASK_IS_GONE, Internal, Overloaded) as error:
            _log.warning("task %s was given up: %s", task.id, error)
        finally:
            finished.set()

    def _refuse_deferred_work(self, task: Task, result: object, lease: Lease) -> None:
        """Catch what a wrapper, such as a lambda or a decorator, has hidden from the constructor.

        This ends `run`, since the same mistake would use up the attempts of every task.
        """
        is_generator = inspect.isgenerator(result) or inspect.isasyncgen(result)
        if not is_generator and not inspect.isawaitable(result):
            return
        if inspect.iscoroutine(result):
            result.close()
        mistake = _not_run(f"has returned an object of the type {type(result).__name__}")
        with suppress(NefiaError):  # The task then returns when its lease expires.
            self._report(partial(self._client.fail, task, mistake.message, retry_after=0), lease)
        raise mistake

    def _acknowledge(self, task: Task, result: Any, lease: Lease) -> None:
        """Acknowledge finished work in any case.

        A result that nefia refuses is sent as text. One that does not fit into the state is
        dropped.
        """
        try:
            try:
                self._report(partial(self._client.ack, task, result), lease)
            except (InvalidArgument, TooLarge):
                self._report(partial(self._client.ack, task, _as_text(result)), lease)
        except Overloaded:
            _log.warning("the result of task %s is dropped, since the state is full", task.id)
            self._report(partial(self._client.ack, task, DROPPED), lease)

    def _report(self, answer: Callable[..., Task], lease: Lease) -> None:
        """Report a result. A full state is retried for one lease only, since it gets space only
        when tasks finish."""
        full_until = _now() + self._lease_seconds
        self._retry(answer, lambda: lease.held or not self._stopping, full_until)

    def _keep_lease(self, task: Task, lease: Lease, finished: threading.Event) -> None:
        try:
            while not finished.wait(self._lease_seconds / 3):
                self._extend(task, lease, lambda: not finished.is_set())
        except NefiaError:
            lease._until = 0.0

    def _extend(self, task: Task, lease: Lease, go_on: Callable[[], bool]) -> None:
        """Extend the lease, and repeat that if the answer came so late that the lease has
        expired.
        """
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
        request_id = uuid.uuid4().hex
        while True:
            try:
                return change(request_id=request_id)
            except _RETRYABLE as error:
                if not go_on() or (isinstance(error, Overloaded) and _now() >= full_until):
                    raise
                _log.warning("retrying after %s: %s", error.code, error)
            time.sleep(PAUSE_SECONDS)


def _defers_its_work(do: Callable[..., object]) -> bool:
    kinds = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    return any(is_kind(do) or is_kind(type(do).__call__) for is_kind in kinds)


def _not_run(mistake: str) -> InvalidArgument:
    return InvalidArgument(
        f"the worker's function {mistake}, so its work would never run",
        hint="pass a plain function that returns when the work is done; for async code, see "
        "docs/guides/queue.md#async-programs",
    )


def _as_text(value: object) -> str:
    """Return any value as text that is short enough for a result or an error."""
    shown = reprlib.Repr()
    shown.maxstring = shown.maxother = MAX_TEXT_CHARACTERS
    try:
        text = shown.repr(value)[:MAX_TEXT_CHARACTERS]
    except ValueError as error:  # an integer with thousands of digits
        return str(error)
    return text.encode(errors="replace").decode()
