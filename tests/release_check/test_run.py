"""The runner, on stages of a few lines in a repository of their own."""

import fcntl
import re
import shutil
import signal
import subprocess
import sys
import time

import pytest

import nefia
from tests import ROOT
from tests.release_check import commands, results, run, selection
from tests.release_check.needs import Need
from tests.release_check.stage import Stage

pytestmark = pytest.mark.slow

PROGRAM = """\
import sys
print(*sys.argv[1:], file=open(".nox/calls", "a"), flush=True)
exec(sys.argv[1])
"""
PASSES = "do pass"
FAILS = "do 'assert 0, \"two owners\"'"
LACKS = "do 'print(\"NOT TESTED: needs a freezer\"); exit(77)'"
SKIPS = "/bin/echo 'NOT TESTED: some tests'"
NEEDS_B = "do 'open(\".nox/b\").close()'"
AWAITS_B = "do 'import os, time\nwhile not os.path.exists(\".nox/b\"): time.sleep(0.01)'"
IS_B = 'do \'open(".nox/b", "w")\''
PAUSES = "do 'import signal; signal.pause()'"
HANGS_UP = "do 'import os, signal; os.kill(os.getppid(), signal.SIGHUP)'"
INTERRUPTS = "do 'import os, signal; os.kill(os.getppid(), signal.SIGTERM); signal.pause()'"


class Check:
    def __init__(self, checkout):
        self.checkout = checkout

    def __call__(self, arguments, *stages):
        return run.main(["--jobs=1", *arguments.split()], stages, self.checkout)

    def calls(self):
        return (self.checkout / ".nox/calls").read_text().splitlines()

    def results(self):
        return results.read(self.checkout / run.RESULTS)

    def outcomes(self):
        return sorted((each.stage, each.outcome) for each in self.results())


@pytest.fixture
def check(tmp_path, monkeypatch):
    """The gate has the stages `a`, `b` and `c`, as far as a test has them."""
    monkeypatch.setattr(selection, "GATE", ("a", "b", "c"))
    (tmp_path / "do.py").write_text(PROGRAM)
    commit = "git -c user.name=test -c user.email=test@localhost -c commit.gpgSign=false commit"
    script = f"git init -q && git add . && {commit} -qnm test"
    subprocess.run(script, shell=True, cwd=tmp_path, check=True)
    return Check(tmp_path)


@pytest.fixture
def restored_signals():
    handlers = {n: signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(
    ("templates", "ending"),
    [
        ([PASSES, PASSES], "passed."),
        ([FAILS, PASSES], "failed. do exited with 1: AssertionError: two owners"),
        ([LACKS, PASSES], "not-run. needs a freezer"),
        ([SKIPS, PASSES], "not-run. some tests"),
        ([LACKS, "do exit(77)"], "failed. do exited with 77: no output; needs a freezer"),
    ],
)
def test_a_stage_ends_as_its_worst_command(check, capsys, monkeypatch, templates, ending):
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")
    assert check("", Stage("a", templates)) == (ending != "passed.")
    assert f" a: {ending}\n" in capsys.readouterr().out
    assert templates[-1] == f"do {check.calls()[-1]}"


def test_a_result_is_one_line_with_its_commit(check):
    check("", Stage("a", [PASSES]))
    (check.checkout / "do.py").write_text(f"{PROGRAM}\n")
    check("", Stage("a", [FAILS]))
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=check.checkout, text=True)
    lines = rf"{commit[:8]} a passed \d+\.\d\n{commit[:8]}\+ a failed \d+\.\d\n"
    assert re.fullmatch(lines, (check.checkout / run.RESULTS).read_text())


