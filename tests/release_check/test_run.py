"""The runner, on stages of a few lines in a repository of their own."""

import fcntl
import re
import shlex
import shutil
import signal
import subprocess
import time

import pytest

import nefia
from tests import ROOT
from tests.release_check import commands, results, run
from tests.release_check.stages import MACHINES, NODES, PLUGIN, Stage

pytestmark = pytest.mark.release

PROGRAM = """\
import os, signal, sys, time
print(sys.argv[1], file=open(".nox/calls", "a"), flush=True)
exec(sys.argv[2])
"""
FAILS = "assert 0, 'two owners'"
LACKS = "print('NOT TESTED: needs a freezer'); exit(77)"
NEEDS_B = "open('.nox/b').close()"
AWAITS_B = "while not os.path.exists('.nox/b'): time.sleep(0.01)"
IS_B = "open('.nox/b', 'w')"
PAUSES = "signal.pause()"
HANGS_UP = "os.kill(os.getppid(), signal.SIGHUP)"
INTERRUPTS = "os.kill(os.getppid(), signal.SIGTERM); signal.pause()"
GIT = "git -c user.name=test -c user.email=test@localhost -c commit.gpgSign=false"


def stage(name, *lines, gate=NODES, alone=False):
    """Return a stage that notes its name, and then runs these lines of Python."""
    return Stage(name, gate, ("do", name, "\n".join(lines)), alone)


class Check:
    def __init__(self, checkout):
        self.checkout = checkout
        self.seeds = []
        self.installed = []

    def __call__(self, arguments, *stages):
        def find_stages(form, seed):
            self.seeds.append(seed)
            return stages

        return run.main(["--jobs=1", *arguments.split()], find_stages, self.checkout)

    def commit(self):
        script = f"git add *.py && {GIT} commit --allow-empty -qnm test"
        subprocess.run(script, shell=True, cwd=self.checkout, check=True)

    def edit(self):
        (self.checkout / "do.py").write_text(f"{PROGRAM}\n")

    def calls(self):
        """Return the stages that have run since the last call."""
        file = self.checkout / ".nox/calls"
        names = file.read_text().split() if file.exists() else []
        file.unlink(missing_ok=True)
        return names

    def file(self):
        [found] = self.checkout.rglob("results.txt")
        return found

    def outcomes(self):
        ended = [each for each in results.read(self.file()) if each.outcome != results.STARTED]
        return sorted((each.stage, each.outcome) for each in ended)


@pytest.fixture
def check(tmp_path, monkeypatch):
    check = Check(tmp_path)
    for gate in (NODES, MACHINES):
        monkeypatch.setitem(run.INSTALLERS, gate, lambda it=gate: check.installed.append(it))
    (tmp_path / "do.py").write_text(PROGRAM)
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    check.commit()
    return check


@pytest.fixture
def restored_signals():
    handlers = {n: signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(
    ("line", "ending"),
    [
        ("pass", "passed."),
        (FAILS, "failed. exited with 1: AssertionError: two owners"),
        (LACKS, "not-run. needs a freezer"),
        ("print('bye'); exit(77)", "failed. exited with 77: bye"),
    ],
)
def test_a_stage_ends_as_its_command(check, capsys, monkeypatch, line, ending):
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")
    assert check("nodes", stage("a", line)) == (ending != "passed.")
    assert f" a: {ending}\n" in capsys.readouterr().out


def test_a_result_is_one_line_with_its_commit(check):
    check("a", stage("a"))
    check.edit()
    check("a", stage("a", FAILS))
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=check.checkout, text=True)
    passed, failed = check.file().read_text().splitlines()[1::2]
    assert re.fullmatch(rf"{commit[:8]} a passed \d+\.\d", passed)
    assert re.fullmatch(rf"{commit[:8]}\+ a failed \d+\.\d", failed)


