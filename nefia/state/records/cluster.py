"""The records of the cluster itself. The digest hashes attrs classes with their fields' names."""

from attrs import frozen

from nefia.base.errors import InvalidArgument
from nefia.state import limits, validation
from nefia.state.limits import DEFAULT_RETENTION_MS, DEFAULT_SESSION_GC_MS
from nefia.state.records.record import (
    Record,
    Restore,
    Stored,
    size_in_answer,
)
from nefia.state.validation import between


@frozen
class Counters(Record):
    """The scalar values of the state."""

    stored = Stored("counters", type_byte=1, level=1, key=(), restore=Restore.KEEP)

    applied_index: int
    time_ms: int
    """Cluster time. It never decreases."""
    last_task: int
    """The newest task number; 0 at first."""
    last_token: int
    """The newest fencing token of a task, or version of a key; 0 at first."""
    ready_before_ms: int
    """A pending task is ready if (`run_at_ms`, `number`) is less than (`ready_before_ms`,
    `ready_before_task`). That pair never decreases."""
    ready_before_task: int
    task_retention_ms: int = DEFAULT_RETENTION_MS
    """This and `session_gc_ms` are set by `commands.SetRetention`."""
    session_gc_ms: int = DEFAULT_SESSION_GC_MS
    tenure_term: int = 0
    """The newest term whose leader started to run the services; 0 if there was none."""
    tenure_held: bool = False
    """True until that leader has recorded that it stopped them."""

    def check(self) -> None:
        for label in ("applied_index", "last_task", "last_token", "tenure_term"):
            between(label, getattr(self, label), 0, limits.MAX_COUNTED)
        between("time_ms", self.time_ms, 0, limits.MAX_TIME_MS)
        validation.ready_before_pair(
            self.time_ms, self.last_task, self.ready_before_ms, self.ready_before_task
        )
        between("task_retention_ms", self.task_retention_ms, 1, limits.MAX_RETENTION_MS)
        between("session_gc_ms", self.session_gc_ms, 1, limits.MAX_LIFETIME_MS)


@frozen
class StateLimit(Record):
    """The `state_limit` in force, from feature level 3 on. Without a limit there is no record."""

    stored = Stored("state_limit", type_byte=12, level=3, key=(), restore=Restore.KEEP)

    limit_bytes: int
    excess_bytes: int = 0
    """How much of the state was above the limit when the limit was set or the state was restored,
    and still is. The reserves start above it (see `memory_limit`)."""

    def check(self) -> None:
        validation.state_limit(self.limit_bytes)
        between("excess_bytes", self.excess_bytes, 0, limits.MAX_COUNTED)


@frozen
class Memory(Record):
    """A value that `service` stored under `key` at `time_ms`, with `commands.Remember`."""

    stored = Stored("memory", type_byte=6, level=1, key=("service", "key"), restore=Restore.KEEP)

    service: str
    key: str
    value: str
    time_ms: int

    def check(self) -> None:
        validation.remembered_value(self.service, self.key, self.value)
        between("time_ms", self.time_ms, 0, limits.MAX_TIME_MS)


@frozen
class Event(Record):
    """One event of the cluster's history."""

    stored = Stored("event", type_byte=5, level=1, key=("number",), restore=Restore.KEEP)

    number: int
    """Events are numbered consecutively."""
    index: int
    """The index of the event's log entry."""
    term: int
    """The term of the leader that recorded it."""
    kind: str
    """The kind of a `commands.RecordEvent`, such as "elected", or of a configuration's `Note`."""
    node_id: str
    detail: str
    """What has happened: a code with its data, or a clause (`cluster.events`)."""
    reason: str
    """The reason that the operator gave."""
    time_ms: int
    utc_ms: int
    """The wall-clock time, according to the leader of that time."""
    asked_by: str = ""
    """The user who asked for it, and on which member; empty for nefia's own actions."""

    def check(self) -> None:
        validation.event_fields(self)
        between("number", self.number, 1, limits.MAX_COUNTED)
        between("index", self.index, 1, limits.MAX_COUNTED)
        between("time_ms", self.time_ms, 0, limits.MAX_TIME_MS)

    @property
    def answer_bytes(self) -> int:
        """An upper bound of the event's size in an answer, which has a sentence and its data."""
        texts = self.kind, self.node_id, self.detail, self.reason, self.asked_by
        return 2 * size_in_answer(*texts)


STATEMENT_KINDS = ("ca", "config")
MAX_STATEMENT_BYTES = 256 * 1024
SIGNATURE_BYTES = 64


@frozen
class Statement(Record):
    """An instruction to all nodes, signed with the operator key (`tls.operator_key`)."""

    stored = Stored("statement", type_byte=13, level=3, key=("kind",), restore=Restore.LOCAL)
    """The signature is valid only for this cluster's id."""

    kind: str
    """One of `STATEMENT_KINDS`."""
    version: int
    """Each statement has a higher one than the previous statement of its kind."""
    signed_s: int
    """When it was signed, in seconds of wall-clock time since 1970."""
    body: bytes
    """Its content, which the state does not interpret. It holds no secret."""
    signature: bytes

    def check(self) -> None:
        if self.kind not in STATEMENT_KINDS:
            raise InvalidArgument(f"The kind of a statement is one of {STATEMENT_KINDS}.")
        between("version", self.version, 1, limits.MAX_COUNTED)
        between("signed_s", self.signed_s, 0, limits.MAX_UTC_MS // 1000)
        validation.at_most("statement", len(self.body), MAX_STATEMENT_BYTES)
        validation.at_most("signature", len(self.signature), SIGNATURE_BYTES)


@frozen
class ApplicationState(Record):
    """The record that nefia keeps about the embedding program's state machine."""

    stored = Stored("application", type_byte=7, level=1, key=(), restore=Restore.KEEP)

    machine: str
    """The machine's name."""
    applied: int
    """The number of commands that it has applied."""
    chain: bytes
    """A hash chain over those commands, their times and results. It represents the machine in the
    digest."""

    def check(self) -> None:
        between("applied", self.applied, 0, limits.MAX_COUNTED)


@frozen
class ApplicationPart(Record):
    """A part of the embedded machine's snapshot. `more` is true if its chunk continues."""

    stored = Stored("application_part", type_byte=8, level=1, key=None, restore=Restore.KEEP)

    data: bytes
    more: bool = False

    def check(self) -> None:
        """Only the embedding program can judge the data."""
