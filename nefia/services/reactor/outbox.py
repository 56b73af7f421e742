"""The outbox: a replicated queue that holds each `exec` and `alert` until it has succeeded.

The Reactor's rules fill it. It is a task queue with leases, attempts and dead letters
(docs/guides/queue.md). A *target* is one action of one rule, such as a webhook, and is stored as
the task's `host`. The leader claims separately for each target, so a target that hangs or fails
blocks no other. An action is performed at least once: if the leader dies before it acknowledges
the task, its successor repeats the action.

`nefia.alerts` has an outbox of its own, in another queue.
"""

import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from random import Random
from typing import Any

import msgspec
import structlog
import trio
from msgspec.structs import replace

from nefia.base.clock import LogThrottle, NodeClock, sleep
from nefia.base.errors import InvalidArgument, NefiaError
from nefia.node.node import Node
from nefia.services.reactor.events import RETRYABLE_CODES
from nefia.services.reactor.rules import OUTBOX_QUEUE, ActionRequest, decode_request
from nefia.state.commands import (
    AckAction,
    AckTask,
    CancelTask,
    ClaimTasks,
    Command,
    ExtendTask,
    FailTask,
)
from nefia.state.limits import MAX_ERROR_BYTES, MAX_PAGE_RECORDS
from nefia.state.records import Outcome, Refusal, Task, TasksOutcome, TaskState, unless_refused

WORKERS = 4
"""How many actions of one target run at a time."""
FIRST_RETRY_MS = 1_000
MAX_RETRY_MS = 60_000
FAILURE_PAUSE_SECONDS = 0.1
"""A worker's pause after a failure, so that a backlog for a dead target costs little."""
LEASE_SECONDS = 15.0
"""The lease on a task, and so the longest that a dead leader's command waits for a retry."""
EXTENSIONS_PER_LEASE = 3
MARGIN_SECONDS = 1.0
"""An action is cancelled this long before its lease may expire."""
RETRY_SECONDS = 0.5
RELEASE_SECONDS = 0.1
MAX_ERROR_CHARACTERS = MAX_ERROR_BYTES // 4
MAX_LOGGED_CHARACTERS = 500
DROPPED_RESULT = b'"the result was dropped, since the state was full"'
CUT = " [cut]"

_log = structlog.get_logger()

Perform = Callable[[ActionRequest, Task], Awaitable[dict[str, Any]]]
"""Performs an action, and returns the result to store with the task. Raises NefiaError."""


