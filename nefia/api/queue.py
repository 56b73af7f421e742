"""The actions on the task queue.

Limits on the state, such as the length of a host name, are checked by `nefia.state`.
"""

import json
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType

from nefia.api.action import Change, Done, Params, Read, ReadResult
from nefia.api.task_facts import RETRY_OF, Ending, derived_ending, derived_schedule
from nefia.api.values import (
    DEFAULT_PAGE_RECORDS,
    MAX_CLAIM_TASKS,
    MAX_DELIVERY_BYTES,
    Cursor,
    Duration,
    Integer,
    Json,
    Name,
    NextCursor,
    PageLimit,
)
from nefia.base.errors import InvalidArgument

# Log entries depend on the first three, so only a new feature level could change them.
DEFAULT_QUEUE = "default"
RUN_PAYLOAD = b'""'
"""The payload of a run of a service's `schedule`. As under cron, the job's stdin is empty."""
OWN_QUEUE_PREFIX = "_"
"""Marks nefia's internal queues. A request sees such a queue only if it names it."""
DEFAULT_MAX_ATTEMPTS = 3
OUTBOX_QUEUE = f"{OWN_QUEUE_PREFIX}reactor"
"""Holds the Reactor's alerts and commands."""
DEFAULT_LEASE = Duration("30s")
AT_ONCE = Duration("0s")
MAX_CLAIM_WAIT_MS = 3_600_000
MAX_PAGE_QUEUES = 250
"""The queues in one page of statistics, which takes a few milliseconds to compute."""

State: TypeAlias = Literal["pending", "leased", "done", "dead", "cancelled"]
if TYPE_CHECKING:
    AnsweredState: TypeAlias = State
else:
    AnsweredState = str  # A newer daemon may know more states.

TaskId: TypeAlias = Annotated[Name, Meta(description="The id of the task.")]
Token: TypeAlias = Annotated[Integer, Meta(description="The task's `token`, from the claim.")]
Lease: TypeAlias = Annotated[
    Duration, Meta(description="How long from now the task belongs to the worker.")
]
Delivery: TypeAlias = Annotated[
    Name,
    Meta(
        max_length=MAX_DELIVERY_BYTES,
        description="For use between nodes (feature level 4): it tells a claim from its retries.",
    ),
]
PushSlot: TypeAlias = Annotated[
    str,
    Meta(description="The producer's slot, as for `kv_put`. Below feature level 12 it is ignored."),
]
PushCounter: TypeAlias = Annotated[
    Integer, Meta(description="The number of this push within `slot`, as for `kv_put`.")
]
ByTask: TypeAlias = Annotated[
    str,
    Meta(
        description="The id of the leased task whose work this push is. A full state takes one "
        "such push from each attempt. Below feature level 13 it is ignored."
    ),
]
ByToken: TypeAlias = Annotated[Integer, Meta(description="The `token` of that task.")]
OnlyQueue: TypeAlias = Annotated[str, Meta(description="Only the tasks in this queue.")]
OnlyHost: TypeAlias = Annotated[str, Meta(description="Only the tasks for this host.")]


def key_of_copy(key: str, task_id: str) -> str:
    """Return the key of the task that repeats this one. It begins with a scheduled job's period."""
    period = key.partition(RETRY_OF)[0] if "@" in key else ""
    return f"{period}{RETRY_OF}{task_id}".removeprefix("/")


KEY_IS_TAKEN = "Give each task its own key."
"""Ends the refusal of a push whose key stands for another task. Log entries depend on its text."""


# Results.