def test_a_failed_stage_is_repeated_by_name_and_the_other_results_stand(check, capsys, monkeypatch):
    monkeypatch.setattr(selection, "GATE", ("a", "b:short"))
    stages = Stage("a", ["do 1"]), Stage("b", [NEEDS_B, "{|do 2}"])
    assert check("", *stages) == 1
    assert "To run the others: nox -s release -- b:short\n" in capsys.readouterr().out

    (check.checkout / ".nox/b").touch()
    assert check("b:short", *stages) == 0
    assert check.calls().count("1") == 1

    capsys.readouterr()
    assert check("--table", *stages) == 0
    rows = [line.split()[1:3] for line in capsys.readouterr().out.strip().splitlines()[1:4]]
    assert rows == [["a", "passed"], ["b:short", "failed"], ["b:short", "passed"]]


def test_a_sample_does_not_count_for_the_whole_stage(check):
    stages = Stage("a", ["do {1|2|3}"]), Stage("b", ["do 4"])
    assert check("--short", *stages) == 0
    assert check.outcomes() == [("a:short", "passed"), ("b", "passed")]
    assert check("--table", *stages) == 1
    assert check("--full a", *stages) == 0
    assert check.calls() == ["1", "4", "3"]


def test_the_long_checks_are_what_the_gate_leaves_out_or_shortens(check, monkeypatch):
    monkeypatch.setattr(selection, "GATE", ("a", "b:short"))
    stages = Stage("a", ["do 1"]), Stage("b", ["do {2|3}"]), Stage("c", ["do 4"])
    assert check("", *stages) == 0
    assert check.calls() == ["1", "2"]
    assert check("long", *stages) == 0
    assert check.calls()[2:] == ["3", "4"]


def test_a_name_selects_a_stage_or_its_group(check, capsys):
    stages = Stage("a-1", ["do 1"]), Stage("a-2", ["do 2"]), Stage("ab", ["do 3"])
    assert check("a-2 a", *stages) == 0
    assert check.calls() == ["2", "1"]
    assert "2 of 2 stages have passed" in capsys.readouterr().out
    for name in ("b", "ab:brief"):
        with pytest.raises(SystemExit):
            check(name, *stages)
        assert f"no such stage: {name}" in capsys.readouterr().err


