"""Real daemons report a deployment that has gone wrong, or that would leave the servers unequal."""

import json
import re

import pytest

from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines, script, shop_of
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

PUSH = ("config", "push", "--yes")


def test_a_command_without_a_check_that_crashes_after_some_seconds_fails_the_push(workdir):
    with machines(workdir, 1) as (_, [leader]):
        leader.found([shop_of(leader, on_failure="retry")])
        at_leisure(leader.runs_services, "the first version runs")
        script(leader, "web", "sleep 4; echo No module named stripe; exit 1")
        said = leader.refused(*PUSH)
        assert "No module named stripe" in said
        assert "shared_data" not in said


def test_a_deleted_file_does_not_stay_on_another_server_unnoticed(workdir):
    with machines(workdir, 2) as (_, (leader, standby)):
        shop = shop_of(leader)
        paths = [f"{leader.seen}/etc/{name}" for name in ("old one.js", "kept.js")]
        leader.write("etc/old one.js", "")
        leader.write("etc/kept.js", "")
        leader.found([shop | {"files": shop["files"] + paths}])
        standby.join(leader)

        (leader.disk / "etc/old one.js").unlink()
        leader.write("nefia/nefia.yaml", json.dumps(leader.settings() | {"services": [shop]}))
        commands = re.findall(r"on (node-\d): (.*)", leader.refused(*PUSH))
        assert commands == [("node-2", f"rm -r '{paths[0]}'")]
        assert standby.tree("etc").keys() == {"old one.js", "kept.js"}

        (standby.disk / "etc/old one.js").unlink()
        assert f"is no longer copied, and stays here: {paths[1]}" in leader.ok(*PUSH)
        assert standby.tree("etc").keys() == {"kept.js"}


def test_a_crash_that_starts_an_unpushed_edit_is_a_fault_until_the_push(workdir):
    with machines(workdir, 1) as (_, [leader]):

        def has_fault():
            return "unpushed_files_run" in json.dumps(leader.call("status"))

        shop = shop_of(leader)
        crash = f"{leader.seen}/crash"
        script(leader, "web", f"while [ ! -e {crash}$VERSION ]; do sleep 0.1; done; exit 1")
        leader.found([shop])
        leader.ok(*PUSH)
        leader.write("shop/version", "VERSION=2\n")
        assert not has_fault()

        leader.write("crash1", "")
        at_leisure(has_fault, "status has the fault")
        assert leader.cli("status", "--check").returncode != 0
        leader.ok(*PUSH)
        assert not has_fault()
