"""The actions on the task queue."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from itertools import count, islice
from typing import Annotated, Any, TypeAlias

import trio
from attrs import evolve
from msgspec import Meta
from msgspec.structs import asdict, replace

from nefia.admin import MAX_LINE_BYTES
from nefia.admin.actions.action import (
    CURSOR,
    Access,
    Action,
    View,
    action,
    actions_of,
    command_action,
    paging,
)
from nefia.admin.actions.context import Context, read_result, to_forward
from nefia.admin.actions.requeue import with_delivery
from nefia.admin.parameters import (
    BOOLEAN,
    INTEGER,
    JSON,
    NAME,
    QUEUE,
    QUEUE_OR_ANY,
    TEXT,
    Decoding,
    Default,
    Form,
    Parameter,
    ParameterKind,
    Shape,
    duration,
    json_bytes,
    one_of,
    shown,
    text_up_to,
    whole_number,
)
from nefia.admin.protocol import AdminRequest, JsonObject, Requeue
from nefia.admin.views import PushedView, Views
from nefia.base.caller import calling_daemon
from nefia.base.errors import InvalidArgument, NewerFormat, NoLeader, NotLeader, OutcomeUnknown
from nefia.base.fairness import YieldBudget
from nefia.state import limits
from nefia.state.commands import (
    DEFAULT_LEASE_MS,
    DEFAULT_MAX_ATTEMPTS,
    DEFAULT_QUEUE,
    AckTask,
    CancelTask,
    ClaimOldestTasks,
    ClaimOldestTasksV4,
    ClaimTasks,
    ClaimTasksV4,
    Command,
    ExtendTask,
    FailTask,
    NewTask,
    PushTasks,
    ReleaseClaim,
    ReleaseDelivery,
    RemoveTasks,
    RetryTask,
    SweepTasks,
)
from nefia.state.limits import MAX_PAGE_QUEUES
from nefia.state.machine import Machine
from nefia.state.records import Outcome, SweepOutcome, TasksOutcome, TaskState

MAX_CLAIM_WAIT_MS = 3_600_000
CLAIM_SECONDS = 15.0
"""How long a forwarded claim may take in addition to its wait."""
NEXT_LEADER_SECONDS = 0.05
"""How long a forwarded claim pauses while no leader is known."""
MAX_ROTATIONS = 4096
"""How many hosts have their own position in the round robin over the queues. With one position for
all, two hosts that claim alternately would each get tasks from every other queue only."""
MAX_STATS_BYTES = MAX_LINE_BYTES - 4096
"""The most bytes of statistics in one answer. The rest of the line is for `seq` and the cursor."""

_StatsPage: TypeAlias = tuple[dict[str, Any], str | None]
"""Statistics by queue name, and the cursor if more queues follow."""


# Parameters.

TASK = Shape(
    (
        Parameter("payload", JSON, "The data for the worker, at most 256 KiB."),
        Parameter("queue", QUEUE, "The queue to add the task to.", default=DEFAULT_QUEUE),
        Parameter(
            "host", TEXT, "The host that the task is for. Claims can filter by it.", default=""
        ),
        Parameter(
            "priority", INTEGER, "Tasks are claimed by highest priority, then by age.", default=0
        ),
        Parameter(
            "delay", duration(), "How long until the task is ready.", default=0, key="delay_ms"
        ),
        Parameter(
            "key",
            TEXT,
            "Deduplicates: until 24 h after the task has finished, another push with this key "
            "changes nothing and returns the task.",
            default="",
        ),
        Parameter(
            "max_attempts",
            INTEGER,
            "How often the task is tried before it is dead.",
            default=DEFAULT_MAX_ATTEMPTS,
        ),
    )
)
ONE_TASK = Form(TASK.parameters, NewTask)
_TASK_DECODING = Decoding(ONE_TASK)


def _tasks(name: str, value: Any) -> tuple[NewTask, ...]:
    if not isinstance(value, list) or not value:
        raise InvalidArgument(f'"{name}" must be a list of at least one task')
    return tuple([_task(f"{name}[{number}]", item) for number, item in enumerate(value)])


def _task(name: str, value: Any) -> NewTask:
    if not isinstance(value, dict):
        raise InvalidArgument(f'"{name}" must be an object, not {shown(value)}')
    try:
        task: NewTask = ONE_TASK.of(TASK.check(value))
    except InvalidArgument as error:
        raise InvalidArgument(f'in "{name}": {error.message}', hint=error.hint) from None
    return task


def _finish_tasks(_: str, decoded: list[Any]) -> tuple[NewTask, ...]:
    return tuple(map(_TASK_DECODING.make, decoded))


def _payload_or_tasks(raw: dict[str, Any]) -> None:
    if "tasks" not in raw:
        if "payload" not in raw:
            raise InvalidArgument('missing: "payload", or "tasks" for several')
    elif beside := sorted(TASK.known.keys() & raw.keys()):
        raise InvalidArgument(f'"{beside[0]}" cannot be used with "tasks"; set it in each task')


_TASKS = Parameter(
    "tasks",
    ParameterKind(
        "list of objects",
        _tasks,
        Annotated[list[_TASK_DECODING.kind], Meta(min_length=1)],  # type: ignore[name-defined]
        finish=_finish_tasks,
    ),
    "Several tasks instead of one, each an object with the parameters above.",
)
_PUSHED = tuple(
    evolve(p, default=Default.ABSENT) if p.default is Default.REQUIRED else p
    for p in (*TASK.parameters, _TASKS)
)


def _texts(name: str, value: Any) -> tuple[str, ...]:
    if not isinstance(value, list | tuple):
        raise InvalidArgument(f'"{name}" must be a list of strings, not {shown(value)}')
    return tuple([TEXT.check(f"{name}[{number}]", item) for number, item in enumerate(value)])


_TASK_IDS = ParameterKind("list of strings", _texts, list[str])
_TASK_ID = Parameter("id", NAME, "The id of the task.")
_TOKEN = Parameter("token", INTEGER, "The task's `token`, from the claim.")
_LEASE = Parameter(
    "lease",
    duration(),
    "How long from now the task belongs to the worker.",
    default=DEFAULT_LEASE_MS,
    key="lease_ms",
)
_DELIVERY = Parameter(
    "delivery",
    text_up_to(limits.MAX_DELIVERY_BYTES),
    "For use between nodes (feature level 4): it tells a claim from its retries.",
    default="",
)
_ONLY_QUEUE = Parameter("queue", TEXT, "Only the tasks in this queue.", default="")
_ONLY_HOST = Parameter("host", TEXT, "Only the tasks for this host.", default="")


# Results.


def _changed_task(views: Views, _: AdminRequest, outcome: TasksOutcome) -> JsonObject:
    return {"task": views.task(outcome.tasks[0])}


def _pushed(views: Views, request: AdminRequest, outcome: TasksOutcome) -> JsonObject:
    if type(request.params) is PushTasks:
        return {"tasks": views.pushed(outcome.tasks), "changed": any(outcome.changed)}
    return PushedView(views.task(outcome.tasks[0]), outcome.changed[0])


def _claimed(views: Views, request: AdminRequest, outcome: TasksOutcome) -> dict[str, Any]:
    tasks = views.tasks(outcome.tasks)
    if request.params.limit is None:
        return {"task": tasks[0] if tasks else None}
    return {"tasks": tasks}


def _released(views: Views, _: AdminRequest, outcome: TasksOutcome) -> dict[str, Any]:
    return {"tasks": views.tasks(outcome.tasks)}


def _swept(_: Views, __: AdminRequest, outcome: SweepOutcome) -> dict[str, Any]:
    return asdict(outcome)


def _empty(_: Views, __: AdminRequest, ___: Outcome) -> dict[str, Any]:
    return {}


# Actions.


class QueueActions:
    """The handlers. `requeue` gets each waiting claim whose client has gone."""

    def __init__(self, context: Context, requeue: Requeue) -> None:
        self._context = context
        self._node = context.node
        self._requeue = requeue
        starts = count()
        self._rotations = lru_cache(MAX_ROTATIONS)(lambda *hosts: count(next(starts)))
        self._statistics = YieldBudget(0)
        self._one_long_answer = trio.Lock()
        """Bounds the memory that unfinished statistics take."""

    @command_action(
        *_PUSHED,
        result='`{"task": {...}, "changed": bool}`, or `{"tasks": [...], "changed": bool}` for '
        "several; if that would exceed 512 KiB, each task has only `id` and `state`",
        view=_pushed,
        forms=(ONE_TASK, Form((_TASKS,), PushTasks)),
        rule=_payload_or_tasks,
    )
    def queue_push(self, request: AdminRequest) -> Command:
        """Add one task, or several."""
        params = request.params
        return params if type(params) is PushTasks else PushTasks((params,))

    @command_action(
        Parameter("worker", NAME, "The name of the worker."),
        Parameter("queue", QUEUE_OR_ANY, "The queue to claim from. Empty means any.", default=""),
        Parameter(
            "host",
            TEXT,
            "Claim only tasks for this host. Empty means tasks for any host.",
            default="",
        ),
        Parameter(
            "or_no_host",
            BOOLEAN,
            "With `host`, also claim tasks that have no host. Without `host`, claim only those.",
            default=False,
        ),
        Parameter(
            "order",
            one_of("fair", "oldest"),
            "How a claim without `queue` chooses among the tasks of the highest priority: `fair` "
            "rotates through the queues, and `oldest` takes the oldest task (feature level 3).",
            default="fair",
        ),
        _LEASE,
        Parameter(
            "wait",
            duration(MAX_CLAIM_WAIT_MS),
            "How long to wait for a task. If this node stops leading, the wait ends with "
            "`not_leader` or `no_leader`. With `forward` it continues on the next leader.",
            default=0,
            key="wait_ms",
        ),
        Parameter(
            "limit",
            whole_number(1, limits.MAX_CLAIM_TASKS),
            "The most tasks to claim.",
            default=None,
        ),
        _DELIVERY,
        result='`{"task": {...} or null}`, or `{"tasks": [...]}` with `limit`',
        view=_claimed,
    )
    def queue_claim(self, request: AdminRequest) -> Command:
        """Lease the next ready task to a worker."""
        return self._claim_command(request)

    def _claim_command(self, request: AdminRequest) -> ClaimTasks:
        params = request.params
        # Within one queue both orders are the same, and the plain claim needs no new feature level.
        oldest = params.order == "oldest" and not params.queue
        kind: Callable[..., ClaimTasks] = ClaimOldestTasks if oldest else ClaimTasks
        if delivery := self.delivery_of(request):
            kind = ClaimOldestTasksV4 if oldest else ClaimTasksV4
        return kind(
            worker=params.worker,
            queue=params.queue,
            host=params.host,
            lease_ms=params.lease_ms,
            limit=params.limit or 1,
            or_no_host=params.or_no_host,
            rotation=0 if params.queue else next(self._rotations(params.host, params.or_no_host)),
            **delivery,
        )

    def delivery_of(self, request: AdminRequest) -> dict[str, str]:
        """Return the field that names a claim's delivery, if it has one and all voters know it."""
        name = request.delivery or getattr(request.params, "delivery", "")
        is_known = name and self._node.replica.feature_level >= ClaimTasksV4.level
        return {"delivery": name} if is_known else {}

    async def claim_and_wait(self, request: AdminRequest) -> dict[str, Any]:
        """Perform a claim that has `wait`, which may take several commands.

        With `forward` the claim follows the leader. It keeps one request id throughout, so that it
        still gets a task that was leased to it in an answer that was lost. Without `forward` it
        ends when this node stops leading.
        """
        deadline = trio.current_time() + request.params.wait_ms / 1000
        if not (request.request_id and (request.delivery or request.params.delivery)):
            request = with_delivery(request)  # An embedding program asks without the admin server.
        while True:
            remaining = max(deadline - trio.current_time(), 0.0)
            try:
                return await self._claim_here(request, deadline)
            except (NotLeader, NoLeader, OutcomeUnknown) as error:
                if not request.forward or (not remaining and not isinstance(error, NotLeader)):
                    raise
            wait = f"{int(remaining * 1000)}ms"
            delivery = self.delivery_of(request)
            forwarded = to_forward(request, request_id=request.request_id, wait=wait, **delivery)
            with self._requeued_if_cancelled(request):
                try:
                    return await self._node.forward(
                        forwarded, remaining + CLAIM_SECONDS, waits=True
                    )
                except (NotLeader, NoLeader, OutcomeUnknown):
                    if not remaining:
                        raise
                await trio.sleep(min(NEXT_LEADER_SECONDS, remaining))

    async def _claim_here(self, request: AdminRequest, deadline: float) -> dict[str, Any]:
        while True:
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
                self._requeue(claim)
            raise

    @command_action(
        Parameter("claim", NAME, "The request id of the claim."),
        _DELIVERY,
        result='`{"tasks"}`, the released tasks',
        view=_released,
    )
    def queue_release(self, request: AdminRequest) -> Command:
        """Undo a claim whose answer was never received. Its tasks are ready at once, and the
        attempt does not count. A claim that has been repeated is left as it is. Do not use the
        claim's request id again, since a late release would undo that claim too."""
        params = request.params
        if params.delivery:
            return ReleaseDelivery(params.claim, params.delivery)
        self._refuse_release_by_old_daemon()
        return ReleaseClaim(params.claim)

    def _refuse_release_by_old_daemon(self) -> None:
        """Below feature level 4, a daemon releases by request id, which may undo a retry."""
        if not (sender := calling_daemon()):
            return
        member = self._node.replica.raft.log.configuration.get(sender)
        if member is None or member.features < ReleaseDelivery.level:
            raise NewerFormat(
                f"{sender} runs a version of nefia whose releases can undo a repeated claim, so "
                "the lease stays until it expires",
                hint=f"upgrade {sender}",
            )

    @action(Access.READ, _TASK_ID, result='`{"task"}`')
    async def queue_get(self, request: AdminRequest) -> dict[str, Any]:
        """Return one task."""
        machine = await self._context.machine(request)
        task = machine.get_task(request.params.id)
        return read_result(request, {"task": self._context.views().task(task)})

    @action(
        Access.READ,
        _ONLY_QUEUE,
        Parameter("state", one_of(*TaskState), "Only the tasks in this state.", default=""),
        _ONLY_HOST,
        *paging("tasks"),
        result='`{"tasks", "cursor"}`',
    )
    async def queue_list(self, request: AdminRequest) -> dict[str, Any]:
        """List tasks in the order of their ids."""
        machine = await self._context.machine(request)
        state = request.params.state
        tasks, cursor = machine.list_tasks(
            **vars(request.params) | {"state": TaskState(state) if state else None}
        )
        return read_result(request, {"tasks": self._context.views().tasks(tasks), "cursor": cursor})

    @action(
        Access.READ,
        Parameter("queue", TEXT, "Only this queue.", default=""),
        Parameter(
            "limit",
            whole_number(1, MAX_PAGE_QUEUES),
            "The most queues in a page, ordered by name. By default a page has as many as fit into "
            "an answer (about 4,000). `cursor` is null on the last page.",
            default=None,
        ),
        CURSOR,
        result='`{"queues": {name: {"pending", "leased", "done", "dead", "cancelled", '
        '"oldest_pending_at", "ready", "oldest_ready_at", "per_minute": {"pushed", "claimed", '
        '"done", "failed"}}}, "cursor"}`',
    )
    async def queue_stats(self, request: AdminRequest) -> dict[str, Any]:
        """Count each queue's tasks by state. `ready` counts the pending tasks that can be claimed
        now. `per_minute` covers the last minute of cluster time that this node has applied."""
        await self._statistics.renewed()  # No other answer takes as long to build.
        machine = await self._context.machine(request)
        params = request.params
        limit = params.limit or MAX_PAGE_QUEUES
        queues, cursor = self._stats_page(machine, params.queue, limit, params.cursor)
        if cursor is not None and params.limit is None:
            del queues, machine  # Many requests may wait below, and each would hold a page.
            queues, cursor = await self._all_stats(params.cursor)
        return read_result(request, {"queues": queues, "cursor": cursor})

    def _stats_page(self, machine: Machine, queue: str, limit: int, cursor: str) -> _StatsPage:
        views = self._context.views()
        found = machine.queue_stats(queue, limit + 1, cursor)
        page = {
            name: views.stats(stats, machine.queue_rates(name))
            for name, stats in islice(found.items(), limit)
        }
        return page, max(page) if len(found) > len(page) else None

    async def _all_stats(self, cursor: str) -> _StatsPage:
        """Collect as many queues as fit into one answer, and let other tasks run between pages."""
        queues: dict[str, Any] = {}
        room_bytes = MAX_STATS_BYTES
        async with self._one_long_answer:
            while True:
                await self._statistics.renewed()
                machine = await self._node.replica.applier.consistent_machine()
                page, following = self._stats_page(machine, "", MAX_PAGE_QUEUES, cursor)
                for name, stats in page.items():
                    room_bytes -= len(json_bytes({name: stats})) - 1  # A comma replaces the braces.
                    if room_bytes < 0:
                        return queues, max(queues)
                    queues[name] = stats
                if following is None:
                    return queues, None
                cursor = following


