"""Commands that change tasks (`state.queue.tasks`)."""

from typing import Annotated, TypeAlias

from msgspec.structs import astuple

from nefia.api.queue import DEFAULT_MAX_ATTEMPTS as DEFAULT_MAX_ATTEMPTS
from nefia.api.queue import DEFAULT_QUEUE as DEFAULT_QUEUE
from nefia.api.queue import OWN_QUEUE_PREFIX as OWN_QUEUE_PREFIX
from nefia.api.task_facts import Ending
from nefia.base.errors import InvalidArgument, TooLarge
from nefia.state import limits
from nefia.state.commands.command import Command, CommandPart
from nefia.state.levels import Since
from nefia.state.records import KeyLifetime, TaskState
from nefia.state.validation import (
    at_most,
    between,
    json_text,
    lasts,
    not_empty,
    printable,
    slot,
    task_id,
    task_options,
    text_bytes,
)

NO_HOST = "\0"
"""As a host filter, it selects the tasks that have no host. No real host can have this name."""
MAX_SENDER_BYTES = 1024
"""An event's host has at most 255 characters, of up to four bytes each."""
SENDER_KEY_BYTES = 24
"""The length of the prefix that `queue.senders.key_from` adds to a key."""


class NewTask(CommandPart, frozen=True):
    """One task of a push. A non-empty `key` makes the push idempotent within its queue."""

    payload: bytes
    queue: str = DEFAULT_QUEUE
    host: str = ""
    priority: int = 0
    delay_ms: int = 0
    key: str = ""
    max_attempts: int = DEFAULT_MAX_ATTEMPTS

    def check(self) -> None:
        json_text("payload", self.payload, limits.MAX_PAYLOAD_BYTES)
        if self.key:
            printable("key", self.key, limits.MAX_KEY_BYTES)
        task_options(self.queue, self.host, self.priority, self.delay_ms, self.max_attempts)


class PushTasks(Command, frozen=True, tag=5):
    action = "queue_push"

    tasks: tuple[NewTask, ...]

    def check(self) -> None:
        tasks = self.tasks
        if len(tasks) == 1 and len(tasks[0].payload) <= limits.MAX_PUSH_BYTES:
            return tasks[0].check()
        if not tasks:
            raise InvalidArgument("There is no task to push.")
        if len(tasks) > limits.MAX_PUSH_TASKS:
            raise TooLarge(f"At most {limits.MAX_PUSH_TASKS} tasks can be pushed at once.")
        size_bytes = 0
        for task in tasks:
            size_bytes += len(task.payload)
        at_most("tasks", size_bytes, limits.MAX_PUSH_BYTES)
        for task in tasks:
            task.check()
        return None

    @property
    def weight(self) -> int:
        return len(self.tasks)

    def content(self) -> object:
        return [("NewTask", astuple(new)) for new in self.tasks]


class PushInSlot(PushTasks, frozen=True, tag=107):
    """A push whose answer is kept only until the next request of its slot (`state.slots`).

    Its `content` is that of a plain push, so its request id repeats it with no slot.
    """

    level = 12

    slot: str = ""
    counter: int = 0

    def check(self) -> None:
        super().check()
        slot(self.slot, self.counter)


class PushByTask(PushTasks, frozen=True, tag=57):
    """The push of a running task, which may use a reserve of a full state (`queue.reserves`)."""

    level = 13

    by_task: str
    by_token: int

    def check(self) -> None:
        super().check()
        _check_lease(self.by_task, self.by_token)


class PushByTaskInSlot(PushInSlot, frozen=True, tag=58):
    """`PushByTask` with a slot."""

    level = 13

    by_task: str = ""
    by_token: int = 0

    def check(self) -> None:
        super().check()
        _check_lease(self.by_task, self.by_token)


def _check_lease(by_task: str, by_token: int) -> None:
    task_id(by_task)
    between("by_token", by_token, 1, limits.MAX_COUNTED)