@pytest.mark.usefixtures("restored_signals")
def test_an_interrupted_gate_resumes_and_repeats_its_failures_last(check):
    run.interrupt_on_signals()
    failing, passing, last = stage("a", NEEDS_B), stage("b"), stage("d", IS_B)
    assert check("nodes", failing, passing, stage("c", INTERRUPTS), last) == 1
    assert check.calls() == ["a", "b", "c"]
    assert check("nodes", failing, passing, stage("c"), last) == 0
    assert check.calls() == ["c", "d", "a"]


@pytest.mark.parametrize("change", [Check.commit, Check.edit])
def test_a_pass_counts_for_other_code_only_if_it_is_kept(check, change):
    check("nodes", stage("a"), stage("b", FAILS))
    check.calls()
    change(check)
    fixed = stage("a"), stage("b")

    assert check("nodes --keep", *fixed) == 0
    assert check.calls() == ["b"]
    assert check("nodes --keep --table", *fixed) == 0
    assert check("nodes --table", *fixed) == 1
    assert check("a", *fixed) == 0
    assert check.calls() == ["a"]


def test_nothing_resumes_while_files_are_edited(check):
    check.edit()
    assert check("a", stage("a")) == 0
    assert check("a", stage("a", FAILS)) == 1


def test_the_table_shows_the_runs_before_a_pass(check, capsys):
    check("a", stage("a", FAILS))
    check("a", stage("a"))
    capsys.readouterr()
    assert check("a --table", stage("a")) == 0
    rows = [line.split()[1:3] for line in capsys.readouterr().out.strip().splitlines()[1:3]]
    assert rows == [["a", "failed"], ["a", "passed"]]


