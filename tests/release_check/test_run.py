"""The runner, on stages of a few lines in a repository of their own."""

import errno
import fcntl
import json
import re
import shutil
import signal
import subprocess
import sys
import zipfile

import pytest
from attrs import evolve

from tests import ROOT
from tests.release_check import commands, record, run
from tests.release_check.needs import Need
from tests.release_check.source_tree import SourceTree
from tests.release_check.stage import Stage

pytestmark = pytest.mark.slow

PROGRAM = """\
import sys
print(*sys.argv[1:], file=open(".nox/calls", "a"), flush=True)
exec(sys.argv[1])
"""
PASSES, FAILS = "do pass", "do 'assert 0, \"two owners\"'"
LACKS = "do 'print(\"NOT TESTED: needs a freezer\"); exit(77)'"
UNDOES_AN_EDIT = "do 'import os; os.system(\"echo >> do.py; git checkout do.py\")'"
AWAITS_B = "do 'import os, time\nwhile not os.path.exists(\".nox/b\"): time.sleep(0.01)'"
IS_B = 'do \'open(".nox/b", "w")\''
PAUSES = "do 'import signal; signal.pause()'"
HANGS_UP = "do 'import os, signal; os.kill(os.getppid(), signal.SIGHUP)'"
INTERRUPTS = "do 'import os, signal; os.kill(os.getppid(), signal.SIGTERM); signal.pause()'"
RUN = {"stage": "a", "product": "", "tree": "", "form": "short", "log": "a.log", "began": 0}


