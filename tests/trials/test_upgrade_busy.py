"""A rolling upgrade of a hub in use.

It has open connections, DNS, a policy with expectations, a running job, an alert channel and a
Reactor rule.
"""

from __future__ import annotations

import shlex
import sys
import threading
from pathlib import Path

from nefia.state.codec import FEATURES
from tests.lab import faults
from tests.lab.chat import Chat
from tests.lab.cluster import all_tasks
from tests.lab.conversations import lost_among
from tests.lab.dns import INTRANET, NameServer, needs_dns, seconds_until
from tests.lab.jobs import JOB
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.moves import Moves
from tests.lab.network import DUAL_STACK, VIRTUAL_IP
from tests.lab.office_hub import OfficeHub
from tests.lab.services import command
from tests.lab.site import Site
from tests.lab.tunnels import HUB_IN_TUNNEL, IPV4, needs_wireguard
from tests.releases import RELEASES
from tests.releases.installed import program_of
from tests.waiting import until

pytestmark = [needs_wireguard, needs_dns]

CLOSED = "192.0.2.199"
"""An address of the server that no rule opens."""
POLICY = f"""
default: group:staff
names:
  payroll: {CLOSED}
rules:
  - {{group: staff, to: [{IPV4.server}, {HUB_IN_TUNNEL}]}}
expectations:
  - {{group: staff, does_not_reach: payroll}}
"""
JOB_SECONDS = 3.0
"""A job goes on for this long after its node's upgrade has begun."""
RULE = {
    "name": "all",
    "match": {"type": "*"},
    "do": [{"action": "enqueue", "queue": "events", "payload": {"type": "${type}", "id": "${id}"}}],
}


def worker(directory: Path) -> dict:
    """Each node's worker is of that node's version, as it is after a package's upgrade."""
    nefia = directory / "nefia"
    nefia.write_text(f'#!/bin/sh\n. "{directory}/$NEFIA_NODE_ID.sh"\n')
    nefia.chmod(0o755)
    job = ["sh", "-c", "; ".join(JOB.strip().splitlines()), directory]
    return command("worker", nefia, "queue", "work", "--queue=jobs", "--", *job, stop_timeout="10m")


def install(site: Site, machine: NamespaceMachine, release: str | None) -> None:
    machine.release = release
    program = program_of(release, "nefia") if release else [sys.executable, "-m", "nefia"]
    (site.directory / f"{machine}.sh").write_text(f'exec {shlex.join(program)} "$@"\n')


def upgrade_beside_a_job(site: Site, machine: NamespaceMachine) -> None:
    task_id = site.serving().call("queue_push", queue="jobs", payload=None)["task"]["id"]
    starts = site.directory / f"{task_id}.begun"
    until(starts.exists, "the job runs")
    ending = threading.Timer(JOB_SECONDS, (site.directory / f"{task_id}.go").touch)
    ending.start()
    with faults.stop(machine):
        ending.join()
        install(site, machine, None)
    leader = site.settle()
    until(
        lambda: leader.call("queue_get", id=task_id)["task"]["state"] == "done", "the job is done"
    )
    assert len(starts.read_text().split()) == 1, "the job has run again"


def events(site: Site, kind: str) -> list[str]:
    """Return the ids of the events of this type that the rule has handled."""
    payloads = (task["payload"] for task in all_tasks(site.serving(), queue="events"))
    return [each["id"] for each in payloads if each["type"] == kind]


def add_access_rules(hub: OfficeHub) -> None:
    laptop = hub.laptops[0]
    hub.server.run("ip", "address", "add", f"{CLOSED}/24", "dev", "eth0")
    laptop.host.run("wg-quick", "down", str(laptop.file))
    laptop.connect(IPV4.server, CLOSED)
    until(lambda: laptop.reaches(hub.server, CLOSED), "everything is open without rules")
    file = hub.site.directory / "access.yaml"
    file.write_text(POLICY)
    hub.site.serving().ok("tunnel", "access", "apply", str(file))


def add_dns(site: Site) -> None:
    upstream = NameServer(site, 53, intranet=IPV4.server)
    site.serving().ok("tunnel", "dns", "on", "--upstream", upstream.ip, "--allow", "staff")
    site.serving().ok("tunnel", "dns", "name", "files", IPV4.server)


def assert_rules_and_names_hold(hub: OfficeHub) -> None:
    hub.await_server()
    assert not hub.laptops[0].reaches(hub.server, CLOSED)
    opening = hub.site.serving().cli("tunnel", "access", "allow", "staff", "payroll")
    assert "must not reach payroll" in opening.stderr
    for name in (INTRANET, "files.vpn.internal"):
        seconds_until(hub.laptops[1].host, name, [IPV4.server])


def test_connections_survive_and_each_job_and_event_is_handled_once(workdir: Path) -> None:
    with Site(workdir, network=DUAL_STACK) as site:
        for machine in site.machines:
            install(site, machine, RELEASES[-1])
        reactor = {"name": "reactor", "kind": "reactor", "listen": "0.0.0.0:9500", "rules": [RULE]}
        hub = OfficeHub(site)
        hub.form(*hub.services(nat_source=VIRTUAL_IP), reactor, worker(workdir))
        add_access_rules(hub)
        add_dns(site)
        chat = Chat(hub)
        hub.await_endpoints()
        site.add_client(HUB_IN_TUNNEL, on=hub.laptops[1].host)
        moves = Moves(site)
        with hub.traffic(IPV4) as traffic:
            for machine in moves.in_turn():
                hub.await_copies(len(traffic))
                upgrade_beside_a_job(site, machine)
                assert_rules_and_names_hold(hub)
                site.serving().ok("event", "send", "--type", "test.step", "--id", machine.node_id)
            until(lambda: site.serving().status()["feature_level"] == FEATURES, "the level rises")
            hub.await_copies(len(traffic))
            moves.switch_over()
            assert lost_among(traffic) == {}
        until(lambda: len(events(site, "nefia.failover")) >= 2, "the rule has heard of both moves")
        assert len(events(site, "nefia.failover")) == 2
        assert sorted(events(site, "test.step")) == ["node-1", "node-2", "node-3"]
        assert not (workdir / "overlap").exists()
        assert_rules_and_names_hold(hub)

        lost = site.settle()
        chat.forget()
        with faults.kill(lost):
            chat.hears(f"{lost.node_id} is down")
