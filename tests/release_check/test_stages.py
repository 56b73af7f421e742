"""The stages leave nothing out, and the manual agrees with them."""

import json
import re
import subprocess
import sys
from importlib.util import find_spec
from itertools import pairwise

import pytest
from _pytest.mark.expression import Expression

from tests import ROOT
from tests.end_to_end import failover_mutants
from tests.kernel.session import SESSION
from tests.lab.patched import planted
from tests.release_check.run import main, subjects
from tests.release_check.selection import GATE, named
from tests.release_check.stage import FORMS, FULL, SHORT
from tests.release_check.stages import KERNEL, ONLY_ON_THE_HOST, STAGES
from tests.releases import RELEASES
from tests.simulation.run import SIMULATORS

pytestmark = pytest.mark.slow

COMMANDS = [command for stage in STAGES for command in stage.commands()]


def column(number):
    """Return the names in one column of the table of the nearest stages."""
    page = (ROOT / "contributing/testing.md").read_text()
    table = page.partition("| a change to |")[2].partition("\n\n")[0]
    cells = [line.split("|")[number] for line in table.splitlines()[2:]]
    return set(re.findall(r"`([^`]+)`", " ".join(cells)))


def collected(arguments):
    """Return the tests that pytest selects. It fails if there are none."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *arguments]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert listed.returncode == 0, listed.stdout + listed.stderr
    return {line for line in listed.stdout.splitlines() if "::" in line}


def selected(tests, command):
    """Return which of `tests` a command runs. Asking pytest for each stage would take minutes."""
    paths = "|".join(re.escape(word) for word in command if word.startswith("tests/"))
    is_named = re.compile(rf"({paths})\b").match  # `data` does not name `databases`.
    [*_, keywords] = ["", *(word for option, word in pairwise(command) if option == "-k")]
    matches = Expression.compile(keywords or "test").evaluate
    return {it for it in tests if is_named(it) and matches(it.lower().__contains__)}


@pytest.mark.parametrize("form", FORMS)
def test_each_stage_has_commands_that_exist(form):
    for stage in STAGES:
        assert named(stage.name, STAGES) == [stage]
        assert stage.in_form(form).commands(), stage.name
        for program, *arguments in stage.in_form(form).commands():
            assert (ROOT / program).is_file() or find_spec(program), program
            assert not re.search(r"[{|}$]", " ".join(arguments)), arguments
            paths = [each.partition("::")[0] for each in arguments if each.startswith("tests/")]
            assert [path for path in paths if not (ROOT / path).exists()] == []


def test_each_trial_has_a_stage():
    named = [word for command in COMMANDS for word in command if word.startswith("tests/trials/")]
    files = [str(path.relative_to(ROOT)) for path in ROOT.glob("tests/trials/**/test_*.py")]
    assert [file for file in files if not file.startswith(tuple(named))] == []


def test_the_gate_and_the_long_checks_have_each_whole_stage_once():
    gate = named("gate", STAGES)
    assert [str(stage) for stage in gate] == list(GATE)
    whole = [stage for stage in (*gate, *named("long", STAGES)) if stage.form != SHORT]
    assert sorted(whole, key=str) == sorted(STAGES, key=str)


def test_the_gate_keeps_the_stages_that_have_found_most_bugs():
    on_daemons = {"tests-1", "tests-2", "tests-3", "tests-alone"}
    simulators = {"oracle:short", "seeds-jobs:short"}
    assert {"landing", "upgrades-busy", *simulators, *on_daemons} <= set(GATE)


@pytest.mark.parametrize("name", ["docker-upgrade:short", "guest:short"])
def test_the_gate_upgrades_from_the_last_release(name):
    [stage] = named(name, STAGES)
    [command] = stage.commands()
    assert RELEASES[-1] in command[-1]


def test_the_workflow_gets_the_name_of_each_long_check():
    command = ["-m", "tests.release_check.run", "--json"]
    assert " ".join(command) in (ROOT / ".github/workflows/checks.yaml").read_text()
    listed = subprocess.check_output([sys.executable, *command, "long"], cwd=ROOT)
    assert json.loads(listed) == [stage.name for stage in STAGES if stage.name not in GATE]


@pytest.mark.release
def test_each_trial_runs_once_and_each_sample_is_of_its_stage():
    trials = collected(["tests/trials"])
    staged = []
    for stage in STAGES:
        [whole, *_] = stage.in_form(FULL).commands()
        if "--form" in whole and {"trixie", "--newest-compose"}.isdisjoint(whole):
            tests = selected(trials, whole)
            assert set() < selected(trials, *stage.in_form(SHORT).commands()) <= tests, stage.name
            staged += tests
    assert sorted(staged) == sorted(trials)


@pytest.mark.release
def test_each_test_of_the_guest_runs_once_and_each_sample_is_of_its_stage():
    staged = [*collected([*SESSION, "-k", ONLY_ON_THE_HOST])]
    assert len(staged) == 1
    for stage in KERNEL:
        [[_, *whole]] = stage.commands()
        [[_, *sample]] = stage.in_form(SHORT).commands()
        tests = collected(whole)
        assert collected(sample) < tests, stage.name
        staged += tests
    assert sorted(staged) == sorted(collected(SESSION))


def test_the_mutants_of_the_failovers_still_apply():
    for mutant in failover_mutants.MUTANTS.values():
        assert planted(mutant) != (ROOT / mutant.file).read_text()


def test_each_simulator_gets_fresh_seeds():
    kinds = {each[each.index("--kind") + 1] for each in COMMANDS if "--kind" in each}
    assert kinds == set(SIMULATORS)


def test_the_list_says_what_each_trial_shows(capsys):
    assert main(["--list", "failovers", "units:short", "fuzz"]) == 0
    listed = capsys.readouterr().out
    assert "Many failovers of each kind, in which two services never run at once." in listed
    assert [
        stage.name for stage in STAGES if "--form" in stage.commands()[0] and not subjects(stage)
    ] == []


def test_the_manual_says_which_stages_a_package_calls_for():
    assert [name for name in column(2) if not named(name, STAGES)] == []
    packages = {f"{path.parent.name}/" for path in ROOT.glob("nefia/*/__init__.py")}
    assert packages - column(1) == set()
