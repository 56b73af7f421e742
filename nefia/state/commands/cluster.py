"""Commands about the cluster itself: time, history, restores, tenures and embedded machines."""

from typing import Annotated, Literal, TypeAlias

import attrs
import msgspec

from nefia.base.commitment import COMMITMENT_CHARACTERS
from nefia.base.errors import InvalidArgument
from nefia.state import limits, validation
from nefia.state.commands.command import Command
from nefia.state.levels import Since
from nefia.state.records import Period, Session, Statement, Task
from nefia.state.validation import (
    at_most,
    between,
    event_fields,
    lasts,
    not_empty,
    remembered_value,
    text_bytes,
)


class AdvanceTime(Command, frozen=True, tag=12):
    """Advances cluster time to the change's timestamp, which runs expiry and garbage collection."""

    action = "advance_time"

    def check(self) -> None:
        pass


class SetRetention(Command, frozen=True, tag=14):
    """Sets how long finished tasks are kept, and how often expired sessions are collected.

    The leader proposes it from its own configuration.
    """

    action = "set_retention"

    task_retention_ms: int
    session_gc_ms: int
    is_upper_bound: Annotated[bool, Since(12)] = False
    """True if nobody has written a `task_retention`, so that successful tasks may go earlier."""

    def check(self) -> None:
        least_ms = limits.MIN_RETENTION_MS
        lasts("task retention", self.task_retention_ms, least_ms, limits.MAX_RETENTION_MS)
        lasts("session gc interval", self.session_gc_ms, least_ms, limits.MAX_LIFETIME_MS)


DEFAULT_RETENTION = SetRetention(
    limits.DEFAULT_RETENTION_MS, limits.DEFAULT_SESSION_GC_MS, is_upper_bound=True
)


class SetStateLimit(Command, frozen=True, tag=41):
    """Sets how much clients can make the state hold (`memory_limit`). The leader proposes it."""

    action = "set_state_limit"
    level = 3

    limit_bytes: int

    def check(self) -> None:
        validation.state_limit(self.limit_bytes)


class RecordEvent(Command, frozen=True, tag=13):
    """Adds an event to the history. The leader proposes it. The fields are those of `Event`."""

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
        event_fields(self)


class BeginRestore(Command, frozen=True, tag=15):
    """Starts to replace the state with that of a saved snapshot (see `state.restore`).

    `restore_id` is random. The other fields are from the snapshot's `records.Counters`.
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
        validation.ready_before_pair(
            self.time_ms, self.last_task, self.ready_before_ms, self.ready_before_task
        )


class RestorePart(Command, frozen=True, tag=16):
    """Carries some sessions and tasks of a restore."""

    action = "restore_part"
    may_differ = frozenset({"sessions", "tasks", "periods"})

    restore_id: str
    number: int
    """The position of this part in the restore, from 0."""
    sessions: bytes
    """A msgpack list of `Session` records."""
    tasks: bytes
    """A msgpack list of `Task` records."""
    periods: Annotated[tuple[Period, ...], Since(7)] = ()
    """Each comes with its task, or in an earlier part."""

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
        between("the number of periods", len(self.periods), 0, limits.MAX_PUSH_TASKS)
        for period in self.periods:
            period.check()

    @property
    def needed_level(self) -> int:
        """A task may have fields that an older member cannot decode."""
        _, tasks = self.records()
        return max([super().needed_level, *(task.level_of_values() for task in tasks)])

    def records(self) -> tuple[list[Session], list[Task]]:
        """Decode the sessions and tasks. Raises InvalidArgument."""
        try:
            return _sessions_of(self.sessions), _tasks_of(self.tasks)
        except (msgspec.MsgspecError, ValueError) as error:  # ValueError means invalid UTF-8.
            raise InvalidArgument("These are no records of a snapshot.") from error


_sessions_of = msgspec.msgpack.Decoder(list[Session]).decode
_tasks_of = msgspec.msgpack.Decoder(list[Task]).decode


VpnInRestore: TypeAlias = Literal["keep", "fill"]
"""With "keep", the VPN stays as it is. With "fill", a cluster without peers gets the snapshot's."""


class EndRestore(Command, frozen=True, tag=17):
    """Completes a restore, and replaces the state."""

    action = "end_restore"
    may_differ = frozenset({"first", "keeps_last_rights"})

    restore_id: str
    parts: int
    """The number of parts that must have been applied."""
    first: int
    """The smallest token of the new epoch. It is larger than every term and token issued so far,
    here or in the snapshot's cluster. The leader raises its term to that epoch too."""
    keeps_last_rights: Annotated[bool, Since(11)] = False
    """If True, a peer that the restore undoes keeps its `LastRights`. It is ignored with `vpn`."""
    vpn: Annotated[VpnInRestore | None, Since(12)] = None
    """None in older entries, which replace the VPN's records (`migrations.vpn_restores`)."""

    def check(self) -> None:
        not_empty("restore_id", self.restore_id)
        between("parts", self.parts, 0, limits.MAX_RESTORED)
        between("first", self.first, 0, limits.MAX_COUNTED)


class AcquireTenure(Command, frozen=True, tag=18):
    """Records that the leader of `term` is about to run the services."""

    action = "acquire_tenure"

    term: int

    def check(self) -> None:
        between("term", self.term, 1, limits.MAX_COUNTED)


class ReleaseTenure(Command, frozen=True, tag=19):
    """Records that the leader of `term` has stopped all services, so its successor need not
    wait.
    """

    action = "release_tenure"

    term: int

    def check(self) -> None:
        between("term", self.term, 1, limits.MAX_COUNTED)


class Remember(Command, frozen=True, tag=20):
    """Stores a value that a service has learned, for the same service on the next leader.

    An example is the endpoint of a WireGuard peer. An empty `value` deletes the key.
    """

    action = "remember"

    service: str
    key: str
    value: str

    def check(self) -> None:
        remembered_value(self.service, self.key, self.value)


class PutStatement(Command, frozen=True, tag=50):
    """Stores a signed statement, unless its version is stale. The fields are its record's."""

    action = "put_statement"
    level = 3

    kind: str
    version: int
    signed_s: int
    body: bytes
    signature: bytes

    @classmethod
    def of(cls, statement: Statement) -> PutStatement:
        return cls(*attrs.astuple(statement))

    @property
    def statement(self) -> Statement:
        return Statement(*msgspec.structs.astuple(self))

    def check(self) -> None:
        self.statement.check()


class ApplicationCommand(Command, frozen=True, tag=21):
    """Passes `body` to the state machine named `machine` of a program that embeds nefia."""

    action = "apply"

    machine: str
    body: bytes

    def check(self) -> None:
        not_empty("machine", self.machine, limits.MAX_MACHINE_NAME_BYTES)
        at_most("command", len(self.body), limits.MAX_APPLICATION_BYTES)


class PledgeTenure(Command, frozen=True, tag=22):
    """`AcquireTenure` with the guard's commitment for this tenure (`nefia.base.commitment`)."""

    action = "pledge_tenure"
    level = 2

    term: int
    pledge: str

    def check(self) -> None:
        between("term", self.term, 1, limits.MAX_COUNTED)
        text_bytes("pledge", self.pledge, COMMITMENT_CHARACTERS)
