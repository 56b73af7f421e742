"""The records of SSH sessions and of the task queue."""

from enum import StrEnum
from typing import Annotated, TypeAlias

from attrs import frozen
from msgspec.structs import force_setattr

from nefia.api.task_facts import Ending
from nefia.base.errors import InvalidArgument
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.state import limits, validation
from nefia.state.levels import Since
from nefia.state.records.record import (
    MAX_JSON_BYTES_PER_CHARACTER,
    RECORD_OVERHEAD_BYTES,
    Record,
    Restore,
    Stored,
    Value,
    size_in_answer,
)
from nefia.state.validation import between, sorted_labels

MAX_DIGEST_BYTES = 32
"""The longest digest in a `SpentKey`."""
PACKED_KEY_BYTES = 38
KEYS_IN_BLOCK = 128
SUCCESSES_IN_BLOCK = 1024
FACTS_BYTES = 36
"""What a task's `ending` and an empty `schedule` take in an answer."""


class Session(Value, Record, frozen=True):
    """An SSH session."""

    stored = Stored("session", type_byte=2, level=1, key=("id",), restore=Restore.REPLACE)

    id: str
    host: str
    root: str
    cwd: str
    user: str
    shell: str
    labels: dict[str, str]
    created_ms: int
    last_used_ms: int
    ttl_end_ms: int
    """The end of the session's lifetime. It is fixed when the session is opened."""
    idle_timeout_ms: int
    """The session also expires this long after `last_used_ms`."""

    def __post_init__(self) -> None:
        force_setattr(self, "labels", sorted_labels(self.labels))

    def check(self) -> None:
        validation.session_id(self.id)
        validation.not_empty("host", self.host, limits.MAX_HOST_BYTES)
        validation.printable("user", self.user)
        for text in (self.root, self.cwd, self.shell):
            validation.free_text("a path", text)
        validation.labels(self.labels)
        between("idle_timeout_ms", self.idle_timeout_ms, 0, limits.MAX_LIFETIME_MS)
        if not 0 <= self.created_ms <= self.last_used_ms <= limits.MAX_TIME_MS:
            raise InvalidArgument(f"Session {self.id} was used before it was opened.")
        between("ttl_end_ms", self.ttl_end_ms, self.created_ms, limits.MAX_TIME_MS)

    @property
    def expires_ms(self) -> int:
        """The time at which the session expires unless it is used before."""
        return min(self.ttl_end_ms, self.last_used_ms + self.idle_timeout_ms)

    @property
    def answer_bytes(self) -> int:
        """A close upper bound of the session's size in an answer."""
        texts = self.id, self.host, self.root, self.cwd, self.user, self.shell
        return size_in_answer(*texts, *self.labels, *self.labels.values())

    @property
    def size_bytes(self) -> int:
        """The session's size for the fixed bounds."""
        paths = len(self.root) + len(self.cwd) + len(self.shell)
        labels = sum(len(name) + len(text) for name, text in self.labels.items())
        return RECORD_OVERHEAD_BYTES + MAX_JSON_BYTES_PER_CHARACTER * (paths + labels)


class TaskState(StrEnum):
    PENDING = "pending"
    LEASED = "leased"
    DONE = "done"
    DEAD = "dead"
    CANCELLED = "cancelled"


PENDING, LEASED, DONE, DEAD, CANCELLED = TaskState
"""These names are faster to look up than the members of the enumeration."""
_FINISHED = frozenset({TaskState.DONE, TaskState.DEAD, TaskState.CANCELLED})


