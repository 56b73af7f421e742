"""Only a violation or a failed assertion kills a mutant. Any other failure breaks the run."""

import py_compile
from pathlib import Path

import pytest
from attrs import evolve

from tests.mutants import run
from tests.mutants.failures import crash_in
from tests.mutants.mutants import CORE, MUTANTS
from tests.mutants.run import Result
from tests.mutants.tree import Tree, Verdict
from tests.simulation.checkers import Violation

pytestmark = pytest.mark.release


@pytest.mark.parametrize(
    "error",
    [
        AssertionError("1 == 2"),
        Violation("two leaders"),
        pytest.fail.Exception("DID NOT RAISE <class 'ValueError'>"),
        ExceptionGroup("", [ExceptionGroup("", [AssertionError()])]),
        AssertionError("at 1.5000 s: AssertionError:  (log.py:9 append)"),
    ],
    ids=repr,
)
def test_a_failed_check_is_no_crash(error: BaseException) -> None:
    assert crash_in(error) == ""


@pytest.mark.parametrize(
    ("error", "crash"),
    [
        (KeyError(1), "KeyError: 1"),
        (ExceptionGroup("", [AssertionError(), TypeError("x")]), "TypeError: x"),
        (AssertionError("at 1.5000 s: DataDamaged: x"), "DataDamaged: x"),
        (AssertionError("'internal' == 'ok'\nNameError: x"), "NameError: x"),
    ],
    ids=repr,
)
def test_any_other_exception_is_a_crash(error: BaseException, crash: str) -> None:
    assert crash_in(error) == crash


def verdict_of(text: str, tree: Path) -> Verdict:
    (tree / "test_it.py").write_text(f"import pytest, subprocess, sys, time\n{text}\n")
    return Tree(tree).test(["test_it.py"])


def test_a_failed_assertion_kills(tmp_path: Path) -> None:
    verdict = verdict_of("def test_a(): assert 1 == 2", tmp_path)
    assert (verdict.test, verdict.is_killed) == ("test_it.py::test_a", True)


def test_a_process_in_another_directory_runs_the_mutant(tmp_path: Path) -> None:
    (tmp_path / "planted.py").touch()
    child = "subprocess.run([sys.executable, '-c', 'import planted'], cwd='/', check=True)"
    assert verdict_of(f"def test_a(): {child}", tmp_path) == Verdict()


CRASHES = {
    "NameError": "def test_a(): missing",
    "in collect": "import missing",
    "in setup": "@pytest.fixture\ndef a(): assert False\ndef test_a(a): pass",
    "Timeout": "@pytest.mark.timeout(0.2, func_only=True)\ndef test_a(): time.sleep(30)",
    "TypeError": "def test_a(): print('a daemon has logged TypeError: x'); assert False",
    "1 skipped": "def test_a(): pytest.skip()",
    "no tests ran": "",
}


@pytest.mark.parametrize("crash", CRASHES)
def test_other_failures_do_not(crash: str, tmp_path: Path) -> None:
    verdict = verdict_of(CRASHES[crash], tmp_path)
    assert crash in verdict.crash
    assert not verdict.is_killed


def test_tests_that_do_not_end_do_not_kill(tmp_path: Path) -> None:
    verdict = Tree(tmp_path, timeout_seconds=0.001).test(["test_it.py"])
    assert (verdict.crash, verdict.is_killed) == ("no end within 0.001 s", False)


@pytest.mark.parametrize("simulator", ["core", "corruptions"])
def test_a_crash_in_a_simulator_fails_the_run(
    simulator: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The first raises the exception, and the second reports it like a violation."""
    old = "        if index <= self.commit_index:\n            return\n"
    mutant = evolve(MUTANTS[0], file=CORE, old=old, new="        {}[index]\n", simulator=simulator)
    monkeypatch.setattr(run, "MUTANTS", [evolve(mutant, tests=())])
    assert run.main(["--jobs=1"]) == 1
    assert "| BROKEN: seed 0: KeyError: " in capsys.readouterr().out


def test_a_test_that_fails_without_the_mutant_is_reported(tmp_path: Path) -> None:
    result = Result(MUTANTS[0], None, verdict_of("def test_a(): assert 1 == 2", tmp_path))
    assert list(run.false_kills(Tree(tmp_path), [result], 1.0)) == [
        "pytest fails although nothing is planted: `test_it.py::test_a`"
    ]


def test_no_bytecode_outlives_its_source(tmp_path: Path) -> None:
    source = tmp_path / "it.py"
    source.write_text("x = 1")
    before = Path(py_compile.compile(str(source)))
    with Tree(tmp_path).mutated(evolve(MUTANTS[0], file="it.py", old="1", new="2")):
        assert (source.read_text(), before.exists()) == ("x = 2", False)
        mutated = Path(py_compile.compile(str(source)))
    assert (source.read_text(), mutated.exists()) == ("x = 1", False)