@dataclass(frozen=True, kw_only=True)
class Task:
    """A task, with the parameters of its push. The fields that end in `_at` are RFC 3339 in UTC."""

    id: str
    queue: str
    host: str
    """The host that the task is for, or empty."""
    payload: Any
    priority: int
    """The task's priority. Tasks with a higher priority are claimed first."""
    run_at: str
    """The time from which the task can be claimed."""
    attempt: int
    """The number of times that the task has been claimed."""
    max_attempts: int
    """The number of failed attempts after which the task is dead."""
    key: str
    """The task's key for deduplication, or empty."""
    state: AnsweredState
    """The task's state: `pending`, `leased`, `done`, `dead` or `cancelled`."""
    worker: str
    """The worker of the newest claim."""
    token: int
    """The fencing token of the newest claim. Tokens grow with every claim in the cluster."""
    lease_expires_at: str | None
    """The time at which the worker's lease ends. Null unless the task is leased."""
    result: Any
    """The result that the worker gave to `queue_ack`."""
    error: str
    """The reason why the last attempt failed. For a done task, why `result` is not its result."""
    created_at: str
    updated_at: str
    finished_at: str | None
    """The time at which the task became done, dead or cancelled. Null before that."""
    schedule: str | None = None
    """The schedule whose run this task is, or empty. Only a push with a `period` and a service's
    `schedule` make runs."""
    ending: str | None = None
    """How the last attempt has ended: `succeeded`, `failed`, `not_begun` or `unknown`. Empty if
    none has."""

    def __post_init__(self) -> None:
        """A daemon of 0.11.0 states neither fact. So both are text in every task."""
        if self.schedule is None:
            object.__setattr__(self, "schedule", derived_schedule(self.key))
        if self.ending is None:
            result = json.dumps(self.result, default=repr).encode()
            object.__setattr__(self, "ending", derived_ending(self.state, result, self.error).value)

    @classmethod
    def from_json(cls, task: dict[str, Any]) -> Self:
        """Build a task from an answer of the admin API. Fields of newer daemons are ignored."""
        return cls(**{it.name: task[it.name] for it in fields(cls) if it.name in task})


def evicted_success(task: Task | str, now: str) -> Task:
    """Return what is known of a task that has gone, if the error of `queue_get` `has_succeeded`.

    `task` is the caller's copy, or else the id. `now` is a time by which the task had finished.
    """
    if isinstance(task, str):
        task = Task(
            id=task,
            queue="",
            host="",
            payload=None,
            priority=0,
            run_at=now,
            attempt=0,
            max_attempts=0,
            key="",
            state="done",
            worker="",
            token=0,
            lease_expires_at=None,
            result=None,
            error="",
            created_at=now,
            updated_at=now,
            finished_at=now,
        )
    return replace(
        task,
        state="done",
        lease_expires_at=None,
        result=None,
        error="",
        updated_at=now,
        finished_at=now,
        ending=Ending.SUCCEEDED.value,
    )


class PlaceInOrder(Struct):
    """Where a task stands among those of its queue and host."""

    waits_for: str | None
    """The id of the task that has the host's turn. Null unless this task waits behind it."""
    overtaken_by: str | None
    """The id of a later task that has run on the host, or that would run before a copy of this
    done task. Null if there is none, or if this task is unfinished."""


class DetachedWork(Struct):
    """The work of an unfinished task, which goes on without its worker."""

    handle: str
    """The text by which a worker finds the work. Empty if no work has begun."""
    since: str | None
    """When the work has begun. Null before that."""
    is_cancelled: bool
    """True if the task is cancelled, and its work has yet to be stopped."""


class OneTask(ReadResult, gc=False):
    task: Task
    order: PlaceInOrder | UnsetType = UNSET
    """Present in the answer to `queue_get` if the host's tasks are claimed with `in_order`."""
    detached: DetachedWork | UnsetType = UNSET
    """Present in the answer to `queue_get` while the task is claimed with `detaches`, or has a
    handle."""
    retried_as: str | UnsetType = UNSET
    """Present in the answer to `queue_get` if the task is done but has failed, and a retry has
    repeated it as the new task with this id."""


class Pushed(Struct, gc=False):
    task: Task
    changed: bool
    """True if the task is new, and false if the queue had a task with this `key` already."""


class PushedTask(Struct, gc=False):
    """One task of a push."""

    id: str
    state: AnsweredState


class PushedMany(Struct, gc=False):
    tasks: list[PushedTask]
    """The pushed tasks. They have all fields of a task, unless the answer would then exceed 512
    KiB."""
    changed: bool
    """True if any task is new, and false if all of them existed already."""


