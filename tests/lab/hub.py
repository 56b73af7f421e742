"""Makes a site a VPN hub with NAT, with an office's server and a router that leads to devices.

machines 192.0.2.1-3, virtual IP .10 ─┬─ router .254 ── a link ── devices at 198.18.N.2
server 192.0.2.100 ───────────────────┘
"""

from collections.abc import Sequence
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import Any

from nefia.hub.link.endpoints import CONNECTED_SECONDS
from tests.lab.devices import Device, Devices
from tests.lab.laptops import Tunnel
from tests.lab.links import Link
from tests.lab.network import VIRTUAL_IP
from tests.lab.node import Node
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.lab.tunnels import IPV4, PORT, Family, write_tunnel
from tests.waiting import at_leisure

SERVER = IPV4.server


class Hub:
    """Form the site with its `services`, and then `connect` devices."""

    def __init__(self, site: Site, families: Sequence[Family] = (IPV4,)) -> None:
        self.site = site
        self.directory = site.directory
        self.router = site.add_router()
        self.server = site.add_host(100)
        self.groups: list[Devices] = []
        self.tunnel = Tunnel(self.directory, families, prefix=16)
        self.keys = self.tunnel.keys
        self.file = self.tunnel.file
        self._device_count = 0

    def services(self, **settings: Any) -> list[dict[str, Any]]:
        """Return the virtual IP and the tunnel, whose keys `settings` replace. None removes one."""
        gateway = {"source": VIRTUAL_IP, "gateway": True, "nat_source": VIRTUAL_IP}
        return [virtual_ip(), self.tunnel.service(**gateway | settings)]

    def connect(self, count: int, link: Link, kind: type[Devices] = Devices) -> Devices:
        """Admit so many new devices behind `link`, and wait until all nodes know where they are."""
        first = self._device_count
        self._device_count += count
        group = kind([Device(first + n) for n in range(count)], SERVER, self.site.add(ExitStack()))
        self.groups.append(group)
        self._admit(group.all)
        self._lay(link, group)
        hub = {"PublicKey": self.keys.public, "Endpoint": f"{VIRTUAL_IP}:{PORT}"}
        group.bring_up(hub | {"AllowedIPs": SERVER}, self.directory)
        await_endpoints(self.site, [each.public_key for each in group.all])
        return group

    def _admit(self, devices: list[Device]) -> None:
        peers = (
            {"PublicKey": it.public_key, "PresharedKey": it.preshared_key, "AllowedIPs": it.address}
            for it in devices
        )
        self.site.serving().ok(
            "tunnel", "import", str(write_tunnel(self.directory / "peers", {}, *peers))
        )

    def _lay(self, link: Link, group: Devices) -> None:
        name = f"wan{len(self.groups)}"
        network = f"198.18.{len(self.groups)}"
        ends = (self.router, name), (group.host, name)
        self.site.add(link.between(*ends, group.wire.lets_through))
        for number, host in enumerate((self.router, group.host), 1):
            # A lost ARP packet would hold up all devices at once, which real devices do not share.
            without_arp = ("arp", "off", "address", "02:00:00:00:01:00")
            host.run("ip", "link", "set", name, *without_arp, "txqueuelen", "10000", "up")
            host.run("ip", "address", "add", f"{network}.{number}/24", "dev", name)
        group.host.run("ip", "route", "add", VIRTUAL_IP, "via", f"{network}.1")


def await_endpoints(site: Site, keys: Sequence[str], **which: str) -> None:
    """The leader shows a peer's endpoint before it has committed it, so this asks every node."""

    def knows_all(node: Node) -> bool:
        return set(keys) <= {it["public_key"] for it in _peers_of(node, **which) if it["endpoint"]}

    at_leisure(
        lambda: all(map(knows_all, site.machines)), "all know where the peers are", pause=0.3
    )


def await_sessions(site: Site) -> None:
    """Wait until any next hub would count all peers as connected.

    A device gets through some seconds before the hub has read and committed its handshake.
    """

    def knows_all(node: Node) -> bool:
        since = datetime.now(UTC) - timedelta(seconds=CONNECTED_SECONDS)
        handshakes = [peer["latest_handshake"] for peer in _peers_of(node)]
        return all(each and datetime.fromisoformat(each) > since for each in handshakes)

    at_leisure(lambda: all(map(knows_all, site.machines)), "all know of the sessions", pause=0.3)


def _peers_of(node: Node, **which: str) -> list[dict[str, Any]]:
    page = node.call("tunnel_list", consistency="local", limit=1000, **which)
    if page["cursor"]:
        return page["peers"] + _peers_of(node, **which | {"cursor": page["cursor"]})
    return page["peers"]
