"""The base system stands alone: a cluster runs from a copy of nefia that lacks the hub."""

import shutil
import subprocess
import sys

import pytest

from tests import ROOT
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.source_modules import HUB

pytestmark = [pytest.mark.realtime, pytest.mark.executes]

HUB_IN_THE_LIST = '    "hub": _HUB,\n'


@pytest.fixture
def python(workdir):
    """The command for a Python whose nefia lacks the hub's packages and its line in the list."""
    copy = workdir / "base"
    shutil.copytree(ROOT / "nefia", copy / "nefia")
    for package in HUB:
        shutil.rmtree(copy / package.replace(".", "/"))
    features = copy / "nefia/features.py"
    features.write_text(features.read_text().replace(HUB_IN_THE_LIST, ""))
    return ["env", f"PYTHONPATH={copy}", sys.executable, "-P"]


def test_a_cluster_runs_without_the_hub(workdir, python):
    class WithoutHub(Daemon):
        def argv(self, *arguments):
            return [*python, *super().argv(*arguments)[1:]]

    missing = subprocess.run([*python, "-c", "import nefia.hub"], capture_output=True, text=True)
    assert "ModuleNotFoundError" in missing.stderr
    snapshot = str(workdir / "saved.snapshot")

    with new_cluster(workdir, raft=PATIENT, of=WithoutHub) as cluster:
        old = cluster.form().wait_leader()
        commands = old.ok("--help")
        assert "queue" in commands
        assert "Manage the VPN" not in commands
        assert "--no-vpn" in old.ok("setup", "--help")
        old.ok("config", "check")
        old.call("queue_push", payload="saved")
        old.ok("snapshot", "save", snapshot)
        old.call("queue_push", payload="later")
        old.kill()

        new = cluster.wait_leader()
        new.ok("snapshot", "restore", "--yes", snapshot)
        old.start()
        cluster.wait_healthy()
        cluster.wait_equal()
        assert len(all_tasks(old)) == 1
