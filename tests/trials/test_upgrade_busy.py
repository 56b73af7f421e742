"""A rolling upgrade of a hub in use, and one of a fleet.

The hub has open connections, DNS, a policy with expectations, a running job, an alert channel, a
Reactor rule, keys in the store, and writers that repeat their requests. The fleet has commands in
every state, and a job with timers.
"""

import json
import shlex
import sys
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from nefia.state.codec import FEATURES
from nefia.storage.snapshot.format import SNAPSHOT_FORMAT
from tests.lab import faults
from tests.lab.chat import Chat
from tests.lab.cluster import all_tasks, store_of
from tests.lab.conversations import lost_among
from tests.lab.dns import INTRANET, NameServer, needs_dns, seconds_until
from tests.lab.hosts import TOOLS, needs
from tests.lab.jobs import JOB
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.moves import Moves
from tests.lab.network import DUAL_STACK, VIRTUAL_IP
from tests.lab.office_hub import OfficeHub
from tests.lab.reactors import write_token
from tests.lab.services import command
from tests.lab.site import Site
from tests.lab.ssh import SSHD_PROGRAM
from tests.lab.ssh_hosts import SshHosts
from tests.lab.tunnels import HUB_IN_TUNNEL, IPV4, needs_wireguard
from tests.releases import RELEASES
from tests.releases.installed import program_of
from tests.trials.upgrade_fleet import Commands, log_of, one_after_the_other
from tests.waiting import LIMIT_SECONDS, at_leisure, until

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


def own_nefia(directory: Path) -> Path:
    """Return a program that is of each node's own version, as after a package's upgrade."""
    nefia = directory / "nefia"
    nefia.write_text(f'#!/bin/sh\n. "{directory}/$NEFIA_NODE_ID.sh"\n')
    nefia.chmod(0o755)
    return nefia


def worker(directory: Path) -> dict:
    nefia = own_nefia(directory)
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


@needs_wireguard
@needs_dns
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


