"""On real daemons, one broken service harms no other."""

import pytest

from tests.lab.hosts import needs_hosts
from tests.lab.network import VIRTUAL_IP
from tests.lab.observer import Check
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
    assert service(leader, "bridge")["held_up_by"] == "broker"

    mark.unlink()
    assert site.serving() is leader


def test_a_server_starts_although_an_earlier_one_cannot(site):
    (mark := site.directory / "broken").touch()
    broker = starts_unless(mark, "broker", on_failure="retry")
    site.configure(services=[broker, web_server() | NO_DATA])
    site.cluster.form()

    leader = site.leader()
    at_leisure(lambda: service(leader, "web")["state"] == "running", "the web server runs")
    assert service(leader, "broker")["state"] != "running"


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


def form_with_data(site, *others):
    """Return the holder of the service `shop`, once all services run there."""
    (rows := site.directory / "rows").mkdir()
    site.configure(services=[*others, command("shop", "sleep", "infinity", data=[str(rows)])])
    site.cluster.form()
    holder = site.machines[1]
    holder.ok("data", "accept")
    assert site.serving() is holder
    return holder


def test_the_address_leaves_a_holder_of_data_that_fails_its_check(site):
    can_run = ["sh", "-c", f"test ! -e {site.directory}/$NEFIA_NODE_ID.broken"]
    holder = form_with_data(site, virtual_ip() | {"can_run": can_run}, web_server() | NO_DATA)

    (mark := site.directory / f"{holder.node_id}.broken").touch()
    at_leisure(lambda: site.leader() is not holder, "the lead leaves the holder")
    site.add_client(VIRTUAL_IP, port=80)
    assert service(site.leader(), "shop")["state"] == "waiting"

    site.observer.waive(Check.WRONG_DOWNTIME, because="the client does not use the shop")
    mark.unlink()
    assert site.serving() is holder


def test_the_services_stay_with_their_data_during_an_upgrade(site):
    *older, newer = site.machines
    for machine in older:
        machine.release = RELEASES[-1]
    newer.configure(priority=90)
    holder = form_with_data(site, virtual_ip())
    assert site.settle() is holder

    for machine in older:
        assert machine.stop() == 0
        machine.release = None
        machine.start()
        machine.wait_ready()
        assert site.serving() is holder
    assert site.settle() is holder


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
