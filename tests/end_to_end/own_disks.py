"""Nodes that have their own files at the same paths, as on separate machines.

Each node's commands run in a mount namespace, in which its directory is at one common place.
"""

import json
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from tests.end_to_end.joining import votes
from tests.lab.cluster import Cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.processes import free_ports
from tests.releases.installed import program_of
from tests.waiting import at_leisure, until

_HOLD = 'mount --bind "$1" "$2" && echo ready && exec cat'


class OwnDisk(Daemon):
    """`disk` has its files, and its own processes see them at `seen`."""

    disk: Path
    seen: Path
    raft = PATIENT
    """The timeouts of a cluster that it founds."""

    def entrance(self) -> list[str]:
        """Return what goes before a command that is to see its disk."""
        raise NotImplementedError

    def argv(self, *arguments: str) -> list[str]:
        today = [sys.executable, "-m", "nefia"]
        places = ["--config", f"{self.seen}/nefia/nefia.yaml"]
        places += ["--state-dir", f"{self.seen}/{self.node_id}"]
        return [
            *self.entrance(),
            *(program_of(self.release, "nefia") if self.release else today),
            *places,
            *arguments,
        ]

    def write(self, name: str, text: str, mode: int = 0o644) -> None:
        (path := self.disk / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(mode)

    def tree(self, name: str) -> dict[str, str]:
        files = (path for path in (self.disk / name).rglob("*") if path.is_file())
        # Each server compiles its own bytecode.
        return {path.name: path.read_text() for path in files if path.suffix != ".pyc"}

    def versions(self) -> list[str]:
        """Return the names of the kept versions, newest first."""
        listed = json.loads(self.cli("config", "history", "-o", "json").stdout)
        return [each["name"] for each in listed["versions"]]

    def await_versions(self, *names: str) -> None:
        at_leisure(lambda: self.versions() == [*names], f"{self.node_id} has kept {names}")

    def settings(self) -> dict[str, Any]:
        return dict(YAML(typ="safe", pure=True).load(self.config))

    def found(self, services: list[dict[str, Any]]) -> None:
        """Make this machine the first node of a cluster with TLS."""
        own = {"enabled": True, "node_id": self.node_id, "raft": self.raft}
        own |= {"bind_addr": self.address, "advertise_addr": self.address}
        self.write("nefia/nefia.yaml", json.dumps({"cluster": own, "services": services}))
        self.ok("cluster", "init", "--tls")
        self.start()
        until(lambda: (self.ask("status") or {}).get("is_leader"), f"{self.node_id} leads")

    def join(self, inviter: OwnDisk, *options: str) -> str:
        """Join and start, and return what the command has printed."""
        invited = inviter.cli("cluster", "invite", self.node_id, *options)
        assert invited.returncode == 0, invited.stderr
        said = self.ok(*shlex.split(invited.stdout)[1:], "--addr", self.address)
        self.start()
        until(lambda: votes(self), f"{self.node_id} votes")
        return said


class DaemonWithDisk(OwnDisk):
    """It listens on loopback."""

    def __init__(self, directory: Path, node_id: str) -> None:
        [port] = free_ports(1)
        self.disk = directory / node_id
        self.seen = directory / "disk"
        super().__init__(self.disk, node_id, f"127.0.0.1:{port}")
        self.config.unlink()
        self.config = self.disk / "nefia/nefia.yaml"
        self.seen.mkdir(exist_ok=True)
        self.disk.chmod(0o755)
        holding = ["unshare", "--mount", "sh", "-c", _HOLD, "sh", str(self.disk), str(self.seen)]
        self.namespace = subprocess.Popen(holding, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        """It ends when its input is closed."""
        assert self.namespace.stdout is not None
        assert self.namespace.stdout.readline()

    def entrance(self) -> list[str]:
        return ["nsenter", f"--target={self.namespace.pid}", "--net", "--mount"]


@contextmanager
def machines(directory: Path, count: int) -> Iterator[tuple[Cluster, list[DaemonWithDisk]]]:
    with ExitStack() as stack:
        made = []
        for number in range(1, count + 1):
            made.append(DaemonWithDisk(directory, f"node-{number}"))
            stack.enter_context(made[-1].namespace)
        yield stack.enter_context(Cluster(list[Daemon](made))), made


def script(machine, name, text):
    machine.write(f"shop/{name}", f". {machine.seen}/shop/version\n{text}\n")
    return ["/bin/sh", f"{machine.seen}/shop/{name}"]


def shop_of(machine, **keys):
    machine.write("shop/version", "VERSION=1\n")
    run = script(machine, "web", 'echo "serving $VERSION"; exec sleep 1000')
    return {"name": "web", "kind": "command", "run": run, "files": [f"{machine.seen}/shop"]} | keys
