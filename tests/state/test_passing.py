"""The cluster remembers the last version with which each service has passed."""

from base64 import b64decode
from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from nefia.state.cluster import passing
from nefia.state.cluster.passing import Step
from nefia.state.cluster.statements import decode_submission, encode_submission
from nefia.state.commands import BeginTrial, EndTrial, NoteMigration, NotePreparation
from nefia.state.machine import Machine
from nefia.state.migrations.trials import KEPT_TRIALS
from nefia.state.records import Fallback, ServiceChange
from tests.state.state_driver import Driver

NAMES = ("db", "shop", "mail")


class Site:
    """Pushes as a daemon does. A version is the files of each service, and `shop` needs `db`."""

    def __init__(self):
        self.driver = Driver()
        self.versions = {}
        self.down = set()
        self.push(db="1", shop="1", mail="1", migrating=("shop",))
        self.driver.do(NoteMigration(1, "shop", only_begins=True))
        self.driver.do(NoteMigration(1, "shop"))
        self.end()

    @property
    def trials(self):
        return self.driver.machine.trials

    @property
    def files(self):
        return self.versions.get(self.trials.newest_version, {})

    def _changes(self, old, new, unproven):
        passed_with = {each.service: each.passed_with for each in unproven}

        def change(name):
            twins = tuple(number for number, it in self.versions.items() if it[name] == new[name])
            same_as = passed_with.get(name, 0)
            return ServiceChange(name, same_as if same_as in twins else 0, twins[-10:])

        return tuple(change(name) for name in NAMES if old.get(name) != new[name])

    def push(self, *, no_revert=False, migrating=(), **edits):
        step = Step(self.trials.newest_version, self.trials.newest_version + 1)
        files = self.files | edits
        changes = self._changes(self.files, files, self.trials.unproven)
        names = tuple(each.service for each in changes)
        after = self.trials.unproven_after(changes, step)
        tried = {*names, *(each.service for each in passing.on_trial(after))}
        fallback = None
        if to := passing.version_to_go_back_to(self.trials.unproven, tried, step):
            undoing = self._changes(files, self.versions[to], after)
            fallback = Fallback(to, 0, b"back", b"signed", undoing) if undoing else None
        command = BeginTrial(
            step.version,
            0,
            b"files",
            b"signed",
            names,
            None if no_revert else fallback,
            no_revert=no_revert,
            migrating=migrating,
            changes=changes,
            dependants=("shop",) if "db" in tried and "shop" not in {*tried, *self.down} else (),
        )
        self.driver.do(command)
        self.versions[step.version] = files

    def end(self, error="", **verdict):
        """Return why a failed version stays."""
        trial = self.trials.current
        why = self.trials.why_not_back(trial) if error else ""
        if why:
            assert self.driver.refused(EndTrial(trial.version, error)) == "conflict"
        self.driver.do(EndTrial(trial.version, error, why, **verdict))
        if error and not why:
            self.versions[trial.version + 1] = self.versions[trial.fallback.to]
        return why

    def unproven(self):
        return {each.service: (each.passed_with, each.failed_in) for each in self.trials.unproven}


@pytest.fixture
def site():
    return Site()


def test_the_example_of_the_rule(site):
    site.push(db="2", no_revert=True)
    assert site.trials.current.services == ("db", "shop")
    site.end("shop crashes")
    assert site.unproven() == {"db": (1, 2), "shop": (2, 2)}

    site.push(mail="3")
    assert site.trials.current.services == ("mail",)
    site.end()
    assert [each.version for each in site.trials.failures] == [2]
    assert site.trials.last_good() == 1

    site.push(mail="4")
    assert site.end("mail crashes") == ""
    site.end()
    assert site.files == {"db": "2", "shop": "1", "mail": "3"}
    assert site.unproven() == {"db": (1, 2), "shop": (2, 2)}

    site.down = {"shop"}
    site.push(db="6")
    assert "version 2 was pushed with --no-revert" in site.end("db crashes")

    site.push(db="7")
    site.end(recovered=("shop",))
    assert site.unproven() == {}
    assert site.trials.failures == []


