"""The outcomes of changes, and the record that remembers one under its request id.

Each outcome is encoded with its tag first, and a tag is never reused.
"""

from typing import ClassVar, TypeAlias

from nefia.api.hub.portal import Reason
from nefia.base.errors import BY_CODE, InvalidArgument, NefiaError
from nefia.base.feature_levels import LEVEL_OF_0_11, SAFE_DEFAULTS_LEVEL
from nefia.state import limits, validation
from nefia.state.records.kv import KeyValue
from nefia.state.records.record import (
    RECORD_OVERHEAD_BYTES,
    Record,
    Restore,
    Stored,
    Value,
)
from nefia.state.records.tunnels import TunnelPeer
from nefia.state.records.work import Session, Task, TaskState
from nefia.state.validation import between

OUTCOME_OVERHEAD_BYTES = 512
"""The overhead of a remembered outcome, and of each task in it. Names are shared, not copied."""
NUMBER_BYTES = 64
"""The size of a task's number in a remembered outcome."""


class SessionOutcome(Value, frozen=True, tag=1):
    """The session after the change, or its last value if it was closed."""

    session: Session


class TasksOutcome(Value, frozen=True, tag=2):
    """The tasks after the change, and for each of them whether it was changed or added."""

    tasks: tuple[Task, ...]
    changed: tuple[bool, ...]


class LeasesOutcome(Value, frozen=True, tag=13):
    """What a slot remembers of a claim: the number and the token of each task."""

    leases: tuple[tuple[int, int], ...]

    @classmethod
    def of(cls, claimed: TasksOutcome) -> LeasesOutcome:
        return cls(tuple([(task.number, task.token) for task in claimed.tasks]))


class PushedOutcome(Value, frozen=True, tag=105):
    """What the state remembers of a push, from feature level 12 on. A retry supplies the rest."""

    first: int
    """The number of the first task that was added, or 0. The others follow it."""
    existing: tuple[tuple[int, int, TaskState], ...]
    """For each key that was in use: its position in the push, and its task's number and state."""

    @classmethod
    def of(cls, pushed: TasksOutcome) -> PushedOutcome:
        if all(pushed.changed):
            return cls(pushed.tasks[0].number, ())
        pairs = list(zip(pushed.tasks, pushed.changed, strict=True))
        first = next((task.number for task, is_added in pairs if is_added), 0)
        existing = [
            (position, task.number, task.state)
            for position, (task, is_added) in enumerate(pairs)
            if not is_added
        ]
        return cls(first, tuple(existing))


class ExchangeOutcome(TasksOutcome, frozen=True, tag=14):
    """The claimed tasks, and the task id and refusal of each refused report. It is never stored."""

    refused: tuple[tuple[str, Refusal], ...]


class TimeOutcome(Value, frozen=True, tag=3):
    """The outcome of a change that has no result, such as advancing the time."""


class SweepOutcome(Value, frozen=True, tag=10):
    """How many tasks a sweep matched and changed. `cursor` is None if no more match."""

    matched: int
    affected: int
    cursor: str | None


class OvertakenOutcome(SweepOutcome, frozen=True, tag=112):
    """The outcome of a retry in bulk that has skipped these overtaken tasks (`queue.order`)."""

    overtaken: tuple[int, ...]


class StoppingOutcome(SweepOutcome, frozen=True, tag=113):
    """The outcome of a cancellation in bulk, if the work of these tasks has yet to be stopped."""

    stopping: tuple[int, ...]


HINTS = {
    "not_found": "Check the id. Finished tasks and expired sessions are removed after a while.",
    "lease_lost": "Claim again; another worker may have the task by now.",
    "overloaded": "Retry later with the same request id.",
    "internal": "Nothing was changed, and the cluster still works. Report this with the log.",
}
"""The hint for each refusal code."""


class Refusal(Value, frozen=True, tag=4):
    """The outcome of a change that was refused and had no effect."""

    hints: ClassVar[dict[str, str]] = HINTS

    code: str
    """An error code of `nefia.base.errors`."""
    message: str
    """Complete sentences for the user. A remembered refusal is part of the digest, so its text must
    be the same in all versions. Refusals with the code `overloaded` are never remembered."""

    def to_error(self) -> NefiaError:
        hint = self.hints.get(self.code, "")
        return BY_CODE[self.code](self.message, changed=False, hint=hint)


class KvRefusal(Refusal, frozen=True, tag=21):
    """A refusal by the key-value store, whose codes call for other steps than the queue's."""

    hints: ClassVar[dict[str, str]] = {
        "lease_lost": "Stop this work, since only a service of the current term may write. "
        "Repeating the write cannot help.",
        "conflict": "Read the key again, since somebody else has changed it.",
        "overloaded": "Delete keys that are no longer needed; nefia kv list shows them.",
    }


class NoRoomYet(Refusal, frozen=True, tag=106):
    """An `overloaded` that ends by itself, so that a client may wait. It is never remembered."""

    def to_error(self) -> NefiaError:
        return BY_CODE[self.code](self.message, hint=self.hints[self.code], is_temporary=True)


