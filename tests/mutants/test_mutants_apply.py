"""Every mutant still applies to the source. `tests.mutants.run` checks that all are killed."""

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from attrs import evolve

from tests import ROOT
from tests.mutants.mistakes import MISTAKES, Mutant
from tests.mutants.mutants import MUTANTS
from tests.mutants.run import KILLED, SURVIVED, Result, judge, parse
from tests.mutants.tree import NotApplicable, Verdict, copied_tree, planted

pytestmark = pytest.mark.slow

CORE = ("nefia/raft/", "nefia/storage/", "nefia/guard/state_machine.py")


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_can_be_planted(mutant: Mutant) -> None:
    """It applies in exactly one place, the result compiles, and its tests exist."""
    compile(planted(mutant), mutant.file, "exec")
    assert mutant.tests or mutant.simulated
    for test in mutant.tests:
        path, _, name = test.partition("::")
        name = name.rpartition("::")[2]
        assert f"def {name.partition('[')[0]}" in (ROOT / path).read_text()


@pytest.mark.release
def test_the_landing_check_kills_the_mutants_of_the_core() -> None:
    """The runner shows that these tests kill. This shows that none of them waits for a release."""
    mutants = [mutant for mutant in MUTANTS if mutant.file.startswith(CORE)]
    assert [mutant.name for mutant in mutants if not mutant.tests] == []
    tests = sorted({test for mutant in mutants for test in mutant.tests})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "release", *tests]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert found.returncode == pytest.ExitCode.NO_TESTS_COLLECTED, found.stdout + found.stderr


def test_every_mistake_has_a_mutant() -> None:
    assert {mutant.mistake for mutant in MUTANTS} == MISTAKES.keys()
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)


@pytest.mark.parametrize("text", ["", "x = 1\nx = 1\n"])
def test_a_mutant_whose_place_has_changed_is_an_error(tmp_path: Path, text: str) -> None:
    (tmp_path / "changed.py").write_text(text)
    mutant = evolve(MUTANTS[0], file="changed.py", old="x = 1\n")
    with pytest.raises(NotApplicable, match="not once"):
        planted(mutant, tmp_path)


@pytest.mark.release
def test_the_simulator_notices_a_mistake() -> None:
    """This shows that the simulations in CI are able to fail."""
    lease = next(mutant for mutant in MUTANTS if mutant.name == "the lease survives handing over")
    with copied_tree() as tree:
        assert judge(tree, evolve(lease, tests=()), seeds=None, seconds=30.0).outcome == KILLED


def test_both_the_simulator_and_the_tests_must_kill() -> None:
    seed, test = Verdict(seed=0, violation="n1 | n2"), Verdict("x.py::y")
    for verdicts, outcome, cells in [
        ((seed, test), KILLED, "| seed 0: n1 / n2 | `x.py::y` |"),
        ((None, test), KILLED, "| - | `x.py::y` |"),
        ((Verdict(), test), SURVIVED, "| SURVIVED | `x.py::y` |"),
        ((seed, Verdict()), SURVIVED, "| seed 0: n1 / n2 | SURVIVED |"),
    ]:
        result = Result(MUTANTS[0], *verdicts)
        assert result.outcome == outcome
        assert cells in result.row


def test_each_mutant_is_in_one_shard() -> None:
    shards = [parse([f"--shard={number}/7"])[0] for number in range(1, 8)]
    assert Counter(mutant for shard in shards for mutant in shard) == Counter(MUTANTS)


@pytest.mark.parametrize("option", ["--shard=0/2", "--shard=3/2", "--shard=2", "--only=no such"])
def test_a_choice_of_nothing_is_refused(option: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        parse([option])