def retry_after_ms(task: Task) -> int:
    """Back off exponentially, with jitter, so that tasks that failed together retry apart."""
    most_ms = min(FIRST_RETRY_MS << (task.attempt - 1), MAX_RETRY_MS)
    return Random(task.token).randint(most_ms // 2, most_ms)


class Outbox:
    """Claims and performs the outbox's tasks. `worker` is this node's id, as the queue shows it.

    With `in_order`, no task overtakes an earlier one of its target, not even one that fails.
    """

    def __init__(
        self,
        node: Node,
        clock: NodeClock,
        worker: str,
        perform: Perform,
        queue: str = OUTBOX_QUEUE,
        *,
        in_order: bool = False,
    ) -> None:
        self._queue = queue
        self._in_order = in_order
        self._node = node
        self._clock = clock
        self._worker = worker
        self._perform = perform
        self._targets: set[str] = set()
        self._targets_added = trio.Event()
        self._log_throttle = LogThrottle(clock)

    def add_targets(self, targets: Iterable[str]) -> None:
        """Also serve these targets. Earlier ones stay, since they may still have tasks."""
        self._targets.update(targets)
        self._targets_added.set()

    async def run(self) -> None:
        """Perform tasks until cancelled, and then release the unfinished ones."""
        inherited = [task for page in self._pages(TaskState.LEASED) for task in page]
        served: set[str] = set()
        async with trio.open_nursery() as nursery:
            if self._in_order:
                await self._resume_inherited(inherited)
            else:
                nursery.start_soon(self._resume_inherited, inherited)
            while True:
                self._targets_added = trio.Event()
                for target in sorted(self._targets - served):
                    nursery.start_soon(self._dispatch, target, nursery)
                served |= self._targets
                await self._targets_added.wait()

    async def _resume_inherited(self, leased: list[Task]) -> None:
        """Serve the tasks of earlier tenures, even for targets that are no longer in any rule.

        A leased alert is requeued at once, since it may be the one that reports the failover. A
        command waits for its lease to expire, since it may have outlived its daemon.
        """
        self.add_targets(task.host for task in leased)
        for task in leased:
            with suppress(InvalidArgument):
                if _request_of(task).do == "alert":
                    await self._report(_requeue_command(task))
        for page in self._pages(TaskState.PENDING):
            self.add_targets(task.host for task in page)
            await trio.lowlevel.checkpoint()

    def _pages(self, state: TaskState) -> Iterator[tuple[Task, ...]]:
        cursor: str | None = ""
        while cursor is not None:
            page, cursor = self._node.machine.list_tasks(
                self._queue, state, limit=MAX_PAGE_RECORDS, cursor=cursor
            )
            yield page

    async def _dispatch(self, target: str, nursery: trio.Nursery) -> None:
        """Claim the tasks of one target, as its workers become free."""
        free = trio.Semaphore(1 if self._in_order else WORKERS)

        async def work(task: Task, held_until: float) -> None:
            await self._run_task(task, held_until)
            free.release()

        while True:
            await free.acquire()
            task, held_until = await self._next(target)
            nursery.start_soon(work, task, held_until)

    async def _next(self, target: str) -> tuple[Task, float]:
        """Claim the next task. Return it, and the time until which its lease certainly lasts."""
        while True:
            await self._node.waiters.wait(self._queue, (target,), math.inf)
            held_until = self._clock.now() + LEASE_SECONDS
            try:
                if task := await self._claim(target):
                    return task, held_until
            except NefiaError as error:
                if self._log_throttle.should_log(error.code):
                    _log.info("outbox_waits", reason=error.message)
                await sleep(self._clock, RETRY_SECONDS)

    async def _claim(self, target: str) -> Task | None:
        claim = ClaimTasks(
            worker=self._worker,
            queue=self._queue,
            host=target,
            lease_ms=round(LEASE_SECONDS * 1000),
            limit=1,
        )
        outcome = await self._change(claim)
        assert isinstance(outcome, TasksOutcome), outcome
        return outcome.tasks[0] if outcome.tasks else None

    async def _run_task(self, task: Task, held_until: float) -> None:
        """Perform a task while its lease lasts, and report the outcome."""
        answer: Command = _requeue_command(task)
        needs_release = True
        held = self._clock.deadline_scope(held_until - MARGIN_SECONDS)
        try:
            with held:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._extend_lease, task, held)
                    answer = await self._outcome_of(task)
                    nursery.cancel_scope.cancel()
                await self._report(answer)
            needs_release = False
        finally:
            if needs_release:
                await self._release(answer)
        if held.cancelled_caught:
            _log.warning("outbox_task_lost", task=task.id, key=task.key)
        if isinstance(answer, FailTask):
            pause = retry_after_ms(task) / 1000 if self._in_order else FAILURE_PAUSE_SECONDS
            await sleep(self._clock, pause)

    async def _outcome_of(self, task: Task) -> Command:
        """Perform the action, and return the command that acknowledges or fails its task."""
        try:
            request = _request_of(task)
            result = await self._perform(request, task)
        except NefiaError as error:
            return await self._failure(task, error)
        return AckAction(task.id, task.token, msgspec.json.encode(result))

    async def _failure(self, task: Task, error: NefiaError) -> Command:
        """Return the command for a failure. An error in the event itself cancels the task."""
        about = {"target": task.host, "task": task.id, "attempt": task.attempt}
        reason = error.message
        if len(reason) > MAX_ERROR_CHARACTERS:
            reason = reason[: MAX_ERROR_CHARACTERS - len(CUT)] + CUT
        is_last = task.attempt >= task.max_attempts
        is_permanent = isinstance(error, InvalidArgument)
        if is_last or is_permanent:
            _log.error("action_given_up", **about, reason=reason[:MAX_LOGGED_CHARACTERS])
        elif self._log_throttle.should_log(task.host):
            _log.warning("action_failed", **about, reason=reason[:MAX_LOGGED_CHARACTERS])
        # A task that is ready again at once stays the first in line. Its worker waits instead.
        delay_ms = 0 if self._in_order else retry_after_ms(task)
        failure = FailTask(task.id, task.token, reason, delay_ms)
        if is_last or not is_permanent:
            return failure
        await self._report(failure)  # This stores the reason with the task.
        return CancelTask(task.id)

    async def _extend_lease(self, task: Task, held: trio.CancelScope) -> None:
        """Extend the lease while the action runs, and cancel the action if the lease is lost."""
        extend = ExtendTask(task.id, task.token, round(LEASE_SECONDS * 1000))
        while True:
            await sleep(self._clock, LEASE_SECONDS / EXTENSIONS_PER_LEASE)
            asked_at = self._clock.now()
            try:
                await self._change(extend)
            except NefiaError as error:
                if error.code not in RETRYABLE_CODES:
                    held.cancel()
            else:
                end = asked_at + LEASE_SECONDS - MARGIN_SECONDS
                self._clock.move_deadline(held, end)

    async def _report(self, answer: Command) -> None:
        """Commit an outcome, retrying until it succeeds or is refused."""
        while True:
            try:
                await self._change(answer)
                return
            except NefiaError as error:
                if error.code not in RETRYABLE_CODES:
                    _log.warning("outbox_answer_refused", reason=error.message)
                    return
            await sleep(self._clock, RETRY_SECONDS)

    async def _release(self, answer: Command) -> None:
        """Try once to report when leadership ends, so that no leader waits for the lease."""
        with self._clock.deadline_scope(self._clock.now() + RELEASE_SECONDS) as handing:
            handing.shield = True
            with suppress(NefiaError):
                await self._change(answer)

    async def _change(self, command: Command) -> Outcome:
        outcome = await self._node.replica.change(command)
        is_full = isinstance(outcome, Refusal) and outcome.code == "overloaded"
        if is_full and isinstance(command, AckTask):
            # A short result always fits. Without an ack, the action would be performed again.
            outcome = await self._node.replica.change(replace(command, result=DROPPED_RESULT))
        return unless_refused(outcome)


def _requeue_command(task: Task) -> FailTask:
    return FailTask(task.id, task.token, "its leader stopped", 0)


def _request_of(task: Task) -> ActionRequest:
    try:
        return decode_request(task.payload)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise InvalidArgument(f"the task is not an action of the Reactor: {error}") from None