class Task(Value, Record, frozen=True):
    """One task of a queue."""

    stored = Stored("task", type_byte=3, level=1, key=("number",), restore=Restore.REPLACE)

    number: int
    queue: str
    host: str
    """The host that the task is for; "" if it is for any worker."""
    payload: bytes
    """JSON text in UTF-8."""
    priority: int
    run_at_ms: int
    """The time from which a pending task is ready."""
    attempt: int
    """The number of claims since the task was pushed or last retried."""
    max_attempts: int
    key: str
    """The idempotency key within the queue; "" if there is none."""
    state: TaskState
    worker: str
    """The worker of the newest claim."""
    token: int
    """The fencing token of the newest claim; 0 if there was none."""
    lease_expires_ms: int
    """The end of the newest claim's lease. An ack, fail, cancel or retry sets it to 0. It stays
    when the lease runs out, so that a late worker can be told what happened."""
    result: bytes
    """JSON text in UTF-8; empty unless the task is done."""
    error: str
    created_ms: int
    updated_ms: int
    finished_ms: int
    """The time at which the task became done, dead or cancelled."""
    schedule: Annotated[str | None, Since(13)] = None
    """The schedule whose run it is; "" if there is none. Read it with `queue.facts.schedule_of`."""
    ending: Annotated[Ending | None, Since(13)] = None
    """How its last attempt has ended. Read it with `queue.facts.ending_of`."""
    key_lifetime_ms: Annotated[int, Since(13)] = 0
    """The `KeyLifetime` of its queue when it was pushed; 0 for the usual one."""
    has_used_reserve: Annotated[bool, Since(13)] = False
    """True if the newest attempt has made its one push into a full state (`queue.reserves`)."""
    is_restored: Annotated[bool, Since(13)] = False
    """True if a restore has brought it back, so its work may be done (`queue.detached`)."""

    def level_of_values(self) -> int:
        """This is quicker than the general way, and each task of a snapshot is asked."""
        has_facts = self.schedule is not None or self.ending is not None
        has_notes = self.key_lifetime_ms or self.has_used_reserve or self.is_restored
        return LEVEL_OF_0_12 if has_facts or has_notes else 0

    def check(self) -> None:
        validation.task_options(self.queue, self.host, self.priority, 0, self.max_attempts)
        validation.json_depth("payload", self.payload)
        validation.json_text("payload", self.payload, limits.MAX_PAYLOAD_BYTES)
        if self.result:
            validation.json_depth("result", self.result)
            validation.json_text("result", self.result, limits.MAX_RESULT_BYTES)
        if self.key:
            validation.printable("key", self.key, limits.MAX_KEY_BYTES)
        if self.error:
            validation.text_bytes("error", self.error, limits.MAX_ERROR_BYTES)
        if self.worker:
            validation.printable("worker", self.worker)
        if self.schedule:
            validation.printable("schedule", self.schedule, limits.MAX_KEY_BYTES)
        between("key_lifetime_ms", self.key_lifetime_ms, 0, limits.KEY_MEMORY_MS)
        self.check_times()
        if not self._is_possible:
            raise InvalidArgument(
                f"Task {self.number} has fields that contradict each other or its state, "
                f"{self.state.value}."
            )

    def check_times(self) -> None:
        """Check only the times. That suffices in a remembered outcome, which may lack the texts."""
        for time_ms in (self.created_ms, self.updated_ms, self.run_at_ms, self.lease_expires_ms):
            if not 0 <= time_ms <= limits.MAX_TIME_MS:
                raise InvalidArgument(f"Task {self.number} has an invalid timestamp.")

    @property
    def _is_possible(self) -> bool:
        """True if the task's numbers are consistent with each other and with its state."""
        claimed = self.token > 0
        return (
            0 < self.number <= limits.MAX_COUNTED
            and 0 <= self.token <= limits.MAX_COUNTED
            and 0 <= self.attempt <= self.max_attempts
            and 0 <= self.created_ms <= self.updated_ms
            and bool(self.worker) is claimed
            and (bool(self.key) or not self.schedule)
            and (claimed or not (self.attempt or self.lease_expires_ms))
            and self.finished_ms == (self.updated_ms if self.is_finished else 0)
            and bool(self.result) is (self.state is DONE)
            and (self.state is not LEASED or self.attempt > 0)
            and (self.state is not PENDING or self.attempt < self.max_attempts)
        )

    @property
    def id(self) -> str:
        return str(self.number)

    @property
    def is_finished(self) -> bool:
        """This goes by the state, since `finished_ms` can be 0 at the start of cluster time."""
        return self.state in _FINISHED

    @property
    def answer_bytes(self) -> int:
        """A close upper bound of the task's size in an answer."""
        texts = self.queue, self.host, self.key, self.worker, self.error
        size_bytes = size_in_answer(*texts) + len(self.payload) + len(self.result)
        if self.schedule is None:
            return size_bytes  # Below feature level 13, a claim ends by this size.
        return size_bytes + FACTS_BYTES + MAX_JSON_BYTES_PER_CHARACTER * len(self.schedule)

    @property
    def size_bytes(self) -> int:
        """The task's size for the fixed bounds."""
        texts = len(self.payload) + len(self.result)
        return RECORD_OVERHEAD_BYTES + texts + MAX_JSON_BYTES_PER_CHARACTER * len(self.error)