ByTask: TypeAlias = PushByTask | PushByTaskInSlot
PLAIN_PUSHES = frozenset({PushTasks, PushInSlot, PushByTask, PushByTaskInSlot})
"""The pushes that are neither the run of a schedule nor an event."""


class PushBeaconEvent(PushTasks, frozen=True, tag=180):
    """Pushes the tasks of a beacon's event, within the shares of `state.memory_limit`."""

    action = "push_beacon_event"
    level = 6

    sender: str
    """The event's host."""

    def check(self) -> None:
        super().check()
        for task in self.tasks:
            not_empty("key", task.key, limits.MAX_KEY_BYTES - SENDER_KEY_BYTES)
        not_empty("sender", self.sender, MAX_SENDER_BYTES)

    def content(self) -> object:
        return super().content(), self.sender


class PushClusterEvent(PushTasks, frozen=True, tag=181):
    """Pushes the tasks of one of the cluster's own events, for which a full state has a reserve."""

    action = "push_cluster_event"
    level = 6


class PushPeriod(PushTasks, frozen=True, tag=240):
    """Pushes the tasks of one period of a schedule (see `records.Period`)."""

    action = "push_period"
    level = 7
    may_differ = frozenset({"ends_in_ms"})

    schedule: str
    ends_in_ms: int
    """The rest of the period. It is a duration because cluster time is no time of day."""
    only_newest: bool = False
    """Cancel the schedule's tasks that have a smaller key and have never been claimed."""

    def check(self) -> None:
        super().check()
        for task in self.tasks:
            not_empty("key", task.key, limits.MAX_KEY_BYTES)
        if len({task.queue for task in self.tasks}) > 1:
            raise InvalidArgument("The tasks of a period must be in one queue.")
        not_empty("schedule", self.schedule, limits.MAX_KEY_BYTES)
        lasts("ends_in", self.ends_in_ms, 0, limits.MAX_PERIOD_MS)

    @property
    def weight(self) -> int:
        return len(self.tasks) + (limits.MAX_SWEPT_TASKS if self.only_newest else 0)

    def content(self) -> object:
        return super().content(), self.schedule, self.only_newest


class ClaimTasks(Command, frozen=True, tag=6):
    """Leases up to `limit` ready tasks to `worker`, the highest priority first."""

    action = "queue_claim"
    may_differ = frozenset({"wait", "rotation"})

    worker: str
    queue: str
    """The queue to claim from; "" means any."""
    host: str
    """The host whose tasks to claim; "" means any."""
    lease_ms: int
    limit: int
    wait: bool = False
    """True if the caller keeps waiting when nothing is ready. An empty answer is then not the
    request's final outcome."""
    or_no_host: bool = False
    """Also claim tasks without a host. If `host` is "", claim only those."""
    rotation: int = 0
    """Selects the queue that is served first. The leader increments it."""

    @property
    def hosts(self) -> tuple[str, ...]:
        """The host filters of this claim: "" selects all tasks, `NO_HOST` those without a host."""
        if not self.or_no_host:
            return (self.host,)
        return (self.host, NO_HOST) if self.host else (NO_HOST,)

    @property
    def takes_oldest(self) -> bool:
        """True if the queues do not take turns."""
        return self.action == ClaimOldestTasks.action

    @property
    def weight(self) -> int:
        return self.limit

    def check(self) -> None:
        not_empty("worker", self.worker)
        printable("queue", self.queue)
        printable("host", self.host, limits.MAX_HOST_BYTES)
        lasts("lease", self.lease_ms, limits.MIN_LEASE_MS, limits.MAX_LEASE_MS)
        between("limit", self.limit, 1, limits.MAX_CLAIM_TASKS)
        between("rotation", self.rotation, 0, limits.MAX_COUNTED)

    @property
    def ends_later(self) -> bool:
        return self.lease_ms > 0


class ClaimOldestTasks(ClaimTasks, frozen=True, tag=45):
    """A claim that takes the oldest tasks of the highest priority, whichever queue they are in.

    The queues do not take turns, so `rotation` has no effect.
    """

    action = "queue_claim_oldest"
    level = 3


