"""The measurement with random mutants counts only real kills, and stays within its time."""

import ast
import subprocess

import pytest

from tests import ROOT
from tests.mutants import reach, sample
from tests.mutants.changed_lines import can_harm_the_machine, changed_lines
from tests.mutants.mistakes import Edit
from tests.mutants.reach import Reach
from tests.mutants.tree import Tree

FILE = "nefia/raft/quorum.py"
SOURCE = '''"""A docstring."""
from __future__ import annotations
LIMIT: Literal[1] = 3
def steps(number):
    assert number >= 0
    _log.info("counting", number=number)
    while number > LIMIT:
        number -= 1
    if number == 0:
        raise ValueError("no steps")
    return number
'''
TEST = """import pathlib
def test_it():
    names = {"_log": type("Log", (), {"info": staticmethod(lambda *_, **__: None)})}
    exec(pathlib.Path("nefia/raft/quorum.py").read_text(), names)
    assert names["steps"](5) == 3
"""


def test_every_target_exists():
    for pattern, nearest in sample.TARGETS.items():
        assert any(ROOT.glob(pattern)), pattern
        assert (ROOT / nearest).is_dir()


def test_the_lines_that_have_changed_since_a_commit(tmp_path):
    def git(*words):
        identity = ("-c", "user.name=test", "-c", "user.email=test@localhost")
        subprocess.run(["git", *identity, *words], cwd=tmp_path, check=True, capture_output=True)

    package = tmp_path / "nefia"
    package.mkdir()
    for name in ("edited", "shortened", "moved", "deleted"):
        (package / f"{name}.py").write_text("".join(f"{name}_{n} = {n}\n" for n in range(1, 6)))
    git("init")
    git("add", ".")
    git("commit", "--message=first")

    (package / "edited.py").write_text("edited_1 = 1\nnew = 0\nedited_3 = 3\nedited_5 = 5\na\nb\n")
    (package / "shortened.py").write_text("shortened_1 = 1\n")
    (package / "moved.py").rename(package / "elsewhere.py")
    (package / "deleted.py").unlink()
    (package / "added.py").write_text("x = 1\n")
    git("add", ".")
    assert changed_lines(tmp_path, "HEAD") == {"nefia/added.py": {1}, "nefia/edited.py": {2, 5, 6}}


@pytest.mark.parametrize(
    ("file", "source", "can_harm"),
    [
        (FILE, "os.killpg(group, 9)", True),
        (FILE, "process.send_signal(15)", True),
        (FILE, "signal.raise_signal(15)", True),
        (FILE, "kill_group(pid)", True),
        (FILE, "undo.callback(shutil.rmtree, path)", True),
        ("nefia/guard/plan.py", "", True),
        (FILE, "is_killed = skill  # os.kill(pid, 9)", False),
    ],
)
def test_a_file_that_signals_or_deletes_trees_is_left_out(file, source, can_harm):
    assert can_harm_the_machine(file, source) is can_harm


@pytest.mark.release
def test_only_the_chosen_lines_are_mutated():
    pytest.importorskip("mutmut", reason="needs the dependency group mutants")
    from tests.mutants.population import changes_of

    edits = [each.edit() for each in changes_of(FILE, SOURCE, lines={7})]
    assert {each.old for each in edits} == {"    while number > LIMIT:\n"}


def test_probes_record_the_statements_that_run():
    source = "def sign(x):\n    if x < 0:\n        return -1\n    return 1\n"
    names = {}
    exec(reach.with_probes(FILE, source), names)
    assert names["sign"](4) == 1
    reached = names[reach.PROBE]
    lines = [line for line in (2, 3, 4) if reach.statements_at(FILE, source, line) <= reached]
    assert lines == [2, 4]


def test_a_mutant_in_a_decorator_meets_all_tests_of_its_file():
    source = "def option(name):\n    return id\n@option('a')\ndef command():\n    return 1\n"
    of_command = reach.statements_at(FILE, source, 5)
    assert len(of_command) == 1
    assert of_command < reach.statements_at(FILE, source, 2)
    assert [line for line in range(1, 6) if not reach.runs_at_import(source, line)] == [5]


def test_a_slow_file_does_not_use_up_the_time_of_the_others():
    slow = [Reach(f"tests/raft/slow.py::{n}", True, 1.0, frozenset()) for n in range(100)]
    far = Reach("tests/node/far.py::test", True, 0.1, frozenset())
    rounds = list(sample.rounds([*slow, far], "tests/raft/", seconds=10))
    chosen = [test for each in rounds for test in each]
    assert rounds[0] == slow[:1]
    assert far in chosen
    assert 9 < sum(each.cpu_seconds for each in chosen) < 11


@pytest.mark.release
def test_types_assertions_logs_and_wording_are_not_mutated():
    pytest.importorskip("mutmut", reason="needs the dependency group mutants")
    from tests.mutants.population import changes_of

    edits = [each.edit() for each in changes_of(FILE, SOURCE)]
    mutants = [SOURCE.replace(each.old, each.new) for each in edits]
    assert any("while number >= LIMIT:" in each for each in mutants)
    for mutant in mutants:
        assert ast.dump(ast.parse(mutant)) != ast.dump(ast.parse(SOURCE))
        assert "XX" not in mutant
        for kept in ("Literal[1]", "assert number >= 0", '_log.info("counting", number=number)'):
            assert kept in mutant


@pytest.mark.release
@pytest.mark.parametrize(
    ("old", "new", "outcome"),
    [
        ("> LIMIT", ">= LIMIT", sample.KILLED),
        ("= 3", "= 4", sample.KILLED),
        ("-= 1", "-= 0", sample.HUNG),
        ("== 0", "== 1", sample.SURVIVED),
        ("ValueError", "KeyError", sample.UNREACHED),
        ("gone", "", sample.OUTDATED),
    ],
)
def test_the_outcome_of_a_mutant(tmp_path, monkeypatch, old, new, outcome):
    monkeypatch.setattr(sample, "HANG_SECONDS", 1)
    (tmp_path / FILE).parent.mkdir(parents=True)
    (tmp_path / FILE).write_text(SOURCE)
    (tmp_path / "test_it.py").write_text(TEST)
    reached = frozenset().union(*(reach.statements_at(FILE, SOURCE, line) for line in (7, 8, 9)))
    known = [Reach("test_it.py::test_it", True, 0.0, reached)]
    result = sample.judge(Tree(tmp_path), 1, Edit("", FILE, old, new), known, seconds=5)
    assert (result.outcome, result.detail if outcome == sample.KILLED else "") == (outcome, "")


RESERVES = f"""import mmap
kept = []
def reserve(share):
    kept.append(mmap.mmap(-1, int(share * {reach.MAX_BYTES}), mmap.MAP_PRIVATE))
def test_first():
    reserve(0.6)
def test_second():
    reserve(0.6)
def test_greedy():
    reserve(1.1)
"""


@pytest.mark.release
def test_what_earlier_tests_have_only_reserved_does_not_count_as_memory(tmp_path):
    (tmp_path / "test_it.py").write_text(RESERVES)
    names = ("first", "second", "greedy")
    tests = [Reach(f"test_it.py::test_{name}", True, 0.1, frozenset()) for name in names]
    assert sample.run_tests(Tree(tmp_path), tests).test == "test_it.py::test_greedy"