class Claimed(Struct, gc=False):
    task: Task | UnsetType | None = UNSET
    """The claimed task, or null if none was ready. Absent if the claim has a `limit`."""
    tasks: list[Task] | UnsetType = UNSET
    """The claimed tasks. Absent unless the claim has a `limit`."""


class RefusedReport(Struct):
    id: str
    """The id of the task."""
    error: dict[str, Any]
    """Why, in the form of an answer's `error`."""


class Exchanged(Struct, gc=False):
    tasks: list[Task]
    """The claimed tasks, in the order in which to run them."""
    refused: list[RefusedReport]
    """The reports that have changed nothing. If one is `overloaded`, no task is claimed."""


class Released(Struct):
    tasks: list[Task]
    """The tasks that are pending again."""


class TaskPage(ReadResult):
    tasks: list[Task]
    cursor: NextCursor
    redone: list[str] | UnsetType = UNSET
    """The ids of the failed tasks on this page whose work a later task has done, which has gone
    since. Absent if there are none."""


class Rates(Struct):
    """The numbers of tasks that were pushed, claimed and done in the last minute of cluster time
    that this node has applied."""

    pushed: float
    claimed: float
    done: float
    failed: float
    """The number of attempts that have failed, or whose lease has run out."""


class QueueCounts(Struct):
    """The number of a queue's tasks in each state."""

    pending: int
    leased: int
    done: int
    dead: int
    cancelled: int
    oldest_pending_at: str | None
    """When the oldest pending task was pushed. Null if none is pending."""
    ready: int
    """The number of pending tasks that can be claimed now."""
    oldest_ready_at: str | None
    """When the oldest ready task became ready. Null if none is ready."""
    per_minute: Rates
    key_lifetime: str | UnsetType = UNSET
    """How long it holds the key of a finished task, such as `5m`. Absent for the usual 24 h."""


class QueuePage(ReadResult):
    queues: dict[str, QueueCounts]
    """The counts of each queue, by the queue's name."""
    cursor: NextCursor


class Swept(Struct):
    matched: int
    """The number of tasks that this request has selected."""
    affected: int
    """The number of selected tasks that were changed."""
    cursor: NextCursor
    overtaken: list[str] | UnsetType = UNSET
    """The ids of the tasks that a retry skips, since a later task has run on their host. Absent if
    there are none."""
    stopping: list[str] | UnsetType = UNSET
    """The ids of the affected tasks that a cancellation leaves unfinished, until a worker has
    stopped their commands. Absent if there are none."""


class WatchedTask(Struct):
    """A task in an event. It has only some fields of a task, and `error` has at most 200
    characters."""

    id: str
    queue: str
    host: str
    key: str
    state: AnsweredState
    attempt: int
    worker: str
    token: int
    run_at: str
    lease_expires_at: str | None
    error: str
    updated_at: str


class TaskEvent(Struct, tag_field="event", tag="queue"):
    """A task has changed."""

    change: str
    """What has happened to the task: `pushed`, `claimed`, `extended`, `done`, `failed`,
    `lease_lost`, `dead`, `released`, `cancelled`, `retried` or `removed`."""
    task: WatchedTask


# Requests.


def _refuse_own_queue() -> InvalidArgument:
    """A pushed task would pass for an internal one, and a claimed one would never be performed."""
    return InvalidArgument(
        f'"queue" must not begin with "{OWN_QUEUE_PREFIX}": such queues are nefia\'s own',
        hint="use a queue with another name",
    )


class TaskParams(Params):
    """A task to push."""

    payload: Json
    """The data for the worker, at most 256 KiB."""
    queue: Name = DEFAULT_QUEUE
    """The queue to add the task to."""
    host: str = ""
    """The host that the task is for. Claims can filter by it."""
    priority: Integer = 0
    """Tasks are claimed by highest priority, then by age. From -1000000 to 1000000."""
    delay: Duration = AT_ONCE
    """How long until the task is ready."""
    key: str = ""
    """A key for deduplication. Until 24 h after the task has finished, or for the `key_lifetime` of
    `queue_set`, another push with this key changes nothing and returns the task. If that push has
    another host, or another payload and no `period`, it gets `conflict`, and adds no task."""
    max_attempts: Integer = DEFAULT_MAX_ATTEMPTS
    """How often the task is tried before it is dead. From 1 to 1000."""

    def check(self) -> Self:
        if self.queue[0] == OWN_QUEUE_PREFIX:
            raise _refuse_own_queue()
        return self


