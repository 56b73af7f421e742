"""`nefia.Worker`: runs a function for each task. Its `courier` claims and reports them."""

import inspect
import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from typing import Any, Literal

from msgspec.structs import replace

from nefia.api.queue import QueueExchange
from nefia.api.task_facts import Ending
from nefia.base.errors import InvalidArgument
from nefia.client.calls import default_worker_name, duration_of
from nefia.client.courier import Courier
from nefia.client.held_tasks import MAX_TASKS, Held, HeldTasks
from nefia.client.held_tasks import Lease as Lease
from nefia.client.overrun import Overrun, overrun_of
from nefia.client.reports import AttemptFailed, Outcome
from nefia.client.running_task import RUNNING
from nefia.client.task_text import error_text
from nefia.client.termination import exits_deferred, sigterm_deferred
from nefia.client.typed_client import Client, Task

GENERATORS = (inspect.isgeneratorfunction, inspect.isasyncgenfunction)

_log = logging.getLogger("nefia.worker")


class BaseWorker:
    """What `Worker` and `AsyncWorker` share: what they claim, and what an attempt's end means."""

    def __init__(
        self,
        queue: str,
        name: str | None,
        host: str,
        or_no_host: bool,
        order: Literal["fair", "oldest"] | None,
        lease: float,
        time_limit: float | None,
        in_order: bool,
    ) -> None:
        if time_limit is not None and not _is_time_limit(time_limit):
            raise InvalidArgument(
                f"time_limit must be a number of seconds above 0, or None, not {time_limit!r}"
            )
        if in_order and not queue:
            raise InvalidArgument("in_order needs a queue")
        self._time_limit = time_limit
        self._lease_seconds = lease
        self._name = name
        self._wanted = QueueExchange(
            worker="",
            queue=queue or "",
            host=host or "",
            or_no_host=or_no_host or False,
            order=order or "fair",
            lease=duration_of("lease", lease),
            in_order=in_order,
        )
        self._stopping = False

    def stop(self) -> None:
        """Make `run` return after its running tasks. Safe in threads and signal handlers."""
        self._stopping = True

    def _claim(self) -> QueueExchange:
        return replace(self._wanted, worker=self._name or default_worker_name())

    def _ends_the_program(self, error: BaseException) -> bool:
        if isinstance(error, BaseExceptionGroup):  # Trio wraps the exceptions of its tasks.
            return any(map(self._ends_the_program, error.exceptions))
        if isinstance(error, SystemExit):
            return self._stopping
        return isinstance(error, KeyboardInterrupt)


def failed(task: Task, error: BaseException) -> Outcome:
    if isinstance(error, AttemptFailed):
        return Outcome.failed(task, error)
    _log.warning("task %s failed", task.id, exc_info=error)
    return Outcome.failed(task, AttemptFailed(error_text(error)))


def interrupted(task: Task, error: BaseException) -> Outcome:
    """The task is not to blame, so another worker may take it at once."""
    return Outcome.failed(task, AttemptFailed(error_text(error), 0, ending=Ending.UNKNOWN))