def _command(
    name: str,
    made: type[Command],
    doc: str,
    *parameters: Parameter,
    result: str = '`{"task"}`',
    view: View = _changed_task,
) -> Action:
    """Define an action that needs no handler, since its parameters are the command's fields."""
    return Action(name, Access.CHANGE, doc, result, parameters, made=made, view=view)


def _sweep(verb: str, *states: str) -> Action:
    return _command(
        f"queue_{verb}_all",
        SweepTasks,
        f"Apply `queue_{verb}` to all tasks in a state, {limits.MAX_SWEPT_TASKS} in each request.",
        Parameter("state", one_of(*states), "The state of the tasks."),
        _ONLY_QUEUE,
        _ONLY_HOST,
        CURSOR,
        Parameter("dry_run", BOOLEAN, "Count the tasks, but change nothing.", default=False),
        result='`{"matched", "affected", "cursor"}`: two counts, and null if no tasks are left',
        view=_swept,
    )


ACTIONS = (
    *actions_of(QueueActions),
    _command("queue_extend", ExtendTask, "Extend the lease on a task.", _TASK_ID, _TOKEN, _LEASE),
    _command(
        "queue_ack",
        AckTask,
        "Mark a leased task as done.",
        _TASK_ID,
        _TOKEN,
        Parameter("result", JSON, "The result of the task, at most 256 KiB.", default=b"null"),
    ),
    _command(
        "queue_fail",
        FailTask,
        "Report that a leased task has failed. It is retried, or is dead after its last attempt.",
        _TASK_ID,
        _TOKEN,
        Parameter("error", TEXT, "Why the task failed.", default=""),
        Parameter(
            "retry_after",
            duration(),
            "The delay before the next attempt. By default it grows from seconds to minutes.",
            default=None,
            key="retry_after_ms",
        ),
    ),
    _command("queue_cancel", CancelTask, "Cancel a task.", _TASK_ID),
    _command("queue_retry", RetryTask, "Requeue a dead or cancelled task.", _TASK_ID),
    _sweep("cancel", "pending", "leased"),
    _sweep("retry", "dead", "cancelled"),
    _command(
        "queue_remove",
        RemoveTasks,
        "Delete tasks. If any of them is leased, none is deleted. Unknown ids are ignored.",
        Parameter("ids", _TASK_IDS, f"The ids of at most {limits.MAX_PUSH_TASKS} tasks."),
        result="`{}`",
        view=_empty,
    ),
)
