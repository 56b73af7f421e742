"""Commands about the trial of a pushed version (`state.cluster.trials`)."""

from typing import Annotated

from nefia.state.commands.command import Command
from nefia.state.levels import Since
from nefia.state.records import Fallback, ServiceChange, Statement, Trial
from nefia.state.records.trials import check_each


class BeginTrial(Command, frozen=True, tag=140):
    """Stores the statement of a push, and puts its version on trial.

    The fields are those of `Statement` and `Trial`.
    """

    action = "begin_trial"
    level = 12

    version: int
    signed_s: int
    digest: bytes
    signature: bytes
    services: tuple[str, ...] = ()
    """The services that differ from the version before."""
    fallback: Fallback | None = None
    stays_because: str = ""
    no_revert: bool = False
    migrating: tuple[str, ...] = ()
    """The services with `migrate`, changed or not. A rollback names those that its version has
    left `unmigrated`."""
    changes: Annotated[tuple[ServiceChange, ...] | None, Since(13)] = None
    """One for each of `services`. With None, the rules of feature level 12 apply."""
    dependants: Annotated[tuple[str, ...], Since(13)] = ()
    """The other services that run, and that need a service on trial or restart with one."""
    is_rollback: Annotated[bool, Since(13)] = False

    @classmethod
    def of(cls, signed: Statement) -> BeginTrial:
        return cls(signed.version, signed.signed_s, signed.body, signed.signature)

    @property
    def statement(self) -> Statement:
        return Statement("config", self.version, self.signed_s, self.digest, self.signature)

    @property
    def trial(self) -> Trial:
        return Trial(
            self.version,
            self.services,
            fallback=self.fallback,
            stays_because=self.stays_because,
            no_revert=self.no_revert,
            unmigrated=self.migrating,
            is_rollback=self.is_rollback,
        )

    def check(self) -> None:
        self.statement.check()
        self.trial.check()
        check_each(self.changes or ())
        Trial(self.version, self.dependants).check()


class NotePreparation(Command, frozen=True, tag=141):
    """Records that the `before_start` of a service is about to run with the files of `version`."""

    action = "note_preparation"
    level = 12

    version: int
    service: str

    def check(self) -> None:
        Trial(self.version, (self.service,)).check()


class EndTrial(Command, frozen=True, tag=142):
    """Records the leader's verdict. Without an `error`, the version is good, unless some of its
    services are `stopped`. Then `has_run` says whether any other has passed.

    With an `error` and without `stays_because`, the fallback becomes the newest version.
    """

    action = "end_trial"
    level = 12

    version: int
    error: str = ""
    stays_because: str = ""
    stopped: tuple[str, ...] = ()
    has_run: bool = False
    recovered: Annotated[tuple[str, ...], Since(13)] = ()
    """The services that had failed with an earlier version, and have now passed."""

    def check(self) -> None:
        Trial(
            self.version, self.stopped, error=self.error, stays_because=self.stays_because
        ).check()
        Trial(self.version, self.recovered).check()


class NoteMigration(Command, frozen=True, tag=143):
    """Records that the `migrate` of a service has succeeded with the files of `version`."""

    action = "note_migration"
    level = 12

    version: int
    service: str
    only_begins: Annotated[bool, Since(13)] = False
    """The program is about to run. From then on the data may be too new for older code."""

    def check(self) -> None:
        Trial(self.version, (self.service,)).check()