class Check:
    def __init__(self, checkout):
        self.checkout = checkout

    def __call__(self, arguments, *stages):
        return run.main(["--jobs=1", *arguments.split()], stages, self.checkout)

    def calls(self):
        return (self.checkout / ".nox/calls").read_text().splitlines()

    def write(self, name, text):
        (self.checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (self.checkout / name).write_text(text)

    def row(self, stage):
        """Return the stage's tree, result and reason, as the table shows them."""
        lines = (self.checkout / run.DIRECTORY / "table.md").read_text().splitlines()
        [line] = [each for each in lines if each.startswith(f"| {stage} ")]
        tree, result, _, reason = map(str.strip, line.split("|")[2:-1])
        return tree, result, reason


@pytest.fixture
def check(tmp_path):
    check = Check(tmp_path / "checkout")
    check.write("do.py", PROGRAM)
    check.write(".gitignore", ".nox\n__pycache__\n")
    commit = "git -c user.name=test -c user.email=test@localhost -c commit.gpgSign=false commit"
    script = f"git init -q && git add . && {commit} -qnm test"
    subprocess.run(script, shell=True, cwd=check.checkout, check=True)
    return check


@pytest.fixture
def elsewhere(check, tmp_path):
    """A clone, as on another machine."""
    subprocess.run(["git", "clone", "-q", check.checkout, tmp_path / "clone"], check=True)
    return Check(tmp_path / "clone")


@pytest.fixture
def restored_signals():
    handlers = {n: signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(
    ("templates", "result", "reason"),
    [
        ([PASSES, PASSES], "passed", ""),
        ([FAILS, PASSES], "failed", "do exited with 1: AssertionError: two owners (001-a-"),
        ([LACKS, PASSES], "not run", "needs a freezer"),
        ([LACKS, "do exit(77)"], "failed", "do exited with 77: no output; needs a freezer"),
        (
            ['do \'open("new", "w")\''],
            "outdated",
            "not run on other files; the source tree changed while it ran",
        ),
        ([UNDOES_AN_EDIT], "not run", "the source tree changed while it ran"),
    ],
)
def test_a_stage_ends_as_its_worst_command(check, monkeypatch, templates, result, reason):
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")
    assert check("", Stage("a", templates)) == (result != "passed")
    assert check.row("a")[1] == result
    assert check.row("a")[2].startswith(reason)
    assert len(check.calls()) == len(templates)


def test_a_need_is_installed_or_named(check):
    tool = check.checkout / ".nox/tool"
    absent = Need("a browser", lambda: False, ("true",))
    installable = Need("a tool", tool.exists, ("touch", str(tool)))
    assert check("", Stage("a", ["do 1"], (absent,)), Stage("b", ["do 2"], (installable,))) == 1
    assert check.row("a")[1:] == ("not run", "needs a browser")
    assert check.calls() == ["2"]


@pytest.mark.usefixtures("restored_signals")
def test_it_resumes_after_an_interruption(check):
    run.interrupt_on_signals()
    first, last = Stage("a", ["do 1"]), Stage("c", ["do 3"])
    assert check("", first, Stage("b", [INTERRUPTS]), last) == 1
    assert check.row("b")[1:] == ("not run", "interrupted")
    assert check.row("c") == ("", "not run", "never started")
    assert check("", first, Stage("b", ["do 2"]), last) == 0
    assert [call for call in check.calls() if call.isdigit()] == ["1", "2", "3"]


@pytest.mark.usefixtures("restored_signals")
def test_an_interruption_does_not_hide_a_command_that_has_failed(check):
    run.interrupt_on_signals()
    check("", Stage("a", [FAILS, INTERRUPTS]))
    assert check.row("a")[1] == "failed"
    assert "two owners; interrupted" in check.row("a")[2]


def test_no_stage_starts_after_the_product_has_changed(check, capsys):
    assert check("", Stage("a", ['do \'open("lock.txt", "w")\'']), Stage("b", [PASSES])) == 1
    assert check.row("b") == ("", "not run", "never started")
    assert "stopped early, because the product has changed" in capsys.readouterr().out


def test_stages_run_side_by_side_and_each_keeps_its_result(check):
    assert check("--jobs 2", Stage("a", [AWAITS_B]), Stage("b", [IS_B, FAILS])) == 1
    assert [check.row(name)[1] for name in "ab"] == ["passed", "failed"]


def test_a_stage_that_must_be_alone_keeps_its_place_and_overlaps_no_other(check):
    before = Stage("a", [AWAITS_B, "do 1"]), Stage("b", [IS_B])
    alone, after = Stage("c", ["do 3", "do 4"], alone=True), Stage("d", ["do 5"])
    assert check("--jobs 4", *before, alone, after) == 0
    assert check.calls()[-3:] == ["3", "4", "5"]


@pytest.mark.usefixtures("restored_signals")
def test_an_interruption_ends_every_stage_that_runs(check):
    run.interrupt_on_signals()
    stages = Stage("a", [AWAITS_B, INTERRUPTS]), Stage("b", [IS_B, PAUSES])
    assert check("--jobs 2", *stages) == 1
    assert [check.row(name)[1:] for name in "ab"] == [("not run", "interrupted")] * 2


def test_the_table_shows_a_stage_that_has_not_ended(check):
    rows = []

    def look():
        rows.append((check("--table", stage), *check.row("a")[1:]))
        return True

    stage = Stage("a", [PASSES], (Need("", look),))
    assert check("", stage) == check("--again", stage) == 0
    assert set(rows) == {(1, "not run", "running, or killed")}


def test_a_pass_counts_only_for_its_tree_which_has_its_own_seed(check):
    stage = Stage("a", ["do $SEED"])
    check("", stage)
    check("--again", stage)
    tree = check.row("a")[0]
    (check.checkout / "do.py").write_text(f"{PROGRAM}\n")
    assert check("--table", stage) == 1
    assert check.row("a") == (tree, "outdated", "passed on other files")
    assert check("", stage) == 0
    first, second, third = check.calls()
    assert first == second != third


def test_an_edit_of_markdown_outdates_only_the_stages_that_read_it(check):
    (check.checkout / "reader.py").write_text("import library\n")
    (check.checkout / "library.py").write_text('open("guide.md").close()\n')
    (check.checkout / "guide.md").write_text("first")
    stages = Stage("a", [PASSES]), Stage("b", ["reader"])
    assert check("", *stages) == 0
    (check.checkout / "other.md").write_text("new")
    assert check("--table", *stages) == 0
    (check.checkout / "guide.md").write_text("second")
    assert check("--table", *stages) == 1
    assert [check.row(name)[1] for name in "ab"] == ["passed", "outdated"]


def test_a_corrected_test_runs_again_alone_and_meets_the_same_seed(check):
    check.write("tests/__init__.py", "")
    check.write("tests/one.py", 'if __name__ == "__main__": assert 0')
    check.write("tests/other.py", 'if __name__ == "__main__": pass')
    stages = Stage("a", ["do $SEED", "tests.one"]), Stage("b", ["do 2", "tests.other"])
    assert check("", *stages) == 1
    # Python keeps its cached bytecode for a file of the same size, written in the same second.
    check.write("tests/one.py", 'if __name__ == "__main__": assert True')
    assert check("", *stages) == 0
    seed, other, again = check.calls()
    assert (other, again) == ("2", seed)
    assert check.row("a")[1:] == ("passed", "other failures on this product: 1")


@pytest.mark.parametrize(
    "change", [{"templates": ["do 2"]}, {"alone": True}, {"needs": (Need("a tool", list),)}]
)
def test_a_change_of_a_stage_outdates_only_that_stage(check, change):
    a, b = Stage("a", ["do 1"]), Stage("b", ["do 1"])
    check("", a, b)
    assert check("--table", evolve(a, **change), b) == 1
    assert [check.row(name)[1] for name in "ab"] == ["outdated", "passed"]


def test_another_machine_resumes_from_an_export(check, elsewhere, tmp_path):
    stages = Stage("a", ["do print(123*2)"]), Stage("b", ["do 2"]), Stage("c", ["do 3"])
    check("a", *stages)
    elsewhere("b", *stages)
    assert check(f"--export {tmp_path}/a.zip", *stages) == 0
    assert elsewhere(f"--import {tmp_path}/a.zip --import {tmp_path}/a.zip", *stages) == 0
    assert elsewhere("", *stages) == 0
    assert elsewhere.calls() == ["2", "3"]
    directory = elsewhere.checkout / run.DIRECTORY
    results = record.decode((directory / "results.json").read_text())
    assert [each.stage for each in results] == ["a", "b", "c"]
    assert "246" in (directory / results[0].log).read_text()


def test_an_imported_pass_counts_only_for_the_same_files(check, elsewhere, tmp_path, capsys):
    stage = Stage("a", [PASSES])
    check("", stage)
    check(f"--export {tmp_path}/a.zip", stage)
    elsewhere.write("nefia/new.py", "")
    elsewhere(f"--import {tmp_path}/a.zip", stage)
    assert elsewhere("--table", stage) == 1
    assert elsewhere.row("a")[1] == "outdated"
    assert "1 run tested another product" in capsys.readouterr().out


def test_an_imported_pass_does_not_hide_a_later_failure(check, elsewhere, tmp_path):
    stage = Stage("a", ["do 'open(\".nox/b\").close()'"])
    check.write(".nox/b", "")
    assert [check("", stage), elsewhere("", stage)] == [0, 1]
    check(f"--export {tmp_path}/a.zip", stage)
    elsewhere(f"--import {tmp_path}/a.zip", stage)
    assert elsewhere("--table", stage) == 1


def test_an_export_during_a_run_gives_way_to_a_later_export(check, elsewhere, tmp_path):
    def export():
        return check(f"--export {tmp_path}/early.zip", stage) == 0

    stage = Stage("a", [PASSES], (Need("", export),))
    check("", stage)
    check(f"--export {tmp_path}/late.zip", stage)
    rows = []
    for name in ("early", "late", "early"):
        elsewhere(f"--import {tmp_path}/{name}.zip", stage)
        elsewhere("--table", stage)
        rows.append(elsewhere.row("a")[1])
    assert rows == ["not run", "passed", "passed"]


@pytest.mark.parametrize(
    ("files", "cause"),
    [
        ({"letter.txt": ""}, "it has no results.json"),
        ({"results.json": "[]", "letter.txt": ""}, "belongs to no run, 'letter.txt'"),
        ({"results.json": "["}, "it is not JSON"),
        ({"results.json": "{}"}, "it is not a list of runs"),
        ({"results.json": json.dumps([RUN, 1])}, "run 2 has"),
        ({"results.json": json.dumps([RUN | {"reason": 1}])}, "run 1 has"),
        ({"results.json": json.dumps([RUN | {"seconds": float("nan")}])}, "run 1 has"),
        ({"results.json": json.dumps([RUN | {"log": "../a.log"}]), "../a.log": ""}, "run 1 has"),
    ],
)
def test_an_archive_that_is_no_export_is_not_imported_or_replaced(check, tmp_path, files, cause):
    check.write(run.DIRECTORY / "results.json", json.dumps([RUN]))
    with zipfile.ZipFile(path := tmp_path / "other.zip", "w") as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    before = path.read_bytes()
    for option in ("--import", "--export"):
        with pytest.raises(SystemExit, match=cause):
            check(f"{option} {path}")
    assert path.read_bytes() == before
    assert not (check.checkout / ".nox/a.log").exists()


def test_a_wrong_path_is_refused(check, tmp_path):
    check.write(run.DIRECTORY / "results.json", json.dumps([RUN]))
    (tmp_path / "letter").write_text("text")
    (tmp_path / "link").symlink_to(check.checkout)
    causes = {"letter": "not a ZIP file", "no/a.zip": "No such file", ".": "not a regular file"}
    for option in ("--import", "--export"):
        for name, cause in causes.items():
            with pytest.raises(SystemExit, match=cause):
                check(f"{option} {tmp_path / name}")
    with pytest.raises(SystemExit, match="is in the checkout"):
        check(f"--export {tmp_path}/link/a.zip")
    assert (tmp_path / "letter").read_text() == "text"
    assert not (check.checkout / "a.zip").exists()


def test_an_export_replaces_another_only_if_no_run_is_lost(check, elsewhere, tmp_path, capsys):
    a, b = Stage("a", [PASSES]), Stage("b", [PASSES])
    export = f"--export {tmp_path}/a.zip"
    with pytest.raises(SystemExit, match="nothing to export"):
        check(export, a)
    assert check("", a) == check(export, a) == elsewhere("", b) == 0
    with pytest.raises(SystemExit, match="it has 1 run that this checkout lacks"):
        elsewhere(export, b)
    elsewhere(f"--import {tmp_path}/a.zip", b)
    assert "the stages that this checkout lacks: a." in capsys.readouterr().out
    assert elsewhere(export, b) == 0
    assert "Exported 2 runs" in capsys.readouterr().out


def test_a_full_disk_leaves_the_earlier_export(check, tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    check("", Stage("a", [PASSES]))
    check(f"--export {tmp_path}/a.zip")
    before = (tmp_path / "a.zip").read_bytes()
    monkeypatch.setattr(zipfile.ZipFile, "write", fail)
    with pytest.raises(SystemExit, match="No space left"):
        check(f"--export {tmp_path}/a.zip")
    assert (tmp_path / "a.zip").read_bytes() == before


@pytest.mark.parametrize("arguments", ["--export x a", "--import x a", "--export x --short"])
def test_an_archive_cannot_be_limited_to_some_results(check, capsys, arguments):
    with pytest.raises(SystemExit):
        check(arguments, Stage("a", [PASSES]))
    assert "no stage or form" in capsys.readouterr().err


def test_the_table_says_how_long_the_check_took_without_its_pauses(check, capsys):
    stages = [Stage(name, [PASSES]) for name in "abc"]
    tree = SourceTree(check.checkout)

    def ran(name, first_minute, minutes, outcome="passed", product=tree.product):
        identity = name, product, tree.id_for(stages[0]), "normal", "a.log"
        return record.Result(*identity, first_minute * 60, outcome, "", minutes * 60)

    results = [
        ran("a", 0, 500, product="another"),
        ran("a", 1000, 7, "failed"),
        ran("a", 2000, 60),
        ran("b", 2010, 20),
        ran("c", 3000, 5),
    ]
    check.write(run.DIRECTORY / "results.json", record.encode(results))
    assert check("--table", *stages) == 0
    times = re.findall(r"\d+ h \d+ min", capsys.readouterr().out)
    assert times == ["1 h 05 min", "1 h 25 min", "1 h 12 min"]


def test_a_pass_counts_only_for_forms_that_are_no_longer(check):
    stages = Stage("a", ["do {1|2|3}"]), Stage("b", ["do 4"])
    check("--short", *stages)
    assert [check.row(name)[1] for name in "ab"] == ["passed (short)", "passed"]
    assert check("--table", *stages) == 1
    assert [check(form, *stages) for form in ("", "--short", "--full", "")] == [0] * 4
    assert check.calls() == ["1", "4", "2", "3"]


def test_a_second_attempt_does_not_hide_a_failure(check):
    stage = Stage("a", ["do 'open(\".nox/b\").close()'"])
    check("", stage)
    check.write(".nox/b", "")
    check("", stage)
    assert check.row("a")[1:] == ("passed", "other failures on this product: 1")


def test_a_name_selects_a_stage_or_its_group(check, capsys):
    stages = Stage("a-1", ["do 1"]), Stage("a-2", ["do 2"]), Stage("ab", ["do 3"])
    assert check("a-2 a", *stages) == 0
    assert check.calls() == ["2", "1"]
    assert "2 of 3 stages have passed" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        check("b", *stages)
    assert "no such stage: b" in capsys.readouterr().err


def test_a_stage_fails_at_its_limit(check, monkeypatch):
    monkeypatch.setitem(run.LIMIT_MINUTES, "normal", 0.002)
    monkeypatch.setattr(commands, "CLEAN_UP_SECONDS", 0)
    stubborn = "do 'from signal import *; signal(SIGINT, SIG_IGN); pause()'"
    assert check("", Stage("a", [stubborn])) == 1
    assert check.row("a")[1] == "failed"
    assert "stopped at the limit" in check.row("a")[2]


@pytest.mark.parametrize("option", ["", "--preflight"])
def test_two_checks_do_not_run_at_once(check, option):
    check("--table")
    with (check.checkout / run.DIRECTORY / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(SystemExit, match="already running"):
            check(option, Stage("a", [PASSES]))


def test_the_preflight_runs_no_stage(check):
    assert check("--preflight", Stage("a", [FAILS])) == 0
    assert check("--preflight --table", Stage("a", [FAILS])) == 1
    assert check.row("a")[2] == "never started"


def test_the_preflight_needs_only_what_nox_has():
    script = "import sys, tests.release_check.run; assert not {'nefia', 'trio'} & {*sys.modules}"
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True)


@pytest.mark.usefixtures("restored_signals")
@pytest.mark.parametrize(
    ("inherited", "then", "row"),
    [
        (signal.SIG_DFL, PAUSES, ("not run", "interrupted")),
        (signal.SIG_IGN, PASSES, ("passed", "")),
    ],
)
def test_a_closed_terminal_interrupts_it_except_under_nohup(check, inherited, then, row):
    signal.signal(signal.SIGHUP, inherited)
    run.interrupt_on_signals()
    check("", Stage("a", [HANGS_UP, then]))
    assert check.row("a")[1:] == row


@pytest.mark.parametrize("text", ["", '[{"stage": "", "tree": "", "form": "", "outcome": ""}]'])
def test_damaged_results_and_a_missing_repository_are_named(check, text):
    check("--table")
    (check.checkout / run.DIRECTORY / "results.json").write_text(text)
    with pytest.raises(SystemExit, match=r"results\.json is corrupt"):
        check("--table")
    shutil.rmtree(check.checkout / ".git/objects")
    with pytest.raises(SystemExit, match="in a git clone"):
        check("--table")
