"""The state keeps a trial's verdict from racing with the next push, or with a `before_start`.

These entries are those of feature level 12. `test_passing.py` has those of today.
"""

import pytest
from msgspec.structs import replace

from nefia.state.commands import BeginTrial, EndTrial, NoteMigration, NotePreparation, PutStatement
from nefia.state.machine import Machine
from nefia.state.migrations.trials import KEPT_TRIALS
from nefia.state.records import Fallback
from tests.state.state_driver import Driver


def push(version, *services, back_to=0):
    fallback = Fallback(back_to, 0, b"good files", b"signed") if back_to else None
    return BeginTrial(version, 0, b"files", b"signed", services, fallback)


@pytest.fixture
def driver():
    """Version 1 is good, and version 2 is on trial for `web`."""
    driver = Driver()
    for command in (push(1), EndTrial(1), push(2, "web", back_to=1)):
        driver.do(command)
    return driver


def states(driver):
    return [each.state for each in driver.machine.trials.in_order()]


def test_one_entry_fails_a_version_and_puts_its_fallback_on_trial(driver):
    driver.do(EndTrial(2, "it crashes"))
    assert states(driver) == ["good", "failed", "on_trial"]
    assert driver.machine.statements.records["config"].body == b"good files"
    assert driver.machine.trials.open.services == ("web",)
    assert driver.refused(EndTrial(3, "it crashes too")) == "conflict"
    assert driver.refused(NotePreparation(2, "web")) == "conflict"


def test_no_verdict_goes_back_once_a_before_start_has_begun(driver):
    driver.do(NotePreparation(2, "web"))
    assert driver.refused(EndTrial(2, "it crashes")) == "conflict"
    driver.do(push(3, "dns", back_to=1))
    assert driver.refused(EndTrial(3, "it crashes")) == "conflict"


def test_no_verdict_goes_back_behind_a_version_that_has_passed_since_the_signature(driver):
    driver.do(EndTrial(2))
    driver.do(push(3, "dns", back_to=1))
    assert driver.refused(EndTrial(3, "it crashes")) == "conflict"


def test_a_late_verdict_or_a_repeated_commit_changes_nothing(driver):
    driver.do(EndTrial(2))
    driver.do(push(2, "web", back_to=1))
    assert driver.refused(EndTrial(2, "it crashes")) == "conflict"
    assert states(driver) == ["good", "good"]


def test_a_version_without_a_trial_ends_the_open_one(driver):
    driver.do(PutStatement.of(push(3).statement))
    assert states(driver) == ["good", "superseded"]
    assert driver.machine.trials.open is None


@pytest.mark.parametrize(("changed", "tried"), [((), ("web",)), (("dns",), ("dns",))])
def test_after_a_failed_version_only_a_repeated_push_is_tried_on_its_services(
    driver, changed, tried
):
    driver.do(EndTrial(2, "it crashes", stays_because="a secret differs"))
    driver.do(push(3, *changed))
    assert driver.machine.trials.open.services == tried
    assert driver.machine.trials.find_unproven("web").passed_with == 1


def test_only_the_newest_trials_are_kept_and_a_snapshot_has_them(driver):
    for version in range(3, 2 * KEPT_TRIALS):
        driver.do(replace(push(version, "web"), no_revert=True))
    loaded = Machine.from_records(driver.machine.snapshot_records())
    assert len(loaded.trials.in_order()) == KEPT_TRIALS + 1  # Version 1 is the last good one.
    assert loaded.trials.open == driver.machine.trials.open
    assert loaded.digest() == driver.machine.digest()


def test_a_migration_stays_due_until_it_has_succeeded_or_is_rolled_back(driver):
    def due_after(command):
        driver.do(command)
        return driver.machine.trials.current.unmigrated

    both = ("web", "jobs")
    assert due_after(replace(push(3, "web"), migrating=both)) == ("web",)
    assert due_after(replace(push(4, "jobs"), migrating=both)) == both
    assert driver.refused(NoteMigration(3, "web")) == "conflict"
    assert due_after(NoteMigration(4, "web")) == ("jobs",)
    assert due_after(replace(push(5), migrating=both)) == ("jobs",)
    assert due_after(push(6, "jobs")) == ()


def test_going_back_to_a_version_whose_service_was_stopped_keeps_its_migration_due(driver):
    driver.do(replace(push(3, "web"), migrating=("web",)))
    driver.do(EndTrial(3))
    driver.do(replace(push(4, "dns", back_to=3), migrating=("web",)))
    driver.do(EndTrial(4, "dns crashes"))
    assert driver.machine.trials.current.unmigrated == ("web",)


def test_a_migration_that_succeeds_covers_the_earlier_versions(driver):
    driver.do(replace(push(3, "web"), migrating=("web",)))
    driver.do(EndTrial(3))
    driver.do(replace(push(4, "web", back_to=3), migrating=("web",)))
    driver.do(NoteMigration(4, "web"))
    driver.do(EndTrial(4, "web crashes"))
    assert driver.machine.trials.current.unmigrated == ()


def test_a_fallback_is_tried_on_all_that_it_undoes(driver):
    driver.do(EndTrial(2, "web crashes", stays_because="a rollback would need --force"))
    driver.do(push(3, "dns", back_to=1))
    driver.do(EndTrial(3, "dns crashes"))
    assert {*driver.machine.trials.open.services} == {"web", "dns"}


def test_the_last_good_version_is_known_after_any_number_of_failures(driver):
    for version in range(2, 2 * KEPT_TRIALS):
        driver.do(push(version, "web"))
        driver.do(EndTrial(version, "it crashes", stays_because="a secret differs"))
        assert driver.machine.trials.last_good() == 1
    assert len(driver.machine.trials.records) == KEPT_TRIALS + 1
