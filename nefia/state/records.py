"""What the replicated state consists of, what changes answer, and what watchers hear. Values.

These records are what a snapshot holds and what the digest stands for; everything else that the
state machine keeps is derived from them. Fields may only be added at the end and with a default
(see `nefia.state.codec`). All times are milliseconds of cluster time; 0 where there is no time yet.

`check` of a record raises InvalidArgument or TooLarge for what no change of the state can make:
it is asked wherever one comes in. How records go together is the business of `consistency`.
"""

from __future__ import annotations

from enum import StrEnum
from json.encoder import encode_basestring
from typing import TypeAlias

from attrs import frozen
from msgspec import Struct
from msgspec.structs import force_setattr, replace

from nefia.base.errors import BY_CODE, InvalidArgument, NefiaError
from nefia.state import limits
from nefia.state.limits import DEFAULT_RETENTION_MS, DEFAULT_SESSION_GC_MS, between, in_order
from nefia.state.tunnels import validation as tunnel_terms

RECORD_OVERHEAD_BYTES = 2048
"""What a record counts besides its free text where memory is bounded: names, ids, indexes."""

ANSWER_OVERHEAD_BYTES = 400
"""What a record takes in an answer besides its texts: keys, numbers and instants."""

OUTCOME_OVERHEAD_BYTES = 512
"""The same of what is remembered of a request, and of each task in that: names are kept once."""

MAX_JSON_BYTES_PER_CHARACTER = 6
"""A control character is `\\u0000` in JSON."""


def _answer_bytes(*texts: str) -> int:
    """Of a record with these texts. In JSON each has its quotes, and a comma or colon."""
    escaped = encode_basestring("".join(texts)).encode(errors="backslashreplace")
    return ANSWER_OVERHEAD_BYTES + len(escaped) + 3 * len(texts)


