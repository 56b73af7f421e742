"""The changes that the log carries: every way in which the shared state can be altered.

All times are milliseconds of cluster time (`cluster_clock`). Payloads, results and labels are JSON
text in UTF-8 bytes exactly as the caller sent it, since msgpack holds neither 2**70 nor a lone
surrogate. Ids and tokens that need randomness are made by the leader before it proposes, so that
applying a command is a pure function of the state.

A new one is a class here and its handler, in `Machine`. It needs a higher `level`, since older
nodes cannot read it.

These are msgspec's classes and not attrs', because every node makes or decodes one for every
change: a batch decodes in a tenth of the time that hooks in Python take.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import TYPE_CHECKING, ClassVar, TypeAlias, Union

import msgspec
from msgspec import Struct
from msgspec.structs import astuple, force_setattr

from nefia.base.errors import InvalidArgument, TooLarge
from nefia.base.pledge import PLEDGE_CHARACTERS
from nefia.state import limits
from nefia.state.limits import (
    at_most,
    between,
    event_terms,
    free_text,
    in_order,
    json_text,
    labels,
    lasts,
    memory_terms,
    not_empty,
    printable,
    session_id,
    task_id,
    task_terms,
    text_bytes,
)
from nefia.state.records import Session, Task

DEFAULT_QUEUE = "default"
OWN_QUEUE_PREFIX = "_"
"""Of the names of nefia's own queues: only who asks for such a queue by its name gets of it."""
DEFAULT_MAX_ATTEMPTS = 3
DEFAULT_LEASE_MS = 30_000


