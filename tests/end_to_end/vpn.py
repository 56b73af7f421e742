"""Runs nefia on the hubs of `vpn_network`, and checks that failovers keep idle clients
reachable.
"""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from typing import Any

from tests.end_to_end.gateways import signal_all
from tests.end_to_end.vpn_network import (
    CLIENTS,
    CLUSTER_PORT,
    IDLE,
    INITIATION,
    IPV4,
    Family,
    Packet,
    VpnNetwork,
    await_reply,
)
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import Host
from tests.opened import Opened
from tests.waiting import IN_GUEST, SLOWDOWN, at_leisure

FAULTS = ("kill", "power loss", "switchover")
HANDSHAKE_SECONDS = 10.0 * SLOWDOWN
PARTITION = f"""
table inet partition {{
    chain in {{
        type filter hook input priority filter;
        ip saddr {IPV4.hubs}1-{IPV4.hubs}3 drop
    }}
}}
"""


class Hub(Daemon):
    """A node on a hub's machine. Its commands run there too, where /etc/wireguard has the files."""

    def configure(self, services: list[dict[str, Any]]) -> None:
        if IN_GUEST:
            services = [each | {"start_timeout": "60s", "stop_timeout": "30s"} for each in services]
        values = json.loads(self.config.read_text()) | {"services": services}
        self.config.write_text(json.dumps(values))

    def install(self, host: Host, _stack: ExitStack) -> None:
        self.host, self.prefix = host, host.prefix

    def execute(self, command: list[str], timeout: float = 60.0):
        return Daemon.execute([*self.host.prefix, *command], timeout * SLOWDOWN)

    def lose_power(self) -> None:
        signal_all(self.host, signal.SIGKILL)
        self.process.wait()

    def runs_services(self) -> bool:
        status = self.ask("status")
        states = {each["state"] for each in status["services"]} if status else set()
        return states == {"running"}

    def masquerades(self, family: Family) -> bool:
        """PostUp adds the rule and PostDown deletes it."""
        return "MASQUERADE" in self.host.run(family.iptables, "-t", "nat", "-S")


def address_service(name: str, address: str) -> dict[str, Any]:
    return {"name": name, "kind": "address", "address": address, "interface": "eth0"}


def tunnel_services(family: Family) -> list[dict[str, Any]]:
    name, ip = family.interface, family.virtual_ip
    return [
        address_service(f"{name}-address", f"{ip}/{family.prefix}"),
        {"name": name, "kind": "wireguard", "config": f"/etc/wireguard/{name}.conf", "source": ip},
    ]


class Vpn(Opened):
    """Three nodes with an address and a tunnel for each IP version, then `more` services."""

    def __init__(
        self,
        directory: Path,
        network: VpnNetwork | None = None,
        *,
        of: type[Hub] = Hub,
        raft: dict[str, str] | None = None,
        more: Sequence[dict[str, Any]] = (),
    ) -> None:
        self.network = network or VpnNetwork(directory)
        self.hubs = [
            of(directory, f"node-{n}", f"{IPV4.hubs}{n}:{CLUSTER_PORT}", raft=raft)
            for n in (1, 2, 3)
        ]
        services = [*(s for each in self.network.families for s in tunnel_services(each)), *more]
        for hub in self.hubs:
            hub.configure(services)

    def open(self, stack: ExitStack) -> None:
        stack.enter_context(self.network)
        self._stack = stack.enter_context(ExitStack())  # `stack` takes nothing once this returns.
        for hub, host in zip(self.hubs, self.network.hubs, strict=True):
            hub.install(host, stack)
        self.cluster = stack.enter_context(Cluster(self.hubs)).form()
        self.active()
        self.network.connect_clients()
        at_leisure(self._know_all_clients, "all nodes know where the clients are")

    def _know_all_clients(self) -> bool:
        """The leader shows an endpoint before it has committed it, so ask every node."""
        pages = [
            hub.ask("tunnel_list", service=family.interface, consistency="local")
            for hub in self.hubs
            for family in self.network.families
        ]
        seen = [peer for page in pages if page for peer in page["peers"] if peer["endpoint"]]
        return len(seen) == len(CLIENTS) * len(pages)

    def active(self, *, but: Hub | None = None) -> Hub:
        """Wait until a hub runs all services."""

        def find() -> Hub | None:
            others = (hub for hub in self.cluster.running if hub is not but)
            return next((hub for hub in others if hub.runs_services()), None)

        return at_leisure(find, "a hub runs all services")

    def fail_over(self, fault: str) -> dict[tuple[str, str], float]:
        """Depose the active hub, check that its successor reaches the clients, and repair it.

        Returns the seconds from the fault to the new hub's first message of a completed handshake,
        by interface and idle client.
        """
        self.cluster.wait_healthy()
        old = self.active()
        self.network.captured().clear()
        at_leisure(self.network.captured, "the hub answers the busy client")
        began = time.time()
        self._cause(fault, old)
        new = self.active(but=old)
        # No ping before the handshakes: it would make the hub begin one.
        at_leisure(lambda: self._has_sessions(new), "the hub calls all", HANDSHAKE_SECONDS)
        for family in self.network.families:
            for number in CLIENTS.values():
                await_reply(new.host, f"{family.inside}{number}")
        if fault != "power loss":
            for family in self.network.families:
                at_leisure(lambda f=family: not old.masquerades(f), "PostDown has run")
        ends = self._judge(self.network.captured(), self.hubs.index(old), self.hubs.index(new))
        self._repair(fault, old)
        return {client: end - began for client, end in ends.items()}

    def _cause(self, fault: str, hub: Hub) -> None:
        match fault:
            case "kill":
                hub.kill()
            case "power loss":
                self.network.unplug(self.hubs.index(hub))
                hub.lose_power()
            case "switchover":
                hub.call("transfer_leader")
            case "lost lease":
                hub.host.run("nft", PARTITION)
            case _:
                raise AssertionError(f"no such fault: {fault}")

    def _repair(self, fault: str, hub: Hub) -> None:
        if fault == "lost lease":
            hub.host.run("nft", "delete", "table", "inet", "partition")
        if fault == "power loss":
            hub.install(self.network.new_hub(self.hubs.index(hub)), self._stack)
        if hub not in self.cluster.running:
            hub.start()

    def _has_sessions(self, hub: Hub) -> bool:
        lines = hub.host.run("wg", "show", "all", "latest-handshakes").splitlines()
        sessions = [line for line in lines if not line.endswith("\t0")]
        return len(sessions) == len(CLIENTS) * len(self.network.families)

    def _judge(self, packets: list[Packet], old: int, new: int) -> dict[tuple[str, str], float]:
        """Check the order of the captured packets. Return when each idle client had its session."""
        senders = [hub for hub, _ in groupby(packet.hub for packet in packets)]
        assert senders == [old, new], f"hubs sent in the order {senders}"
        endpoints = {family.endpoint for family in self.network.families}
        strays = [packet for packet in packets if packet.source not in endpoints]
        assert not strays, f"not from a virtual IP: {strays[:3]}"
        ends = {}
        for family in self.network.families:
            for name in IDLE:
                target = f"{family.internet}{CLIENTS[name]}"
                sent = [each for each in packets if each.hub == new and each.target == target]
                # A second initiation would mean that the first was lost, and 5 s with it.
                begins = [each.kind == INITIATION for each in sent[:2]]
                assert begins == [True, False], f"{name} was sent {sent[:3]}"
                ends[family.interface, name] = sent[1].at
        return ends
