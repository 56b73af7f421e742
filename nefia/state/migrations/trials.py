"""The trials of feature level 12, which know only the services that their own push has changed.

Entries of that level keep their effect, and a cluster writes them until its last member is
upgraded. `unproven_in` reads such a trial in today's terms: what is in force at the upgrade has
passed, unless it is on trial or has failed.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from nefia.state.cluster.passing import joined
from nefia.state.records import Trial, Unproven
from nefia.state.records.trials import SERVED

KEPT_TRIALS = 32
"""More than a server keeps versions, so each of those has its result."""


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


def to_try(changed: tuple[str, ...], before: Trial | None) -> tuple[str, ...]:
    """Return the services on which a version is tried.

    It takes over those of a trial that it cuts short. After a failed version it is tried only on
    its own changes, unless it has none: a repeated push must not pass for that reason.
    """
    if before is None or before.state == "good":
        return changed
    if before.state == "failed" and changed:
        return changed
    return joined(changed, before.pending)


def undone_by_fallback(trial: Trial, trials: Mapping[int, Trial]) -> Iterator[Trial]:
    """Yield the trial and those before it, back to the version of its fallback."""
    assert trial.fallback is not None
    for version in range(trial.version, trial.fallback.to, -1):
        if version not in trials:
            return
        yield trials[version]


def barrier(trial: Trial, trials: Mapping[int, Trial]) -> Trial | None:
    """Return a version behind which the cluster must not go back by the trial's fallback."""
    for each in undone_by_fallback(trial, trials):
        if each.state in SERVED or each.no_revert or each.prepared:
            return each
    return None


def unproven_in(trial: Trial | None, trials: Mapping[int, Trial]) -> tuple[Unproven, ...]:
    """Return the services that have not passed with a version, whichever level has tried it."""
    if trial is None:
        return ()
    if trial.unproven is not None:
        return trial.unproven
    if trial.state == "good":
        return ()
    if (failed := trials.get(trial.replaces)) and failed.fallback:
        return unproven_in(trials.get(failed.fallback.to), trials)

    version = trial.version
    found = {each.service: each for each in unproven_in(trials.get(version - 1), trials)}
    for name in trial.services:
        each = found.get(name) or Unproven(name, passed_with=version - 1, changed_in=version)
        each = replace(each, failed_in=version if trial.state == "failed" else 0)
        if name in trial.prepared:
            each = replace(each, binding="before_start", bound_in=version)
        elif trial.no_revert:
            each = replace(each, binding="no_revert", bound_in=version)
        found[name] = each
    if trial.state in SERVED:
        return tuple(each for each in found.values() if each.service in trial.stopped)
    return tuple(found.values())