def test_a_service_that_runs_does_not_pass_while_one_that_failed_with_it_is_down(site):
    site.push(db="2", no_revert=True)
    site.end("shop crashes")
    site.push(mail="3")
    site.end(recovered=("db",))
    assert site.unproven().keys() == {"db", "shop"}


def test_dependants_stay_failed_until_all_changes_of_their_trial_are_undone(site):
    site.push(db="2", mail="2", no_revert=True)
    site.end("shop crashes")
    site.down = {"shop"}
    site.push(mail="1")
    site.end(recovered=("db",))
    assert site.unproven().keys() == {"db", "shop"}
    site.push(db="1")
    assert site.unproven() == {}
    assert "shop" in site.trials.current.services


def test_a_dependant_that_has_only_failed_beside_others_counts_for_the_next_push(site):
    site.push(db="2", mail="2", no_revert=True)
    site.end("mail crashes")
    site.push(db="3")
    assert site.trials.current.services == ("db", "shop")


def test_code_whose_migration_has_never_succeeded_migrates_even_after_later_code(site):
    def migrate(*, succeeds):
        site.driver.do(NoteMigration(site.trials.newest_version, "shop", only_begins=True))
        if succeeds:
            site.driver.do(NoteMigration(site.trials.newest_version, "shop"))

    site.push(shop="2", migrating=("shop",))
    migrate(succeeds=False)
    site.end("migrate fails")
    site.end()
    site.push(shop="4", migrating=("shop",))
    migrate(succeeds=True)
    site.end()
    site.push(shop="2", migrating=("shop",))
    assert site.trials.current.unmigrated == ("shop",)
    migrate(succeeds=True)
    site.end()
    site.push(shop="4", migrating=("shop",))
    assert site.trials.current.unmigrated == ()


def test_a_way_back_leaves_no_service_on_trial(site):
    site.push(db="2")
    site.end("shop crashes")
    assert site.trials.current.services == ("db", "shop")
    assert site.unproven() == {}


def test_a_service_that_keeps_new_variables_on_the_way_back_has_yet_to_pass(site):
    undoing = (ServiceChange("mail", same_as=1, keeps_variables=True),)
    fallback = Fallback(1, 0, b"back", b"signed", undoing)
    pushed = BeginTrial(2, 0, b"files", b"signed", ("mail",), fallback)
    site.driver.do(replace(pushed, changes=(ServiceChange("mail"),)))
    site.driver.do(EndTrial(2, "mail crashes"))
    assert site.unproven() == {"mail": (1, 0)}


def test_no_way_back_undoes_a_change_that_has_passed(site):
    site.push(shop="2")
    site.driver.do(EndTrial(2, "shop crashes", "a rollback would be refused"))
    site.push(mail="3")
    site.end()
    site.push(shop="4")
    assert "undo a change of mail" in site.end("shop crashes")


def test_a_before_start_binds_until_its_own_service_has_passed(site):
    site.push(shop="2")
    site.driver.do(NotePreparation(2, "shop"))
    assert "before_start of shop" in site.end("shop crashes")
    site.push(shop="3")
    assert "has begun with version 2" in site.end("shop crashes")
    site.push(shop="4")
    site.end()
    site.push(shop="5")
    assert site.end("shop crashes") == ""


def test_a_repeated_push_tries_what_has_failed(site):
    site.push(shop="2", no_revert=True)
    site.end("shop crashes")
    site.push(mail="3")
    site.end()
    site.push()
    assert site.trials.current.services == ("shop",)


def test_the_dependants_of_a_stopped_service_are_tried_at_its_start_but_fail_no_other_push(site):
    site.push(db="2")
    site.end(stopped=("db",))
    assert site.unproven().keys() == {"db", "shop"}
    site.driver.do(
        BeginTrial(3, 0, b"files", b"signed", ("mail",), changes=(ServiceChange("mail"),))
    )
    assert site.unproven().keys() == {"db", "mail"}


def test_a_failure_is_known_after_any_number_of_other_pushes(site):
    site.push(shop="2", no_revert=True)
    site.end("shop crashes")
    for number in range(2 * KEPT_TRIALS):
        site.push(mail=f"mail {number}")
        site.end()
    loaded = Machine.from_records(site.driver.machine.snapshot_records())
    assert loaded.digest() == site.driver.machine.digest()
    assert [each.error for each in loaded.trials.failures] == ["shop crashes"]
    assert loaded.trials.worth_keeping() == {1}
    assert len(loaded.trials.records) == KEPT_TRIALS + 2


