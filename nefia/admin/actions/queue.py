"""The actions on the task queue.

Most of them build one command. Some commands have a newer form, which is used only once all voters
know it. A *claim* leases tasks to a worker, and may wait for them. Each sending of a claim is a
*delivery* with a random name, by which its tasks are given back if the worker never gets the answer
(`requeue`).
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from itertools import count, islice
from typing import Any, TypeAlias

import trio

from nefia.admin.actions.action import Action, performs, proposes
from nefia.admin.actions.context import Context, to_forward
from nefia.admin.actions.requeue import with_delivery
from nefia.admin.protocol import AdminRequest, JsonObject, Requeue
from nefia.admin.views import Views
from nefia.api import queue as api
from nefia.api.action import Done
from nefia.api.parameters import json_bytes
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.api.task_facts import Ending
from nefia.base.errors import NoLeader, NotLeader, OutcomeUnknown, Overloaded
from nefia.base.fairness import YieldBudget
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.base.text import format_duration
from nefia.client.attempts import is_temporary, pauses
from nefia.state import footprint
from nefia.state.commands import (
    AckTask,
    AckWithEnding,
    AckWithLongResult,
    AckWithSubstitute,
    CancelTask,
    ClaimInOrder,
    ClaimInSlot,
    ClaimOldestTasks,
    ClaimOldestTasksV4,
    ClaimTasks,
    ClaimTasksV4,
    Command,
    DetachTask,
    Exchange,
    ExtendTask,
    FailTask,
    FailWithEnding,
    FailWithLongError,
    NewTask,
    PostponeTask,
    PushByTask,
    PushByTaskInSlot,
    PushInSlot,
    PushPeriod,
    PushTasks,
    ReleaseClaim,
    ReleaseDelivery,
    RemoveMatchingTasks,
    RemoveTasks,
    Report,
    RetryTask,
    ReturnTask,
    SetKeyLifetime,
    SweepTasks,
)
from nefia.state.limits import SHORT_TEXT_BYTES
from nefia.state.machine import Machine
from nefia.state.queue.order import HostOrders
from nefia.state.records import (
    ExchangeOutcome,
    OvertakenOutcome,
    StoppingOutcome,
    SweepOutcome,
    Task,
    TasksOutcome,
    TaskState,
)

CLAIM_SECONDS = 15.0
"""How long a forwarded claim may take in addition to its wait."""
NEXT_LEADER_SECONDS = 0.05
"""How long a forwarded claim pauses while no leader is known."""
ROOM_SECONDS = 1.0
"""The longest pause of a claim that waits for room for its results."""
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


def _takes_oldest(claim: api.Claim[Any]) -> bool:
    return claim.order == "oldest" and not claim.queue  # Within one queue, both orders agree.


def _claimed(views: Views, request: AdminRequest, outcome: TasksOutcome) -> api.Claimed:
    claim: api.QueueClaim = request.params
    tasks = views.tasks(outcome.tasks)
    if claim.limit is None:
        return api.Claimed(task=tasks[0] if tasks else None)
    return api.Claimed(tasks=tasks)


def _exchanged(views: Views, _: object, outcome: ExchangeOutcome) -> api.Exchanged:
    refused = [api.RefusedReport(task, why.to_error().to_json()) for task, why in outcome.refused]
    return api.Exchanged(views.tasks(outcome.tasks), refused)


def _ack(ack: api.QueueAck | api.Report, level: int) -> AckTask:
    if ack.ending and level >= AckWithEnding.level:
        return AckWithEnding(ack.id, ack.token, ack.result.text, Ending(ack.ending), ack.error)
    if ack.error:
        return AckWithSubstitute(ack.id, ack.token, ack.result.text, ack.error)
    kind = AckWithLongResult if len(ack.result.text) > SHORT_TEXT_BYTES else AckTask
    return kind(ack.id, ack.token, ack.result.text)


def _fail(fail: api.QueueFail | api.Report, level: int) -> FailTask:
    pause_ms = fail.retry_after.ms if fail.retry_after else None
    if fail.ending and level >= FailWithEnding.level:
        return FailWithEnding(fail.id, fail.token, fail.error, pause_ms, Ending(fail.ending))
    kind = FailWithLongError if footprint.of_text(fail.error) > SHORT_TEXT_BYTES else FailTask
    return kind(fail.id, fail.token, fail.error, pause_ms)


def _report(report: api.Report, level: int) -> Report:
    match report.outcome:
        case "done":
            return _ack(report, level)
        case "failed":
            return _fail(report, level)
        case "returned" if report.retry_after:
            return PostponeTask(report.id, report.token, report.error, report.retry_after.ms)
        case "returned":
            return ReturnTask(report.id, report.token)


def _changed_task(views: Views, _: object, outcome: TasksOutcome) -> api.OneTask:
    return api.OneTask(views.task(outcome.tasks[0]))


def _released(views: Views, _: object, outcome: TasksOutcome) -> api.Released:
    return api.Released(views.tasks(outcome.tasks))


def _swept(_: Views, __: object, outcome: SweepOutcome) -> api.Swept:
    swept = api.Swept(outcome.matched, outcome.affected, outcome.cursor)
    if isinstance(outcome, OvertakenOutcome):
        swept.overtaken = [str(number) for number in outcome.overtaken]
    if isinstance(outcome, StoppingOutcome):
        swept.stopping = [str(number) for number in outcome.stopping]
    return swept


def _place_in_order(orders: HostOrders, task: Task) -> api.PlaceInOrder:
    ahead = orders.waits_for(task)
    later = orders.overtaken_by(task)
    return api.PlaceInOrder(
        waits_for=str(ahead) if ahead else None, overtaken_by=str(later) if later else None
    )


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
        level = self._node.replica.feature_level
        if push.by_task and push.period is None and level >= PushByTask.level:
            if push.slot:
                lease = push.by_task, push.by_token
                return PushByTaskInSlot(tasks, push.slot, push.slot_counter, *lease)
            return PushByTask(tasks, push.by_task, push.by_token)
        if push.slot:
            return PushInSlot(tasks, push.slot, push.slot_counter)
        if (period := push.period) is None:
            return PushTasks(tasks)
        return PushPeriod(tasks, period.schedule, period.ends_in.ms, period.only_newest)

    def _claim_command(self, request: AdminRequest, wait: bool = False) -> ClaimTasks:
        params: api.QueueClaim = request.params
        oldest = _takes_oldest(params)
        kind: Callable[..., ClaimTasks] = ClaimOldestTasks if oldest else ClaimTasks
        if delivery := self.delivery_of(request):
            kind = ClaimOldestTasksV4 if oldest else ClaimTasksV4
        return kind(**self._wanted(params), limit=params.limit or 1, wait=wait, **delivery)

    def _exchange_command(self, request: AdminRequest, wait: bool = False) -> Exchange:
        params: api.QueueExchange = request.params
        level = self._node.replica.feature_level
        claim = None
        if params.limit:
            kind = ClaimInOrder if params.in_order else ClaimInSlot
            claim = kind(
                **self._wanted(params),
                limit=params.limit,
                wait=wait,
                # An embedding program asks without the admin server.
                delivery=request.delivery or params.delivery or with_delivery(request).delivery,
                oldest=_takes_oldest(params),
                slot=params.slot,
                counter=params.slot_counter,
                detaches=params.detaches,
            )
        reports = tuple([_report(each, level) for each in params.reports])
        return Exchange(params.queue, reports, claim)

    def _wanted(self, claim: api.Claim[Any]) -> dict[str, Any]:
        """Return the fields that all commands of claims take from their request."""
        return {
            "worker": claim.worker,
            "queue": claim.queue,
            "host": claim.host,
            "lease_ms": claim.lease.ms,
            "or_no_host": claim.or_no_host,
            "rotation": 0 if claim.queue else next(self._rotations(claim.host, claim.or_no_host)),
        }

    push = Action(api.QueuePush, command=_push_command, view=_pushed)
    claim = Action(api.QueueClaim, command=_claim_command, view=_claimed)
    exchange = Action(api.QueueExchange, command=_exchange_command, view=_exchanged)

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
                except NotLeader, NoLeader, OutcomeUnknown:
                    if not remaining:
                        raise
                await trio.sleep(min(NEXT_LEADER_SECONDS, remaining))

    async def _claim_here(self, request: AdminRequest, deadline: float) -> JsonObject:
        action = self.exchange if request.action == self.exchange.name else self.claim
        make_command: Callable[..., Any] = partial(action.command, self)
        view = action.view
        assert view is not None
        pause = pauses(ROOM_SECONDS)
        while True:
            # A follower cancels a claim before it releases it, and no claim may follow its release.
            await trio.lowlevel.checkpoint_if_cancelled()
            remaining = max(deadline - trio.current_time(), 0.0)
            command = make_command(request, wait=remaining > 0)
            try:
                with self._requeued_if_cancelled(request):
                    outcome = await self._context.commit(command, request.request_id)
            except Overloaded as error:
                if not (remaining and is_temporary(error)):
                    raise
                await trio.sleep(min(next(pause), remaining))
                continue
            assert isinstance(outcome, TasksOutcome)
            if outcome.tasks or not remaining:
                return view(self._context.views(), request, outcome)
            claim: Any = command.claim if isinstance(command, Exchange) else command
            in_order = isinstance(claim, ClaimInOrder)
            await self._node.waiters.wait(claim.queue, claim.hosts, remaining, in_order)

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

    @proposes(api.QueueDetach, lambda *_: Done())
    def detach(self, request: api.QueueDetach) -> Command:
        term = request.term if self._node.replica.feature_level >= LEVEL_OF_0_12 else 0
        return DetachTask(request.id, request.token, request.handle, request.expected.ms, term)

    @proposes(api.QueueAck, _changed_task)
    def ack(self, request: api.QueueAck) -> Command:
        return _ack(request, self._node.replica.feature_level)

    @proposes(api.QueueFail, _changed_task)
    def fail(self, request: api.QueueFail) -> Command:
        return _fail(request, self._node.replica.feature_level)

    @proposes(api.QueueCancel, _changed_task)
    def cancel(self, request: api.QueueCancel) -> Command:
        return CancelTask(request.id, request.abandon)

    @proposes(api.QueueRetry, _changed_task)
    def retry(self, request: api.QueueRetry) -> Command:
        return RetryTask(request.id, request.in_place, hastens=True)

    def _sweep(self, request: api.Sweep) -> Command:
        in_place = isinstance(request, api.QueueRetryAll)
        return SweepTasks(
            request.state, request.queue, request.host, request.cursor, request.dry_run, in_place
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

    @proposes(api.QueueSet, lambda *_: Done())
    def set_key_lifetime(self, request: api.QueueSet) -> Command:
        return SetKeyLifetime(request.queue, request.key_lifetime.ms)

    @performs(api.QueueGet)
    async def get(self, request: api.QueueGet) -> api.OneTask:
        machine = await self._context.machine(request)
        task = machine.get_task(request.id)
        views = self._context.views()
        answer = api.OneTask(views.task(task))
        if detached := machine.detached_tasks.get(task):
            answer.detached = views.detached(detached)
        if machine.host_orders.is_ordered(task):
            answer.order = _place_in_order(machine.host_orders, task)
        if copy := machine.retried_as(task):
            answer.retried_as = str(copy)
        return answer

    @performs(api.QueueList)
    async def page(self, request: api.QueueList) -> api.TaskPage:
        machine = await self._context.machine(request)
        state = TaskState(request.state) if request.state else None
        tasks, cursor = machine.list_tasks(
            request.queue, state, request.host, request.limit, request.cursor
        )
        page = api.TaskPage(self._context.views().tasks(tasks), cursor)
        if redone := [task.id for task in tasks if machine.is_redone(task)]:
            page.redone = redone
        return page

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
        for name, counts in page.items():
            if lifetime_ms := machine.key_lifetime_ms(name):
                counts.key_lifetime = format_duration(lifetime_ms / 1000)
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
