"""Does all the talking to the daemon for one worker: its claims, its reports and its leases.

The worker's own thread reports its finished tasks together with its next claim. While a task runs,
one more thread does whatever `held_tasks` says is due. Both may send the same report at once, which
is harmless (`state.exchange`), so neither ever waits for the other's request.

Below feature level 11 the daemon has no `queue_exchange`. The worker then claims one task at a
time, and reports it by itself. A daemon below feature level 12 knows neither `in_order` nor
`detaches`, and is asked without them. One below level 13 is asked without the reports' `ending`.
"""

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from itertools import islice
from typing import Any, Self

from msgspec.structs import replace

from nefia.api import queue as api
from nefia.api.action import Request
from nefia.api.values import MAX_CLAIM_TASKS
from nefia.base.errors import (
    AddressUnavailable,
    Conflict,
    DataDamaged,
    DataInUse,
    Internal,
    InvalidArgument,
    LeaseLost,
    NefiaError,
    NewerFormat,
    NotFound,
    NotInitialized,
    Overloaded,
    TooLarge,
    UnknownAction,
)
from nefia.base.text import format_duration
from nefia.client.admin_client import Abandoned, abandoned_when, new_request_id
from nefia.client.attempts import TRANSIENT, pauses
from nefia.client.blocking import blocking
from nefia.client.calls import duration_of
from nefia.client.held_tasks import Held, HeldTasks, boot_time
from nefia.client.reports import Outcome
from nefia.client.typed_client import Client

WAIT_SECONDS = 20.0
"""How long one claim waits for a task."""
PAUSE_SECONDS = 1.0
"""The longest pause before the client, which has given up, is asked again."""

_RETRYABLE = (*TRANSIENT, Overloaded, NotInitialized, AddressUnavailable, DataDamaged, DataInUse)
_TASK_IS_GONE = (LeaseLost, Conflict, NotFound, Internal)
_NO_EXCHANGE = (UnknownAction, NewerFormat)
_BATCH_IS_REFUSED = (InvalidArgument, TooLarge, Internal, *_NO_EXCHANGE)
"""The reports are then sent in halves, which finds the report that is to blame."""

_retried = blocking(Client._retried)
_log = logging.getLogger("nefia.worker")


