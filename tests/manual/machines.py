"""Machines on which the manual's commands run as they are written. It needs root.

Each machine has its own network, and its own view of /etc, /var and /usr/local/bin. No systemd
runs, so `Machine.type` performs the `systemctl` commands itself.

    eth1  10.99.0.1 to .3, the nodes      10.99.0.4, a spare machine
    eth0  192.0.2.11 to .13               192.0.2.14                    192.0.2.1, the router
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ruamel.yaml import YAML

from tests.lab.cluster import Cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.hosts import Host, Switch
from tests.opened import Opened
from tests.waiting import until

ROUTER = "192.0.2.1"
PRIVATE_FILES = """
for directory in /etc /var /usr/local/bin; do
    layer=/run/layers$directory
    mkdir -p $layer/upper $layer/work
    mount -t overlay -o lowerdir=$directory,upperdir=$layer/upper,workdir=$layer/work - $directory
done
rm -rf /etc/nefia /etc/wireguard /var/lib/nefia
mkdir -p /etc/nefia /var/backups /run/home
ln -s "$1" /var/lib/nefia
"""
"""/var/lib/nefia is a link, because guards that share a process table tell their children apart
by the real path of the state directory."""
NEFIA = (sys.executable, "-m", "nefia")
_NEEDS_A_SHELL = re.compile(r"[|&;<>()$`\\*?~{\n]")


def parse(text: str) -> dict:
    return YAML(typ="safe").load(text)


class Machine(Daemon):
    def __init__(self, directory: Path, number: int, host: Host) -> None:
        super().__init__(directory, f"node-{number}", f"10.99.0.{number}:9700")
        self.host, self.outer_address = host, f"192.0.2.{10 + number}"
        host.run("sh", "-ec", PRIVATE_FILES, "sh", str(self.state_dir))
        environment = (f"PATH=/usr/local/bin:{os.environ['PATH']}", "HOME=/run/home", "NO_COLOR=1")
        self.prefix = (*host.prefix, "env", "-i", "-C", "/run/home", *environment)
        self.prefix += (f"NEFIA_STATE_DIR={self.state_dir}",)
        self.config = self.path("/etc/nefia/nefia.yaml")
        self.install("/usr/local/bin/nefia", f'#!/bin/sh\nexec {sys.executable} -m nefia "$@"\n')
        self.install("/usr/local/bin/python3", f'#!/bin/sh\nexec {sys.executable} "$@"\n')

    def path(self, path: str) -> Path:
        """Return where one of this machine's files can be reached from outside."""
        return Path(f"/proc/{self.host.pid}/root{path}")

    def install(self, path: str, text: str, mode: int = 0o755) -> None:
        file = self.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.unlink(missing_ok=True)  # it may be a link that leads out of the machine
        file.write_text(text)
        file.chmod(mode)

    def argv(self, *arguments: str) -> list[str]:
        return [*self.prefix, *NEFIA, *arguments]

    def program(self) -> list[str]:
        return [*NEFIA, "daemon"]

    def type(self, command: str) -> str:
        """Run a command line that must succeed, and return its output."""
        match shlex.split(command, comments=True):
            case ["systemctl", *words, "nefia"]:
                self._systemctl(" ".join(words))
                return ""
            case ["nefia", *words] if not _NEEDS_A_SHELL.search(command):
                done = self.cli(*words)
            case _:
                done = self.execute([*self.prefix, "bash", "-o", "pipefail", "-c", command])
        assert done.returncode == 0, f"{self.node_id}# {command}\n{done.stdout}{done.stderr}"
        return done.stdout

    def _systemctl(self, verb: str) -> None:
        assert verb in ("enable --now", "start", "stop", "restart", "reload"), verb
        if verb == "reload":
            reload_all([self])
        if verb in ("stop", "restart"):
            assert self.stop() == 0
        if verb in ("enable --now", "start", "restart"):
            self.start()
            self.wait_ready()

    @property
    def reloads(self) -> list[str]:
        return re.findall(r"event=(configuration_(?:not_)?reloaded.*)", self.log_text)


def reload_all(machines: list[Machine]) -> None:
    before = {machine: len(machine.reloads) for machine in machines}
    for machine in machines:
        os.kill(machine.pid, signal.SIGHUP)
    until(lambda: all(len(m.reloads) > count for m, count in before.items()), "all have reloaded")
    for machine in machines:
        assert machine.reloads[-1].startswith("configuration_reloaded"), machine.reloads[-1]


class Site(Opened):
    """Three nodes, a spare machine and a router. None has a configuration yet."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.typed: set[str] = set()
        """The commands of the manual that have been run here."""

    def open(self, stack: ExitStack) -> None:
        outer, inner = (stack.enter_context(Switch()) for _ in range(2))
        self.router = stack.enter_context(Host())
        outer.plug_in(self.router, f"{ROUTER}/24")
        machines = []
        for number in range(1, 5):
            machine = Machine(self.directory, number, stack.enter_context(Host()))
            outer.plug_in(machine.host, f"{machine.outer_address}/24", "eth0")
            inner.plug_in(machine.host, f"10.99.0.{number}/24", "eth1")
            machines.append(machine)
        *self.nodes, self.spare = machines
        stack.enter_context(Cluster([self.spare]))
        self.cluster = stack.enter_context(Cluster(self.nodes))

    def configure(self, machine: Machine, text: str) -> None:
        """Write the nefia.yaml of node-1 for this machine, with timeouts for a busy host."""
        own = f'node_id: "{machine.node_id}"\n  raft: {json.dumps(PATIENT)}'
        text = text.replace('node_id: "node-1"', own)
        machine.config.write_text(
            text.replace('_addr: "10.99.0.1:9700', f'_addr: "{machine.address}')
        )

    def serving(self) -> Machine:
        """Wait until the leader runs all of its services, and return it."""

        def leader() -> Machine | None:
            found = self.cluster.leader()
            listed = found and found.ask("service_list")
            return listed and all(s["state"] == "running" for s in listed["services"]) and found

        return until(leader, "the leader runs all services", pause=0.05)

    def serve(self, values: dict) -> Machine:
        """Give all nodes these top-level keys, and switch over so that they take effect."""
        for node in self.nodes:
            kept = {"cluster": parse(node.config.read_text())["cluster"]}
            node.config.write_text(json.dumps(kept | values))
        reload_all(self.nodes)
        old = self.cluster.wait_healthy()
        until(
            lambda: old.ask("transfer_leader") or self.cluster.leader() is not old, "a switchover"
        )
        leader = self.serving()
        running = [each["name"] for each in leader.call("service_list")["services"]]
        assert running == [each["name"] for each in values["services"]]
        return leader

    def lead_with(self, node: Machine) -> None:
        self.cluster.lead_with(node)
        self.serving()


CLUSTER = """cluster:
  enabled: true
  node_id: "node-1"
  bind_addr: "10.99.0.1:9700"
  advertise_addr: "10.99.0.1:9700"
"""


def on(host, function, *arguments):
    with ThreadPoolExecutor(1, initializer=host.move_thread_here) as thread:
        return thread.submit(function, *arguments).result()


@contextmanager
def connected(laptop, file: str):
    laptop.install("/run/old.conf", file, 0o600)
    laptop.host.run("wg-quick", "up", "/run/old.conf")
    yield
    laptop.host.run("ip", "link", "delete", "old")
    # wireguard-go removes its socket a moment later, and the next one would find it in use.
    until(lambda: not laptop.path("/run/wireguard/old.sock").exists(), "wireguard-go has ended")
