"""The trials of pushed versions (`state.cluster.trials`)."""

from typing import Annotated, Literal, TypeAlias

from nefia.base.text import printable
from nefia.state import limits, validation
from nefia.state.levels import Since
from nefia.state.records.cluster import Statement
from nefia.state.records.record import Record, Restore, Stored, Value
from nefia.state.validation import between

MAX_TRIED_SERVICES = 512
"""Enough for two pushes that each replace all services."""
MAX_TRIAL_TEXT_BYTES = 4096
MAX_NAMED_FILES = 10
MAX_TWINS = 32
"""More than a server keeps versions."""

TrialState: TypeAlias = Literal[
    "on_trial", "good", "failed", "superseded", "untried", "partly_tried"
]
"""A version is superseded if another was pushed during its trial. It is untried if an operator has
stopped all services that it changes, and partly tried if the others among them have passed."""
OPEN: tuple[TrialState, ...] = ("on_trial", "untried", "partly_tried")
"""The states in which the newest version may still get a verdict."""
SERVED: tuple[TrialState, ...] = ("good", "partly_tried")
"""The states of a version whose trial has had no failure."""

Binding: TypeAlias = Literal["", "no_revert", "before_start"]
"""What forbids the cluster to put a service's earlier files back by itself."""


def trial_text(text: str) -> str:
    """Return a message as one line that fits into a `Trial`."""
    return printable(" ".join(text.split()), MAX_TRIAL_TEXT_BYTES // 4 - len("..."))


class ServiceChange(Value, frozen=True):
    """A service that a version adds, changes or removes, compared with the version before it.

    The daemon that pushes compares the files, so that no digest of a secret enters the log.
    """

    service: str
    same_as: int = 0
    """The version with which the service last passed, if it is now exactly as it was then."""
    same_code_in: tuple[int, ...] = ()
    """If it has `migrate`, the kept versions in which that program and its files are the same."""
    has_new_needs: bool = False
    """It may wait for something else than before, such as other data or another interface."""
    keeps_variables: bool = False
    """Only in a fallback: the service keeps the variables of the failed version."""

    def check(self) -> None:
        validation.not_empty("service", self.service)
        between("the number of versions", len(self.same_code_in), 0, MAX_TWINS)
        for version in (self.same_as, *self.same_code_in):
            between("version", version, 0, limits.MAX_COUNTED)


class Unproven(Value, frozen=True):
    """A service that has not passed as it is in this version."""

    service: str
    passed_with: int
    """The last version with which it has passed, or 0 if there is none."""
    changed_in: int
    """The version that has brought its files. It is 0 for a *dependant*, which has not changed
    itself, but needs a changed service or restarts with one."""
    failed_in: int = 0
    """The version whose trial it was part of when that failed, or 0 if it awaits a verdict."""
    binding: Binding = ""
    bound_in: int = 0
    """The version that has caused the `binding`."""
    has_new_needs: bool = False
    """As in `ServiceChange`, for any version since `passed_with`."""

    def check(self) -> None:
        validation.not_empty("service", self.service)
        for version in (self.passed_with, self.changed_in, self.failed_in, self.bound_in):
            between("version", version, 0, limits.MAX_COUNTED)


class LastMigration(Value, frozen=True):
    """Says that a service's data was last migrated by other code than this version has."""

    service: str
    version: int
    """A version that has the code whose `migrate` began last."""

    def check(self) -> None:
        validation.not_empty("service", self.service)
        between("version", self.version, 0, limits.MAX_COUNTED)


def check_each(parts: tuple[ServiceChange | Unproven | LastMigration, ...]) -> None:
    between("the number of services", len(parts), 0, MAX_TRIED_SERVICES)
    for part in parts:
        part.check()


class Fallback(Value, frozen=True):
    """A rollback that the operator has signed together with a push, as the version after it."""

    to: int
    """The version whose files it has."""
    signed_s: int
    digest: bytes
    signature: bytes
    changes: Annotated[tuple[ServiceChange, ...], Since(13)] = ()
    """The services in which version `to` differs from the pushed version."""
    private_files: Annotated[tuple[str, ...], Since(13)] = ()
    """The first of the files that it puts back, and that not everybody may read. nefia knows of no
    secret in them, but they may hold one."""

    @classmethod
    def of(cls, to: int, signed: Statement) -> Fallback:
        return cls(to, signed.signed_s, signed.body, signed.signature)

    def after(self, version: int) -> Statement:
        return Statement("config", version + 1, self.signed_s, self.digest, self.signature)

    @property
    def keeps_variables_of(self) -> tuple[str, ...]:
        return tuple(each.service for each in self.changes if each.keeps_variables)


class Trial(Value, Record, frozen=True):
    """What has become of one pushed version."""

    stored = Stored("trial", type_byte=100, level=12, key=("version",), restore=Restore.LOCAL)

    version: int
    services: tuple[str, ...]
    """The services that must serve for the version to pass."""
    state: TrialState = "on_trial"
    fallback: Fallback | None = None
    stays_because: str = ""
    """Why the cluster does not go back, as the command or the leader has worded it."""
    no_revert: bool = False
    """The operator has asked that the cluster never go back behind this version by itself."""
    prepared: tuple[str, ...] = ()
    """The services whose `before_start` has begun with files that had passed no trial."""
    error: str = ""
    """Why it has failed."""
    replaces: int = 0
    """If this version is a fallback, the version that has failed."""
    unmigrated: tuple[str, ...] = ()
    """The services whose `migrate` has yet to succeed with this version, or with a later one."""
    stopped: tuple[str, ...] = ()
    """If it is untried or partly tried, the services whose start the trial waits for."""
    unproven: Annotated[tuple[Unproven, ...] | None, Since(13)] = None
    """Each other service has passed with this version. A trial that began below feature level 13
    has None (`migrations.trials`)."""
    last_migrations: Annotated[tuple[LastMigration, ...], Since(13)] = ()
    is_rollback: Annotated[bool, Since(13)] = False
    """An operator has pushed the files of a kept version."""
    pushed_ms: Annotated[int, Since(13)] = 0
    """The cluster time of its push."""
    never_migrated: Annotated[tuple[str, ...], Since(13)] = ()
    """The services whose `migrate` has never succeeded with this very code. Unlike `unmigrated`,
    that stays so when the migration of later code succeeds."""

    @property
    def pending(self) -> tuple[str, ...]:
        """The services that have not passed."""
        return self.stopped or self.services

    def check(self) -> None:
        between("version", self.version, 1, limits.MAX_COUNTED - 1)
        between("pushed_ms", self.pushed_ms, 0, limits.MAX_TIME_MS)
        between("replaces", self.replaces, 0, self.version - 1)
        for names in (
            self.services,
            self.prepared,
            self.unmigrated,
            self.stopped,
            self.never_migrated,
        ):
            between("the number of services", len(names), 0, MAX_TRIED_SERVICES)
            for name in names:
                validation.not_empty("service", name)
        validation.text_bytes("stays_because", self.stays_because, MAX_TRIAL_TEXT_BYTES)
        validation.text_bytes("error", self.error, MAX_TRIAL_TEXT_BYTES)
        check_each(self.unproven or ())
        check_each(self.last_migrations)
        if self.fallback:
            check_each(self.fallback.changes)
            between("the number of files", len(self.fallback.private_files), 0, MAX_NAMED_FILES)
            for path in self.fallback.private_files:
                validation.text_bytes("a file", path, MAX_TRIAL_TEXT_BYTES)
            between("the fallback", self.fallback.to, 1, self.version - 1)
            self.fallback.after(self.version).check()
