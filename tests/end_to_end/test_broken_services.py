"""On real daemons, one broken service harms no other."""

import pytest

from tests.lab.hosts import needs_hosts
from tests.lab.network import VIRTUAL_IP
from tests.lab.services import command, virtual_ip, web_server
from tests.releases import RELEASES
from tests.waiting import at_leisure

pytestmark = [pytest.mark.netns, needs_hosts]

NO_DATA = {"accept_local_data": []}


def starts_unless(mark, name, **keys):
    script = f"test ! -e {mark} && exec sleep infinity"
    check = ["test", "!", "-e", str(mark)]
    return command(name, "sh", "-c", script, check=check, **NO_DATA, **keys)


def service(machine, name):
    return next(each for each in machine.status()["services"] if each["name"] == name)


def test_a_broken_broker_holds_up_only_its_bridge(site):
    (mark := site.directory / "broken").touch()
    broker = starts_unless(mark, "broker", on_failure="retry")
    bridge = command("bridge", "sleep", "infinity", requires=["broker"], **NO_DATA)
    site.configure(services=[virtual_ip(), broker, bridge, web_server() | NO_DATA])
    site.cluster.form()

    site.add_client(VIRTUAL_IP, port=80)
    leader = site.leader()
    assert service(leader, "broker")["failures"] > 0
    assert "nefia service stop broker" in service(leader, "bridge")["error"]

    mark.unlink()
    assert site.serving() is leader


def test_a_broken_worker_moves_nothing(site):
    mark = site.directory / "broken"
    backup = starts_unless(mark, "backup", finishes_jobs=True)
    site.form(virtual_ip(), backup, web_server() | NO_DATA)
    leader = site.settle()
    term = leader.status()["term"]

    mark.touch()
    at_leisure(lambda: service(leader, "backup")["failures"] > 4, "the worker keeps failing")

    assert leader.status()["term"] == term
    assert service(leader, "web")["state"] == "running"


def test_the_new_defaults_are_no_drift_beside_the_previous_release(site):
    old, new, _ = site.machines
    old.release = RELEASES[-1]
    site.form(
        virtual_ip(),
        command("default", "sleep", "infinity", finishes_jobs=True, **NO_DATA),
        command("auto", "sleep", "infinity", finishes_jobs=True, on_failure="auto", **NO_DATA),
    )
    for leader in (new, old):
        if (serving := site.settle()) is not leader:
            serving.ok("cluster", "transfer-leader", "--to", leader.node_id)
        assert site.healthy() is leader
        assert [each["config_drift"] for each in leader.call("members")["members"]] == [None] * 3