class PeriodParams(Params):
    """The period of a schedule that a push is for (feature level 7). Each task needs a `key`."""

    schedule: Name
    """The name of the schedule."""
    ends_in: Duration
    """The time until the period ends, at most 32 days. The tasks and their keys stay until at least
    24 h after that."""
    only_newest: bool = False
    """Cancel the schedule's tasks for the same hosts that have a smaller key and have never been
    claimed. The oldest 1000 pending tasks of the queue are considered."""


class QueuePush(TaskParams, Change[Pushed]):
    """Add one task."""

    action = "queue_push"
    borrows_slot = True
    period: PeriodParams | None = None
    """The period of a schedule for which this task is the run."""
    slot: PushSlot = ""
    slot_counter: PushCounter = 0
    by_task: ByTask = ""
    by_token: ByToken = 0

    def check(self) -> Self:
        _check_slot(self)
        return super().check()


class QueuePushMany(Change[PushedMany]):
    """Add several tasks in one request."""

    action = "queue_push"
    borrows_slot = True
    tasks: Annotated[tuple[TaskParams, ...], Meta(min_length=1)]
    """The tasks, in order."""
    period: PeriodParams | None = None
    """The period of a schedule for which these tasks are the runs."""
    slot: PushSlot = ""
    slot_counter: PushCounter = 0
    by_task: ByTask = ""
    by_token: ByToken = 0

    def check(self) -> Self:
        _check_slot(self)
        for task in self.tasks:
            task.check()
        return self


def _check_slot(push: QueuePush | QueuePushMany) -> None:
    if not (push.slot or push.slot_counter):
        return
    if not (push.slot and push.slot_counter and push.request_id) or push.period:
        raise InvalidArgument(
            '"slot" and "slot_counter" need each other and a "request_id", and exclude "period"'
        )


class Claim[R](Change[R]):
    worker: Name
    """The name of the worker."""
    queue: str = ""
    """The queue to claim from. By default any, except that of a service's `schedule`."""
    host: str = ""
    """Claim only tasks for this host."""
    or_no_host: bool = False
    """With `host`, also claim tasks that have no host. Without `host`, claim only those."""
    order: Literal["fair", "oldest"] = "fair"
    """How a claim without `queue` chooses among the tasks of the highest priority: `fair`, the
    default, rotates through the queues, and `oldest` takes the oldest task (feature level 3)."""
    lease: Lease = DEFAULT_LEASE
    wait: Duration = AT_ONCE
    """How long to wait for a task to become ready. If this node stops leading, a wait that is not
    forwarded ends with `not_leader` or `no_leader`."""
    delivery: Delivery = ""

    @property
    def wait_ms(self) -> int:
        return self.wait.ms

    def check(self) -> Self:
        if self.queue.startswith(OWN_QUEUE_PREFIX):
            raise _refuse_own_queue()
        self.wait.at_most("wait", MAX_CLAIM_WAIT_MS)
        return self


class QueueClaim(Claim[Claimed]):
    """Lease the next ready task to a worker."""

    action = "queue_claim"
    limit: Annotated[int, Meta(ge=1, le=MAX_CLAIM_TASKS)] | None = None
    """The maximum number of tasks to claim."""


class QueueRelease(Change[Released]):
    """Undo a claim whose answer was never received. Its tasks are ready at once, and the attempt
    does not count. A claim that has been repeated is left as it is. Do not use the claim's request
    id again, since a late release would undo that claim too."""

    action = "queue_release"
    claim: Name
    """The request id of the claim."""
    delivery: Delivery = ""


class QueueExtend(Change[OneTask]):
    """Extend the lease on a task."""

    action = "queue_extend"
    id: TaskId
    token: Token
    lease: Lease = DEFAULT_LEASE


