"""A hub's wg0.conf, and the laptops that it lists. Each is a host of its own, with wg-quick."""

import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from attrs import define, field

from tests.lab.conversations import bound_socket
from tests.lab.hosts import Host, Switch
from tests.lab.network import VIRTUAL_IP, Network
from tests.lab.site import Site
from tests.lab.tunnels import HUB_IN_TUNNEL, IPV4, IPV6, PORT, Family, Pair, new_pair, write_tunnel

FIRST_LAPTOP = 11
HOME = Network("10.231.9.", "fd09::")
ROUTER = 254
HOME_NAT = """table inet home { chain out { type nat hook postrouting priority srcnat
    oif eth0 masquerade
}; }"""


class Tunnel:
    """All machines of a site read the same `file`. `prefix` is that of its IPv4 network."""

    def __init__(
        self, directory: Path, families: Sequence[Family] = (IPV4,), prefix: int = 24
    ) -> None:
        self.directory = directory
        self.families = families
        self.keys = new_pair()
        self.laptops: list[Laptop] = []
        self._addresses = {IPV4: f"{HUB_IN_TUNNEL}/{prefix}", IPV6: f"{IPV6.tunnel}1/64"}
        self.file = self.write()

    def add_laptop(self, host: Host) -> Laptop:
        """The first is 10.77.0.11 in the tunnel."""
        laptop = Laptop(self, host, FIRST_LAPTOP + len(self.laptops))
        self.laptops.append(laptop)
        self.write()
        return laptop

    def write(self) -> Path:
        addresses = ", ".join(self._addresses[each] for each in self.families)
        own = {"PrivateKey": self.keys.private, "ListenPort": PORT, "Address": addresses}
        peers = (
            {"PublicKey": it.keys.public, "AllowedIPs": ",".join(map(it.address, self.families))}
            for it in self.laptops
        )
        return write_tunnel(self.directory / "hub", own, *peers)

    def service(self, **settings: Any) -> dict[str, Any]:
        """Return its entry for nefia.yaml, without the settings that are None."""
        service = {"name": "wg0", "kind": "wireguard", "config": str(self.file)} | settings
        return {key: value for key, value in service.items() if value is not None}


@define
class Laptop:
    tunnel: Tunnel
    host: Host
    number: int
    keys: Pair = field(factory=new_pair)

    def address(self, family: Family = IPV4) -> str:
        return f"{family.tunnel}{self.number}"

    @property
    def file(self) -> Path:
        return self.tunnel.directory / f"laptop-{self.number}" / "wg0.conf"

    def connect(self, *routes: str, endpoint: str = VIRTUAL_IP, keepalive: int = 0) -> None:
        """Bring its tunnel up, for the other laptops and `routes`. This waits for no hub."""
        addresses = ",".join(f"{self.address(it)}/{it.prefix}" for it in self.tunnel.families)
        hub = {
            "PublicKey": self.tunnel.keys.public,
            "Endpoint": f"{endpoint}:{PORT}",
            "AllowedIPs": ",".join([f"{IPV4.tunnel}0/24", *routes]),
            "PersistentKeepalive": keepalive,
        }
        write_tunnel(self.file.parent, {"PrivateKey": self.keys.private, "Address": addresses}, hub)
        self.host.run("wg-quick", "up", str(self.file))

    def new_socket(
        self, kind: int = socket.SOCK_STREAM, port: int = 0, family: Family = IPV4
    ) -> socket.socket:
        return bound_socket(self.host, self.address(family), kind, port)

    def reaches(self, host: Host, ip: str = IPV4.server) -> bool:
        """Tell whether it can open a TCP connection to this address of that host."""
        with bound_socket(host, ip) as listener, self.new_socket() as opener:
            listener.listen()
            opener.settimeout(0.5)
            return opener.connect_ex(listener.getsockname()) == 0


class Subnet:
    """A further network with both IP versions, behind the eth1 of `router`."""

    def __init__(self, site: Site, router: Host, network: Network) -> None:
        self._site = site
        self._network = network
        self._switch = site.add(Switch())
        self._plug_in(router, ROUTER, "eth1")
        router.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")

    def add_host(self, number: int) -> Host:
        host = self._site.add(Host())
        self._plug_in(host, number, "eth0")
        for network in (self._network.ipv4, self._network.ipv6):
            host.run("ip", "route", "add", "default", "via", f"{network}{ROUTER}")
        return host

    def _plug_in(self, host: Host, number: int, interface: str) -> None:
        ipv4, ipv6 = self._network.addresses(number)
        self._switch.plug_in(host, ipv4, interface)
        host.run("ip", "address", "add", ipv6, "dev", interface)


def behind_nat(site: Site, router: Host) -> Host:
    """Make `router` a home's router, and return a new host in that home."""
    router.run("nft", HOME_NAT)
    return Subnet(site, router, HOME).add_host(2)
