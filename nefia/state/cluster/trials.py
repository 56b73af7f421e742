"""Records what has become of each pushed version, so that its trial outlasts a failover.

Suppose that version 5 is good, and that the operator pushes version 6. Only the operator's key can
sign a version, so the push brings its *fallback* along: a signed version 7 with the files of 5. If
6 fails, one entry marks it as failed and makes 7 the newest version, which is then on trial too. If
6 passes, the fallback is never used, and the next push is version 7.

A service that an operator has stopped proves nothing, so the trial rests until its start. If others
have passed meanwhile, the version is what serves, and counts as good for going back.

The leader judges (`provisioning.push.trials`). The state only keeps the verdict from racing with
the next push, or with a `before_start` that makes going back harmful.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import takewhile

from msgspec.structs import replace

from nefia.state.cluster.statements import StatementTable
from nefia.state.commands import BeginTrial, EndTrial, NoteMigration, NotePreparation, PutStatement
from nefia.state.records import MAX_TRIED_SERVICES, Outcome, Refusal, TimeOutcome, Trial
from nefia.state.records.trials import OPEN, SERVED, TrialState
from nefia.state.tables import Table

KEPT_TRIALS = 32
"""More than a server keeps versions, so each of those has its result. The trial of the last good
version is kept too."""


def last_good(before: int, states: Mapping[int, str]) -> int:
    """Return the last good version before that one, or 0 for the state before the first push.

    `states` are those of the kept trials. A recent version without a trial is from before feature
    level 12, and counts as good. An older version may only have lost its record.
    """
    for version in range(before - 1, 0, -1):
        is_recent = version > before - KEPT_TRIALS
        if states.get(version) in SERVED or (is_recent and version not in states):
            return version
    return 0


class TrialTable(Table[int, Trial]):
    """The newest trials by version. All statements are stored through this table."""

    def __init__(self, trials: Iterable[Trial], statements: StatementTable) -> None:
        super().__init__((each.version, each) for each in trials)
        self._statements = statements

    # Reading.

    def in_order(self) -> list[Trial]:
        return [self.records[version] for version in sorted(self.records)]

    @property
    def current(self) -> Trial | None:
        """The trial of the newest version. A version from before feature level 12 has none."""
        newest = self._statements.records.get("config")
        return self.records.get(newest.version) if newest else None

    @property
    def open(self) -> Trial | None:
        current = self.current
        return current if current and current.state in OPEN else None

    def last_good(self, before: int) -> int:
        return last_good(before, {version: it.state for version, it in self.records.items()})

    def unmigrated(self, version: int) -> tuple[str, ...]:
        """Return the migrations that are due in a rollback to this version. Mostly there are none.

        Its code would otherwise meet a schema that is too old, as after a failed migration.
        """
        trial = self.records.get(version)
        return trial.unmigrated if trial else ()

    def is_unproven(self, service: str) -> bool:
        """Return whether a version since the last good one has changed the service."""
        for each in self._backwards():
            if each.state in SERVED:
                return service in each.stopped
            if service in each.services:
                return True
        return False

    def _backwards(self) -> Iterator[Trial]:
        """Yield the current trial and those before it, as far as no version lacks one."""
        trial = self.current
        while trial:
            yield trial
            trial = self.records.get(trial.version - 1)

    def _since(self, version: int) -> Iterator[Trial]:
        return takewhile(lambda each: each.version > version, self._backwards())

    def barrier(self, to: int) -> Trial | None:
        """Return a version since `to` behind which the cluster must not go back by itself."""
        for each in self._since(to):
            if each.state in SERVED or each.no_revert or each.prepared:
                return each
        return None

    # Changes.

    def store(self, command: PutStatement, now: int) -> Outcome:
        """Store a statement that has no trial."""
        last = self.current
        # Every member can read a fallback, but only the verdict may put it into force.
        if last and last.fallback and last.fallback.after(last.version) == command.statement:
            return Refusal("conflict", f"Version {command.version} is an unused fallback.")
        outcome = self._statements.store(command, now)
        if last and last.state == "on_trial" and self.current is not last:
            self.put(last.version, replace(last, state="superseded"))
        return outcome

    def begin(self, command: BeginTrial, now: int) -> Outcome:
        """Put a version on trial. Repeating that changes nothing."""
        if self._statements.records.get("config") == command.statement:
            return TimeOutcome()
        unmigrated = _to_migrate(command, self.current)
        services = _joined(_to_try(command.services, self.current), unmigrated)
        outcome = self.store(PutStatement.of(command.statement), now)
        if not isinstance(outcome, Refusal):
            self._add(replace(command.trial, services=services, unmigrated=unmigrated))
        return outcome

    def note_preparation(self, command: NotePreparation, _: int) -> Outcome:
        trial = self.current
        if trial is None or trial.version != command.version:
            return Refusal("conflict", f"Version {command.version} is not the newest.")
        self.put(trial.version, replace(trial, prepared=_joined(trial.prepared, [command.service])))
        return TimeOutcome()

    def note_migration(self, command: NoteMigration, _: int) -> Outcome:
        trial = self.current
        if trial is None or trial.version != command.version:
            return Refusal("conflict", f"Version {command.version} is not the newest.")
        # The schema is now as new as any earlier version needs it.
        for each in self.in_order():
            if command.service in each.unmigrated:
                others = tuple(name for name in each.unmigrated if name != command.service)
                self.put(each.version, replace(each, unmigrated=others))
        return TimeOutcome()

    def end(self, command: EndTrial, now: int) -> Outcome:
        trial = self.open
        if trial is None or trial.version != command.version:
            return Refusal("conflict", f"Version {command.version} is not on trial.")
        if not command.error:
            state = _state_without_failure(trial, command)
            self.put(trial.version, replace(trial, state=state, stopped=command.stopped))
            return TimeOutcome()
        failed = replace(
            trial,
            state="failed",
            error=command.error,
            stays_because=command.stays_because,
            stopped=(),
        )
        if command.stays_because:
            self.put(trial.version, failed)
            return TimeOutcome()
        if trial.fallback is None or self.barrier(trial.fallback.to):
            return Refusal("conflict", f"Version {command.version} has no usable fallback.")
        undone = (name for each in self._since(trial.fallback.to) for name in each.services)
        unmigrated = self.unmigrated(trial.fallback.to)
        services = _joined(undone, unmigrated)
        self.put(trial.version, failed)
        self._statements.store(PutStatement.of(trial.fallback.after(trial.version)), now)
        self._add(Trial(trial.version + 1, services, replaces=trial.version, unmigrated=unmigrated))
        return TimeOutcome()

    def _add(self, trial: Trial) -> None:
        self.put(trial.version, trial)
        for version in sorted(self.records)[:-KEPT_TRIALS]:
            if version != self.last_good(before=trial.version):
                self.remove(version)


def _state_without_failure(trial: Trial, verdict: EndTrial) -> TrialState:
    if not verdict.stopped:
        return "good"
    if verdict.has_run or trial.state == "partly_tried":
        return "partly_tried"
    return "untried"


def _to_try(changed: tuple[str, ...], before: Trial | None) -> tuple[str, ...]:
    """Return the services on which a version is tried.

    It takes over those of a trial that it cuts short. After a failed version it is tried only on
    its own changes, unless it has none: a repeated push must not pass for that reason.
    """
    if before is None or before.state == "good":
        return changed
    if before.state == "failed" and changed:
        return changed
    return _joined(changed, before.pending)


def _to_migrate(push: BeginTrial, before: Trial | None) -> tuple[str, ...]:
    """A migration is due if its service has changed, or if it has not succeeded since it did."""
    if before is None:
        return push.migrating
    due = {*push.services, *before.unmigrated}
    return tuple(name for name in push.migrating if name in due)


def _joined(first: Iterable[str], second: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys([*first, *second]))[:MAX_TRIED_SERVICES]