class ClaimTasksV4(ClaimTasks, frozen=True, tag=51):
    """`ClaimTasks` that names its delivery, so that `ReleaseDelivery` can undo it."""

    level = 4
    may_differ = ClaimTasks.may_differ | {"delivery"}

    delivery: str = ""
    """A random name for one sending of the claim, on one client connection. A client that repeats
    the claim keeps the request id, and gets a new delivery."""

    def check(self) -> None:
        super().check()
        not_empty("delivery", self.delivery, limits.MAX_DELIVERY_BYTES)


class ClaimOldestTasksV4(ClaimTasksV4, frozen=True, tag=52):
    """`ClaimOldestTasks` that names its delivery."""

    action = ClaimOldestTasks.action


class ClaimInSlot(ClaimTasksV4, frozen=True, tag=54):
    """A claim whose answer is kept only until the next claim of its slot (`state.slots`).

    The worker runs the tasks one after the other, so all but the first are *claimed ahead*. Some
    tasks are therefore only claimed alone (`queue.claims.is_claimed_alone`).
    """

    action = "claim_in_slot"
    level = 11
    may_differ = ClaimTasksV4.may_differ | {"slot", "counter", "detaches"}

    oldest: bool = False
    slot: str = ""
    counter: int = 0
    detaches: Annotated[bool, Since(12)] = False
    """The worker begins no task before its `DetachTask` is applied (`state.queue.detached`)."""

    @property
    def takes_oldest(self) -> bool:
        return self.oldest

    def check(self) -> None:
        super().check()
        slot(self.slot, self.counter)


class ClaimInOrder(ClaimInSlot, frozen=True, tag=112):
    """A claim that takes a host's tasks one at a time and in order (`state.queue.order`)."""

    level = 12

    def check(self) -> None:
        super().check()
        not_empty("queue", self.queue)


class ExtendTask(Command, frozen=True, tag=7):
    action = "queue_extend"
    ends_later = True

    id: str
    token: int
    lease_ms: int

    def check(self) -> None:
        task_id(self.id)
        between("token", self.token, 1, limits.MAX_COUNTED)
        lasts("lease", self.lease_ms, limits.MIN_LEASE_MS, limits.MAX_LEASE_MS)


class DetachTask(Command, frozen=True, tag=114):
    """Stores the handle of a leased task whose work begins now (`state.queue.detached`)."""

    action = "queue_detach"
    level = 12
    ends_later = True

    id: str
    token: int
    handle: str
    expected_ms: int
    """How long the work may take before it is overdue; 0 is no limit."""
    term: Annotated[int, Since(13)] = 0
    """The worker's term, if it is a service of the leader."""

    def check(self) -> None:
        task_id(self.id)
        between("token", self.token, 1, limits.MAX_COUNTED)
        not_empty("handle", self.handle, limits.MAX_HANDLE_BYTES)
        lasts("expected", self.expected_ms, 0, limits.MAX_DELAY_MS)
        between("term", self.term, 0, limits.MAX_COUNTED)


class AckTask(Command, frozen=True, tag=8):
    action = "queue_ack"
    ends_later = True

    id: str
    token: int
    result: bytes

    def check(self) -> None:
        task_id(self.id)
        between("token", self.token, 1, limits.MAX_COUNTED)
        json_text("result", self.result, limits.MAX_RESULT_BYTES)

    @property
    def error_text(self) -> str:
        """The `error` of the done task."""
        return ""


class AckAction(AckTask, frozen=True, tag=182):
    """Acknowledges an action of the Reactor, and replaces its payload with `null`.

    The task stays for a day, because its key recognizes a repeated event. That needs no payload.
    """

    action = "ack_action"
    level = 6


class AckWithLongResult(AckTask, frozen=True, tag=241):
    """An ack that is refused if its result would take the room that other tasks need to finish."""

    level = 7


class AckWithSubstitute(AckTask, frozen=True, tag=108):
    """An ack whose `result` is only text about the real one, which could not be stored."""

    level = 12

    error: str
    """Why not."""

    def check(self) -> None:
        super().check()
        text_bytes("error", self.error, limits.MAX_ERROR_BYTES)

    @property
    def error_text(self) -> str:
        return self.error