class Period(Value, Record, frozen=True):
    """Says that a task is the run of a schedule for one period, such as one week.

    The task's retention and the memory of its key begin no earlier than the end of the period. It
    is a record of its own because few tasks have one, and each field of a task slows all writes.
    """

    stored = Stored("period", type_byte=170, level=7, key=("number",), restore=Restore.REPLACE)

    number: int
    """The task's number."""
    schedule: str
    end_ms: int

    def check(self) -> None:
        between("number", self.number, 1, limits.MAX_COUNTED)
        validation.not_empty("schedule", self.schedule, limits.MAX_KEY_BYTES)
        between("end_ms", self.end_ms, 0, limits.MAX_TIME_MS)


class DeadTaskFate(Value, Record, frozen=True):
    """Says what has become of a dead task (`queue.dead`). At first it has no such record."""

    stored = Stored(
        "dead_task_fate", type_byte=171, level=11, key=("number",), restore=Restore.REPLACE
    )

    number: int
    """The task's number."""
    is_made_good: bool
    """True if a later task has done its work. False if it is kept past its retention."""

    def check(self) -> None:
        between("number", self.number, 1, limits.MAX_COUNTED)


class DeadTaskKeeping(Value, Record, frozen=True):
    """Says that dead tasks are kept. A state has it from feature level 11 on."""

    stored = Stored("dead_task_keeping", type_byte=172, level=11, key=(), restore=Restore.KEEP)

    dropped: int
    """How many kept tasks were deleted for lack of room, since an operator last removed them."""

    def check(self) -> None:
        between("dropped", self.dropped, 0, limits.MAX_COUNTED)


class TaskRetention(Value, Record, frozen=True):
    """Says that finished tasks get half of the limit. A state has it from feature level 12 on."""

    stored = Stored("task_retention", type_byte=105, level=12, key=(), restore=Restore.KEEP)

    is_upper_bound: bool
    """True if successful tasks may go before their retention ends (`queue.finished`)."""

    def check(self) -> None:
        pass


class QueueLevel(Value, Record, frozen=True):
    """The feature level by whose rules the queue works. A state has it from level 13 on."""

    stored = Stored("queue_level", type_byte=109, level=13, key=(), restore=Restore.KEEP)

    level: int

    def check(self) -> None:
        between("level", self.level, LEVEL_OF_0_12, LEVEL_OF_0_12)


class SpentKey(Value, Record, frozen=True, order=True):
    """The key of a successful task that was evicted (`queue.keys`). It sorts by its expiry.

    From feature level 13 on, a key is stored in a `SpentKeyBlock` instead.
    """

    stored = Stored("spent_key", type_byte=106, level=12, key=("name",), restore=Restore.REPLACE)

    expires_ms: int
    name: str
    """A digest of the queue and the key, in hex."""
    queue: str
    number: int
    """The task's number."""
    content: bytes
    """A digest of the task's host, followed by one of its payload."""

    def check(self) -> None:
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)
        validation.not_empty("name", self.name, MAX_DIGEST_BYTES)
        validation.not_empty("queue", self.queue)
        between("number", self.number, 1, limits.MAX_COUNTED)
        validation.at_most("content", len(self.content), MAX_DIGEST_BYTES)


class SpentKeyBlock(Value, Record, frozen=True):
    """Up to `KEYS_IN_BLOCK` spent keys of one queue (`queue.packed_keys`)."""

    stored = Stored(
        "spent_key_block", type_byte=115, level=13, key=("queue", "first"), restore=Restore.REPLACE
    )

    queue: str
    first: bytes
    """The block has the keys whose digests lie between this and the next block's."""
    keys: bytes
    """`PACKED_KEY_BYTES` for each key, in the order of their expiry."""

    def check(self) -> None:
        validation.not_empty("queue", self.queue)
        validation.at_most("first", len(self.first), MAX_DIGEST_BYTES)
        count, rest = divmod(len(self.keys), PACKED_KEY_BYTES)
        if rest or not 0 < count <= KEYS_IN_BLOCK:
            raise InvalidArgument(f"A block of the keys of {self.queue} has an impossible size.")


class KeyLifetime(Value, Record, frozen=True):
    """Says that a queue holds the keys of its finished tasks for less than a day."""

    stored = Stored(
        "key_lifetime", type_byte=116, level=13, key=("queue",), restore=Restore.REPLACE
    )

    queue: str
    lifetime_ms: int

    def check(self) -> None:
        validation.not_empty("queue", self.queue)
        validation.lasts(
            "key_lifetime", self.lifetime_ms, limits.MIN_KEY_MEMORY_MS, limits.KEY_MEMORY_MS
        )


