"""Deploying a Python program by `nefia config push`, on nodes that have their own files."""

import json
import tempfile
from pathlib import Path

import pytest

from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.releases import RELEASES
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

PROGRAM = "import time, rows\ntime.sleep(1000)\n"


@pytest.fixture
def in_opt():
    """Nothing below /tmp is compared, since a service may write there."""
    with tempfile.TemporaryDirectory(prefix="nefia-", dir="/opt") as name:
        yield Path(name)


def importer(machine, **keys):
    machine.write("src/importer.py", PROGRAM)
    machine.write("src/rows.py", "VERSION = 1\n")
    run = ["/usr/bin/python3", f"{machine.seen}/src/importer.py"]
    env = {"PYTHONDONTWRITEBYTECODE": ""}
    return {"name": "importer", "kind": "command", "run": run, "env": env} | keys


def drift_seen_by(leader):
    return [each["config_drift"] for each in leader.call("members")["members"]]


def test_a_push_is_refused_for_a_program_that_differs_and_is_not_copied(in_opt):
    with machines(in_opt, 2) as (_, (first, second)):
        first.found([importer(first)])
        second.join(first)
        unlisted = importer(first, name="other", run=["/bin/sh", f"{first.seen}/src/rows.py"])
        own = first.config.read_text()
        first.config.write_text(json.dumps(first.settings() | {"services": [unlisted]}))
        assert "name it in the service's files:" in first.refused("config", "push", "--yes")
        first.config.write_text(own)

        importer(second)
        assert "differs" not in first.ok("config", "push", "--yes")

        first.write("src/importer.py", f"{PROGRAM}# the second version\n")
        said = first.refused("config", "push", "--yes")
        assert f"different versions of {first.seen}/src/importer.py" in said
        first.ok("config", "push", "--yes", "--force")

        first.write("src/importer.py", PROGRAM)
        first.write("src/rows.py", "VERSION = 2\n")
        in_directory = importer(second, directory=f"{first.seen}/src")
        first.config.write_text(json.dumps(first.settings() | {"services": [in_directory]}))
        first.write("src/.env", "PASSWORD=new")
        second.write("src/.env", "PASSWORD=old")
        said = first.refused("config", "push", "--dry-run")
        assert f"{first.seen}/src/.env" in said
        assert f"{first.seen}/src/rows.py" in said

        declared = in_directory | {"accept_local_data": [f"{first.seen}/src"]}
        first.config.write_text(json.dumps(first.settings() | {"services": [declared]}))
        first.ok("config", "push", "--dry-run")

        first.write("src/importer.py", f"{PROGRAM}# the second version\n")
        listed = importer(second, files=[f"{first.seen}/src"])
        first.config.write_text(json.dumps(first.settings() | {"services": [listed]}))
        assert "differs" not in first.ok("config", "push", "--yes")
        assert "the second version" in second.tree("src")["importer.py"]


def test_no_planned_move_runs_the_old_script(in_opt):
    with machines(in_opt, 3) as (cluster, (first, second, third)):
        first.found([importer(first)])
        for each in (second, third):
            importer(each)
            each.join(first)
        cluster.wait_healthy()

        edited = f"{PROGRAM}# the second version\n"
        first.write("src/importer.py", edited)
        for move in ("transfer-leader", "transfer-leader --to node-2", "drain node-1"):
            assert "another version of" in second.refused("cluster", *move.split())
        assert "another version of" in first.refused("cluster", "remove-peer", "node-1", "--yes")
        assert "would take over" in first.refused("drill", "--kind", "kill", "--yes")
        assert first.runs_services()

        third.write("src/importer.py", edited)
        assert "node-3 is the leader" in first.ok("cluster", "transfer-leader")
        at_leisure(third.runs_services, "the new leader runs the script")
        third.ok("cluster", "transfer-leader", "--to", "node-2", "--force")

        at_leisure(second.runs_services, "the old script runs")
        second.stop()
        at_leisure(lambda: first.runs_services() or third.runs_services(), "it has handed over")


@pytest.mark.parametrize("release", [None, RELEASES[-1]])
def test_bytecode_is_no_drift_and_an_edited_module_is_copied(workdir, release):
    """The program is below /tmp, where a confined command can write its bytecode."""
    with machines(workdir, 2) as (cluster, (first, second)):
        first.release = release
        first.found([importer(first, files=[f"{first.seen}/src"])])
        at_leisure((first.disk / "src/__pycache__").exists, "Python has compiled the module")
        first.write("src/__pycache__/copied", "")
        first.ok("config", "push", "--yes")
        second.join(first)
        at_leisure(lambda: "1" in second.versions(), "the new node has the push")
        assert not (second.disk / "src/__pycache__/copied").exists()

        for leader in (first, second):
            cluster.lead_with(leader)
            at_leisure(lambda it=leader: drift_seen_by(it) == [None, None], "both are compared")
        at_leisure((second.disk / "src/__pycache__").exists, "the next leader has compiled it")

        for version, sender in enumerate((first, second), 2):
            sender.write("src/rows.py", f"VERSION = {version}\n")
            if release is None:
                at_leisure(lambda: any(drift_seen_by(second)), "the edit is drift")
            sender.ok("config", "push", "--yes")
            for each in (first, second):
                assert (each.disk / "src/rows.py").read_text() == f"VERSION = {version}\n"
            at_leisure(lambda: drift_seen_by(second) == [None, None], "no drift is left")
