"""Records what has become of each pushed version, so that its trial outlasts a failover.

Suppose that version 5 is good, and that the operator pushes version 6. Only the operator's key can
sign a version, so the push brings its *fallback* along: a signed version 7 with the files of 5. If
6 fails, one entry marks it as failed and makes 7 the newest version, the *way back*. If 6 passes,
the fallback is never used, and the next push is version 7.

`passing` has the rule for the services that a trial covers. A service that an operator has stopped
proves nothing, so the trial rests until its start.

The leader judges (`provisioning.push.trials`). The state only keeps the verdict from racing with
the next push, or with a `before_start` that makes going back harmful.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from nefia.api.pushes import Stays
from nefia.state.cluster import passing
from nefia.state.cluster.passing import Step, joined
from nefia.state.cluster.statements import StatementTable
from nefia.state.commands import BeginTrial, EndTrial, NoteMigration, NotePreparation, PutStatement
from nefia.state.migrations import trials as level_12
from nefia.state.migrations.trials import KEPT_TRIALS
from nefia.state.records import (
    MAX_TRIED_SERVICES,
    LastMigration,
    Outcome,
    Refusal,
    ServiceChange,
    TimeOutcome,
    Trial,
    Unproven,
)
from nefia.state.records.trials import OPEN, TrialState
from nefia.state.tables import Table


class TrialTable(Table[int, Trial]):
    """The newest trials by version. All statements are stored through this table."""

    def __init__(self, trials: Iterable[Trial], statements: StatementTable) -> None:
        super().__init__((each.version, each) for each in trials)
        self._statements = statements

    # Reading.

    def in_order(self) -> list[Trial]:
        return [self.records[version] for version in sorted(self.records)]

    @property
    def newest_version(self) -> int:
        newest = self._statements.records.get("config")
        return newest.version if newest else 0

    @property
    def current(self) -> Trial | None:
        """The trial of the newest version. A version from before feature level 12 has none."""
        return self.records.get(self.newest_version)

    @property
    def open(self) -> Trial | None:
        current = self.current
        return current if current and current.state in OPEN else None

    @property
    def unproven(self) -> tuple[Unproven, ...]:
        """The services that have not passed with the newest version."""
        return level_12.unproven_in(self.current, self.records)

    def find_unproven(self, service: str) -> Unproven | None:
        return next((each for each in self.unproven if each.service == service), None)

    @property
    def failures(self) -> list[Trial]:
        """The failed trials whose files are still in force, oldest first."""
        versions = {each.failed_in for each in self.unproven}
        if (current := self.current) and current.state == "failed":
            versions.add(current.version)
        return [self.records[version] for version in sorted(versions) if version in self.records]

    def last_good(self) -> int:
        """Return the newest earlier version whose services have passed, or 0 if there is none."""
        now = self.unproven

        def state_of(trial: Trial) -> str:
            then = level_12.unproven_in(trial, self.records)
            return trial.state if passing.is_worth_a_rollback(then, now) else "failed"

        states = {version: state_of(trial) for version, trial in self.records.items()}
        return level_12.last_good(self.newest_version, states)

    def worth_keeping(self) -> set[int]:
        """Return the earlier versions that a way back or a rollback may need."""
        return {self.last_good(), *(each.passed_with for each in self.unproven)}

    def unmigrated(self, version: int) -> tuple[str, ...]:
        """Return the migrations that are due in a rollback to this version. Mostly there are none.

        Its code would otherwise meet a schema that is too old, as after a failed migration.
        """
        trial = self.records.get(version)
        return trial.unmigrated if trial else ()

    def why_not_back(self, trial: Trial) -> str:
        """Return why the cluster must not go back from the current trial by itself, or ""."""
        if trial.replaces:
            return Stays.IS_WAY_BACK.clause(trial.replaces)
        if trial.fallback is None:
            return trial.stays_because or Stays.UNSIGNED.clause()
        if trial.unproven is not None:
            return passing.why_not_back(trial.unproven, trial.fallback.changes, trial.fallback.to)
        barrier = level_12.barrier(trial, self.records)
        if barrier is None:
            return ""
        if barrier.prepared:
            return Stays.BEFORE_START.clause(barrier.version, barrier.prepared)
        if barrier.no_revert:
            return Stays.NO_REVERT.clause(barrier.version)
        return Stays.UNDOES_PASSED.clause(trial.fallback.to, barrier.services)

    def unproven_after(self, changes: Sequence[ServiceChange], step: Step) -> tuple[Unproven, ...]:
        """Return the unproven services of a push with these changes, without its own dependants.

        The dependants of a trial that rests are left out, since they may be down by now.
        """
        is_running = self.current is not None and self.current.state == "on_trial"
        before = [it for it in self.unproven if it.changed_in or it.failed_in or is_running]
        return passing.after_changes(before, changes, step)

    # A new version.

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
        trial = self._trial_of(command, now)
        outcome = self.store(PutStatement.of(command.statement), now)
        if not isinstance(outcome, Refusal):
            self._add(trial)
        return outcome

    def _trial_of(self, push: BeginTrial, now: int) -> Trial:
        before = self.current
        unmigrated = _to_migrate(push, before)
        if push.changes is None:
            services = joined(level_12.to_try(push.services, before), unmigrated)
            return replace(push.trial, services=services, unmigrated=unmigrated)

        step = Step(self.newest_version, push.version)
        unproven = self.unproven_after(push.changes, step)
        if push.no_revert:
            bound = passing.on_trial(unproven)
            unproven = tuple(
                replace(it, binding="no_revert", bound_in=push.version) if it in bound else it
                for it in unproven
            )
        unproven = passing.with_dependants(unproven, push.dependants, push.version)
        last_migrations = self._last_migrations(push.changes, step)
        too_old = self._too_old_to_migrate(push.changes, last_migrations)
        unmigrated = tuple(name for name in unmigrated if name not in too_old)
        failed = {each.service for each in unproven if each.failed_in}
        awaited = joined(
            push.services,
            (each.service for each in unproven),
            (each.service for each in self.unproven if each.failed_in),
            push.dependants,
            _unfinished(before, is_repeated=not push.changes),
            unmigrated,
        )
        return replace(
            push.trial,
            services=tuple(name for name in awaited if name not in failed),
            unmigrated=unmigrated,
            unproven=unproven,
            last_migrations=last_migrations,
            pushed_ms=now,
            never_migrated=self._never_migrated(push.changes, unmigrated),
        )

    def _way_back_from(self, failed: Trial) -> Trial:
        """Return the trial of the failed version's fallback, which waits for all that it undoes."""
        assert failed.fallback is not None
        unmigrated = self.unmigrated(failed.fallback.to)
        version = failed.version + 1
        way_back = Trial(version, (), replaces=failed.version, unmigrated=unmigrated)
        if failed.unproven is None:
            undone = level_12.undone_by_fallback(failed, self.records)
            return replace(way_back, services=joined(*(it.services for it in undone), unmigrated))

        step = Step(failed.version, version)
        changes = failed.fallback.changes
        changed = {each.service for each in changes}
        # The dependants get the services back with which they have passed.
        before = (it for it in failed.unproven if it.changed_in or it.failed_in)
        unproven = passing.after_changes(before, changes, step)
        still_failed = {each.service for each in unproven if each.failed_in}
        awaited = joined(sorted(changed), failed.services, unmigrated)
        return replace(
            way_back,
            services=tuple(name for name in awaited if name not in still_failed),
            unproven=unproven,
            last_migrations=self._last_migrations(changes, step),
            never_migrated=self._never_migrated(changes, unmigrated),
        )

    def _add(self, trial: Trial) -> None:
        """Store the newest version's trial, and delete the old ones that nothing refers to."""
        self.put(trial.version, trial)
        too_old = sorted(self.records)[:-KEPT_TRIALS]
        if not too_old:
            return
        if trial.unproven is None:
            states = {version: each.state for version, each in self.records.items()}
            needed = {level_12.last_good(trial.version, states)}
        else:
            needed = self.worth_keeping() | {each.failed_in for each in trial.unproven}
        for version in too_old:
            if version not in needed:
                self.remove(version)

    # Migrations and `before_start`.

    def _last_migrations(
        self, changes: Iterable[ServiceChange], step: Step
    ) -> tuple[LastMigration, ...]:
        """Return the services whose data was last migrated by other code than the new version's."""
        before = self.current.last_migrations if self.current else ()
        versions = {each.service: each.version for each in before}
        for change in changes:
            version = versions.pop(change.service, step.before)
            if version not in change.same_code_in:
                versions[change.service] = version
        return tuple(LastMigration(*each) for each in versions.items())[-MAX_TRIED_SERVICES:]

    def _too_old_to_migrate(
        self, changes: Iterable[ServiceChange], last_migrations: Iterable[LastMigration]
    ) -> set[str]:
        """Return the services whose `migrate` has succeeded with this code, before other code's.

        Such a program may refuse the newer database, as after a version that was undone.
        """
        overtaken = {each.service for each in last_migrations}
        return {it.service for it in changes if it.service in overtaken and self._has_migrated(it)}

    def _has_migrated(self, change: ServiceChange) -> bool:
        """Return whether `migrate` has ever succeeded with the code that this change brings."""
        twins = (self.records.get(version) for version in change.same_code_in)
        return any(
            twin is None or change.service not in (*twin.unmigrated, *twin.never_migrated)
            for twin in twins
        )

    def _never_migrated(
        self, changes: Sequence[ServiceChange], due: Sequence[str]
    ) -> tuple[str, ...]:
        before = self.current.never_migrated if self.current else ()
        changed = {each.service for each in changes}
        migrating = (each for each in changes if each.same_code_in or each.service in due)
        return joined(
            (name for name in before if name not in changed),
            (each.service for each in migrating if not self._has_migrated(each)),
        )

    def note_preparation(self, command: NotePreparation, _: int) -> Outcome:
        trial = self.current
        if trial is None or trial.version != command.version:
            return Refusal("conflict", f"Version {command.version} is not the newest.")
        trial = replace(trial, prepared=joined(trial.prepared, [command.service]))
        if trial.unproven is not None:
            unproven = tuple(
                replace(each, binding="before_start", bound_in=trial.version)
                if each.service == command.service
                else each
                for each in trial.unproven
            )
            trial = replace(trial, unproven=unproven)
        self.put(trial.version, trial)
        return TimeOutcome()

    def note_migration(self, command: NoteMigration, _: int) -> Outcome:
        trial = self.current
        if trial is None or trial.version != command.version:
            return Refusal("conflict", f"Version {command.version} is not the newest.")
        if command.only_begins:
            rest = tuple(it for it in trial.last_migrations if it.service != command.service)
            self.put(trial.version, replace(trial, last_migrations=rest))
            return TimeOutcome()
        never_migrated = tuple(name for name in trial.never_migrated if name != command.service)
        self.put(trial.version, replace(trial, never_migrated=never_migrated))
        # The schema is now as new as any earlier version needs it.
        for each in self.in_order():
            if command.service in each.unmigrated:
                others = tuple(name for name in each.unmigrated if name != command.service)
                self.put(each.version, replace(each, unmigrated=others))
        return TimeOutcome()

    # The verdict.

    def end(self, command: EndTrial, now: int) -> Outcome:
        trial = self.open
        if trial is None or trial.version != command.version:
            return Refusal("conflict", f"Version {command.version} is not on trial.")
        if not command.error:
            self._pass(trial, command)
            return TimeOutcome()
        if command.stays_because:
            self._fail(trial, command)
            return TimeOutcome()
        if trial.fallback is None or self.why_not_back(trial):
            return Refusal("conflict", f"Version {command.version} has no usable fallback.")
        way_back = self._way_back_from(trial)
        self._fail(trial, command)
        self._statements.store(PutStatement.of(trial.fallback.after(trial.version)), now)
        self._add(way_back)
        return TimeOutcome()

    def _pass(self, trial: Trial, verdict: EndTrial) -> None:
        trial = replace(
            trial, state=_state_without_failure(trial, verdict), stopped=verdict.stopped
        )
        if trial.unproven is not None:
            left = passing.after_success(trial.unproven, verdict.stopped, verdict.recovered)
            self._note_passed([each for each in trial.unproven if each not in left])
            trial = replace(trial, unproven=left)
        self.put(trial.version, trial)

    def _note_passed(self, passed: Iterable[Unproven]) -> None:
        """The earlier versions that had the same files of a service have now passed with it too."""
        files = {(each.service, each.changed_in) for each in passed if each.changed_in}
        for trial in self.in_order():
            if trial.unproven:
                left = tuple(
                    it for it in trial.unproven if (it.service, it.changed_in) not in files
                )
                self.put(trial.version, replace(trial, unproven=left))

    def _fail(self, trial: Trial, verdict: EndTrial) -> None:
        if trial.unproven is not None:
            unproven = passing.after_failure(trial.unproven, trial.version, verdict.stopped)
            trial = replace(trial, unproven=unproven)
        failed = replace(
            trial,
            state="failed",
            error=verdict.error,
            stays_because=verdict.stays_because,
            stopped=(),
        )
        self.put(trial.version, failed)


def _state_without_failure(trial: Trial, verdict: EndTrial) -> TrialState:
    if not verdict.stopped:
        return "good"
    if verdict.has_run or trial.state == "partly_tried":
        return "partly_tried"
    return "untried"


def _unfinished(before: Trial | None, *, is_repeated: bool) -> tuple[str, ...]:
    """Return the services that the trial before has waited for in vain, as those of a way back."""
    if before and (before.state == "on_trial" or (before.state == "failed" and is_repeated)):
        return before.pending
    return ()


def _to_migrate(push: BeginTrial, before: Trial | None) -> tuple[str, ...]:
    """A migration is due if its service has changed, or if it has not succeeded since it did."""
    if before is None:
        return push.migrating
    due = {*push.services, *before.unmigrated}
    return tuple(name for name in push.migrating if name in due)