class SuccessBlock(Value, Record, frozen=True, order=True):
    """Which of 1024 tasks were evicted with the result `null` (`queue.successes`)."""

    stored = Stored(
        "success_block", type_byte=107, level=12, key=("number",), restore=Restore.REPLACE
    )

    expires_ms: int
    """Blocks sort by this."""
    number: int
    """The number of its first task, divided by `SUCCESSES_IN_BLOCK`."""
    bits: bytes
    """A big-endian integer, whose lowest bit stands for that task."""

    def check(self) -> None:
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)
        between("number", self.number, 0, limits.MAX_COUNTED)
        validation.at_most("bits", len(self.bits), SUCCESSES_IN_BLOCK // 8)


class RedoneTask(Value, Record, frozen=True):
    """Says that a later task, which has gone, has done a failed task's work (`queue.failed`)."""

    stored = Stored(
        "redone_task", type_byte=108, level=12, key=("number",), restore=Restore.REPLACE
    )

    number: int
    """The failed task's number."""

    def check(self) -> None:
        between("number", self.number, 1, limits.MAX_COUNTED)


class HostOrder(Value, Record, frozen=True):
    """Says that a host's tasks in a queue are claimed in order, and which has run last.

    It outlasts that task, and goes only with the last task of its queue and host (`queue.order`).
    """

    stored = Stored(
        "host_order", type_byte=112, level=12, key=("queue", "host"), restore=Restore.REPLACE
    )

    queue: str
    host: str
    ran_ms: int
    """The time of the latest place whose task has run, or may have run."""
    ran_task: int
    """That task's number; 0 if none has run."""

    def check(self) -> None:
        validation.not_empty("queue", self.queue)
        validation.not_empty("host", self.host, limits.MAX_HOST_BYTES)
        between("ran_ms", self.ran_ms, 0, limits.MAX_TIME_MS)
        between("ran_task", self.ran_task, 0, limits.MAX_COUNTED)


class TaskPlace(Value, Record, frozen=True):
    """When a task has taken its place among those of its host (`queue.order`).

    Only a task that was delayed, postponed or retried has this record. Any other task's own times
    give its place.
    """

    stored = Stored("task_place", type_byte=113, level=12, key=("number",), restore=Restore.REPLACE)

    number: int
    """The task's number."""
    time_ms: int

    def check(self) -> None:
        between("number", self.number, 1, limits.MAX_COUNTED)
        between("time_ms", self.time_ms, 0, limits.MAX_TIME_MS)


class Detached(Value, Record, frozen=True):
    """Says that the work of an unfinished task goes on without its worker (`queue.detached`)."""

    stored = Stored("detached", type_byte=114, level=12, key=("number",), restore=Restore.REPLACE)

    number: int
    """The task's number."""
    handle: str
    """The text by which a worker finds the work; "" if no work has begun."""
    since_ms: int
    """When the handle was stored."""
    overdue_ms: int
    """When the work should have ended; 0 if it may take any time."""
    is_cancelled: bool
    """True if the work is to be stopped."""
    term: Annotated[int, Since(13)] = 0
    """The term in which the work began, if its worker was a service of the leader."""

    def check(self) -> None:
        between("number", self.number, 1, limits.MAX_COUNTED)
        validation.printable("handle", self.handle, limits.MAX_HANDLE_BYTES)
        between("since_ms", self.since_ms, 0, limits.MAX_TIME_MS)
        between("overdue_ms", self.overdue_ms, 0, limits.MAX_TIME_MS + limits.MAX_DELAY_MS)
        between("term", self.term, 0, limits.MAX_COUNTED)


AboutTasks: TypeAlias = (
    SpentKey
    | SpentKeyBlock
    | KeyLifetime
    | SuccessBlock
    | RedoneTask
    | DeadTaskFate
    | HostOrder
    | TaskPlace
    | Detached
)
"""The records of the queue that a restore carries after the tasks."""
QueueSetting: TypeAlias = DeadTaskKeeping | TaskRetention | QueueLevel
"""The records of the queue that a restore keeps."""


@frozen
class QueueStats:
    """The number of a queue's tasks in each state, and the age of its backlog."""

    pending: int
    leased: int
    done: int
    dead: int
    cancelled: int
    oldest_pending_ms: int | None
    """When the oldest pending task was pushed; None if none is pending."""
    ready: int
    """The number of pending tasks that are ready."""
    oldest_ready_ms: int | None
    """When the oldest ready task became ready; None if none is ready."""


@frozen
class QueueRates:
    """Tasks per minute over the last minute, as this node has counted (`index.RateCounter`)."""

    pushed: float
    claimed: float
    completed: float
    failed: float
    """Attempts that failed or whose lease ran out."""
