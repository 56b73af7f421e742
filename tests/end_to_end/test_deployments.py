"""Real daemons report a deployment that has gone wrong, or that would leave the servers unequal."""

import json
import re

import pytest

from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.joining import votes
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


def test_a_standby_that_takes_over_with_edits_is_blamed_even_after_its_restart(workdir):
    with machines(workdir, 3) as (cluster, (leader, standby, witness)):

        def drift():
            members = standby.call("members")["members"]
            return {each["id"]: each["config_drift"] for each in members if each["config_drift"]}

        leader.found([shop_of(leader)])
        standby.join(leader)
        witness.join(leader, "--witness")
        leader.ok(*PUSH)
        standby.stop()
        standby.write("shop/version", "VERSION=2\n")
        standby.start()
        blamed = {"node-2": f"{standby.seen}/shop"}
        at_leisure(lambda: standby.ask("members") and drift() == blamed, "the standby has drift")

        leader.kill()
        at_leisure(standby.runs_services, "the standby serves")
        faults = {each["code"]: each["message"] for each in standby.call("status")["faults"]}
        assert f"{standby.seen}/shop" in faults["unpushed_files_run"]
        leader.start()
        at_leisure(lambda: leader.ask("members") and votes(leader), "the former leader is back")
        at_leisure(lambda: drift() == blamed, "only the new leader has drift")
        assert "nefia config push --force" in standby.call("status")["warning"]

        leader.ok(*PUSH, "--force")
        assert standby.tree("shop")["version"] == "VERSION=1\n"
        cluster.wait_healthy()
        at_leisure(lambda: not drift(), "no drift is left")
        assert standby.runs_services()
        assert "faults" not in standby.call("status")

        standby.write("shop/version", "VERSION=3\n")
        at_leisure(lambda: drift() == blamed, "the leader has drift again")
        standby.ok("service", "restart", "web")
        at_leisure(lambda: [*drift()] == ["node-1"], "the restart has applied the edit")