class QueueDetach(Change[Done]):
    """Store a handle for a leased task, before its work begins elsewhere (feature level 12).

    If the lease ends, the attempt does not count, and the next worker finds the handle with
    `queue_get`. A claim must store only one handle, since a late copy of the request may follow.
    """

    action = "queue_detach"
    id: TaskId
    token: Token
    handle: Name
    """The text by which a worker finds the work, at most 128 bytes."""
    expected: Duration = AT_ONCE
    """After this time, the notice `command_overdue` is raised. By default, it never is."""
    term: Integer = 0
    """A service passes its `NEFIA_TERM`. Its lease then ends as soon as a later leader has the
    services. Below feature level 13 it is ignored."""


NO_RESULT = Json(b"null")


class QueueAck(Change[OneTask]):
    """Mark a leased task as done."""

    action = "queue_ack"
    id: TaskId
    token: Token
    result: Json = NO_RESULT
    """The result of the task, at most 256 KiB."""
    error: str = ""
    """Why the real result is not stored, if `result` only describes it. It becomes the task's
    `error`. Below feature level 12 it is ignored."""
    ending: Literal["", "succeeded", "failed", "unknown"] = ""
    """How the work has ended. By default it has succeeded, unless `result` is that of a command of
    `nefia queue work` that has not. Below feature level 13 it is ignored."""


class QueueFail(Change[OneTask]):
    """Report that a leased task has failed. It is retried, or is dead after its last attempt."""

    action = "queue_fail"
    id: TaskId
    token: Token
    error: str = ""
    """Why the task failed."""
    retry_after: Duration | None = None
    """The delay before the next attempt. By default it grows from 10 s to minutes."""
    ending: Literal["", "failed", "not_begun", "unknown"] = ""
    """How the attempt has ended, which by default is `failed`. An attempt that was interrupted is
    `unknown`. Below feature level 13 it is ignored."""


class Report(Params):
    """What has become of a claimed task."""

    id: TaskId
    token: Token
    outcome: Literal["done", "failed", "returned"] = "done"
    """`done` also counts after the lease's end, if nobody has claimed the task since. `returned`
    requeues a task that was not begun, and its attempt does not count."""
    result: Json = NO_RESULT
    """For `done`, as in `queue_ack`."""
    error: str = ""
    """For `failed`, as in `queue_fail`. For `returned` with `retry_after`, why the task waits.
    For `done`, as in `queue_ack`."""
    retry_after: Duration | None = None
    """For `failed`, as in `queue_fail`. From feature level 12 on, it delays a `returned` task."""
    ending: Literal["", "succeeded", "failed", "not_begun", "unknown"] = ""
    """For `done`, as in `queue_ack`. For `failed`, as in `queue_fail`."""


class QueueExchange(Claim[Exchanged]):
    """Report on tasks of `queue` and claim the next ones, in one commit (feature level 11).

    A repeated report changes nothing. A task that has only one attempt, was claimed before, or is
    the run of a schedule is claimed alone.
    """

    action = "queue_exchange"
    reports: Annotated[tuple[Report, ...], Meta(max_length=MAX_CLAIM_TASKS)] = ()
    """The reports, which exclude `wait`."""
    limit: Annotated[int, Meta(ge=0, le=MAX_CLAIM_TASKS)] = 0
    """The maximum number of tasks to claim. Above 0, it needs `slot` and a `request_id`."""
    slot: str = ""
    """A random name of up to 64 bytes, under which a worker makes one claim after the other. The
    state keeps only the last `request_id` of the slot."""
    slot_counter: Integer = 0
    """The number of this claim within `slot`, from 1. It must be higher than the slot's last."""
    in_order: bool = False
    """Claim a task with a host only once the earlier tasks of its queue and host have finished. It
    needs a `queue`, and has no effect below feature level 12."""
    detaches: bool = False
    """The worker begins no task before its `queue_detach` has succeeded, and takes over the work of
    a task that has a handle. It has no effect below feature level 12."""

    def check(self) -> Self:
        if self.in_order and not self.queue:
            raise InvalidArgument('"in_order" needs a "queue"')
        if self.limit and not (self.slot and self.slot_counter and self.request_id):
            raise InvalidArgument('"limit" needs "slot", "slot_counter" and a "request_id"')
        if self.wait_ms and (self.reports or not self.limit):
            raise InvalidArgument('"wait" needs a "limit", and excludes "reports"')
        return super().check()


