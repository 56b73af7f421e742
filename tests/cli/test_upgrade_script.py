"""The manual's upgrade.sh, with a stand-in for ssh."""

import json
import os
import subprocess
from types import SimpleNamespace

import pytest

from nefia.cli.cluster.status import _described
from nefia.config import carried_over, load
from tests.cli.fake_daemon import run
from tests.config.old_node import CLOCK, DECLARED
from tests.config.old_node import node as node
from tests.manual.pages import program

MEMBER = {"node_id": "node-1", "bind_addr": "127.0.0.1:9700", "advertise_addr": "127.0.0.1:9700"}
SSH = """#!/bin/sh
case $* in
    *dpkg-deb*) [ ! -e checked ] || cat checked ;;
    *apt-get*) touch upgraded ;;
    *--check*) if [ -e upgraded ] && [ -s faults ]; then cat faults >&2; exit 3; fi ;;
esac
"""


def upgrade(directory, *options):
    script = program("docs/operate/upgrading.md", "upgrade.sh")
    for name, text in {"upgrade.sh": script, "sleep": "#!/bin/sh\n", "ssh": SSH}.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    environment = os.environ | {"PATH": f"{directory}:{os.environ['PATH']}"}
    argv = ["./upgrade.sh", *options, os.devnull, "node-1"]
    return subprocess.run(argv, cwd=directory, env=environment, capture_output=True, text=True)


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
    done = upgrade(tmp_path)
    assert done.returncode == exit_code
    assert done.stderr.count("needs a new key") == len({*codes} - {"config_drift"})


@pytest.mark.parametrize(
    ("service", "state", "options", "goes_on"),
    [
        (CLOCK, "old member", (), False),
        (CLOCK, "old member", ("--yes",), True),
        (DECLARED, "old member", (), True),
        (CLOCK, "old and alone", (), True),
        (CLOCK, "upgraded member", (), True),
    ],
)
def test_it_stops_for_a_command_that_may_leave_its_data(node, service, state, options, goes_on):
    cluster = MEMBER | {"enabled": "member" in state}
    node.path.write_text(json.dumps({"cluster": cluster, "services": [service]}))
    config = load(node.path, state_dir=str(node.state_dir), environ={}, is_root=False)
    (config.data_dir / carried_over.LOG_NAME).mkdir(parents=True)
    if state == "upgraded member":
        carried_over.settle(config)
    checked = run("--state-dir", str(node.state_dir), "config", "check", str(node.path))
    assert checked.exit_code == 0, checked.stderr
    directory = node.path.parent
    (directory / "checked").write_text(checked.stderr)

    done = upgrade(directory, *options)

    assert checked.stderr in done.stdout
    assert (directory / "upgraded").exists() == goes_on
    assert done.returncode == (0 if goes_on else 1)
    assert ("add --yes" in done.stderr) == (not goes_on)
