"""The stages leave nothing out, and the manual agrees with them."""

import re
import subprocess
import sys
from collections import Counter
from importlib.util import find_spec
from itertools import product

import pytest
from _pytest.mark.expression import Expression

from tests import ROOT
from tests.end_to_end import failover_mutants
from tests.lab.patched import planted
from tests.release_check.stages import (
    GATES,
    KERNEL,
    MACHINES,
    NODES,
    SEEDS,
    SUITE,
    TRIALS,
    all_stages,
    named,
)
from tests.simulation.run import SIMULATORS, parse_arguments

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def stages():
    return all_stages("short", seed=1)


def column(number):
    """Return the names in one column of the table of the nearest stages."""
    page = (ROOT / "contributing/testing.md").read_text()
    table = page.partition("| a change to |")[2].partition("\n\n")[0]
    cells = [line.split("|")[number] for line in table.splitlines()[2:]]
    return set(re.findall(r"`([^`]+)`", " ".join(cells)))


def collected(*arguments):
    """Return the tests that pytest selects. It fails if there are none."""
    command = [sys.executable, "-m", "pytest", *arguments, "--collect-only", "--verbosity=-1"]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert listed.returncode == 0, listed.stdout + listed.stderr
    return [line for line in listed.stdout.splitlines() if re.match(r"tests/\S+\.py::", line)]


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_the_gates_run_each_collected_test_once(stages):
    tests = collected()
    staged = Counter()
    for stage in (stage for gate in GATES for stage in named(gate, stages)):
        files = [word for word in stage.command if word.startswith((TRIALS, KERNEL))]
        if files:
            # Asking pytest for each of these stages would take minutes.
            assert {"-k", "-m"}.isdisjoint(stage.command)
            staged.update(test for test in tests if test.partition("::")[0] in files)
        elif stage.command[0] == "pytest":
            staged.update(collected(*stage.command[1:]))
    assert [test for test in tests if staged[test] != 1] == []


@pytest.mark.parametrize(("realtime", "alone"), [*product((False, True), repeat=2)])
def test_whatever_a_test_needs_it_has_one_stage(realtime, alone):
    is_marked = {"realtime": realtime, "alone": alone}.__getitem__
    selected = [Expression.compile(markers).evaluate(is_marked) for markers, _ in SUITE.values()]
    assert selected.count(True) == 1


@pytest.mark.release
def test_each_stage_has_its_own_name_and_a_command_that_exists(stages):
    assert len({*GATES, *(stage.name for stage in stages)}) == len(GATES) + len(stages)
    for stage in stages:
        program, *arguments = stage.command
        assert find_spec(program), program
        if program == "tests.simulation.run":
            parse_arguments(arguments)
        for test in (each for each in arguments if each.startswith("tests/")):
            path, _, function = test.partition("::")
            assert function in (ROOT / path).read_text()


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "gate", "alone"),
    [
        ("failovers", NODES, False),
        ("ruleset", NODES, True),
        ("units/fencing", MACHINES, False),
        ("podman", MACHINES, False),
        ("kernel/module", MACHINES, False),
    ],
)
def test_what_a_trial_needs_decides_its_gate(stages, name, gate, alone):
    [stage] = named(name, stages)
    assert stage.gate == gate
    assert stage.alone == alone


@pytest.mark.release
def test_the_platforms_share_the_trials_and_another_seed_swaps_them(stages):
    def on_debian_13(stages):
        return {stage.name for stage in stages if "--debian=trixie" in stage.command}

    trials = {stage.name for stage in named(MACHINES, stages) if stage.command[0] == "pytest"}
    assert 0.3 < len(on_debian_13(stages)) / len(trials) < 0.7
    assert on_debian_13(all_stages("short", seed=2)) == trials - on_debian_13(stages)
    compose = {"--newest-compose" in stage.command for stage in named("compose", stages)}
    assert compose == {False, True}


def test_the_mutants_of_the_failovers_still_apply():
    for mutant in failover_mutants.MUTANTS.values():
        assert planted(mutant) != (ROOT / mutant.file).read_text()


def test_each_simulator_gets_fresh_seeds():
    assert set(SEEDS) == set(SIMULATORS)


def test_the_manual_has_nearest_stages_for_each_package():
    packages = {f"{path.parent.name}/" for path in ROOT.glob("nefia/*/__init__.py")}
    assert packages - column(1) == set()


@pytest.mark.release
def test_the_nearest_stages_exist(stages):
    assert [name for name in column(2) if not named(name, stages)] == []