def test_a_stage_of_pytest_resumes_with_the_tests_that_have_not_passed(check, capsys, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (check.checkout / "test_it.py").write_text(
        "def note(name): print(name, file=open('.nox/calls', 'a'), flush=True)\n"
        "def test_a(): note('a')\n"
        f"def test_b(): note('b'); {NEEDS_B}\n"
    )
    check.commit()
    tests = Stage("units/it", NODES, ("pytest", *PLUGIN, "test_it.py"))
    assert check("units", tests) == 1
    assert check("units", tests) == 1
    assert check.calls() == ["a", "b", "b"]

    check.commit()
    assert check("units", tests) == 1
    assert check.calls() == ["a", "b"]

    check.commit()
    (check.checkout / ".nox/b").touch()
    capsys.readouterr()
    assert check("units --keep", tests) == 0
    assert check.calls() == ["b"]
    assert "test_it.py::test_b" in capsys.readouterr().out


@pytest.mark.parametrize("other", ["--form normal", "--seeds 2031-05-01"])
def test_a_pass_counts_only_for_its_form_and_seeds(check, other):
    assert check("a", stage("a")) == 0
    assert check(f"a --keep --table {other}", stage("a")) == 1


def test_a_name_selects_a_gate_a_subject_or_a_stage(check):
    stages = stage("a/1"), stage("a_2"), stage("ab"), stage("c", gate=MACHINES), stage("d")
    assert check("a_2 a", *stages) == 0
    assert check.calls() == ["a_2", "a/1"]
    assert check("machines", *stages) == 0
    assert check.calls() == ["c"]
    assert check("", *stages) == 0
    assert check.calls() == ["ab", "d"]
    assert check.installed == [NODES, MACHINES, NODES]
    with pytest.raises(SystemExit, match="no stage b"):
        check("a b", *stages)


def test_the_list_has_each_command(check, capsys):
    assert check("a --list", stage("a", FAILS)) == 0
    assert f"python -m do a {shlex.quote(FAILS)}" in capsys.readouterr().out
    assert check.calls() == []


def test_a_fix_meets_the_same_seeds_and_another_version_or_date_does_not(check, monkeypatch):
    check("a", stage("a"))
    check.commit()
    check("a", stage("a"))
    check("a --seeds 2031-05-01", stage("a"))
    check("a --seeds 2031-05-02", stage("a"))
    monkeypatch.setattr(nefia, "__version__", "99.0.0")
    check("a", stage("a"))
    before_fix, after_fix, *others = check.seeds
    assert before_fix == after_fix
    assert len({seed // 10_000 for seed in (after_fix, *others)}) == 4


def test_stages_run_side_by_side_and_each_keeps_its_result(check):
    assert check("nodes --jobs 2", stage("a", AWAITS_B), stage("b", IS_B, FAILS)) == 1
    assert check.outcomes() == [("a", "passed"), ("b", "failed")]


def test_a_stage_that_must_be_alone_overlaps_no_other(check):
    slow = stage("a", "time.sleep(0.3)", IS_B)
    assert check("nodes --jobs 4", stage("b", NEEDS_B, alone=True), slow) == 0


@pytest.mark.usefixtures("restored_signals")
def test_an_interruption_ends_every_stage_that_runs(check):
    run.interrupt_on_signals()
    stages = stage("a", AWAITS_B, INTERRUPTS), stage("b", IS_B, PAUSES)
    assert check("nodes --jobs 2", *stages) == 1
    assert check.outcomes() == [("a", "not-run"), ("b", "not-run")]


@pytest.mark.usefixtures("restored_signals")
def test_a_signal_that_lands_in_a_stages_thread_interrupts_the_check(check, monkeypatch):
    def signal_this_thread(stage, message):
        if message.startswith("see"):
            time.sleep(0.2)  # By then the main thread is waiting.
            signal.raise_signal(signal.SIGTERM)

    run.interrupt_on_signals()
    monkeypatch.setattr(run, "report", signal_this_thread)
    assert check("a", stage("a", "time.sleep(10)")) == 1
    assert check.outcomes() == [("a", "not-run")]


def test_a_stage_fails_at_its_limit(check, capsys, monkeypatch):
    monkeypatch.setitem(run.LIMIT_MINUTES, "short", 0.002)
    monkeypatch.setattr(commands, "CLEAN_UP_SECONDS", 0)
    assert check("a", stage("a", "signal.signal(signal.SIGINT, signal.SIG_IGN)", PAUSES)) == 1
    assert "a: failed. stopped at the limit" in capsys.readouterr().out


@pytest.mark.parametrize("option", ["", "--preflight"])
def test_two_checks_do_not_run_at_once(check, option):
    check("a --preflight", stage("a"))
    with (check.checkout / run.DIRECTORY / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(SystemExit, match="already running"):
            check(f"a {option}", stage("a"))


def test_the_preflight_installs_and_runs_nothing(check):
    assert check("a --preflight", stage("a", FAILS)) == 0
    assert check("a --preflight --table", stage("a", FAILS)) == 1
    assert check.installed == []
    assert check.calls() == []


@pytest.mark.usefixtures("restored_signals")
@pytest.mark.parametrize(
    ("inherited", "then", "outcome"),
    [(signal.SIG_DFL, PAUSES, "not-run"), (signal.SIG_IGN, "pass", "passed")],
)
def test_a_closed_terminal_interrupts_it_except_under_nohup(check, inherited, then, outcome):
    signal.signal(signal.SIGHUP, inherited)
    run.interrupt_on_signals()
    check("a", stage("a", HANGS_UP, then))
    assert check.outcomes() == [("a", outcome)]


def test_a_damaged_result_is_named(check):
    check("a", stage("a"))
    with check.file().open("a") as file:
        file.write("12345678 a pas")
    with pytest.raises(SystemExit, match=r"Line 3 of .*results\.txt is no result"):
        check("a --table", stage("a"))


def test_a_missing_repository_is_named(check):
    shutil.rmtree(check.checkout / ".git/objects")
    with pytest.raises(SystemExit, match="in a git clone"):
        check("a", stage("a"))
