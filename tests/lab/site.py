"""A hub with NAT on three machines, an office's server, and a router that leads to the devices.

nodes 192.0.2.1-3, virtual IP .10 ─┬─ router .254 ── a link ── devices at 198.18.N.2
server 192.0.2.100 ────────────────┘
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.end_to_end.office import IPV4, Node
from tests.end_to_end.vpn import address_service
from tests.lab.cluster import Cluster
from tests.lab.devices import Device, Devices
from tests.lab.hosts import Host, Switch
from tests.lab.links import Link
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT, new_pair, write_tunnel
from tests.opened import Opened
from tests.waiting import at_leisure

VIRTUAL_IP = IPV4.virtual_ip
SERVER = IPV4.server
ROUTER = "192.0.2.254"
PASSED_OVER_SECONDS = 660
"""A node that has failed often is passed over for up to ten minutes."""


class Site(Opened):
    """It runs this checkout, or `release`. The `later_services` start after the tunnel."""

    def __init__(
        self,
        directory: Path,
        *,
        release: str | None = None,
        raft: dict[str, str] | None = None,
        later_services: Sequence[dict[str, Any]] = (),
    ) -> None:
        self.directory = directory
        self.groups: list[Devices] = []
        self._keys = new_pair()
        self._device_count = 0
        self._ports: dict[Node, str] = {}
        self.nodes = [
            Node(directory, f"node-{n}", f"{IPV4.office}{n}:9700", raft=raft) for n in (1, 2, 3)
        ]
        for node in self.nodes:
            node.release = release
            node.configure([*self._hub_services(), *later_services])

    def _hub_services(self) -> list[dict[str, Any]]:
        own = {"PrivateKey": self._keys.private, "ListenPort": PORT}
        file = write_tunnel(self.directory / "hub", own | {"Address": f"{HUB_IN_TUNNEL}/16"})
        tunnel = {"name": "wg0", "kind": "wireguard", "config": str(file), "source": VIRTUAL_IP}
        gateway = {"gateway": True, "nat_source": VIRTUAL_IP}
        return [address_service("address", f"{VIRTUAL_IP}/24"), tunnel | gateway]

    def open(self, stack: ExitStack) -> None:
        self._switch = stack.enter_context(Switch())
        self.router = stack.enter_context(Host())
        self._switch.plug_in(self.router, f"{ROUTER}/24")
        self.router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        self.server = stack.enter_context(Host())
        self._switch.plug_in(self.server, f"{SERVER}/24")
        self._later = stack.enter_context(ExitStack())  # `stack` takes nothing once this returns.
        for node in self.nodes:
            self.boot(node)
        self.cluster = stack.enter_context(Cluster(self.nodes)).form()
        stack.callback(self._require_no_traceback)
        self.settle()

    def _require_no_traceback(self) -> None:
        for node in self.nodes:
            assert "Traceback" not in node.log_text, f"{node.node_id} has logged a traceback"

    def boot(self, node: Node) -> None:
        """Give the node a fresh machine. Its files stay, and its daemon does not run yet."""
        number = self.nodes.index(node) + 1
        host = self._later.enter_context(Host())
        self._ports[node] = self._switch.plug_in(host, f"{IPV4.office}{number}/24")
        host.run("ip", "link", "set", "eth0", "address", f"02:00:00:00:00:0{number}")
        host.run("ip", "route", "add", "default", "via", ROUTER)
        node.install(host, self._later)

    def unplug(self, node: Node) -> None:
        self._switch.set_port(self._ports[node], "down")

    def hub(self, *, but: Node | None = None) -> Node:
        """Wait until a node runs all services, and return it."""

        def serving() -> list[Node]:
            return [it for it in self.cluster.running if it is not but and it.runs_services()]

        return at_leisure(serving, "a node runs all services")[0]

    def settle(self) -> None:
        """Wait until a hub runs, and every node could take over."""

        def are_eligible() -> bool:
            members = self.cluster.wait_healthy().call("members")["members"]
            return all(each["fitness"] == "fit" for each in members)

        at_leisure(are_eligible, "all nodes are eligible", PASSED_OVER_SECONDS)
        self.hub()

    def nefia(self, *words: str) -> Any:
        """Run a command on the hub's machine, and return its JSON."""
        done = self.hub().cli(*words, "-o", "json")
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)

    def connect(self, count: int, link: Link) -> Devices:
        """Admit so many new devices behind `link`, and wait until all nodes know where they are."""
        first = self._device_count
        self._device_count += count
        group = Devices([Device(first + n) for n in range(count)], SERVER, self._later)
        self.groups.append(group)
        self._admit(group.all)
        self._lay(link, group)
        hub = {"PublicKey": self._keys.public, "Endpoint": f"{VIRTUAL_IP}:{PORT}"}
        group.bring_up(hub | {"AllowedIPs": SERVER}, self.directory)
        group.await_server()
        at_leisure(self._are_endpoints_known, "all nodes know where the devices are", pause=0.5)
        return group

    def _admit(self, devices: list[Device]) -> None:
        peers = (
            {"PublicKey": it.public_key, "PresharedKey": it.preshared_key, "AllowedIPs": it.address}
            for it in devices
        )
        self.nefia("tunnel", "import", str(write_tunnel(self.directory / "peers", {}, *peers)))

    def _lay(self, link: Link, group: Devices) -> None:
        name = f"wan{len(self.groups)}"
        network = f"198.18.{len(self.groups)}"
        ends = (self.router, name), (group.host, name)
        self._later.enter_context(link.between(*ends, group.wire.lets_through))
        for number, host in enumerate((self.router, group.host), 1):
            # A lost ARP packet would hold up all devices at once, which real devices do not share.
            without_arp = ("arp", "off", "address", "02:00:00:00:01:00")
            host.run("ip", "link", "set", name, *without_arp, "txqueuelen", "10000", "up")
            host.run("ip", "address", "add", f"{network}.{number}/24", "dev", name)
        group.host.run("ip", "route", "add", VIRTUAL_IP, "via", f"{network}.1")

    def _are_endpoints_known(self) -> bool:
        return all(peer["endpoint"] for node in self.nodes for peer in _peers_of(node))

    def record_of_move(self, to: Node) -> dict[str, Any]:
        """Wait for the history's record of the failover to this leader, and return the event."""
        term = to.status()["term"]

        def recorded() -> list[dict[str, Any]]:
            events = to.call("history")["events"]
            return [it for it in events if it["kind"] == "failover" and it["term"] == term]

        return at_leisure(recorded, "the failover is recorded")[0]


def _peers_of(node: Node) -> list[dict[str, Any]]:
    page = node.call("tunnel_list", consistency="local", limit=1000)
    peers = page["peers"]
    while page["cursor"]:
        page = node.call("tunnel_list", consistency="local", limit=1000, cursor=page["cursor"])
        peers += page["peers"]
    return peers
