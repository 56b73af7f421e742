"""The task queue's part of the table of actions (`table`)."""

from __future__ import annotations

from typing import Annotated, Any

from attrs import evolve
from msgspec import Meta

from nefia.admin.actions.action import Access, Action, paging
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
    one_of,
    shown,
    whole_number,
)
from nefia.base.errors import InvalidArgument
from nefia.state import limits
from nefia.state.commands import (
    DEFAULT_LEASE_MS,
    DEFAULT_MAX_ATTEMPTS,
    DEFAULT_QUEUE,
    AckTask,
    CancelTask,
    ExtendTask,
    FailTask,
    NewTask,
    PushTasks,
    ReleaseClaim,
    RemoveTasks,
    RetryTask,
    SweepTasks,
)
from nefia.state.records import TaskState

MAX_CLAIM_WAIT_MS = 3_600_000

TASK = Shape(
    (
        Parameter("payload", JSON, "What the worker gets, at most 256 KiB."),
        Parameter("queue", QUEUE, "Which queue.", default=DEFAULT_QUEUE),
        Parameter("host", TEXT, "The host that it is for, which claims can ask for.", default=""),
        Parameter("priority", INTEGER, "Higher goes first, then older.", default=0),
        Parameter("delay", duration(), "Not before so long from now.", default=0, key="delay_ms"),
        Parameter(
            "key",
            TEXT,
            "A second push under it, while the task lives and 24 h after, "
            "changes nothing and answers with the task.",
            default="",
        ),
        Parameter(
            "max_attempts", INTEGER, "Claims before it is dead.", default=DEFAULT_MAX_ATTEMPTS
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
        raise InvalidArgument(f'beside "tasks" there can be no "{beside[0]}": give it in each task')


_TASKS = Parameter(
    "tasks",
    ParameterKind(
        "list of objects",
        _tasks,
        Annotated[list[_TASK_DECODING.kind], Meta(min_length=1)],  # type: ignore[name-defined]
        finish=_finish_tasks,
    ),
    "Several tasks at once, each an object of the parameters above, instead of them.",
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
_TASK_ID = Parameter("id", NAME, "The task's.")
_TOKEN = Parameter("token", INTEGER, "That of the claim.")
_LEASE = Parameter(
    "lease",
    duration(),
    "How long the worker has, from now.",
    default=DEFAULT_LEASE_MS,
    key="lease_ms",
)


def _sweep(verb: str, *states: str) -> Action:
    return Action(
        f"queue_{verb}_all",
        Access.CHANGE,
        f"`queue_{verb}` for all tasks in a state, {limits.MAX_SWEPT_TASKS} at a time.",
        '`{"matched", "affected", "cursor"}`: two counts, and null if that were all',
        (
            Parameter("state", one_of(*states), "Those in this state."),
            Parameter("queue", TEXT, "Only this queue's.", default=""),
            Parameter("host", TEXT, "Only this host's.", default=""),
            Parameter("cursor", TEXT, "That of the answer before, to go on.", default=""),
            Parameter("dry_run", BOOLEAN, "Only count them.", default=False),
        ),
        made=SweepTasks,
    )


QUEUE_ACTIONS = (
    Action(
        "queue_push",
        Access.CHANGE,
        "Add a task, or several.",
        '`{"task": {...}, "changed": bool}`, for several `{"tasks": [...], "changed": bool}`, '
        "with only `id` and `state` of each task if it were more than 512 KiB",
        _PUSHED,
        forms=(ONE_TASK, Form((_TASKS,), PushTasks)),
        rule=_payload_or_tasks,
    ),
    Action(
        "queue_claim",
        Access.CHANGE,
        "Lease the best ready task to a worker.",
        '`{"task": {...} or null}`, with `limit` `{"tasks": [...]}`',
        (
            Parameter("worker", NAME, "Who will do it."),
            Parameter("queue", QUEUE_OR_ANY, "Only of this queue; empty: of any.", default=""),
            Parameter(
                "host",
                TEXT,
                "Only tasks for exactly this host; empty: all tasks, whatever their host.",
                default="",
            ),
            Parameter(
                "or_no_host",
                BOOLEAN,
                "With `host`, also tasks that are for no host; without, only those.",
                default=False,
            ),
            Parameter(
                "order",
                one_of("fair", "oldest"),
                "Without `queue`, among tasks of the highest priority: `fair` has the queues take "
                "turns, `oldest` takes the oldest task of any queue (feature level 3).",
                default="fair",
            ),
            _LEASE,
            Parameter(
                "wait",
                duration(MAX_CLAIM_WAIT_MS),
                "For a task to become ready. When this node stops leading, the wait ends with "
                "`not_leader` or `no_leader`; with `forward` it goes on with the next leader.",
                default=0,
                key="wait_ms",
            ),
            Parameter(
                "limit", whole_number(1, limits.MAX_CLAIM_TASKS), "Tasks at once.", default=None
            ),
        ),
    ),
    Action(
        "queue_extend",
        Access.CHANGE,
        "Prolong a lease.",
        '`{"task"}`',
        (_TASK_ID, _TOKEN, _LEASE),
        made=ExtendTask,
    ),
    Action(
        "queue_ack",
        Access.CHANGE,
        "A task is done.",
        '`{"task"}`',
        (
            _TASK_ID,
            _TOKEN,
            Parameter("result", JSON, "What came of it, at most 256 KiB.", default=b"null"),
        ),
        made=AckTask,
    ),
    Action(
        "queue_fail",
        Access.CHANGE,
        "A task has failed; it is tried again or is dead.",
        '`{"task"}`',
        (
            _TASK_ID,
            _TOKEN,
            Parameter("error", TEXT, "Why.", default=""),
            Parameter(
                "retry_after",
                duration(),
                "Else seconds at first, then minutes.",
                default=None,
                key="retry_after_ms",
            ),
        ),
        made=FailTask,
    ),
    Action(
        "queue_release",
        Access.CHANGE,
        "Give back what a claim has brought, whose answer nobody has heard: its tasks are "
        "ready at once, and it counts as no attempt. A claim that was repeated stays as it is.",
        '`{"tasks"}`, those given back',
        (Parameter("claim", NAME, "The request id of the claim."),),
        made=ReleaseClaim,
    ),
    Action(
        "queue_cancel",
        Access.CHANGE,
        "Cancel a task.",
        '`{"task"}`',
        (_TASK_ID,),
        made=CancelTask,
    ),
    Action(
        "queue_retry",
        Access.CHANGE,
        "Give a dead or cancelled task another life.",
        '`{"task"}`',
        (_TASK_ID,),
        made=RetryTask,
    ),
    _sweep("cancel", "pending", "leased"),
    _sweep("retry", "dead", "cancelled"),
    Action(
        "queue_remove",
        Access.CHANGE,
        "Take tasks out for good, whatever became of them: all, or none if a worker has one. "
        "Those that are not there are passed over.",
        "`{}`",
        (Parameter("ids", _TASK_IDS, f"Of at most {limits.MAX_PUSH_TASKS} tasks."),),
        made=RemoveTasks,
    ),
    Action("queue_get", Access.READ, "One task.", '`{"task"}`', (_TASK_ID,)),
    Action(
        "queue_list",
        Access.READ,
        "Tasks in the order of their ids.",
        '`{"tasks", "cursor"}`',
        (
            Parameter("queue", TEXT, "Only this queue's.", default=""),
            Parameter("state", one_of(*TaskState), "Only those in this state.", default=""),
            Parameter("host", TEXT, "Only this host's.", default=""),
            *paging("Tasks"),
        ),
    ),
    Action(
        "queue_stats",
        Access.READ,
        "How many tasks are in which state; of the pending ones, how many are `ready` and "
        "since when the oldest has been; and what came and went in the last minute of cluster "
        "time, as far as this node has applied it.",
        '`{"queues": {name: {"pending", "leased", "done", "dead", "cancelled", '
        '"oldest_pending_at", "ready", "oldest_ready_at", "per_minute": {"pushed", "claimed", '
        '"done", "failed"}}}, "cursor"}`',
        (
            Parameter("queue", TEXT, "Only this queue.", default=""),
            Parameter(
                "limit",
                whole_number(1, limits.MAX_PAGE_QUEUES),
                "Queues in a page, by their names. Without it, all that fit into an answer (about "
                "4,000); `cursor` is null if those are all.",
                default=None,
            ),
            Parameter("cursor", TEXT, "That of the page before, for the next.", default=""),
        ),
    ),
)