class _Value(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """What the state is made of by the million. Like a command, encoded as the list of its fields.

    Without the collector: nothing here can be part of a cycle, and looking through a million
    tasks would stop the event loop for a tenth of a second.
    """


class Session(_Value, frozen=True):
    """`ttl_end_ms` is fixed when the session is opened; a use renews only the idle timeout."""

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
    idle_timeout_ms: int

    def __post_init__(self) -> None:
        force_setattr(self, "labels", in_order(self.labels))

    def check(self) -> None:
        limits.session_id(self.id)
        limits.not_empty("host", self.host, limits.MAX_HOST_BYTES)
        limits.printable("user", self.user)
        for text in (self.root, self.cwd, self.shell):
            limits.free_text("a path", text)
        limits.labels(self.labels)
        between("idle_timeout_ms", self.idle_timeout_ms, 0, limits.MAX_LIFETIME_MS)
        if not 0 <= self.created_ms <= self.last_used_ms <= limits.MAX_TIME_MS:
            raise InvalidArgument(f"Session {self.id} was used before it was opened.")
        between("ttl_end_ms", self.ttl_end_ms, self.created_ms, limits.MAX_TIME_MS)

    @property
    def expires_ms(self) -> int:
        """From when on the session is gone, unless it is used before."""
        return min(self.ttl_end_ms, self.last_used_ms + self.idle_timeout_ms)

    @property
    def answer_bytes(self) -> int:
        """No less than the session takes in an answer, and not much more."""
        texts = self.id, self.host, self.root, self.cwd, self.user, self.shell
        return _answer_bytes(*texts, *self.labels, *self.labels.values())

    @property
    def size_bytes(self) -> int:
        """What it counts where memory is bounded."""
        paths = len(self.root) + len(self.cwd) + len(self.shell)
        labels = sum(len(name) + len(text) for name, text in self.labels.items())
        return RECORD_OVERHEAD_BYTES + MAX_JSON_BYTES_PER_CHARACTER * (paths + labels)


class TaskState(StrEnum):
    PENDING = "pending"
    LEASED = "leased"
    DONE = "done"
    DEAD = "dead"
    CANCELLED = "cancelled"


_FINISHED = frozenset({TaskState.DONE, TaskState.DEAD, TaskState.CANCELLED})


class Task(_Value, frozen=True):
    """One task of a queue. `payload` and `result` are JSON text in UTF-8; b"" is no result yet.

    `worker`, `token` and `lease_expires_ms` are those of the newest claim. `lease_expires_ms` is
    0 if there was none or if its worker has answered or was overruled (ack, fail, cancel, retry);
    when a lease has only run out it stays, so that its late worker can be told what happened.
    `attempt` counts the claims of this life. `finished_ms`: when it became done, dead or cancelled.
    """

    number: int
    queue: str
    host: str
    payload: bytes
    priority: int
    run_at_ms: int
    attempt: int
    max_attempts: int
    key: str
    state: TaskState
    worker: str
    token: int
    lease_expires_ms: int
    result: bytes
    error: str
    created_ms: int
    updated_ms: int
    finished_ms: int

    def check(self) -> None:
        limits.task_terms(self.queue, self.host, self.priority, 0, self.max_attempts)
        limits.json_text("payload", self.payload, limits.MAX_PAYLOAD_BYTES)
        limits.shallow("payload", self.payload)
        if self.result:
            limits.json_text("result", self.result, limits.MAX_RESULT_BYTES)
            limits.shallow("result", self.result)
        if self.key:
            limits.printable("key", self.key, limits.MAX_KEY_BYTES)
        if self.error:
            limits.text_bytes("error", self.error, limits.MAX_ERROR_BYTES)
        if self.worker:
            limits.printable("worker", self.worker)
        self.check_times()
        if not self._is_possible:
            raise InvalidArgument(f"No task can be as task {self.number} is: {self.state.value}.")

    def check_times(self) -> None:
        """That is all for one in an old answer: what it lacks of its texts stands elsewhere."""
        times = self.created_ms, self.updated_ms, self.run_at_ms, self.lease_expires_ms
        if min(times) < 0 or max(times) > limits.MAX_TIME_MS:
            raise InvalidArgument(f"Task {self.number} has a time that is none.")

    @property
    def _is_possible(self) -> bool:
        """Whether its numbers fit each other and its state."""
        claimed = self.token > 0
        return (
            0 < self.number <= limits.MAX_COUNTED
            and 0 <= self.token <= limits.MAX_COUNTED
            and 0 <= self.attempt <= self.max_attempts
            and 0 <= self.created_ms <= self.updated_ms
            and bool(self.worker) is claimed
            and (claimed or not (self.attempt or self.lease_expires_ms))
            and self.finished_ms == (self.updated_ms if self.is_finished else 0)
            and bool(self.result) is (self.state is TaskState.DONE)
            and (self.state is not TaskState.LEASED or self.attempt > 0)
        )

    @property
    def id(self) -> str:
        return str(self.number)

    @property
    def is_finished(self) -> bool:
        """Not what `finished_ms` says: cluster time begins at 0."""
        return self.state in _FINISHED

    @property
    def answer_bytes(self) -> int:
        """No less than the task takes in an answer, and not much more."""
        texts = self.queue, self.host, self.key, self.worker, self.error
        return _answer_bytes(*texts) + len(self.payload) + len(self.result)

    @property
    def size_bytes(self) -> int:
        """What it counts where memory is bounded."""
        texts = len(self.payload) + len(self.result)
        return RECORD_OVERHEAD_BYTES + texts + MAX_JSON_BYTES_PER_CHARACTER * len(self.error)


@frozen
class QueueStats:
    """Tasks by state; when the oldest pending one was pushed, or None if nothing is pending.

    `ready` of the pending ones are ready, and `oldest_ready_ms` is since when the oldest of these
    has been, or None.
    """

    pending: int
    leased: int
    done: int
    dead: int
    cancelled: int
    oldest_pending_ms: int | None
    ready: int
    oldest_ready_ms: int | None


@frozen
class QueueRates:
    """By the minute, over the last one, as far as this node has applied it (`task_index.Flow`).

    `failed`: attempts that failed or whose lease ran out.
    """

    pushed: float
    claimed: float
    completed: float
    failed: float


class PeerState(StrEnum):
    ACTIVE = "active"
    DISABLED = "disabled"
    EXPIRED = "expired"
    REMOVED = "removed"


class TunnelPeer(_Value, frozen=True):
    """A peer of the tunnel `service`. It takes the place of one with its key in the tunnel's file,
    and so the record stays when it has expired (`expires_ms`; 0: never) or `is_removed`.

    `sealed_key` is its preshared key (`tls.tunnel_keys`), `endpoint` where the hub calls it before
    it was ever heard; both may be empty. One that `is_undone`, by the restore of an earlier
    snapshot, only keeps its addresses from being given again.
    """

    service: str
    name: str
    public_key: str
    allowed_ips: tuple[str, ...]
    sealed_key: bytes = b""
    endpoint: str = ""
    keepalive_seconds: int = 0
    expires_ms: int = 0
    is_removed: bool = False
    is_undone: bool = False

    def check(self, level: int = 3) -> None:
        tunnel_terms.check_peer(self, level)
        tunnel_terms.check_link(self.sealed_key, self.endpoint, self.keepalive_seconds, level)
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)

    def state(self, now: int) -> PeerState:
        """Never DISABLED, which is a record of its own: a disabled peer keeps all that it has."""
        if self.is_removed:
            return PeerState.REMOVED
        is_over = self.is_undone or 0 < self.expires_ms <= now
        return PeerState.EXPIRED if is_over else PeerState.ACTIVE


