"""The rule for the version with which each service has last passed. It is pure.

A trial's record lists the services that are *unproven*: they have not passed as they are in that
version. Suppose that `shop` needs `db`, and that `mail` needs neither:

    version  the push                            unproven afterwards
    1        is good                             none
    2        changes db, fails, and has to stay  db and shop, which have failed in 2
    3        changes mail, and is good           the same; they were down before, so it passes
    4        changes mail, fails, and goes back  the same; the way back to 3 leaves db alone
    6        changes db, fails, and stays        db, which has failed in 6, and shop
    7        changes db, and is good             none

Version 6 stays, since `db` last passed with 1, and that would undo version 3 too.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from nefia.api.pushes import Stays
from nefia.state.records import MAX_TRIED_SERVICES, ServiceChange, Unproven


def joined(*parts: Iterable[str]) -> tuple[str, ...]:
    """Return each name once, in order."""
    return tuple(dict.fromkeys(name for part in parts for name in part))[:MAX_TRIED_SERVICES]


class Step(NamedTuple):
    """A new version, and the number of the one before it."""

    before: int
    version: int


def after_changes(
    unproven: Iterable[Unproven], changes: Sequence[ServiceChange], step: Step
) -> tuple[Unproven, ...]:
    """Return the unproven services of a version that makes these changes, without new dependants.

    A version without any change repeats the one before it, so what has failed gets a new trial.
    """
    if not changes:
        return tuple(replace(each, failed_in=0) for each in unproven)
    found = {each.service: each for each in unproven}
    restored = set()
    changed = [each for each in found.values() if each.changed_in]
    for change in changes:
        name = change.service
        was = found.pop(name, None) or Unproven(name, passed_with=step.before, changed_in=0)
        if _restores(change, was) and not change.keeps_variables:
            restored.add(name)
            continue
        has_new_needs = was.has_new_needs or change.has_new_needs
        found[name] = replace(
            was, changed_in=step.version, failed_in=0, has_new_needs=has_new_needs
        )
    # Once all changes of a trial are undone, its dependants are as they were when they passed.
    undone_trials = {each.failed_in for each in changed if each.service in restored}
    undone_trials -= {each.failed_in for each in changed if each.service not in restored}
    kept = [
        each for each in found.values() if each.changed_in or each.failed_in not in undone_trials
    ]
    return tuple(kept[-MAX_TRIED_SERVICES:])


def _restores(change: ServiceChange, was: Unproven) -> bool:
    return was.passed_with > 0 and change.same_as == was.passed_with


def with_dependants(
    unproven: Sequence[Unproven], dependants: Iterable[str], version: int
) -> tuple[Unproven, ...]:
    """Add the dependants, unless no changed service awaits a verdict.

    Their own files have passed, so `version` itself has the files to go back to. One that has only
    failed together with others, and runs, is tried like the rest.
    """
    if not on_trial(unproven):
        return tuple(unproven)
    found = {each.service: each for each in unproven}
    for name in dependants:
        was = found.get(name) or Unproven(name, passed_with=version, changed_in=0)
        found[name] = replace(was, failed_in=0)
    return tuple(found.values())[:MAX_TRIED_SERVICES]


def on_trial(unproven: Iterable[Unproven]) -> list[Unproven]:
    """Return the changed services that await a verdict."""
    return [each for each in unproven if each.changed_in and not each.failed_in]


def after_success(
    unproven: Sequence[Unproven], stopped: Collection[str], recovered: Collection[str]
) -> tuple[Unproven, ...]:
    """Return what has still not passed. Dependants are tried again with a stopped service.

    The services that have failed together pass only together, since one that runs may be the cause.
    """
    still_failing = {each.failed_in for each in unproven if each.service not in recovered}

    def has_passed(each: Unproven) -> bool:
        if each.failed_in:
            return each.failed_in not in still_failing
        if each.changed_in:
            return each.service not in stopped
        return not stopped

    return tuple(each for each in unproven if not has_passed(each))


def after_failure(
    unproven: Iterable[Unproven], version: int, stopped: Collection[str]
) -> tuple[Unproven, ...]:
    """All services of a trial fail together, since a fault of one may show only in another."""
    return tuple(
        each if each.failed_in or each.service in stopped else replace(each, failed_in=version)
        for each in unproven
    )


def version_to_go_back_to(before: Iterable[Unproven], names: Iterable[str], step: Step) -> int:
    """Return the oldest of the versions with which these services have last passed, or 0.

    `before` are the unproven services of the version before the push. A service that has never
    passed has no files worth going back to, and so does not count.
    """
    passed_with = {each.service: each.passed_with for each in before}
    versions = [passed_with.get(name, step.before) for name in names]
    return min(filter(None, versions), default=0)


def why_not_back(unproven: Iterable[Unproven], changes: Iterable[ServiceChange], to: int) -> str:
    """Return why a way back that makes these changes would do harm, or "".

    It may change a service only from files that have not passed to the last ones that have.
    """
    found = {each.service: each for each in unproven if each.changed_in}
    passed = []
    for change in changes:
        was = found.get(change.service)
        if was and was.binding == "no_revert":
            return Stays.NO_REVERT.clause(was.bound_in)
        if was and was.binding == "before_start":
            return Stays.BEFORE_START.clause(was.bound_in, [was.service])
        if was is None or (was.passed_with and not _restores(change, was)):
            passed.append(change.service)
    return Stays.UNDOES_PASSED.clause(to, passed) if passed else ""


def is_worth_a_rollback(then: Iterable[Unproven], now: Iterable[Unproven]) -> bool:
    """Return whether an earlier version is fit to be the default of `nefia config rollback`.

    A service that had not passed then is no obstacle if it has never passed at all, or if it still
    has those files and only awaits its start.
    """
    present = {each.service: each for each in now}

    def is_harmless(was: Unproven) -> bool:
        each = present.get(was.service)
        if not (was.changed_in or was.failed_in):
            return True
        if each is None:
            return False
        has_failed = was.failed_in or each.failed_in
        return not each.passed_with or (each.changed_in == was.changed_in and not has_failed)

    return all(map(is_harmless, then))
