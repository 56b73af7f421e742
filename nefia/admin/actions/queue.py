"""The actions on the task queue.

Most of them build one command. Some commands have a newer form, which is used only once all voters
know it. A *claim* leases tasks to a worker, and may wait for them. Each sending of a claim is a
*delivery* with a random name, by which its tasks are given back if the worker never gets the answer
(`requeue`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from itertools import count, islice
from typing import TypeAlias

import trio
from msgspec.structs import replace

from nefia.admin import MAX_LINE_BYTES
from nefia.admin.actions.action import Action, performs, proposes
from nefia.admin.actions.context import Context, to_forward
from nefia.admin.actions.requeue import with_delivery
from nefia.admin.parameters import json_bytes
from nefia.admin.protocol import AdminRequest, JsonObject, Requeue
from nefia.admin.views import Views
from nefia.api import queue as api
from nefia.api.action import Done
from nefia.base.errors import NoLeader, NotLeader, OutcomeUnknown
from nefia.base.fairness import YieldBudget
from nefia.state import footprint
from nefia.state.commands import (
    AckTask,
    AckWithLongResult,
    CancelTask,
    ClaimOldestTasks,
    ClaimOldestTasksV4,
    ClaimTasks,
    ClaimTasksV4,
    Command,
    ExtendTask,
    FailTask,
    FailWithLongError,
    NewTask,
    PushPeriod,
    PushTasks,
    ReleaseClaim,
    ReleaseDelivery,
    RemoveMatchingTasks,
    RemoveTasks,
    RetryTask,
    SweepTasks,
)
from nefia.state.limits import SHORT_TEXT_BYTES
from nefia.state.machine import Machine
from nefia.state.records import SweepOutcome, TasksOutcome, TaskState

CLAIM_SECONDS = 15.0
"""How long a forwarded claim may take in addition to its wait."""
NEXT_LEADER_SECONDS = 0.05
"""How long a forwarded claim pauses while no leader is known."""
MAX_ROTATIONS = 4096
"""How many hosts have their own position in the round robin over the queues. With one position for
all, two hosts that claim alternately would each get tasks from every other queue only."""
MAX_STATS_BYTES = MAX_LINE_BYTES - 4096
"""The most bytes of statistics in one answer. The rest of the line is for `seq` and the cursor."""

_StatsPage: TypeAlias = tuple[dict[str, api.QueueCounts], str | None]
"""Statistics by queue name, and the cursor if more queues follow."""


def _new_task(task: api.TaskParams) -> NewTask:
    return NewTask(
        task.payload.text,
        task.queue,
        task.host,
        task.priority,
        task.delay.ms,
        task.key,
        task.max_attempts,
    )


def _pushed(views: Views, request: AdminRequest, outcome: TasksOutcome) -> JsonObject:
    if isinstance(request.params, api.QueuePush):
        return api.Pushed(views.task(outcome.tasks[0]), outcome.changed[0])
    return api.PushedMany(views.pushed(outcome.tasks), any(outcome.changed))


def _claimed(views: Views, request: AdminRequest, outcome: TasksOutcome) -> api.Claimed:
    claim: api.QueueClaim = request.params
    tasks = views.tasks(outcome.tasks)
    if claim.limit is None:
        return api.Claimed(task=tasks[0] if tasks else None)
    return api.Claimed(tasks=tasks)


def _changed_task(views: Views, _: object, outcome: TasksOutcome) -> api.OneTask:
    return api.OneTask(views.task(outcome.tasks[0]))


def _released(views: Views, _: object, outcome: TasksOutcome) -> api.Released:
    return api.Released(views.tasks(outcome.tasks))


def _swept(_: Views, __: object, outcome: SweepOutcome) -> api.Swept:
    return api.Swept(outcome.matched, outcome.affected, outcome.cursor)


class QueueActions:
    """The handlers. `requeue` gets each waiting claim whose client has gone."""

    def __init__(self, context: Context, requeue: Requeue) -> None:
        self._context = context
        self._node = context.node
        self.requeue = requeue
        starts = count()
        self._rotations = lru_cache(MAX_ROTATIONS)(lambda *hosts: count(next(starts)))
        """Returns a host's counter, which is its position in the round robin over the queues."""
        self._statistics = YieldBudget(0)
        self._one_long_answer = trio.Lock()
        """Bounds the memory that unfinished statistics take."""

    # A push has two forms, and a claim needs its delivery, so both take the whole `AdminRequest`.

    def _push_command(self, request: AdminRequest) -> Command:
        push: api.QueuePush | api.QueuePushMany = request.params
        if isinstance(push, api.QueuePush):
            tasks: tuple[NewTask, ...] = (_new_task(push),)
        else:
            tasks = tuple(map(_new_task, push.tasks))
        if (period := push.period) is None:
            return PushTasks(tasks)
        return PushPeriod(tasks, period.schedule, period.ends_in.ms, period.only_newest)

    def _claim_command(self, request: AdminRequest) -> ClaimTasks:
        params: api.QueueClaim = request.params
        # Within one queue both orders are the same.
        oldest = params.order == "oldest" and not params.queue
        kind: Callable[..., ClaimTasks] = ClaimOldestTasks if oldest else ClaimTasks
        if delivery := self.delivery_of(request):
            kind = ClaimOldestTasksV4 if oldest else ClaimTasksV4
        return kind(
            worker=params.worker,
            queue=params.queue,
            host=params.host,
            lease_ms=params.lease.ms,
            limit=params.limit or 1,
            or_no_host=params.or_no_host,
            rotation=0 if params.queue else next(self._rotations(params.host, params.or_no_host)),
            **delivery,
        )

    push = Action(api.QueuePush, command=_push_command, view=_pushed)
    claim = Action(api.QueueClaim, command=_claim_command, view=_claimed)

    def delivery_of(self, request: AdminRequest) -> dict[str, str]:
        """Return the field that names a claim's delivery, if it has one."""
        name = request.delivery or getattr(request.params, "delivery", "")
        return {"delivery": name} if name else {}

    async def claim_and_wait(self, request: AdminRequest) -> JsonObject:
        """Perform a claim that has `wait`, which may take several commands.

        With `forward` the claim follows the leader. It keeps one request id throughout, so that it
        still gets a task that was leased to it in an answer that was lost. Without `forward` it
        ends when this node stops leading.
        """
        deadline = trio.current_time() + request.wait_ms / 1000
        if not (request.request_id and (request.delivery or request.params.delivery)):
            request = with_delivery(request)  # An embedding program asks without the admin server.
        while True:
            remaining = max(deadline - trio.current_time(), 0.0)
            try:
                return await self._claim_here(request, deadline)
            except (NotLeader, NoLeader, OutcomeUnknown) as error:
                if not request.forward:
                    raise
                if not remaining and not isinstance(error, NotLeader):
                    raise
            wait = f"{int(remaining * 1000)}ms"
            delivery = self.delivery_of(request)
            forwarded = to_forward(request, request_id=request.request_id, wait=wait, **delivery)
            with self._requeued_if_cancelled(request):
                try:
                    return await self._node.forwarder.forward(
                        forwarded, remaining + CLAIM_SECONDS, waits=True
                    )
                except (NotLeader, NoLeader, OutcomeUnknown):
                    if not remaining:
                        raise
                await trio.sleep(min(NEXT_LEADER_SECONDS, remaining))

    async def _claim_here(self, request: AdminRequest, deadline: float) -> api.Claimed:
        while True:
            # A follower cancels a claim before it releases it, and no claim may follow its release.
            await trio.lowlevel.checkpoint_if_cancelled()
            remaining = max(deadline - trio.current_time(), 0.0)
            claim = replace(self._claim_command(request), wait=remaining > 0)
            with self._requeued_if_cancelled(request):
                outcome = await self._context.commit(claim, request.request_id)
            assert isinstance(outcome, TasksOutcome)
            if outcome.tasks or not claim.wait:
                return _claimed(self._context.views(), request, outcome)
            await self._node.waiters.wait(claim.queue, claim.hosts, remaining)

    @contextmanager
    def _requeued_if_cancelled(self, claim: AdminRequest) -> Iterator[None]:
        """Requeue the tasks of `claim` if its client disconnects within the block."""
        try:
            yield
        except trio.Cancelled:
            if claim.delivery:  # Otherwise the client is another node's, and may still be there.
                self.requeue(claim)
            raise

    @proposes(api.QueueRelease, _released)
    def release(self, request: api.QueueRelease) -> Command:
        if request.delivery:
            return ReleaseDelivery(request.claim, request.delivery)
        return ReleaseClaim(request.claim)

    @proposes(api.QueueExtend, _changed_task)
    def extend(self, request: api.QueueExtend) -> Command:
        return ExtendTask(request.id, request.token, request.lease.ms)

    @proposes(api.QueueAck, _changed_task)
    def ack(self, request: api.QueueAck) -> Command:
        kind = AckWithLongResult if len(request.result.text) > SHORT_TEXT_BYTES else AckTask
        return kind(request.id, request.token, request.result.text)

    @proposes(api.QueueFail, _changed_task)
    def fail(self, request: api.QueueFail) -> Command:
        pause_ms = request.retry_after.ms if request.retry_after else None
        is_long = footprint.of_text(request.error) > SHORT_TEXT_BYTES
        kind = FailWithLongError if is_long else FailTask
        return kind(request.id, request.token, request.error, pause_ms)

    @proposes(api.QueueCancel, _changed_task)
    def cancel(self, request: api.QueueCancel) -> Command:
        return CancelTask(request.id)

    @proposes(api.QueueRetry, _changed_task)
    def retry(self, request: api.QueueRetry) -> Command:
        return RetryTask(request.id)

    def _sweep(self, request: api.Sweep) -> Command:
        return SweepTasks(
            request.state, request.queue, request.host, request.cursor, request.dry_run
        )

    cancel_all = proposes(api.QueueCancelAll, _swept)(_sweep)
    retry_all = proposes(api.QueueRetryAll, _swept)(_sweep)

    @proposes(api.QueueRemove, lambda *_: Done())
    def remove(self, request: api.QueueRemove) -> Command:
        return RemoveTasks(request.ids)

    @proposes(api.QueueRemoveAll, _swept)
    def remove_all(self, request: api.QueueRemoveAll) -> Command:
        return RemoveMatchingTasks(
            request.state, request.queue, request.host, request.cursor, request.dry_run
        )

    @performs(api.QueueGet)
    async def get(self, request: api.QueueGet) -> api.OneTask:
        machine = await self._context.machine(request)
        return api.OneTask(self._context.views().task(machine.get_task(request.id)))

    @performs(api.QueueList)
    async def page(self, request: api.QueueList) -> api.TaskPage:
        machine = await self._context.machine(request)
        state = TaskState(request.state) if request.state else None
        tasks, cursor = machine.list_tasks(
            request.queue, state, request.host, request.limit, request.cursor
        )
        return api.TaskPage(self._context.views().tasks(tasks), cursor)

    @performs(api.QueueStats)
    async def stats(self, request: api.QueueStats) -> api.QueuePage:
        await self._statistics.renewed()  # No other answer takes as long to build.
        machine = await self._context.machine(request)
        limit = request.limit or api.MAX_PAGE_QUEUES
        queues, cursor = self._stats_page(machine, request.queue, limit, request.cursor)
        if cursor is not None and request.limit is None:
            del queues, machine  # Many requests may wait below, and each would hold a page.
            queues, cursor = await self._all_stats(request.cursor)
        return api.QueuePage(queues, cursor)

    def _stats_page(self, machine: Machine, queue: str, limit: int, cursor: str) -> _StatsPage:
        views = self._context.views()
        found = machine.queue_stats(queue, limit + 1, cursor)
        page = {
            name: views.stats(stats, machine.queue_rates(name))
            for name, stats in islice(found.items(), limit)
        }
        next_cursor = max(page) if len(found) > len(page) else None
        return page, next_cursor

    async def _all_stats(self, cursor: str) -> _StatsPage:
        """Collect as many queues as fit into one answer, and let other tasks run between pages."""
        queues: dict[str, api.QueueCounts] = {}
        room_bytes = MAX_STATS_BYTES
        async with self._one_long_answer:
            while True:
                await self._statistics.renewed()
                machine = await self._node.replica.applier.consistent_machine()
                page, following = self._stats_page(machine, "", api.MAX_PAGE_QUEUES, cursor)
                for name, stats in page.items():
                    room_bytes -= len(json_bytes({name: stats})) - 1  # A comma replaces the braces.
                    if room_bytes < 0:
                        return queues, max(queues)
                    queues[name] = stats
                if following is None:
                    return queues, None
                cursor = following
