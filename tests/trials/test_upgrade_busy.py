"""A rolling upgrade of a hub in use.

It has open connections, DNS, a policy with expectations, a running job, an alert channel, a
Reactor rule, keys in the store, and writers that repeat their requests.
"""

import json
import shlex
import sys
import threading
from pathlib import Path
from typing import Any

from nefia.state.codec import FEATURES
from nefia.storage.snapshot.format import SNAPSHOT_FORMAT
from tests.lab import faults
from tests.lab.chat import Chat
from tests.lab.cluster import all_tasks, store_of
from tests.lab.conversations import lost_among
from tests.lab.dns import INTRANET, NameServer, needs_dns, seconds_until
from tests.lab.jobs import JOB
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.moves import Moves
from tests.lab.network import DUAL_STACK, VIRTUAL_IP
from tests.lab.office_hub import OfficeHub
from tests.lab.reactors import write_token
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


def without_times(answer: Any) -> Any:
    """Drop the times of tasks. A node converts them from cluster time for each answer."""
    return json.loads(
        json.dumps(answer),
        object_hook=lambda fields: {
            key: it for key, it in fields.items() if not key.endswith("_at")
        },
    )


class Writers:
    """Clients that act as if their answers were lost: they repeat each write, with its request id.

    The first writes are in the nodes' snapshots, and the others only in their logs.
    """

    def __init__(self, site: Site) -> None:
        self._site = site
        self._first_answers: list[tuple[str, dict, dict]] = []
        self._write_each_kind("in a snapshot")
        site.cluster.wait_equal()
        for machine in site.machines:
            machine.call("snapshot")
        self._write_each_kind("in the log")
        self._stored = self._stored_on(site.serving())

    def _write_each_kind(self, key: str) -> None:
        first = self._write("kv_put", key=key, value="first")
        self._write("kv_put", key=key, value="zwölf", if_version=first["version"])
        self._write("kv_put", key=f"deleted {key}", value="", if_version=0)
        self._write("kv_delete", key=f"deleted {key}")
        self._write("queue_push", queue="unanswered", payload=key)

    def _write(self, action: str, **params: object) -> dict:
        params["request_id"] = f"unanswered-{len(self._first_answers)}"
        answer = self._site.serving().call(action, **params)
        self._first_answers.append((action, params, without_times(answer)))
        return answer

    @staticmethod
    def _stored_on(machine: NamespaceMachine) -> tuple[list, list]:
        keys = machine.call("kv_list", consistency="local")["entries"]
        return keys, without_times(all_tasks(machine, queue="unanswered"))

    def assert_repeats_change_nothing(self) -> None:
        for machine in self._site.machines:
            for action, params, first_answer in self._first_answers:
                answer = machine.call(action, forward=True, **params)
                assert without_times(answer) == first_answer
        self._site.cluster.wait_equal()
        for machine in self._site.machines:
            assert self._stored_on(machine) == self._stored


def restart_from_new_snapshots(site: Site) -> None:
    # A snapshot has the oldest format that can hold it. The library's writes leave it a slot.
    kv = store_of(site.serving())
    kv.delete("new", if_version=kv.put("new", "").version)
    site.cluster.wait_equal()
    moves = Moves(site)
    for machine in moves.in_turn():
        saved = machine.json("snapshot", "save", str(site.directory / f"{machine}.snapshot"))
        assert saved["format"] == SNAPSHOT_FORMAT
        moves.restart(machine)


def test_connections_survive_and_each_job_event_and_write_is_handled_once(workdir: Path) -> None:
    with Site(workdir, network=DUAL_STACK) as site:
        for machine in site.machines:
            install(site, machine, RELEASES[-1])
        reactor = {"name": "reactor", "kind": "reactor", "listen": "0.0.0.0:9500", "rules": [RULE]}
        reactor["token_file"] = write_token(workdir / "reactor-token")
        hub = OfficeHub(site)
        hub.form(*hub.services(nat_source=VIRTUAL_IP), reactor, worker(workdir))
        add_access_rules(hub)
        add_dns(site)
        chat = Chat(hub)
        hub.await_endpoints()
        site.add_client(HUB_IN_TUNNEL, on=hub.laptops[1].host)
        writers = Writers(site)
        moves = Moves(site)
        with hub.traffic(IPV4) as traffic:
            for machine in moves.in_turn():
                hub.await_copies(len(traffic))
                upgrade_beside_a_job(site, machine)
                assert_rules_and_names_hold(hub)
                writers.assert_repeats_change_nothing()
                site.serving().ok("event", "send", "--type", "test.step", "--id", machine.node_id)
            until(lambda: site.serving().status()["feature_level"] == FEATURES, "the level rises")
            writers.assert_repeats_change_nothing()
            hub.await_copies(len(traffic))
            moves.switch_over()
            assert lost_among(traffic) == {}
        until(lambda: len(events(site, "nefia.failover")) >= 2, "the rule has heard of both moves")
        assert len(events(site, "nefia.failover")) == 2
        assert sorted(events(site, "test.step")) == ["node-1", "node-2", "node-3"]
        assert not (workdir / "overlap").exists()
        assert_rules_and_names_hold(hub)

        restart_from_new_snapshots(site)
        writers.assert_repeats_change_nothing()

        lost = site.settle()
        chat.forget()
        with faults.kill(lost):
            chat.hears(f"{lost.node_id} is down")
