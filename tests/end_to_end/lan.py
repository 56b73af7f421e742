"""Real daemons and a client on one switch, for tests of virtual IPs.

Node n has 192.0.2.n and 2001:db8::1n on eth0, and runs Raft over eth1. The client has 192.0.2.100.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from tests.lab.cluster import Cluster
from tests.lab.daemon import PATIENT, Daemon, certified
from tests.lab.hosts import Host, Switch
from tests.opened import Opened
from tests.waiting import until

V4, V6 = "192.0.2.10", "2001:db8::10"
SERVICE = {"name": "ip", "kind": "address", "addresses": [f"{V4}/24", f"{V6}/64"]}


class Lan(Opened):
    """The nodes are configured, but only `form` starts them."""

    def __init__(
        self, directory: Path, services, *, count=3, raft=PATIENT, over_ipv6=False, tls=False
    ):
        self._directory, self._services, self._count = directory, services, count
        self._raft, self._over_ipv6, self._tls = raft, over_ipv6, tls

    def open(self, stack):
        self.switch, private = (stack.enter_context(Switch()) for _ in range(2))
        self.client = stack.enter_context(Host())
        self._plug_in(self.client, 100)
        self._ports = {}
        self.hosts: dict[Daemon, Host] = {}
        for number in range(1, self._count + 1):
            host = stack.enter_context(Host())
            self._ports[host] = {
                self.switch: self._plug_in(host, number),
                private: private.plug_in(host, f"10.231.7.{number}/24", "eth1"),
            }
            at = f"[2001:db8::1{number}]" if self._over_ipv6 else f"10.231.7.{number}"
            node = Daemon(
                self._directory,
                f"n{number}",
                f"{at}:9700",
                prefix=host.prefix,
                raft=self._raft,
                tls=certified(self._directory, f"n{number}") if self._tls else None,
            )
            self.hosts[node] = host
            self.configure(node, self._services)
        self.nodes = [*self.hosts]
        self.cluster = stack.enter_context(Cluster(self.nodes))

    def _plug_in(self, host, number):
        port = self.switch.plug_in(host, f"192.0.2.{number}/24")
        host.run("ip", "address", "add", f"2001:db8::1{number}/64", "dev", "eth0", "nodad")
        return port

    def connect(self, node, *, clients: bool, members: bool):
        """Choose which switches forward the node's frames. Its links keep their carrier."""
        ports = self._ports[self.hosts[node]].items()
        for (switch, port), forwards in zip(ports, (clients, members), strict=True):
            words = ("master", "switch") if forwards else ("nomaster",)
            switch.run("ip", "link", "set", port, *words)

    def set_front_cable(self, node, *, is_plugged: bool):
        """Give the node's eth0 its carrier, or take it."""
        port = self._ports[self.hosts[node]][self.switch]
        self.switch.set_port(port, "up" if is_plugged else "down")

    def set_mtu(self, node, size):
        """Set the MTU of the node's port for Raft. The switch silently drops larger frames."""
        switch, port = [*self._ports[self.hosts[node]].items()][-1]
        for each in self.nodes:  # A bridge would forward several segments as one oversized packet.
            self.ip(each, "link set eth1 gso_max_segs 1")
        switch.run("ip", "link", "set", port, "mtu", str(size))

    @staticmethod
    def configure(node, services):
        values = json.loads(node.config.read_text()) | {"services": services}
        node.config.write_text(json.dumps(values))

    def form(self):
        self.cluster.form()
        return self.serving()

    def serving(self):
        """Wait until the leader runs all services, and return it."""

        def runs():
            leader = self.cluster.leader()
            listed = leader and leader.ask("service_list")
            return listed and all(e["state"] == "running" for e in listed["services"]) and leader

        return until(runs, "a leader runs all services")

    def ip(self, node, words):
        return self.hosts[node].run("ip", *words.split())

    def has(self, node, ip):
        return f" {ip}/" in self.ip(node, "address")

    def mac(self, node):
        return self.ip(node, "-brief link show eth0").split()[2]

    def signal_all(self, node, number: signal.Signals):
        """Signal every process on the node's host."""
        host = self.hosts[node]
        for pid in set(host.processes()) - {host.pid}:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def kill_all(self, node):
        # Stop all first, so that neither the daemon nor the guard can clean up.
        self.signal_all(node, signal.SIGSTOP)
        self.signal_all(node, signal.SIGKILL)
        with suppress(subprocess.TimeoutExpired):
            node.process.wait(10)
