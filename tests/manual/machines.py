"""Machines on which the manual's commands run as they are written. It needs root.

Each machine has its own view of /etc, /var and /usr/local/bin, until it loses power. No systemd
runs, so `type` performs the `systemctl` commands itself.

    eth0  192.0.2.11 and so on, for the clients. A test may add a router at 192.0.2.1
    eth1  10.99.0.1 and so on, for Raft
"""

import json
import os
import re
import shlex
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ruamel.yaml import YAML

from tests.lab.daemon import PATIENT
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.network import VIRTUAL_IP, Network
from tests.lab.site import Site
from tests.releases.installed import program_of
from tests.waiting import at_leisure, until

ROUTER = "192.0.2.1"
CLUSTER = """cluster:
  enabled: true
  node_id: "node-1"
  bind_addr: "10.99.0.1:9700"
  advertise_addr: "10.99.0.1:9700"
"""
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


def manual_site(directory: Path, count: int = 3) -> Site:
    """Return a site with the manual's addresses. No machine has a nefia.yaml yet."""
    office = Network("192.0.2.", first_machine=11)
    return Site(directory, ManualMachine, count=count, network=office, backbone=Network("10.99.0."))


class ManualMachine(NamespaceMachine):
    def start_system(self, power: ExitStack) -> None:
        super().start_system(power)
        self.host.run("sh", "-ec", PRIVATE_FILES, "sh", str(self.state_dir))
        environment = (f"PATH=/usr/local/bin:{os.environ['PATH']}", "HOME=/run/home", "NO_COLOR=1")
        self.prefix += ("env", "-i", "-C", "/run/home", *environment)
        self.prefix += (f"NEFIA_STATE_DIR={self.state_dir}",)
        self.config = self.path("/etc/nefia/nefia.yaml")
        self.install("/usr/local/bin/nefia", f'#!/bin/sh\nexec {sys.executable} -m nefia "$@"\n')
        # As after a normal installation, `python3` cannot import nefia. The tests' own could.
        python = self.path("/usr/local/bin/python3")
        python.unlink(missing_ok=True)
        python.symlink_to(
            shutil.which("python3", path=os.defpath) or os.path.realpath(sys.executable)
        )

    def path(self, path: str) -> Path:
        """Return where one of this machine's files can be reached from outside."""
        return self.root / path.lstrip("/")

    def install(self, path: str, text: str, mode: int = 0o755) -> None:
        file = self.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.unlink(missing_ok=True)  # it may be a link that leads out of the machine
        file.write_text(text)
        file.chmod(mode)

    def argv_of(self, release: str | None, *arguments: str) -> list[str]:
        nefia = program_of(release, "nefia") if release else NEFIA
        return [*nefia, *arguments]

    def adopt(self, text: str) -> None:
        """Write the nefia.yaml of node-1 for this machine, with timeouts for a busy host."""
        own = f'node_id: "{self.node_id}"\n  raft: {json.dumps(PATIENT)}'
        text = text.replace('node_id: "node-1"', own)
        self.config.write_text(text.replace('_addr: "10.99.0.1:9700', f'_addr: "{self.address}'))

    def init_hub(self, options: str = "") -> None:
        self.adopt(CLUSTER)
        self.type(f"nefia tunnel init --virtual-ip {VIRTUAL_IP}/24 {options}")

    def found(self) -> None:
        """Make this machine the first node of a cluster with TLS, and wait for its services."""
        self.type("nefia cluster init --tls")
        self.start()
        at_leisure(self.runs_services, f"{self} runs all services")

    def join(self, inviter: ManualMachine) -> str:
        """Join and start, and return what the command has printed."""
        invitation = inviter.type(f"nefia cluster invite {self.node_id}")
        said = self.ok(*shlex.split(invitation)[1:])
        self.start()

        def votes() -> bool:
            members = inviter.call("members")["members"]
            return any(each["id"] == self.node_id and each["voter"] for each in members)

        at_leisure(votes, f"{self} votes")
        return said

    def type(self, command: str) -> str:
        """Run a command line that must succeed, and return its standard output."""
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


def reload_all(machines: list[ManualMachine]) -> None:
    before = {machine: len(machine.reloads) for machine in machines}
    for machine in machines:
        os.kill(machine.pid, signal.SIGHUP)
    until(lambda: all(len(m.reloads) > count for m, count in before.items()), "all have reloaded")
    for machine in machines:
        assert machine.reloads[-1].startswith("configuration_reloaded"), machine.reloads[-1]


@contextmanager
def connected(laptop: ManualMachine, file: str) -> Iterator[None]:
    laptop.install("/run/old.conf", file, 0o600)
    laptop.host.run("wg-quick", "up", "/run/old.conf")
    yield
    laptop.host.run("ip", "link", "delete", "old")
    # wireguard-go removes its socket a moment later, and the next one would find it in use.
    until(lambda: not laptop.path("/run/wireguard/old.sock").exists(), "wireguard-go has ended")