def test_a_fix_meets_the_same_seeds_and_another_version_or_date_does_not(check, monkeypatch):
    stage = Stage("a", ["do $SEED"])
    check("", stage)
    (check.checkout / "do.py").write_text(f"{PROGRAM}\n")
    check("", stage)
    check("--seeds 2031-05-01", stage)
    check("--seeds 2031-05-02", stage)
    monkeypatch.setattr(nefia, "__version__", "99.0.0")
    check("", stage)
    before_fix, after_fix, *others = map(int, check.calls())
    assert before_fix == after_fix
    assert len({seed // 10_000 for seed in (after_fix, *others)}) == 4


def test_a_need_is_installed_or_named(check, capsys):
    tool = check.checkout / ".nox/tool"
    absent = Need("a browser", lambda: False, ("true",))
    installable = Need("a tool", tool.exists, ("touch", str(tool)))
    assert check("", Stage("a", ["do 1"], (absent,)), Stage("b", ["do 2"], (installable,))) == 1
    assert "a: not-run. needs a browser" in capsys.readouterr().out
    assert check.calls() == ["2"]


@pytest.mark.usefixtures("restored_signals")
def test_an_earlier_pass_does_not_excuse_an_interrupted_run(check, capsys):
    run.interrupt_on_signals()
    last = Stage("c", ["do 3"])
    assert check("c", last) == 0
    assert check("", Stage("a", ["do 1"]), Stage("b", [INTERRUPTS]), last) == 1
    assert check.calls().count("3") == 1
    assert "nox -s release -- b c\n" in capsys.readouterr().out


@pytest.mark.usefixtures("restored_signals")
def test_an_interruption_does_not_hide_a_command_that_has_failed(check, capsys):
    run.interrupt_on_signals()
    check("", Stage("a", [FAILS, INTERRUPTS]))
    assert check.outcomes() == [("a", "failed")]
    assert "two owners; interrupted" in capsys.readouterr().out


def test_stages_run_side_by_side_and_each_keeps_its_result(check):
    assert check("--jobs 2", Stage("a", [AWAITS_B]), Stage("b", [IS_B, FAILS])) == 1
    assert check.outcomes() == [("a", "passed"), ("b", "failed")]


def test_a_stage_that_must_be_alone_keeps_its_place_and_overlaps_no_other(check):
    before = Stage("a", [AWAITS_B, "do 1"]), Stage("b", [IS_B])
    alone = Stage("c", ["do 3", "do 4"], alone=True)
    assert check("--jobs 4 a b c d", *before, alone, Stage("d", ["do 5"])) == 0
    assert check.calls()[-3:] == ["3", "4", "5"]


@pytest.mark.usefixtures("restored_signals")
def test_an_interruption_ends_every_stage_that_runs(check):
    run.interrupt_on_signals()
    stages = Stage("a", [AWAITS_B, INTERRUPTS]), Stage("b", [IS_B, PAUSES])
    assert check("--jobs 2", *stages) == 1
    assert check.outcomes() == [("a", "not-run"), ("b", "not-run")]


@pytest.mark.usefixtures("restored_signals")
def test_a_signal_that_lands_in_a_stages_thread_interrupts_the_check(check):
    signals = [signal.SIGTERM]

    def signal_this_thread():
        time.sleep(0.2)  # By then the main thread is waiting.
        if signals:
            signal.raise_signal(signals.pop())
        return True

    run.interrupt_on_signals()
    need = Need("a signal", signal_this_thread)
    assert check("", Stage("a", ["do 'import time; time.sleep(10)'"], needs=(need,))) == 1
    assert check.outcomes() == [("a", "not-run")]


def test_a_stage_fails_at_its_limit(check, capsys, monkeypatch):
    monkeypatch.setitem(run.LIMIT_MINUTES, "normal", 0.002)
    monkeypatch.setattr(commands, "CLEAN_UP_SECONDS", 0)
    stubborn = "do 'from signal import *; signal(SIGINT, SIG_IGN); pause()'"
    assert check("", Stage("a", [stubborn])) == 1
    assert "a: failed. do was stopped at the limit" in capsys.readouterr().out


@pytest.mark.parametrize("option", ["", "--preflight"])
def test_two_checks_do_not_run_at_once(check, option):
    stage = Stage("a", [PASSES])
    check("--preflight", stage)
    with (check.checkout / run.DIRECTORY.parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(SystemExit, match="already running"):
            check(option, stage)


def test_the_preflight_runs_no_stage(check):
    assert check("--preflight", Stage("a", [FAILS])) == 0
    assert check("--preflight --table", Stage("a", [FAILS])) == 1
    assert check.results() == []


def test_the_preflight_needs_only_what_nox_has():
    script = "import sys, tests.release_check.run; assert not {'msgspec', 'trio'} & {*sys.modules}"
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True)


@pytest.mark.usefixtures("restored_signals")
@pytest.mark.parametrize(
    ("inherited", "then", "outcome"),
    [(signal.SIG_DFL, PAUSES, "not-run"), (signal.SIG_IGN, PASSES, "passed")],
)
def test_a_closed_terminal_interrupts_it_except_under_nohup(check, inherited, then, outcome):
    signal.signal(signal.SIGHUP, inherited)
    run.interrupt_on_signals()
    check("", Stage("a", [HANGS_UP, then]))
    assert check.outcomes() == [("a", outcome)]


def test_a_damaged_result_is_named(check):
    stage = Stage("a", [PASSES])
    check("", stage)
    with (check.checkout / run.RESULTS).open("a") as file:
        file.write("12345678 a pas")
    with pytest.raises(SystemExit, match=r"Line 2 of .*results\.txt is no result"):
        check("--table", stage)


def test_a_missing_repository_is_named(check):
    shutil.rmtree(check.checkout / ".git/objects")
    with pytest.raises(SystemExit, match="in a git clone"):
        check("", Stage("a", [PASSES]))