class Worker(BaseWorker):
    """Works on the tasks of `queue`, or of all queues if it is empty, one task at a time.

    `do(task, lease)` returns the task's result, and whatever it raises fails the attempt, even
    SystemExit. A thread extends the lease meanwhile. The other arguments are those of
    `Client.claim`.

    `do` must have finished its work when it returns. An `async def` or a generator has not even
    begun by then, so it is refused with InvalidArgument. See `AsyncWorker`.

    After `time_limit` seconds the attempt fails and the lease ends, so that another worker can take
    the task. Python cannot interrupt `do`. This worker waits for it, and discards what it returns.
    In the main thread of a service that is declared as a worker, it waits for 30 seconds only. It
    then ends the process, which nefia starts again.

    While tasks are very short, 20 ms' worth are claimed and reported together. A crash
    then repeats those. With `claim_ahead=False`, each task is reported before the next begins.

    With `in_order`, the tasks of one host run one at a time and in the order of their pushes, also
    among several workers. It needs a `queue`.
    """

    _waits_for_tasks = True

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
        claim_ahead: bool = True,
        in_order: bool = False,
    ) -> None:
        if is_one_of(do, inspect.iscoroutinefunction, *GENERATORS):
            raise not_run("is an async function or a generator")
        if inspect.iscoroutinefunction(client.push):
            raise InvalidArgument(
                "Worker blocks, so it cannot use an AsyncClient",
                hint="give it a nefia.Client, or use nefia.AsyncWorker",
            )
        super().__init__(queue, name, host, or_no_host, order, lease, time_limit, in_order)
        self._client = client
        self._do = do
        self._most_tasks = MAX_TASKS if claim_ahead else 1
        self._is_in_task = False

    def run(self) -> None:
        """Work until `stop` is called, through failovers and outages of any length.

        In the main thread, SIGTERM lets the current task finish and then raises SystemExit, unless
        the program has its own handler. After the program's clean-up the process dies by that
        signal. Other threads may delay this by 5 seconds at most.

        Raises permanent errors, such as InvalidArgument and Permission. A task's KeyboardInterrupt,
        or its SystemExit while the worker is stopping, is raised again once the attempt has failed.
        """
        tasks = HeldTasks(self._lease_seconds, self._time_limit, self._most_tasks)
        courier = Courier(
            self._client, self._claim(), tasks, lambda: self._stopping, self._waits_for_tasks
        )
        with (
            exits_deferred(self.stop, lambda: self._is_in_task),
            sigterm_deferred(self.stop),
            overrun_of(self._time_limit) as overrun,
            courier,
        ):
            while not self._stopping:
                courier.claim()
                if not (self._waits_for_tasks or tasks):
                    return
                while held := courier.begin():
                    self._attempt(held, courier, overrun)

    def _attempt(self, held: Held, courier: Courier, overrun: Overrun | None) -> None:
        """Call `do`, and give its outcome to the courier."""
        task = held.task
        pid = os.getpid()
        try:
            with overrun.watching(task.id) if overrun else nullcontext():
                result = self._call(held)
            if os.getpid() != pid:  # It would run the parent's next tasks a second time.
                raise SystemExit
        except BaseException as error:
            if os.getpid() != pid:
                raise  # A child that the task has forked must end, and not become a second worker.
            if self._ends_the_program(error):
                self.stop()
                courier.finish(held, interrupted(task, error))
                raise
            courier.finish(held, failed(task, error))
        else:
            if mistake := deferred_work(result):
                courier.finish(held, Outcome.failed(task, AttemptFailed(mistake.message, 0)))
                raise mistake  # The same mistake would use up the attempts of every task.
            courier.finish(held, Outcome.done(task, result))

    def _call(self, held: Held) -> object:
        self._is_in_task = True
        try:
            with RUNNING.set((held.task.id, held.task.token)):
                return self._do(held.task, held.lease)
        finally:
            self._is_in_task = False


def deferred_work(result: object) -> InvalidArgument | None:
    """Catch what a wrapper, such as a lambda or a decorator, has hidden from the constructor."""
    is_generator = inspect.isgenerator(result) or inspect.isasyncgen(result)
    is_pending = inspect.isawaitable(result) or isinstance(result, Future)
    if not is_generator and not is_pending:
        return None
    if inspect.iscoroutine(result):
        result.close()
    return not_run(f"has returned an object of the type {type(result).__name__}")


def is_one_of(do: Callable[..., object], *kinds: Callable[[object], bool]) -> bool:
    return any(is_kind(do) or is_kind(type(do).__call__) for is_kind in kinds)


def not_run(mistake: str) -> InvalidArgument:
    return InvalidArgument(
        f"the worker's function {mistake}, so its work would never run",
        hint="pass a function that returns when the work is done; an async def needs "
        "nefia.AsyncWorker",
    )


def _is_time_limit(seconds: object) -> bool:
    return isinstance(seconds, int | float) and 0 < seconds < threading.TIMEOUT_MAX
