"""The manual's upgrade.sh, with a stand-in for ssh."""

import os
import subprocess

import pytest

from nefia.base.feature_levels import BEFORE_UPGRADE
from tests import ROOT
from tests.manual.pages import program

SCRIPT = ROOT / "docs/examples/upgrade.sh"
SSH = """#!/bin/sh
case $* in
    *dpkg-deb*) if [ -e refusal ]; then cat refusal >&2; exit 2; fi; [ ! -e notes ] || cat notes ;;
    *apt-get*) touch upgraded ;;
    *--check*) if [ -e upgraded ] && [ -e faults ]; then cat faults >&2; exit 3; fi ;;
esac
"""


def upgrade(directory, *options):
    script = SCRIPT.read_text()
    for name, text in {"upgrade.sh": script, "sleep": "#!/bin/sh\n", "ssh": SSH}.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    environment = os.environ | {"PATH": f"{directory}:{os.environ['PATH']}"}
    argv = ["./upgrade.sh", *options, os.devnull, "node-1"]
    return subprocess.run(argv, cwd=directory, env=environment, capture_output=True, text=True)


def test_the_upgrade_page_shows_the_whole_file():
    assert program("docs/operate/upgrading.md", "upgrade.sh") == SCRIPT.read_text()


@pytest.mark.parametrize("options", [(), ("--yes",)])
def test_it_upgrades_a_healthy_cluster(tmp_path, options):
    assert upgrade(tmp_path, *options).returncode == 0
    assert (tmp_path / "upgraded").exists()


@pytest.mark.parametrize("options", [(), ("--yes",)])
def test_no_option_overrides_the_check(tmp_path, options):
    (tmp_path / "refusal").write_text("services[0].data: is missing")
    done = upgrade(tmp_path, *options)
    assert done.returncode == 1
    assert "services[0].data" in done.stderr
    assert not (tmp_path / "upgraded").exists()


@pytest.mark.parametrize("options", [(), ("--yes",)])
def test_it_stops_for_a_step_that_only_the_operator_can_judge(tmp_path, options):
    (tmp_path / "notes").write_text(f"{BEFORE_UPGRADE} eth1 will no longer be forwarded.")
    done = upgrade(tmp_path, *options)
    assert "eth1" in done.stdout
    assert (tmp_path / "upgraded").exists() == bool(options)
    assert done.returncode == (0 if options else 1)
    assert ("add --yes" in done.stderr) == (not options)


@pytest.mark.release
def test_any_fault_at_the_end_fails_it(tmp_path):
    (tmp_path / "faults").write_text("degraded: needs a new key: a fault")
    done = upgrade(tmp_path)
    assert done.returncode == 1
    assert "a fault" in done.stderr
