"""Skips and shards, in real runs of pytest."""

import re
import subprocess
import sys

import pytest

from tests import ROOT

pytestmark = pytest.mark.slow

LACKS, ELSEWHERE = "pytest.skip('needs wg')", "pytest.skip('needs the guest')"


def run_pytest(directory, bodies, *arguments):
    for number, body in enumerate(bodies):
        (directory / f"test_{number}.py").write_text(f"import pytest\ndef test(): {body}\n")
    argv = (sys.executable, "-m", "pytest", "-v", "-p", "tests.release_check.plugin", *arguments)
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(argv, cwd=directory, env=variables, capture_output=True, text=True)


@pytest.mark.release
@pytest.mark.parametrize(
    ("bodies", "arguments", "status", "notice"),
    [
        (["pass", ELSEWHERE], "", 0, ""),
        (["pass", LACKS], "-p xdist.plugin -n 1", 77, "NOT TESTED: 1 skipped (needs wg)"),
        ([ELSEWHERE], "", 77, "NOT TESTED: no test has run"),
        (["assert 0", LACKS], "", 1, ""),
        (["pass"], "--collect-only", 0, ""),
    ],
)
def test_a_skip_is_no_pass_and_hides_no_failure(tmp_path, bodies, arguments, status, notice):
    done = run_pytest(tmp_path, bodies, *arguments.split())
    assert (done.returncode, done.stderr.strip()) == (status, notice)


def test_the_shards_run_each_test_once(tmp_path):
    output = "".join(run_pytest(tmp_path, ["pass"] * 3, f"--shard={n}/2").stdout for n in (1, 2))
    assert re.findall(r"test_(\d).py::test PASSED", output) == ["0", "2", "1"]