class DisabledKey(_Value, frozen=True):
    """No tunnel lets this key in, whether its peer is in a file or in the state."""

    public_key: str

    def check(self) -> None:
        tunnel_terms.check_public_key(self.public_key)


class PeerSighting(_Value, frozen=True):
    """Where and when the tunnel `service` last had a handshake with a peer.

    `handshake` is in seconds of wall-clock time since 1970, as wg shows it.
    """

    service: str
    public_key: str
    endpoint: str
    handshake: int

    def check(self) -> None:
        limits.not_empty("service", self.service)
        tunnel_terms.check_public_key(self.public_key)
        tunnel_terms.check_link(b"", self.endpoint, 0, level=3)
        between("handshake", self.handshake, 0, limits.MAX_UTC_MS // 1000)


TunnelRecord: TypeAlias = TunnelPeer | DisabledKey | PeerSighting


# Outcomes: what a change has come to. The tag, which is never given to another, comes first.


class SessionOutcome(_Value, frozen=True, tag=1):
    """The session as the change left it, or as it was when it was closed."""

    session: Session


class TasksOutcome(_Value, frozen=True, tag=2):
    """The tasks as the change left them, and of each whether it was altered or added."""

    tasks: tuple[Task, ...]
    changed: tuple[bool, ...]


class TimeOutcome(_Value, frozen=True, tag=3):
    """Time has passed, or something was recorded: nothing that has an answer."""


class SweepOutcome(_Value, frozen=True, tag=10):
    """So many tasks `matched`, and so many were `affected`; `cursor` is None if that were all."""

    matched: int
    affected: int
    cursor: str | None


HINTS = {
    "not_found": "List what there is; what is finished or has expired is removed after a while.",
    "lease_lost": "Claim again; another worker may have the task by now.",
    "overloaded": "Try again later, under the same request id.",
    "internal": "Nothing was changed and the cluster goes on. Please report it, with the log.",
}
"""What to do next, by the code of a refusal."""


class Refusal(_Value, frozen=True, tag=4):
    """Nothing was changed. `code`: see nefia.base.errors; `message`: whole sentences for people."""

    code: str
    message: str

    def to_error(self) -> NefiaError:
        return BY_CODE[self.code](self.message, changed=False, hint=HINTS.get(self.code, ""))


class ApplicationOutcome(_Value, frozen=True, tag=5):
    """What the program's own state machine has answered."""

    result: bytes


class TunnelOutcome(_Value, frozen=True, tag=6):
    """The peer as the change left it, and whether it was otherwise before."""

    peer: TunnelPeer
    changed: bool


Outcome: TypeAlias = (
    SessionOutcome
    | TasksOutcome
    | SweepOutcome
    | TimeOutcome
    | Refusal
    | ApplicationOutcome
    | TunnelOutcome
)


class Request(_Value, frozen=True):
    """A request id that was used: what was asked under it, and what came of it.

    `repeated`, of a claim: it was asked again, and somebody may have heard the answer since.
    """

    id: str
    fingerprint: bytes
    expires_ms: int
    outcome: Outcome
    repeated: bool = False

    def check(self) -> None:
        limits.not_empty("request_id", self.id, limits.MAX_REQUEST_ID_BYTES)
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)
        match self.outcome:
            case Refusal(code) if code not in BY_CODE:
                raise InvalidArgument(f'"{code}" is no code of an error.')
            case SessionOutcome(session):
                session.check()
            case TunnelOutcome(peer):
                peer.check()
            case TasksOutcome(tasks):
                for task in tasks:
                    task.check_times()

    @property
    def size_bytes(self) -> int:
        """No less than its outcome takes in a snapshot or in memory, whatever else has a part."""
        outcome = self.outcome
        if type(outcome) is TasksOutcome:  # the common case, for which a pattern is too slow
            total = OUTCOME_OVERHEAD_BYTES * (1 + len(outcome.tasks))
            for task in outcome.tasks:
                total += len(task.payload) + len(task.result) + len(task.error)
            return total
        match outcome:
            case SessionOutcome(session):
                return session.size_bytes
            case TunnelOutcome():
                return RECORD_OVERHEAD_BYTES
            case ApplicationOutcome(result):
                return OUTCOME_OVERHEAD_BYTES + len(result)
        return OUTCOME_OVERHEAD_BYTES