class AckWithEnding(AckTask, frozen=True, tag=59):
    """An ack that says how the work has ended. That of any other ack is derived from its result."""

    level = 13
    may_differ = frozenset({"ending", "error"})

    ending: Ending
    error: str = ""
    """As in `AckWithSubstitute`."""

    def check(self) -> None:
        super().check()
        text_bytes("error", self.error, limits.MAX_ERROR_BYTES)
        if self.ending in (Ending.NONE, Ending.NOT_BEGUN):
            raise InvalidArgument(f'A task that is done cannot have the ending "{self.ending}".')

    @property
    def error_text(self) -> str:
        return self.error


class FailTask(Command, frozen=True, tag=9):
    """Reports a failed attempt. If `retry_after_ms` is None, the default backoff applies."""

    action = "queue_fail"
    ends_later = True

    id: str
    token: int
    error: str
    retry_after_ms: int | None

    def check(self) -> None:
        task_id(self.id)
        between("token", self.token, 1, limits.MAX_COUNTED)
        text_bytes("error", self.error, limits.MAX_ERROR_BYTES)
        if self.retry_after_ms is not None:
            lasts("retry_after", self.retry_after_ms, 0, limits.MAX_DELAY_MS)


class FailWithLongError(FailTask, frozen=True, tag=242):
    """A failure whose error is shortened if it would take the room that other tasks need to finish.

    Below feature level 13 it is refused instead.
    """

    level = 7


class FailWithEnding(FailTask, frozen=True, tag=60):
    """A failure that says how the attempt has ended. Any other's is derived from its error."""

    level = 13
    may_differ = frozenset({"ending"})

    ending: Ending

    def check(self) -> None:
        super().check()
        if self.ending in (Ending.NONE, Ending.SUCCEEDED):
            raise InvalidArgument(f'A failed attempt cannot have the ending "{self.ending}".')


class PostponeTask(FailTask, frozen=True, tag=113):
    """Like `FailTask`, for a task that could not begin yet. The attempt does not count."""

    action = "queue_postpone"
    level = 12


class ReturnTask(CommandPart, frozen=True, tag=55):
    """Requeues a leased task that its worker has not begun. The attempt does not count."""

    id: str
    token: int

    def check(self) -> None:
        task_id(self.id)
        between("token", self.token, 1, limits.MAX_COUNTED)


Report: TypeAlias = (
    AckTask
    | AckWithLongResult
    | AckWithSubstitute
    | AckWithEnding
    | FailTask
    | FailWithEnding
    | FailWithLongError
    | PostponeTask
    | ReturnTask
)


class Exchange(Command, frozen=True, tag=56):
    """Applies a worker's reports, and then its next claim (`state.exchange`).

    The request id of the change is that of the claim.
    """

    action = "queue_exchange"
    level = 11
    ends_later = True

    queue: str
    """The queue that the reported tasks must be in; "" means any."""
    reports: tuple[Report, ...]
    claim: ClaimInSlot | ClaimInOrder | None

    def check(self) -> None:
        printable("queue", self.queue)
        between("reports", len(self.reports), 0, limits.MAX_CLAIM_TASKS)
        size_bytes = 0
        for report in self.reports:
            report.check()
            if isinstance(report, AckTask):
                size_bytes += len(report.result)
            if isinstance(report, FailTask | AckWithSubstitute | AckWithEnding):
                size_bytes += len(report.error.encode())
        at_most("reports", size_bytes, limits.MAX_PUSH_BYTES)
        if self.claim:
            self.claim.check()

    @property
    def needed_level(self) -> int:
        parts = {type(each) for each in (self, self.claim, *self.reports)}
        level = max(getattr(kind, "level", 0) for kind in parts)
        return max(level, self.claim.needed_level) if self.claim else level

    @property
    def weight(self) -> int:
        return len(self.reports) + (self.claim.weight if self.claim else 1)