@pytest.mark.parametrize("has_begun", [True, False])
def test_code_does_not_migrate_again_once_later_code_has_begun_to(site, has_begun):
    site.push(shop="2", migrating=("shop",))
    if has_begun:
        site.driver.do(NoteMigration(2, "shop", only_begins=True))
    site.end("migrate fails")
    site.end()
    setting = ServiceChange("shop", same_code_in=(1, 3))
    pushed = BeginTrial(4, 0, b"files", b"signed", ("shop",), migrating=("shop",))
    site.driver.do(replace(pushed, changes=(setting,)))
    assert site.trials.current.unmigrated == (() if has_begun else ("shop",))


@pytest.mark.parametrize(
    ("verdict", "unproven"),
    [
        (EndTrial(2), {}),
        (None, {"shop": (1, 0)}),
        (EndTrial(2, "it crashes", "a secret differs"), {"shop": (1, 2)}),
        (EndTrial(2, stopped=("shop",)), {"shop": (1, 0)}),
    ],
    ids=["good", "on trial", "failed", "untried"],
)
def test_what_is_in_force_at_the_upgrade_has_passed_unless_on_trial_or_failed(verdict, unproven):
    driver = Driver()
    older = [BeginTrial(1, 0, b"1", b"s"), EndTrial(1), BeginTrial(2, 0, b"2", b"s", ("shop",))]
    for command in filter(None, [*older, verdict]):
        driver.do(command)
    driver.do(BeginTrial(3, 0, b"3", b"s", ("mail",), changes=(ServiceChange("mail"),)))
    found = {it.service: (it.passed_with, it.failed_in) for it in driver.machine.trials.unproven}
    assert found == unproven | {"mail": (2, 0)}


@pytest.mark.landing(first=10)
@pytest.mark.parametrize("seed", range(300))
def test_random_pushes_go_back_only_to_what_has_passed(seed):
    """Files whose name begins with `bad` fail, and so does `shop` beside such files of `db`."""
    random = Random(seed)
    site = Site()
    passed = dict(site.files)
    ever_passed = {*passed.items()}

    def works(name):
        needed = ("db", "shop") if name == "shop" else (name,)
        return not any(site.files[each].startswith("bad") for each in needed)

    def judge():
        trial = site.trials.current
        before = site.files
        if not all(map(works, trial.services)):
            if not site.end("it crashes"):
                assert all(site.files[it] in (before[it], passed[it]) for it in NAMES)
                assert all(site.files[it] == passed[it] for it in NAMES if before[it] == passed[it])
                judge()
            return
        failed = [each.service for each in site.trials.unproven if each.failed_in]
        site.end(recovered=tuple(filter(works, failed)))
        recovered = [name for name in failed if name not in site.unproven()]
        assert all(map(works, recovered))
        passed.update({name: site.files[name] for name in (*trial.services, *recovered)})
        ever_passed.update(passed.items())

    for number in range(25):
        if site.trials.open is None:
            site.down = {name for name in NAMES if not works(name)}
        if random.random() < 0.15 and (good := site.trials.last_good()):
            assert site.versions[good].items() <= ever_passed
            site.push(**site.versions[good])
        else:
            names = random.sample(NAMES, random.choice((0, 1, 1, 1, 2)))
            edits = {name: f"{random.choice(('bad', 'good'))} {number}" for name in names}
            site.push(no_revert=random.random() < 0.3, **edits)
        if random.random() < 0.15:
            continue  # The next push cuts the trial short.
        judge()
        assert bool(site.trials.failures) == (not all(map(works, NAMES)))


def test_a_submission_without_new_fields_has_the_shape_that_0_11_0_reads():
    fallback = Fallback(to=1, signed_s=5, digest=bytes(32), signature=bytes(64))
    command = BeginTrial(2, 5, bytes(32), bytes(64), services=("web",), fallback=fallback)
    fields = msgspec.msgpack.decode(b64decode(encode_submission(command)))
    assert len(fields) == 10
    assert len(fields[6]) == 4
    assert decode_submission(encode_submission(command)) == command