@frozen
class Counters:
    """All of the state that is a single value.

    `time_ms` never decreases. `last_task` and `last_token` are the newest numbers given out, 0 at
    first. A pending task is ready if (its run_at_ms, its number) is before (`ready_before_ms`,
    `ready_before_task`); that pair never decreases. The next two: see `commands.SetRetention`.
    `tenure_term` is the newest term whose leader was to run the services, 0 if none ever was, and
    `tenure_held` whether it has not said since that it stopped them.
    """

    applied_index: int
    time_ms: int
    last_task: int
    last_token: int
    ready_before_ms: int
    ready_before_task: int
    task_retention_ms: int = DEFAULT_RETENTION_MS
    session_gc_ms: int = DEFAULT_SESSION_GC_MS
    tenure_term: int = 0
    tenure_held: bool = False

    def check(self) -> None:
        for label in ("applied_index", "last_task", "last_token", "tenure_term"):
            between(label, getattr(self, label), 0, limits.MAX_COUNTED)
        between("time_ms", self.time_ms, 0, limits.MAX_TIME_MS)
        limits.turns_had(self.time_ms, self.last_task, self.ready_before_ms, self.ready_before_task)
        between("task_retention_ms", self.task_retention_ms, 1, limits.MAX_RETENTION_MS)
        between("session_gc_ms", self.session_gc_ms, 1, limits.MAX_LIFETIME_MS)


@frozen
class StateLimit:
    """The `state_limit` in force, from feature level 3 on. A state without one has no such record.

    `excess_bytes` is the part of the state that was beyond the limit when the limit was set or the
    state was restored, and that is still there. The reserves begin above it (see `budget`).
    """

    limit_bytes: int
    excess_bytes: int = 0

    def check(self) -> None:
        limits.state_limit(self.limit_bytes)
        between("excess_bytes", self.excess_bytes, 0, limits.MAX_COUNTED)


@frozen
class Memory:
    """`value` is what `service` has learned about `key`, at `time_ms`."""

    service: str
    key: str
    value: str
    time_ms: int

    def check(self) -> None:
        limits.memory_terms(self.service, self.key, self.value)
        between("time_ms", self.time_ms, 0, limits.MAX_TIME_MS)