class CancelTask(Command, frozen=True, tag=10):
    action = "queue_cancel"
    ends_later = True

    id: str
    abandons: Annotated[bool, Since(12)] = False
    """A detached task is cancelled at once, and nobody stops its work."""

    def check(self) -> None:
        task_id(self.id)


class RetryTask(Command, frozen=True, tag=11):
    """Requeues a dead or cancelled task."""

    action = "queue_retry"
    ends_later = True
    may_differ = frozenset({"hastens"})

    id: str
    in_place: Annotated[bool, Since(12)] = False
    """The task keeps its place among those of its host, and is refused if it is overtaken."""
    hastens: Annotated[bool, Since(12)] = False
    """A task that waits for its next attempt becomes ready. The leader always sets it."""

    def check(self) -> None:
        task_id(self.id)


class SweepTasks(Command, frozen=True, tag=40):
    """Retries finished tasks, or cancels unfinished ones, that are in `state` and after `cursor`.

    It covers at most `limits.MAX_SWEPT_TASKS`. An empty `queue` or `host` means any.
    """

    action = "queue_sweep"
    level = 2
    ends_later = True
    weight = limits.MAX_SWEPT_TASKS
    may_differ = frozenset({"in_place"})

    state: str
    queue: str = ""
    host: str = ""
    cursor: str = ""
    dry_run: bool = False
    in_place: Annotated[bool, Since(12)] = False
    """As in `RetryTask`. The leader sets it for each retry in bulk."""

    def check(self) -> None:
        printable("queue", self.queue)
        printable("host", self.host, limits.MAX_HOST_BYTES)
        self._check_state()
        if self.cursor:
            task_id(self.cursor)

    def _check_state(self) -> None:
        if self.state not in {*TaskState} - {TaskState.DONE}:
            raise InvalidArgument("Tasks in that state can be neither retried nor cancelled.")


class RemoveMatchingTasks(SweepTasks, frozen=True, tag=183):
    """A sweep that deletes the tasks."""

    action = "queue_remove_all"
    level = 6

    def _check_state(self) -> None:
        if self.state not in {*TaskState} - {TaskState.LEASED}:
            raise InvalidArgument("Tasks in that state cannot be removed.")


class ReleaseClaim(Command, frozen=True, tag=23):
    """Requeues the tasks of the claim with the request id `claim`, unless it was repeated.

    Only the claim's client may ask for this, since it alone knows that it will not repeat the
    claim. A late release would take the tasks from a retry that was the first to lease any.
    """

    action = "queue_release"
    level = 2
    ends_later = True
    weight = limits.MAX_CLAIM_TASKS

    claim: str

    def check(self) -> None:
        not_empty("claim", self.claim, limits.MAX_REQUEST_ID_BYTES)


class ReleaseDelivery(ReleaseClaim, frozen=True, tag=53):
    """Requeues the tasks of a claim, if no delivery but this one has been answered with them.

    It is safe at any time, and any number of times, once that delivery's client has gone.
    """

    level = 4

    delivery: str

    def check(self) -> None:
        super().check()
        not_empty("delivery", self.delivery, limits.MAX_DELIVERY_BYTES)


class RemoveTasks(Command, frozen=True, tag=24):
    """Deletes tasks in any state but leased, such as those that a benchmark or a drill pushed."""

    action = "queue_remove"
    level = 2

    ids: tuple[str, ...]

    @property
    def weight(self) -> int:
        return len(self.ids)

    def check(self) -> None:
        if len(self.ids) > limits.MAX_PUSH_TASKS:
            raise TooLarge(f"At most {limits.MAX_PUSH_TASKS} tasks can be removed at once.")
        for each in self.ids:
            task_id(each)


class SetKeyLifetime(Command, frozen=True, tag=61):
    """Sets how long a queue holds the keys of the tasks that are pushed from now on."""

    action = "queue_set"
    level = 13

    queue: str
    lifetime_ms: int

    def check(self) -> None:
        KeyLifetime(self.queue, self.lifetime_ms).check()
