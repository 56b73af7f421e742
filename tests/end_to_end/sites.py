"""Nodes on hosts of their own, with one interface to each other and one to their clients.

    eth1  10.231.7.1 and so on ── switch                  the cluster's own network
    eth0  192.0.2.11 and so on ── switch ── 192.0.2.1     a client, or a router

The client-facing addresses are those of docs/guides/services.md.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, TypeAlias

from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import Host, Switch
from tests.opened import Opened

OUTSIDE = "192.0.2.1"
CLIENT_SIDE = "eth0"

Values: TypeAlias = Mapping[str, Any]
"""The contents of a node's nefia.yaml. `cluster` is merged with the node's generated section."""


class Site(Opened):
    """One node for each item of `nodes`, configured but not started."""

    def __init__(self, directory: Path, nodes: Sequence[Values]) -> None:
        self._directory = directory
        self._nodes = nodes

    def open(self, stack: ExitStack) -> None:
        self._outer, own = (stack.enter_context(Switch()) for _ in range(2))
        self.outside = stack.enter_context(Host())
        self._outer.plug_in(self.outside, f"{OUTSIDE}/24", CLIENT_SIDE)
        self.hosts = [stack.enter_context(Host()) for _ in self._nodes]
        self._ports = []
        for number, host in enumerate(self.hosts, 1):
            own.plug_in(host, f"10.231.7.{number}/24", "eth1")
            port = self._outer.plug_in(host, f"192.0.2.{10 + number}/24", CLIENT_SIDE)
            self._ports.append(port)
        daemons = [self._daemon(number, values) for number, values in enumerate(self._nodes, 1)]
        self.cluster = stack.enter_context(Cluster(daemons))

    def _daemon(self, number: int, values: Values) -> Daemon:
        name, address = f"node-{number}", f"10.231.7.{number}:9700"
        daemon = Daemon(self._directory, name, address, prefix=self.hosts[number - 1].prefix)
        basis = json.loads(daemon.config.read_text())
        cluster = basis["cluster"] | values.get("cluster", {})
        daemon.config.write_text(json.dumps({**values, "cluster": cluster}))
        return daemon

    def address_of(self, daemon: Daemon) -> str:
        """Return the node's client-facing address."""
        return f"192.0.2.{11 + self.cluster.daemons.index(daemon)}"

    def host_of(self, daemon: Daemon) -> Host:
        return self.hosts[self.cluster.daemons.index(daemon)]

    def set_cable(self, daemon: Daemon, state: str) -> None:
        """Pull (`down`) or reconnect (`up`) the node's client-facing cable."""
        self._outer.set_port(self._ports[self.cluster.daemons.index(daemon)], state)
