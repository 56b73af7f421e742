"""The README's hub on three test hosts: mTLS by invitation, a virtual IP, a tunnel and a client.

The commands and daemons are those of any installation of nefia, so that two can be compared.
"""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import Host, Hosts
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT, new_pair, write_tunnel
from tests.opened import Opened
from tests.waiting import at_leisure

VIRTUAL_IP = "10.231.7.10"
WIREGUARD_GO, LOG_WRITER = "wireguard-go", "log writer"


class HubNode(Daemon):
    """A node on a host of its own. `nefia` is the command that runs its installation."""

    def __init__(
        self, directory: Path, node_id: str, host: Host, address: str, nefia: Sequence[str]
    ) -> None:
        super().__init__(directory, node_id, f"{address}:9700")
        self.host, self._nefia = host, nefia
        self.config = self.config.rename(self.state_dir / "nefia.yaml")

    def argv(self, *arguments: str) -> list[str]:
        options = ("--config", str(self.config), "--state-dir", str(self.state_dir))
        return [*self.host.prefix, *self._nefia, *options, *arguments]

    def type(self, *arguments: str) -> str:
        """Return the output of a command that must succeed."""
        done = self.cli(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def processes(self) -> dict[str, int]:
        """Return the pid of everything that runs on this node's host, by a name for its job."""
        found = {"daemon": self.pid}
        for pid in sorted(set(self.host.processes()) - {self.host.pid, self.pid}):
            with suppress(OSError, IndexError):
                name = _job_of(pid)
                found[f"{name} {pid}" if name in found else name] = pid
        return found


def _job_of(pid: int) -> str:
    words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    if words[0] == "dd" or "read -r line" in words[-2]:
        return LOG_WRITER
    if {"nefia.guard", "nefia.services.guard"}.intersection(words):
        # In a release the writer is a fork of the guard, with only a pipe and the streams.
        return "guard" if len(os.listdir(f"/proc/{pid}/fd")) > 4 else LOG_WRITER
    return words[words.index("-m") + 1] if "-m" in words else Path(words[0]).name


class ReadmeHub(Opened):
    """Entering it forms the cluster, and waits until the hub runs.

    `settings` are added to nefia.yaml, their services after the hub's. `raft` is `cluster.raft`.
    """

    def __init__(self, directory: Path, nefia: Sequence[str], settings=None, raft=None) -> None:
        self._directory, self._nefia = directory, nefia
        self._settings, self._raft = settings or {}, raft or {}

    def open(self, stack: ExitStack) -> None:
        self.hosts = stack.enter_context(Hosts(3))
        places = enumerate(zip(self.hosts.all, self.hosts.addresses, strict=True), 1)
        self.nodes = [
            HubNode(self._directory, f"node-{number}", host, address, self._nefia)
            for number, (host, address) in places
        ]
        self.cluster = stack.enter_context(Cluster(list(self.nodes)))
        first, *others = self.nodes
        self._configure(first)
        first.type("cluster", "init", "--tls")
        first.start()
        self.settled()
        for node in others:
            node.config.unlink()
            _, *join = shlex.split(first.type("cluster", "invite", node.node_id))
            node.type(*join)
            node.start()
            node.wait_ready()
        at_leisure(lambda: self.settled().status()["failure_tolerance"] == 1, "all nodes vote")
        self.settled().type("tunnel", "add", "laptop")

    def _configure(self, node: HubNode) -> None:
        """Write what `nefia tunnel init` would, since the last release lacks that command."""
        own = {"PrivateKey": new_pair().private, "ListenPort": str(PORT)}
        file = write_tunnel(node.state_dir, own | {"Address": f"{HUB_IN_TUNNEL}/24"})
        address = {"kind": "address", "address": f"{VIRTUAL_IP}/24", "interface": "eth0"}
        tunnel = {"kind": "wireguard", "config": file.name, "source": VIRTUAL_IP}
        services = [{"name": "wg0-address"} | address, {"name": "wg0"} | tunnel]
        values = json.loads(node.config.read_text()) | self._settings
        values["services"] = [*services, *self._settings.get("services", ())]
        values["cluster"]["raft"] = self._raft
        node.config.write_text(json.dumps(values))

    def settled(self) -> HubNode:
        """Wait until the leader of a healthy cluster runs all services, and return it."""

        def serving() -> Daemon | None:
            leader = self.cluster.wait_healthy()
            services = (leader.ask("status") or {}).get("services", ())
            return leader if {each["state"] for each in services} == {"running"} else None

        return at_leisure(serving, "the leader runs all services")