class KvOutcome(Value, frozen=True, tag=20):
    """The version that a put has stored, or that a delete has removed."""

    version: int


def unless_refused[T](result: T | Refusal) -> T:
    """Return the result, or raise a refusal as its NefiaError."""
    if isinstance(result, Refusal):
        raise result.to_error()
    return result


class ApplicationOutcome(Value, frozen=True, tag=5):
    """The result from the embedding program's state machine."""

    result: bytes


class TunnelOutcome(Value, frozen=True, tag=6):
    """The peer after the change, and whether the change altered it."""

    peer: TunnelPeer
    changed: bool


class AnswerOutcome(Value, frozen=True, tag=12):
    """The answer that the leader has sent with a `ChangeTogether`, for a retry on any node."""

    answer: bytes


class Denial(Value, frozen=True, tag=11):
    """The outcome of a change that the holder of a `Grant` may not make. It had no effect."""

    reason: Reason


Outcome: TypeAlias = (
    SessionOutcome
    | TasksOutcome
    | SweepOutcome
    | TimeOutcome
    | Refusal
    | ApplicationOutcome
    | TunnelOutcome
    | Denial
    | AnswerOutcome
    | KvOutcome
    | KvRefusal
    | LeasesOutcome
    | PushedOutcome
    | OvertakenOutcome
    | StoppingOutcome
)


UNNAMED, SEVERAL = False, True
"""The values of `Request.delivery` besides a name. Below feature level 4 there are no others, and
snapshots of those levels store a boolean in this field."""


class Request(Value, Record, frozen=True):
    """A request id that was used, with the request's fingerprint and outcome."""

    stored = Stored("request", type_byte=4, level=1, key=("id",), restore=Restore.VOID)
    """A restored state may lack the request's effect."""

    id: str
    fingerprint: bytes
    expires_ms: int
    outcome: Outcome
    delivery: str | bool = UNNAMED
    """The one delivery of a claim that was answered with its tasks (`ClaimTasksV4.delivery`), or
    `SEVERAL` once a retry has got them too. Such a claim is never released."""

    def check(self) -> None:
        validation.not_empty("request_id", self.id, limits.MAX_REQUEST_ID_BYTES)
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)
        if isinstance(self.delivery, str):
            validation.not_empty("delivery", self.delivery, limits.MAX_DELIVERY_BYTES)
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

    def level_of_values(self) -> int:
        if isinstance(self.outcome, PushedOutcome):
            return LEVEL_OF_0_11
        if isinstance(self.outcome, TunnelOutcome):
            return self.outcome.peer.level_of_values()
        if isinstance(self.outcome, KvOutcome | KvRefusal):
            return KeyValue.stored.level
        if isinstance(self.outcome, AnswerOutcome | LeasesOutcome):
            return SAFE_DEFAULTS_LEVEL
        if isinstance(self.outcome, OvertakenOutcome | StoppingOutcome):
            return LEVEL_OF_0_11
        return max(4 if isinstance(self.delivery, str) else 0, Record.level_of_values(self))

    @property
    def size_bytes(self) -> int:
        """An upper bound of the outcome's size in a snapshot or in memory, ignoring shared data."""
        outcome = self.outcome
        if type(outcome) is TasksOutcome:  # The common case, for which `match` is too slow.
            total = OUTCOME_OVERHEAD_BYTES * (1 + len(outcome.tasks))
            for task in outcome.tasks:
                total += len(task.payload) + len(task.result) + len(task.error)
            return total
        if type(outcome) in (KvOutcome, PushedOutcome):
            return OUTCOME_OVERHEAD_BYTES
        match outcome:
            case SessionOutcome(session):
                return session.size_bytes
            case TunnelOutcome():
                return RECORD_OVERHEAD_BYTES
            case ApplicationOutcome(result) | AnswerOutcome(result):
                return OUTCOME_OVERHEAD_BYTES + len(result)
            case OvertakenOutcome(overtaken=numbers) | StoppingOutcome(stopping=numbers):
                return OUTCOME_OVERHEAD_BYTES + NUMBER_BYTES * len(numbers)
        return OUTCOME_OVERHEAD_BYTES


class Slot(Value, Record, frozen=True):
    """A slot of a worker, a producer or a writer of the store, with its last request."""

    stored = Stored("slot", type_byte=211, level=10, key=("name",), restore=Restore.VOID)

    name: str
    counter: int
    """The number of the last request within the slot."""
    last: Request

    def check(self) -> None:
        validation.slot(self.name, self.counter)
        self.last.check()
        if not isinstance(self.last.outcome, KvOutcome | LeasesOutcome | PushedOutcome | Refusal):
            raise InvalidArgument(f'The slot "{self.name}" has no answer of the store or a claim.')

    def level_of_values(self) -> int:
        return self.last.level_of_values()