class FleetUpgrade:
    """The steps of the scene. The fleet and the job are declared as in the last release's manual.

    The nodes are upgraded in the order `first`, `second`, `last`. The host `away` is down.
    """

    def __init__(self, site: Site) -> None:
        self.site = site
        self.last, self.first, self.second = site.machines
        for machine in site.machines:
            install(site, machine, RELEASES[-1])
        settings = "    ConnectTimeout 10\n    ServerAliveInterval 15\n"
        fleet = site.add(SshHosts(site.directory / "fleet", site.switch, 4, settings))
        *self.hosts, self.away = fleet.hosts
        self.away.switch_off()
        work = (own_nefia(site.directory), "queue", "work", "--queue")
        over_ssh = ("fleet", "--concurrency", "8", "--ssh", "--", "ssh", "-F", fleet.config)
        self.fleet = command("fleet", *work, *over_ssh, accept_local_data=[])
        self.runs = site.directory / "runs"
        job = ("/bin/sh", "-c", f'echo "$NEFIA_TASK_KEY" >>{self.runs}')
        self.with_timers = command("report", *work, "report", "--", *job, accept_local_data=[])
        self.scheduled = command("report", *job, schedule="* * * * *")
        site.form(self.fleet, self.with_timers)
        self.lead_with(self.last)
        self.commands = Commands(site)

    def lead_with(self, machine: NamespaceMachine) -> None:
        self.site.settle()
        self.site.cluster.lead_with(machine)
        assert self.site.serving() is machine

    def timer_fires(self, machine: NamespaceMachine) -> None:
        machine.ok("queue", "push", "--queue=report", "--period=1m", "--wait", "{}")

    def declare(self, machine: NamespaceMachine, report: dict) -> None:
        machine.configure(services=[self.fleet, report])
        machine.reload()

    def leave_failures(self) -> None:
        commands = self.commands
        self.failed = commands.push(self.last, "failed", self.hosts, work="exit 3")
        self.dead = commands.push(self.last, "dead", [self.away], "--max-attempts=1")
        self.retrying = commands.push(self.last, "retrying", [self.away], "--max-attempts=9")
        assert commands.outcomes(self.failed) == {3}
        assert commands.outcomes(self.dead) == {"dead"}

    def upgrade(self, follower: NamespaceMachine) -> None:
        self.timer_fires(follower)
        with faults.stop(follower):
            install(self.site, follower, None)
        self.site.settle()
        self.timer_fires(follower)

    def switch_over(self, name: str, to: NamespaceMachine) -> None:
        """Below the new feature level, a switchover waits for the commands."""
        leader = self.site.settle()
        with ExitStack() as switchover, self.commands.running(to, name, self.hosts) as ids:
            switchover.enter_context(faults.switchover(leader, to))
            until(lambda: leader.status()["services"][0].get("awaits_jobs"), "it waits")
        assert self.site.serving(but=leader) is to
        assert self.commands.outcomes(ids) == {0}

    def declare_a_schedule_too_early(self) -> None:
        """The new leader says that it is held up, and goes on with the timers' runs."""

        def is_held_up() -> bool:
            return "schedule_held_up" in json.dumps(self.first.status())

        self.declare(self.first, self.scheduled)
        at_leisure(is_held_up, "status names the schedule")
        self.timer_fires(self.last)
        self.declare(self.first, self.with_timers)
        at_leisure(lambda: not is_held_up(), "the schedule has gone")

    def crash_a_new_leader_before_the_old_one(self) -> None:
        with self.commands.running(self.last, "crashed", self.hosts) as self.unknown:
            with faults.kill(self.first):
                self.site.serving(but=self.first)
            self.lead_with(self.last)
            assert self.commands.outcomes(self.unknown) == {"unknown"}

    def crash_and_upgrade_the_last_node(self) -> None:
        """The level rises while a command of each version's worker runs."""
        commands = self.commands
        with ExitStack() as lasting:
            old = lasting.enter_context(commands.running(self.first, "of-old", self.hosts[:1]))
            with faults.kill(self.last):
                leader = self.site.serving(but=self.last)
                new = lasting.enter_context(commands.running(leader, "of-new", self.hosts[1:]))
                install(self.site, self.last, None)
            until(lambda: leader.status()["feature_level"] == FEATURES, "the level rises")
            following = commands.push(self.last, "following", self.hosts[1:])
            assert commands.outcomes(old) == {"unknown"}
            assert {commands.task(each)["state"] for each in following} == {"pending"}
        assert commands.outcomes(new + following) == {0}
        self.unknown += old

    def move_after_the_upgrade(self) -> None:
        """The commands now outlast a switchover, which does not wait for them, and a crash."""
        with self.commands.running(self.site.settle(), "collected", self.hosts) as ids:
            leader = Moves(self.site).switch_over()
            with faults.kill(leader):
                self.site.serving(but=leader)
        assert self.commands.outcomes(ids) == {0}

    def replace_the_timers(self) -> None:
        leader = self.site.settle()
        self.timer_fires(leader)
        for machine in self.site.machines:
            self.declare(machine, self.scheduled)
        by_timers = time.time()

        def runs() -> list[int]:
            return [int(key.partition("@")[2]) for key in self.runs.read_text().split()]

        at_leisure(lambda: max(runs()) > by_timers, "the schedule has run", 60 + LIMIT_SECONDS)
        assert runs() == sorted(set(runs()))

    def repair_the_failures(self) -> None:
        leader = self.site.serving()
        for release in (RELEASES[-1], None):
            words = leader.argv_of(release, "queue", "list", "--failed", "-o", "json")
            listed = json.loads(leader.execute(words).stdout)["tasks"]
            assert [each["id"] for each in listed] == self.failed + self.dead + self.unknown
        self.away.boot()
        [retrying] = self.retrying
        at_leisure(lambda: leader.ask("queue_retry", id=retrying) or log_of(self.away), "its turn")
        assert self.commands.outcomes(self.retrying) == {0}
        for ids in (self.failed, self.dead):
            payload = json.dumps(self.commands.task(ids[0])["payload"])
            retried = leader.json(
                "queue", "retry", "--failed", "--queue=fleet", "--payload", payload
            )
            assert (retried["affected"], retried["overtaken"]) == (0, ids)
        leader.ok("queue", "retry", *self.dead)
        assert self.commands.outcomes(self.dead) == {0}


@needs(*TOOLS, SSHD_PROGRAM, "busybox")
def test_no_command_of_a_fleet_runs_twice_or_is_lost(site: Site) -> None:
    scene = FleetUpgrade(site)
    scene.leave_failures()
    scene.upgrade(scene.first)
    scene.switch_over("old-to-new", to=scene.first)
    scene.switch_over("new-to-old", to=scene.last)
    scene.upgrade(scene.second)
    scene.switch_over("new-again", to=scene.first)
    scene.declare_a_schedule_too_early()
    scene.crash_a_new_leader_before_the_old_one()
    scene.crash_and_upgrade_the_last_node()
    scene.move_after_the_upgrade()
    scene.repair_the_failures()

    mixed = ("failed", "old-to-new", "new-to-old", "new-again", "crashed")
    assert log_of(scene.hosts[0]) == one_after_the_other(*mixed, "of-old", "collected")
    for host in scene.hosts[1:]:
        assert log_of(host) == one_after_the_other(*mixed, "of-new", "following", "collected")
    assert log_of(scene.away) == one_after_the_other("retrying", "dead")
    scene.replace_the_timers()
    site.cluster.wait_equal()
