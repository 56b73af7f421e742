"""The manual's upgrade.sh ends with 0 if all that is left is a request for a new key."""

import os
import subprocess
from types import SimpleNamespace

import pytest

from nefia.cli.cluster.status import _described
from tests.manual.pages import program


@pytest.mark.parametrize(
    ("codes", "exit_code"),
    [
        ((), 0),
        (("containers_not_fenced", "recheck_undecided"), 0),
        (("containers_not_fenced", "config_drift"), 1),
    ],
)
def test_the_last_check_accepts_only_requests_for_keys(tmp_path, codes, exit_code):
    faults = (SimpleNamespace(is_seen_here=True, message="a fault", code=each) for each in codes)
    (tmp_path / "faults").write_text("".join(f"degraded: {_described(it)}\n" for it in faults))
    programs = {
        "upgrade.sh": program("docs/operate/upgrading.md", "upgrade.sh"),
        "sleep": "#!/bin/sh\n",
        "ssh": """#!/bin/sh
            case $* in
                *apt-get*) touch upgraded ;;
                *--check*) if [ -e upgraded ] && [ -s faults ]; then cat faults >&2; exit 3; fi ;;
            esac
        """,
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    argv = ["./upgrade.sh", os.devnull, "node-1"]
    done = subprocess.run(argv, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == exit_code
    assert done.stderr.count("needs a new key") == len({*codes} - {"config_drift"})