class _Part(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Encoded as the list of its fields. Strict: what has the wrong type is not decoded.

    A field is added only at the end of a class and with a default, behind a feature level.
    """


class Command(_Part, frozen=True):
    """What is asked of the state. A tag, the first item of the list, is never given to another."""

    action: ClassVar[str]
    """What it is called in a fingerprint; never changed."""

    level: ClassVar[int] = 1
    """The feature level (`wire.FEATURES`) from which on it may be proposed."""

    may_differ: ClassVar[frozenset[str]] = frozenset()
    """Fields that may differ when the same is asked again: the leader fills them in, mostly."""

    def check(self) -> None:
        """Raise InvalidArgument or TooLarge for what no leader should propose."""
        raise NotImplementedError

    def content(self) -> object:
        """What the caller asked for, made of plain values: a repetition has the same."""
        return _asked(type(self))(self)

    @property
    def ends_later(self) -> bool:
        """Whether all that it begins ends after its time, so that it leaves nothing overdue."""
        return False


@cache
def _asked(kind: type[Command]) -> Callable[[Command], object]:
    names = [name for name in kind.__struct_fields__ if name not in kind.may_differ]
    return attrgetter(*names) if names else lambda _: ()


def validate(command: Command, request_id: str = "") -> None:
    """Raise InvalidArgument or TooLarge for what no leader should propose."""
    printable("request_id", request_id, limits.MAX_REQUEST_ID_BYTES)
    command.check()


class OpenSession(Command, frozen=True, tag=1):
    """`id` is 16 random hex digits, made by the leader. Lifetimes come from its configuration."""

    action = "session_open"
    may_differ = frozenset({"id", "ttl_ms", "idle_timeout_ms"})

    id: str
    host: str
    root: str
    cwd: str
    user: str
    shell: str
    labels: dict[str, str]
    ttl_ms: int
    idle_timeout_ms: int

    def __post_init__(self) -> None:
        force_setattr(self, "labels", in_order(self.labels))

    def check(self) -> None:
        session_id(self.id)
        not_empty("host", self.host, limits.MAX_HOST_BYTES)
        printable("user", self.user)
        for label in ("root", "cwd", "shell"):
            free_text(label, getattr(self, label))
        labels(self.labels)
        lasts("ttl", self.ttl_ms, 1, limits.MAX_LIFETIME_MS)
        lasts("idle timeout", self.idle_timeout_ms, 1, limits.MAX_LIFETIME_MS)


class TouchSession(Command, frozen=True, tag=2):
    action = "session_touch"
    ends_later = True

    id: str

    def check(self) -> None:
        session_id(self.id)


class UpdateSession(Command, frozen=True, tag=3):
    """None leaves a field as it is; `labels` replaces all labels."""

    action = "session_update"
    ends_later = True

    id: str
    cwd: str | None
    labels: dict[str, str] | None

    def __post_init__(self) -> None:
        if self.labels is not None:
            force_setattr(self, "labels", in_order(self.labels))

    def check(self) -> None:
        session_id(self.id)
        if self.cwd is not None:
            free_text("cwd", self.cwd)
        if self.labels is not None:
            labels(self.labels)


class CloseSession(Command, frozen=True, tag=4):
    action = "session_close"
    ends_later = True

    id: str

    def check(self) -> None:
        session_id(self.id)


class NewTask(_Part, frozen=True):
    """One task of a push. `key`, if not empty, makes the push idempotent within its queue."""

    payload: bytes
    queue: str = DEFAULT_QUEUE
    host: str = ""
    priority: int = 0
    delay_ms: int = 0
    key: str = ""
    max_attempts: int = DEFAULT_MAX_ATTEMPTS

    def check(self) -> None:
        json_text("payload", self.payload, limits.MAX_PAYLOAD_BYTES)
        printable("key", self.key, limits.MAX_KEY_BYTES)
        task_terms(self.queue, self.host, self.priority, self.delay_ms, self.max_attempts)


class PushTasks(Command, frozen=True, tag=5):
    action = "queue_push"

    tasks: tuple[NewTask, ...]

    def check(self) -> None:
        tasks = self.tasks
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

    def content(self) -> object:
        return [("NewTask", astuple(new)) for new in self.tasks]


class ClaimTasks(Command, frozen=True, tag=6):
    """Lease up to `limit` of the best ready tasks to `worker`.

    `queue` "" means any queue's and `host` "" any host's. `wait` says that the caller goes on
    waiting if nothing is ready: an empty answer is then not the outcome of its request.
    """

    action = "queue_claim"
    may_differ = frozenset({"wait"})

    worker: str
    queue: str
    host: str
    lease_ms: int
    limit: int
    wait: bool = False

    def check(self) -> None:
        not_empty("worker", self.worker)
        printable("queue", self.queue)
        printable("host", self.host, limits.MAX_HOST_BYTES)
        lasts("lease", self.lease_ms, limits.MIN_LEASE_MS, limits.MAX_LEASE_MS)
        between("limit", self.limit, 1, limits.MAX_CLAIM_TASKS)

    @property
    def ends_later(self) -> bool:
        return self.lease_ms > 0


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


class FailTask(Command, frozen=True, tag=9):
    """`retry_after_ms` None: the machine's own backoff."""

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


class CancelTask(Command, frozen=True, tag=10):
    action = "queue_cancel"
    ends_later = True

    id: str

    def check(self) -> None:
        task_id(self.id)


class RetryTask(Command, frozen=True, tag=11):
    """Give a dead or cancelled task another life."""

    action = "queue_retry"
    ends_later = True

    id: str

    def check(self) -> None:
        task_id(self.id)


class AdvanceTime(Command, frozen=True, tag=12):
    """Nothing but the time it is stamped with: expiries and garbage collection happen."""

    action = "advance_time"

    def check(self) -> None:
        pass


class SetRetention(Command, frozen=True, tag=14):
    """How long finished tasks are kept, and how often expired sessions are collected.

    Of the leader's own, from its configuration.
    """

    action = "set_retention"

    task_retention_ms: int
    session_gc_ms: int

    def check(self) -> None:
        least_ms = limits.MIN_RETENTION_MS
        lasts("task retention", self.task_retention_ms, least_ms, limits.MAX_RETENTION_MS)
        lasts("session gc interval", self.session_gc_ms, least_ms, limits.MAX_LIFETIME_MS)


DEFAULT_RETENTION = SetRetention(limits.DEFAULT_RETENTION_MS, limits.DEFAULT_SESSION_GC_MS)


class RecordEvent(Command, frozen=True, tag=13):
    """An event for `history`, of the leader's own.

    `term` is the leader's, `utc_ms` its wall clock's reading, `detail` a clause for people,
    `reason` what the operator gave, and `asked_by` who that was.
    """

    action = "record_event"
    may_differ = frozenset({"utc_ms"})

    kind: str
    node_id: str
    term: int
    detail: str
    reason: str
    utc_ms: int
    asked_by: str = ""

    def check(self) -> None:
        event_terms(self)


class BeginRestore(Command, frozen=True, tag=15):
    """The state is going to be replaced by that of a saved snapshot (see `replacing`).

    `restore_id` is random; the rest is what `records.Counters` of the snapshot say.
    """

    action = "begin_restore"
    may_differ = frozenset(
        {"time_ms", "last_task", "last_token", "ready_before_ms", "ready_before_task"}
    )

    restore_id: str
    time_ms: int
    last_task: int
    last_token: int
    ready_before_ms: int
    ready_before_task: int

    def check(self) -> None:
        not_empty("restore_id", self.restore_id)
        between("time_ms", self.time_ms, 0, limits.MAX_RESTORED_MS)
        for label in ("last_task", "last_token"):
            between(label, getattr(self, label), 0, limits.MAX_RESTORED)
        limits.turns_had(self.time_ms, self.last_task, self.ready_before_ms, self.ready_before_task)


class RestorePart(Command, frozen=True, tag=16):
    """Some of its records, as lists in msgpack. `number` counts the parts from 0."""

    action = "restore_part"
    may_differ = frozenset({"sessions", "tasks"})

    restore_id: str
    number: int
    sessions: bytes
    tasks: bytes

    def check(self) -> None:
        not_empty("restore_id", self.restore_id)
        at_most("sessions", len(self.sessions), limits.MAX_RESTORE_PART_BYTES)
        at_most("tasks", len(self.tasks), limits.MAX_RESTORE_PART_BYTES)
        between("number", self.number, 0, limits.MAX_RESTORED)
        sessions, tasks = self.records()
        for session in sessions:
            session.check()
        for task in tasks:
            task.check()

    def records(self) -> tuple[list[Session], list[Task]]:
        """Raises InvalidArgument if that is not what the bytes are."""
        try:
            return _sessions_of(self.sessions), _tasks_of(self.tasks)
        except (msgspec.MsgspecError, ValueError) as error:  # the latter: no UTF-8
            raise InvalidArgument(f"These are no records of a snapshot: {error}") from error


_sessions_of = msgspec.msgpack.Decoder(list[Session]).decode
_tasks_of = msgspec.msgpack.Decoder(list[Task]).decode


class EndRestore(Command, frozen=True, tag=17):
    """That was all, `parts` of them. `first` is the smallest token of the epoch that begins.

    It is larger than any term or token that was ever given out, here or where the snapshot is
    from; the leader raises its term to that epoch too.
    """

    action = "end_restore"
    may_differ = frozenset({"first"})

    restore_id: str
    parts: int
    first: int

    def check(self) -> None:
        not_empty("restore_id", self.restore_id)
        between("parts", self.parts, 0, limits.MAX_RESTORED)
        between("first", self.first, 0, limits.MAX_COUNTED)


class AcquireTenure(Command, frozen=True, tag=18):
    """The leader of `term` is about to run the services (SPEC 9)."""

    action = "acquire_tenure"

    term: int

    def check(self) -> None:
        between("term", self.term, 1, limits.MAX_COUNTED)


class ReleaseTenure(Command, frozen=True, tag=19):
    """The leader of `term` has stopped all its services, so its successor need not wait."""

    action = "release_tenure"

    term: int

    def check(self) -> None:
        between("term", self.term, 1, limits.MAX_COUNTED)


class Remember(Command, frozen=True, tag=20):
    """Something that a service has learned and its successor elsewhere should know.

    A WireGuard peer's endpoint, for instance. An empty `value` forgets it.
    """

    action = "remember"

    service: str
    key: str
    value: str

    def check(self) -> None:
        memory_terms(self.service, self.key, self.value)


class ApplicationCommand(Command, frozen=True, tag=21):
    """`body` is for the state machine called `machine`, which a program has brought (embedding)."""

    action = "apply"

    machine: str
    body: bytes

    def check(self) -> None:
        not_empty("machine", self.machine, limits.MAX_MACHINE_NAME_BYTES)
        at_most("command", len(self.body), limits.MAX_APPLICATION_BYTES)


class PledgeTenure(Command, frozen=True, tag=22):
    """`AcquireTenure` with its guard's pledge for this tenure (`nefia.base.pledge`)."""

    action = "pledge_tenure"
    level = 2

    term: int
    pledge: str

    def check(self) -> None:
        between("term", self.term, 1, limits.MAX_COUNTED)
        text_bytes("pledge", self.pledge, PLEDGE_CHARACTERS)


class ReleaseClaim(Command, frozen=True, tag=23):
    """Nobody has heard what the claim with the request id `claim` has brought: give it back."""

    action = "queue_release"
    level = 2
    ends_later = True

    claim: str

    def check(self) -> None:
        not_empty("claim", self.claim, limits.MAX_REQUEST_ID_BYTES)


class RemoveTasks(Command, frozen=True, tag=24):
    """Tasks go for good, whatever became of them: those of a trial, for instance."""

    action = "queue_remove"
    level = 2

    ids: tuple[str, ...]

    def check(self) -> None:
        if len(self.ids) > limits.MAX_PUSH_TASKS:
            raise TooLarge(f"At most {limits.MAX_PUSH_TASKS} tasks can be removed at once.")
        for each in self.ids:
            task_id(each)


if TYPE_CHECKING:
    AnyCommand: TypeAlias = Command
else:
    AnyCommand = Union[tuple(Command.__subclasses__())]  # noqa: UP007
    """A decoder has to know all of them."""


class Change(_Part, frozen=True):
    """One command. `time_ms`: the leader's cluster time when it was proposed.

    A `request_id` (empty: none) makes a repetition within an hour answer as the first did.
    """

    time_ms: int
    request_id: str
    command: AnyCommand


class Batch(_Part, frozen=True):
    """What the bytes of a command entry hold: changes that were proposed together, in order.

    They are committed together, so that what an entry costs is paid once for all of them.
    """

    changes: tuple[Change, ...]