class QueueCancel(Change[OneTask]):
    """Cancel a task. One whose command has begun on a host stays unfinished until a worker has
    stopped that command."""

    action = "queue_cancel"
    id: TaskId
    abandon: bool = False
    """Cancel such a task at once, and leave its command as it is."""


class QueueRetry(Change[OneTask]):
    """Requeue a dead or cancelled task. A task that waits for its next attempt becomes ready at
    once, and keeps its place (feature level 12)."""

    action = "queue_retry"
    id: TaskId
    in_place: bool = False
    """Keep the task's place among those of its host, instead of going to the end. An overtaken task
    then gets `conflict` (feature level 12)."""


class Sweep(Change[Swept]):
    state: str
    queue: OnlyQueue = ""
    host: OnlyHost = ""
    cursor: Cursor = ""
    dry_run: bool = False
    """Count the tasks, but change nothing."""


class QueueCancelAll(Sweep):
    """Apply `queue_cancel` to all tasks in a state, 1000 in each request."""

    action = "queue_cancel_all"
    state: Literal["pending", "leased"]
    """The state of the tasks to cancel."""


class QueueRetryAll(Sweep):
    """Apply `queue_retry` with `in_place` to all tasks in a state, 1000 in each request."""

    action = "queue_retry_all"
    state: Literal["dead", "cancelled"]
    """The state of the tasks to retry."""


class QueueRemove(Change[Done]):
    """Delete tasks. If any of them is leased, or has a command that may still run on a host, none
    is deleted. Unknown ids are ignored."""

    action = "queue_remove"
    ids: tuple[str, ...]
    """The ids of at most 1000 tasks."""


class QueueRemoveAll(Sweep):
    """Delete all tasks in a state, 1000 in each request (feature level 6). Their keys are free at
    once. Without `host`, `done` also frees and counts the keys of evicted tasks."""

    action = "queue_remove_all"
    state: Literal["pending", "done", "dead", "cancelled"]
    """The state of the tasks to delete."""


class QueueSet(Change[Done]):
    """Set how long a queue holds the keys of its later tasks (feature level 13)."""

    action = "queue_set"
    queue: Name
    """The queue. It need not have a task yet."""
    key_lifetime: Duration
    """How long a key prevents a duplicate after its task has finished, from 1m to the usual 24h.
    The keys of a schedule's runs and of the Reactor's events always stay for 24h."""

    def check(self) -> Self:
        if self.queue.startswith(OWN_QUEUE_PREFIX):
            raise _refuse_own_queue()
        return self


class QueueGet(Read[OneTask]):
    """Return one task. If it has been removed, the error `not_found` has `is_gone`.

    For ten minutes after a task with the result `null` was evicted, it also has `has_succeeded`.
    """

    action = "queue_get"
    id: TaskId


class QueueList(Read[TaskPage]):
    """List tasks in the order of their ids."""

    action = "queue_list"
    queue: OnlyQueue = ""
    state: Literal[State, ""] = ""
    """Only the tasks in this state."""
    host: OnlyHost = ""
    limit: PageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class QueueStats(Read[QueuePage]):
    """Count each queue's tasks by state."""

    action = "queue_stats"
    queue: str = ""
    """Count only the tasks of this queue."""
    limit: Annotated[int, Meta(ge=1, le=MAX_PAGE_QUEUES)] | None = None
    """The maximum number of queues in a page, ordered by name. By default a page has as many as fit
    into an answer (about 4,000)."""
    cursor: Cursor = ""


def key_of_run(service: str, time_s: int) -> str:
    """Return the key of a scheduled service's run. It has the form of a period's key."""
    return f"{service}@{time_s:010}"


def time_of_run(key: str) -> int | None:
    """The inverse of `key_of_run`."""
    digits = key.partition("@")[2]
    return int(digits) if len(digits) == 10 and digits.isascii() and digits.isdigit() else None