class Courier:
    """A context manager for one run of a worker. `wanted` says which tasks it claims.

    At the end of the block it reports the last tasks, and returns those that have not begun.
    """

    _extensions_at_once = 1
    """Extensions that are sent at once share a commit."""

    def __init__(
        self,
        client: Client,
        wanted: api.QueueExchange,
        tasks: HeldTasks,
        is_stopping: Callable[[], bool],
        waits_for_tasks: bool = True,
    ) -> None:
        self._waits_for_tasks = waits_for_tasks
        self._client = client
        self._wanted = wanted
        self._tasks = tasks
        self._is_stopping = is_stopping
        self._lease_seconds = wanted.lease.ms / 1000
        self._pid = os.getpid()
        self._slot = new_request_id()
        self._claims = 0
        self._can_exchange = False
        """True if the daemon has answered the last claim as an exchange."""
        self._lock = threading.Lock()
        """Guards `_tasks` and the two below. It is never held during a request."""
        self._wakes_at = math.inf
        self._is_closed = False
        self._wakeup = threading.Condition(self._lock)
        self._thread = threading.Thread(target=self._keep, name="nefia-leases", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        if os.getpid() != self._pid:  # A child that a task has forked holds no task.
            return
        try:
            with self._lock:
                self._tasks.return_waiting(boot_time())
            self._report_all(go_on=self._has_lease)
        except NefiaError as error:  # The tasks then return when their leases expire.
            _log.warning("the last tasks were not reported: %s", error)
        finally:
            with self._lock:
                self._is_closed = True
                self._wakeup.notify()
            self._thread.join()

    # The worker's thread.

    def claim(self) -> None:
        """Report the finished tasks, and wait a while for the next. A stop ends the wait."""
        # These are raised only while the worker is stopping.
        with suppress(Abandoned, *_RETRYABLE), abandoned_when(self._is_stopping):
            if not self._report_and_claim():
                self._report_and_wait()

    def begin(self) -> Held | None:
        """Return the next claimed task, whose lease is certain, or None if none is to run."""
        # Without an exchange, a task that is not run would lose an attempt.
        while not (self._is_stopping() and self._can_exchange):
            with self._lock:
                now = boot_time()
                held = self._tasks.next_waiting
                if held is None or self._tasks.is_confirmed(held, now):
                    held = self._tasks.begin(now)
                    if held:
                        self._wake_by(held.next_due)
                    return held
            try:  # The claim has waited for long, or its answer is that to an earlier copy.
                self._retry(partial(self._extend, held), lambda: not self._is_stopping())
            except _RETRYABLE:
                break
        return None

    def finish(self, held: Held, outcome: Outcome) -> None:
        with self._lock:
            self._tasks.finish(held, outcome, boot_time())
            if self._tasks.next_waiting:  # Otherwise the next claim takes the report along.
                self._wake_by(held.due)

    def _report_and_claim(self) -> bool:
        """Return True if it has claimed a task."""
        with self._lock:
            finished = self._tasks.reports(boot_time())
            limit = self._tasks.next_limit()
        if not (0 < len(finished) <= MAX_CLAIM_TASKS and self._may_exchange(finished)):
            return False
        try:
            return self._exchange(finished, replace(self._wanted, limit=limit))
        except _BATCH_IS_REFUSED:
            return False

    def _report_and_wait(self) -> None:
        self._report_all(go_on=lambda: not self._is_stopping())
        self._wait_for_tasks(1)  # Other workers may be waiting too, and should each get one.

    def _wait_for_tasks(self, limit: int) -> None:
        wait = duration_of("wait", WAIT_SECONDS if self._waits_for_tasks else 0)
        try:
            self._exchange([], replace(self._wanted, limit=limit, wait=wait))
        except _NO_EXCHANGE:
            self._can_exchange = False
            names = api.Claim.__struct_fields__
            claim = api.QueueClaim(**{name: getattr(self._wanted, name) for name in names})
            asked_at = boot_time()
            if task := self._claimed(replace(claim, wait=wait)).task:
                self._hold([task], asked_at)

    def _exchange(self, finished: Sequence[Held], request: api.QueueExchange) -> bool:
        self._claims += 1
        request.slot = self._slot
        request.slot_counter = self._claims
        request.reports = _reports(finished)
        asked_at = boot_time()
        try:
            answer = self._exchanged(request)
        except Conflict, LeaseLost:  # This machine was set back, or the answer was lost for long.
            self._slot = new_request_id()
            return False
        self._can_exchange = True
        self._settle(finished, answer)
        self._hold(answer.tasks, asked_at)
        return bool(answer.tasks)

    def _exchanged(self, request: api.QueueExchange) -> api.Exchanged:
        try:
            return self._claimed(request)
        except InvalidArgument:
            if not (request.in_order or request.detaches):
                raise
        return self._claimed(replace(request, in_order=False, detaches=False))

    def _claimed[T](self, claim: api.Claim[T]) -> T:
        ask = partial(self._send, claim, new_request_id(), claim.wait_ms / 1000)
        return self._retry(ask, lambda: not self._is_stopping())

    def _hold(self, tasks: Sequence[api.Task], asked_at: float) -> None:
        with self._lock:
            self._tasks.add(tasks, asked_at, boot_time())
            self._wake_by(self._tasks.next_due)

    def _wake_by(self, due: float) -> None:
        if due < self._wakes_at:
            self._wakes_at = due
            self._wakeup.notify()

    def _report_all(self, go_on: Callable[[], bool]) -> None:
        """Send reports until each has an outcome, or `go_on` returns False."""
        pause = pauses(PAUSE_SECONDS)
        while self._retry(self._report_finished, go_on) and go_on():
            time.sleep(next(pause))

    def _report_finished(self) -> bool:
        """Send the reports once. Return True if any must be sent again."""
        with self._lock:
            finished = self._tasks.reports(boot_time())
        self._report(finished)
        with self._lock:
            return bool(self._tasks.reports(boot_time()))

    def _has_lease(self) -> bool:
        with self._lock:
            return self._tasks.has_lease(boot_time())

    def _retry[T](self, ask: Callable[[], T], go_on: Callable[[], bool]) -> T:
        """Ask until there is an outcome, or `go_on` returns False."""
        pause = pauses(PAUSE_SECONDS)
        while True:
            try:
                return ask()
            except _RETRYABLE as error:
                if not go_on():
                    raise
                _log.warning("retrying after %s: %s", error.code, error)
            time.sleep(next(pause))

    # Both threads.

    def _send[T](self, request: Request[T], request_id: str | None = None, wait: float = 0) -> T:
        """A daemon or a leader of 0.11.0 takes an ending for an unknown parameter."""
        try:
            answer: T = _retried(self._client, request, request_id, wait)
        except InvalidArgument:
            plain = _without_endings(request)
            if plain == request:
                raise
            answer = _retried(self._client, plain, request_id, wait)
        return answer

    def _may_exchange(self, finished: Sequence[Held]) -> bool:
        """An exchange takes a late result. `queue_ack` does not, so abandoned work runs again."""
        return self._can_exchange and not any(held.may_have_given_up for held in finished)

    def _report(self, finished: Sequence[Held]) -> None:
        if len(finished) > 1:
            if len(finished) <= MAX_CLAIM_TASKS and self._may_exchange(finished):
                with suppress(*_BATCH_IS_REFUSED):
                    self._send_together(finished)
                    return
            half = len(finished) // 2
            self._report(finished[:half])
            self._report(finished[half:])
            return
        for held in finished:
            try:
                self._report_one(held)
            except (*_TASK_IS_GONE, Overloaded) as refusal:
                # A full state refuses the report within the answer. So here the leader is only
                # busy, which must not cost the task its result.
                if isinstance(refusal, Overloaded) and self._may_exchange([held]):
                    raise
                with self._lock:
                    self._tasks.reported(held, refusal, boot_time())

    def _report_one(self, held: Held) -> None:
        outcome = held.outcome
        assert outcome is not None
        try:
            self._send_alone(held)
        except (InvalidArgument, TooLarge) as refusal:
            if outcome.report.outcome != "done":
                raise
            held.outcome = outcome.as_text(refusal)
            self._send_alone(held)

    def _send_together(self, finished: Sequence[Held]) -> None:
        request = replace(self._wanted, reports=_reports(finished), in_order=False, detaches=False)
        self._settle(finished, self._send(request))

    def _send_alone(self, held: Held) -> None:
        if self._may_exchange([held]):
            with suppress(*_NO_EXCHANGE):
                self._send_together([held])
                return
        (report,) = _reports([held])
        request_id = f"{self._slot}-{report.token}"
        if report.outcome == "done":
            ack = api.QueueAck(report.id, report.token, report.result)
            self._send(replace(ack, ending=report.ending, error=report.error), request_id)
        elif report.outcome == "failed":
            failure = api.QueueFail(report.id, report.token, report.error, report.retry_after)
            self._send(replace(failure, ending=report.ending), request_id)
        self._settle([held], api.Exchanged([], []))

    def _settle(self, finished: Sequence[Held], answer: api.Exchanged) -> None:
        refusals = {each.id: NefiaError.from_json(each.error) for each in answer.refused}
        with self._lock:
            now = boot_time()
            for held in finished:
                self._tasks.reported(held, refusals.get(held.task.id), now)

    def _extend(self, held: Held) -> None:
        asked_at = boot_time()
        try:
            self._client.extend(held.task, self._lease_seconds)
        except _RETRYABLE:
            raise
        except NefiaError as refusal:
            self._lose(held, refusal)
        else:
            with self._lock:
                self._tasks.extended(held, asked_at)

    def _lose(self, held: Held, refusal: NefiaError) -> None:
        with self._lock:
            self._tasks.lost(held)

    # The thread that keeps the leases.

    def _keep(self) -> None:
        with abandoned_when(lambda: self._is_closed):
            while self._sleep_until_due():
                with self._lock:
                    finished = self._tasks.due_reports(boot_time())
                    due = iter(partial(self._tasks.due_extension, boot_time()), None)
                    expiring = [*islice(due, self._extensions_at_once)]
                _side_by_side(self._extend, expiring)
                # The worker's thread sends these again, and so raises a permanent error.
                _logging_errors(self._report, finished)

    def _sleep_until_due(self) -> bool:
        """Return False once the worker has ended."""
        with self._lock:
            while not self._is_closed:
                self._wakes_at = self._tasks.next_due
                seconds = self._wakes_at - boot_time()
                if seconds <= 0:
                    return True
                self._wakeup.wait(min(seconds, threading.TIMEOUT_MAX))
                self._warn_if_blocked(boot_time() - self._wakes_at)
        return False

    def _warn_if_blocked(self, late_seconds: float) -> None:
        if self._tasks and late_seconds > self._lease_seconds / 2:
            _log.warning(
                "the worker could not extend its lease of %s for %.1f s, because a task has kept "
                "Python's global interpreter lock or the process was frozen. If another worker has "
                "claimed the task meanwhile, this result is lost. Choose a lease that is longer "
                "than such a task takes",
                format_duration(self._lease_seconds),
                late_seconds,
            )


def _reports(finished: Sequence[Held]) -> tuple[api.Report, ...]:
    return tuple([held.outcome.report for held in finished if held.outcome])


def _without_endings(request: object) -> Any:
    if isinstance(request, api.QueueExchange):
        return replace(request, reports=tuple(replace(it, ending="") for it in request.reports))
    if isinstance(request, api.QueueAck | api.QueueFail):
        return replace(request, ending="")
    return request


def _side_by_side[T](ask: Callable[[T], None], arguments: Sequence[T]) -> None:
    """Make a request for each argument. All but the first get a thread, if one can be had."""
    threads = []
    for argument in arguments[1:]:
        job = partial(_logging_errors, ask, argument)
        thread = threading.Thread(
            target=job, name="nefia-lease", daemon=True, context=copy_context()
        )
        try:
            thread.start()
        except RuntimeError:
            job()
        else:
            threads.append(thread)
    if arguments:
        _logging_errors(ask, arguments[0])
    for thread in threads:
        thread.join()


def _logging_errors[T](ask: Callable[[T], None], argument: T) -> None:
    """What has failed is due again after a pause. The thread must live on for the next tasks."""
    try:
        with suppress(Abandoned):  # The worker has ended.
            ask(argument)
    except NefiaError as error:
        _log.warning("retrying after %s: %s", error.code, error)
    except (OSError, MemoryError) as error:  # The task may have used up the open files.
        _log.warning("retrying after %r", error)
