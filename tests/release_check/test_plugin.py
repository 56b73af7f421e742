"""Skips and resumed runs, in real runs of pytest."""

import subprocess
import sys

import pytest

from tests import ROOT

pytestmark = pytest.mark.release

WITH_A_WORKER = "-p xdist.plugin -n 1"
HEADER = """
import os, pytest
def note(name): print(name, file=open("calls", "a"), flush=True)
def is_fixed(): return os.path.exists("fixed")
"""
RESUMED = """
@pytest.fixture
def leak():
    yield
    assert is_fixed()

def test_passes(): note("passes")
def test_fails(): note("fails"); assert is_fixed()
def test_skips(): note("skips"); is_fixed() or pytest.skip("needs wg")
def test_leaks(leak): note("leaks")
@pytest.mark.xfail
def test_known(): note("known"); assert 0
"""
SHARING = """
@pytest.fixture(scope="module")
def cluster(): pass

def test_apart(): note("apart")
def test_first(cluster): note("first")
def test_second(cluster): note("second"); is_fixed() or os._exit(9)
"""


def run_pytest(directory, tests, arguments=""):
    """Return the exit status, the notice, and the notes of the tests that have run."""
    (directory / "test_it.py").write_text(HEADER + tests)
    (directory / "calls").write_text("")
    argv = (sys.executable, "-m", "pytest", "-p", "tests.release_check.plugin", *arguments.split())
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(argv, cwd=directory, env=variables, capture_output=True, text=True)
    return done.returncode, done.stderr.strip(), (directory / "calls").read_text().split()


@pytest.mark.parametrize(
    ("body", "arguments", "status", "notice"),
    [
        ("pass", "", 77, "NOT TESTED: 1 skipped (needs wg)"),
        ("pass", WITH_A_WORKER, 77, "NOT TESTED: 1 skipped (needs wg)"),
        ("assert 0", "", 1, ""),
        ("pass", "--collect-only", 0, ""),
        ("pass", "--resume=it.passed -k nothing", 5, ""),
    ],
)
def test_a_skip_is_no_pass_and_hides_no_failure(tmp_path, body, arguments, status, notice):
    tests = f"def test_a(): {body}\ndef test_b(): pytest.skip('needs wg')"
    assert run_pytest(tmp_path, tests, arguments) == (status, notice, [])


@pytest.mark.parametrize("workers", ["", WITH_A_WORKER])
def test_a_resumed_run_has_only_the_tests_that_have_not_passed(tmp_path, workers):
    arguments = f"--resume=it.passed {workers}"
    everything = ["passes", "fails", "skips", "leaks", "known"]
    assert run_pytest(tmp_path, RESUMED, arguments) == (1, "", everything)

    (tmp_path / "fixed").touch()
    assert run_pytest(tmp_path, RESUMED, arguments) == (0, "", ["fails", "skips", "leaks"])
    assert run_pytest(tmp_path, RESUMED, arguments) == (0, "", [])
    failed = (tmp_path / "it.failed").read_text().split()
    assert failed == ["test_it.py::test_fails", "test_it.py::test_leaks"]


def test_after_a_kill_the_tests_that_share_a_cluster_start_again_together(tmp_path):
    arguments = "--resume=it.passed"
    assert run_pytest(tmp_path, SHARING, arguments) == (9, "", ["apart", "first", "second"])
    (tmp_path / "fixed").touch()
    assert run_pytest(tmp_path, SHARING, arguments) == (0, "", ["first", "second"])