@frozen
class Event:
    """One line of the history. `number` grows by one with each; `index` is that of its entry.

    `kind` is "elected", "transfer" or another of a `commands.RecordEvent`, or one of the kinds of a
    configuration's `Note`. `time_ms` is cluster time, `utc_ms` the wall clock's as the leader of
    that time had it. `asked_by`: which user of which member; empty for what nefia does itself.
    """

    number: int
    index: int
    term: int
    kind: str
    node_id: str
    detail: str
    reason: str
    time_ms: int
    utc_ms: int
    asked_by: str = ""

    def check(self) -> None:
        limits.event_terms(self)
        between("number", self.number, 1, limits.MAX_COUNTED)
        between("index", self.index, 1, limits.MAX_COUNTED)
        between("time_ms", self.time_ms, 0, limits.MAX_TIME_MS)

    @property
    def answer_bytes(self) -> int:
        """No less than the event takes in an answer."""
        return _answer_bytes(self.kind, self.node_id, self.detail, self.reason, self.asked_by)


@frozen
class ApplicationState:
    """What is known of the program's own state machine `machine` besides its state.

    `applied` of its commands have been performed. `chain` is a hash over all of them, with the
    times and answers: it stands for the machine in the digest.
    """

    machine: str
    applied: int
    chain: bytes


@frozen
class ApplicationPart:
    """A piece of the state of that machine. `more` of the same chunk follow if it is a long one."""

    data: bytes
    more: bool = False


Record: TypeAlias = (
    Counters
    | StateLimit
    | Session
    | Task
    | Request
    | Event
    | Memory
    | TunnelRecord
    | ApplicationState
    | ApplicationPart
)

KINDS: dict[str, type[Record]] = {
    "counters": Counters,
    "session": Session,
    "task": Task,
    "request": Request,
    "event": Event,
    "memory": Memory,
    "tunnel_peer": TunnelPeer,
    "disabled_key": DisabledKey,
    "peer_sighting": PeerSighting,
    "application": ApplicationState,
    "application_part": ApplicationPart,
    "state_limit": StateLimit,
}
"""What a snapshot calls its records."""


# What a change of a session or task means, for those who watch (SPEC 4, `watch`).

MAX_ERROR_CHARACTERS = 200
"""Of a task's error, in a happening."""

PENDING, LEASED, DONE, DEAD, CANCELLED = TaskState
"""Quicker to look up than the members of the enumeration."""

_TASK_CHANGES: dict[tuple[TaskState, TaskState], str] = {
    (PENDING, LEASED): "claimed",
    (LEASED, LEASED): "extended",
    (LEASED, DONE): "done",
    (LEASED, PENDING): "failed",
    (LEASED, DEAD): "dead",
    (PENDING, CANCELLED): "cancelled",
    (LEASED, CANCELLED): "cancelled",
    (DEAD, PENDING): "retried",
    (CANCELLED, PENDING): "retried",
}


@frozen
class Happening:
    """`change` happened to a record, which is as it is since; one that is gone, as it was.

    A task is without its payload and its result, and with the beginning of its error.
    """

    change: str
    record: Session | Task


def task_happening(old: Task | None, new: Task | None) -> Happening:
    task = new or old
    assert task is not None
    if old is None:
        change = "pushed"
    elif new is None:
        change = "removed"
    elif new.state in (PENDING, DEAD) and old.state is LEASED and new.lease_expires_ms:
        change = "lease_lost"  # the end of a lease stays to be seen only if it ran out
    elif new.state is PENDING and old.state is LEASED and new.attempt < old.attempt:
        change = "released"
    else:
        change = _TASK_CHANGES[old.state, new.state]
    error = task.error[:MAX_ERROR_CHARACTERS]
    return Happening(change, replace(task, payload=b"", result=b"", error=error))


def session_happening(old: Session | None, new: Session | None, now: int) -> Happening:
    session = new or old
    assert session is not None
    if old is None:
        change = "opened"
    elif new is None:
        change = "expired" if old.expires_ms <= now else "closed"
    elif (old.cwd, old.labels) == (new.cwd, new.labels):
        change = "used"
    else:
        change = "updated"
    return Happening(change, session)
