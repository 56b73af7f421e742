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
from tests.release_check.run import named
from tests.release_check.source_tree import SourceTree
from tests.release_check.stage import FORMS, FULL, NORMAL, SHORT
from tests.release_check.stages import CONNECTIONS, KERNEL, ONLY_ON_THE_HOST, STAGES
from tests.simulation.run import SIMULATORS

pytestmark = pytest.mark.slow

COMMANDS = [command for stage in STAGES for command in stage.commands(NORMAL)]


def column(heading, number):
    """Return the names in one column of a table in docs/design/testing.md."""
    table = (ROOT / "docs/design/testing.md").read_text().partition(heading)[2].partition("\n\n")[0]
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
    paths = tuple(word for word in command if word.startswith("tests/"))
    [*_, keywords] = ["", *(word for option, word in pairwise(command) if option == "-k")]
    matches = Expression.compile(keywords or "test").evaluate
    return {it for it in tests if it.startswith(paths) and matches(it.lower().__contains__)}


@pytest.mark.parametrize("form", FORMS)
def test_each_stage_has_commands_that_exist(form):
    for stage in STAGES:
        assert named(stage.name, STAGES) == [stage]
        assert stage.commands(form), stage.name
        for module, *arguments in stage.commands(form):
            assert find_spec(module), module
            assert not re.search(r"[{|}$]", " ".join(arguments)), arguments
            paths = [each.partition("::")[0] for each in arguments if each.startswith("tests/")]
            assert [path for path in paths if not (ROOT / path).exists()] == []


def test_each_trial_has_a_stage():
    named = [word for command in COMMANDS for word in command if word.startswith("tests/trials/")]
    files = [str(path.relative_to(ROOT)) for path in ROOT.glob("tests/trials/**/test_*.py")]
    assert [file for file in files if not file.startswith(tuple(named))] == []


@pytest.mark.release
def test_a_stage_depends_on_the_pages_and_the_test_code_that_it_uses():
    usage = SourceTree(ROOT).usage
    used = {stage.name: usage.of(stage) for stage in STAGES}
    assert "docs/start/first-hub.md" in used["setup"]
    assert "docs/operate/restore.md" in used["machines-members"]
    assert "docs/start/step-by-step.md" in used["package-bookworm"]
    assert "tests/trials/paths/programs.py" in used["paths-broken"]
    assert "tests/simulation/core_simulator.py" in used["seeds-core"]
    assert {"tests/guard/test_kill_timer.py", "tests/conftest.py"} <= used["i386"]
    assert "tests/guard/plan_runner.py" in used["kernel-guard"]
    assert "tests/end_to_end/conftest.py" in used["kernel-copies"]
    assert CONNECTIONS in used["kernel-copies"] - used["kernel-guard"]
    assert "docs/design/testing.md" in used["manual"] & used["tests-1"]
    for name in ("setup", "package-bookworm", "oracle", "docker-life", "fleet", "kernel-guard"):
        assert not used[name] & {"docs/design/testing.md", "tests/trials/test_soak.py"}, name


def test_the_workflow_gets_the_name_of_each_stage():
    module = "tests.release_check.stages"
    assert f"python -m {module}" in (ROOT / ".github/workflows/checks.yaml").read_text()
    listed = subprocess.check_output([sys.executable, "-m", module], cwd=ROOT)
    assert json.loads(listed) == [stage.name for stage in STAGES]


@pytest.mark.release
def test_each_trial_runs_once_and_each_sample_is_of_its_stage():
    trials = collected(["tests/trials"])
    staged = []
    for stage in STAGES:
        [whole, *_] = stage.commands(FULL)
        if "--form" in whole and "trixie" not in whole:
            tests = selected(trials, whole)
            assert set() < selected(trials, *stage.commands(SHORT)) <= tests, stage.name
            staged += tests
    assert sorted(staged) == sorted(trials)


@pytest.mark.release
def test_each_test_of_the_guest_runs_once_and_each_sample_is_of_its_stage():
    staged = [*collected([*SESSION, "-k", ONLY_ON_THE_HOST])]
    assert len(staged) == 2
    for stage in KERNEL:
        [[_, *whole]], [[_, *sample]] = stage.commands(NORMAL), stage.commands(SHORT)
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


def test_the_manual_has_each_stage_and_says_which_a_package_calls_for():
    groups = {stage.name.partition("-")[0] for stage in STAGES}
    assert column("| stage | what it shows |", 1) == groups
    assert [name for name in column("| a change to |", 2) if not named(name, STAGES)] == []
    packages = {f"{path.parent.name}/" for path in ROOT.glob("nefia/*/__init__.py")}
    assert packages - column("| a change to |", 1) == set()
