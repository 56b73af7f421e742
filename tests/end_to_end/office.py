"""Three hubs, two laptops and an office's server on one switch, as `nefia setup` expects them.

    hubs     192.0.2.1-3    2001:db8::1-3, with the virtual IPs .10 and ::10
    server   192.0.2.100    2001:db8::100
    laptops  192.0.2.101-102, and in the tunnel 10.77.0.11-12 and fd77::11-12

The laptops reach the server only through the tunnel. The server has a route into the tunnel only
if the gateway has no NAT. It is also the hubs' router, and rejects what they send it to forward.
"""

from __future__ import annotations

import json
import socket
import time
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from nefia.guard.linux.netlink import packed
from nefia.hub.connections import conntrack
from nefia.hub.connections.connection import (
    ASSURED,
    ESTABLISHED,
    GATEWAY_LABEL,
    SEEN_REPLY,
    Connection,
)
from nefia.hub.link.matches import label
from tests.end_to_end.vpn import Hub, address_service
from tests.lab.cluster import Cluster
from tests.lab.conversations import BULK_BYTES, Conversation, socket_on, tcp_pair, udp_pair
from tests.lab.conversations import lost_among as lost_among
from tests.lab.hosts import Host, Switch
from tests.lab.tunnels import PORT, new_pair, write_tunnel
from tests.opened import Opened
from tests.waiting import at_leisure, until


class Family(NamedTuple):
    """The beginnings of the addresses of one IP version."""

    name: str
    office: str
    tunnel: str
    prefix: int

    @property
    def virtual_ip(self) -> str:
        return f"{self.office}10"

    @property
    def server(self) -> str:
        return f"{self.office}100"

    def laptop(self, number: int) -> str:
        return f"{self.tunnel}{11 + number}"


IPV4 = Family("IPv4", "192.0.2.", "10.77.0.", 24)
IPV6 = Family("IPv6", "2001:db8::", "fd77::", 64)
FAMILIES = (IPV4, IPV6)
EVENTS = ("switchover", "kill", "power loss", "upgrade", "away and back")
SHARED_PORT = 20_000
"""Both laptops open a connection from this port, so NAT has to give one of them another."""
ROUTER = """table inet router { chain in { type filter hook prerouting priority 0
    meta pkttype host fib daddr type != local reject with icmpx admin-prohibited
}; }"""


class Office(Opened):
    """The network and the traffic. A subclass runs the hubs, which are numbered from 0."""

    def __init__(self, directory: Path, *, nat: bool = True) -> None:
        self.directory = directory
        self.nat = nat
        self.hub_keys = new_pair()
        self.laptop_keys = [new_pair(), new_pair()]
        self.hub_file = self.write_hub_file()

    def write_hub_file(self) -> Path:
        addresses = "10.77.0.1/16, fd77::1/64"
        own = {"PrivateKey": self.hub_keys.private, "ListenPort": PORT, "Address": addresses}
        peers = (
            {"PublicKey": keys.public, "AllowedIPs": ",".join(it.laptop(n) for it in FAMILIES)}
            for n, keys in enumerate(self.laptop_keys)
        )
        return write_tunnel(self.directory / "hub", own, *peers)

    def open(self, stack: ExitStack) -> None:
        self.switch = stack.enter_context(Switch())
        self._machines = stack.enter_context(ExitStack())
        self._ports: dict[int, str] = {}
        self.hosts = [self._new_hub(number) for number in range(3)]
        self.server = self.new_host(100)
        self.server.run("nft", ROUTER)
        for family in () if self.nat else FAMILIES:
            network = "10.77.0.0/16" if family is IPV4 else "fd77::/64"
            self.server.run("ip", "route", "add", network, "via", family.virtual_ip)
        self.laptops = [self.new_host(101 + number) for number in range(2)]

    def new_host(self, number: int) -> Host:
        host = self._machines.enter_context(Host())
        self._ports[number] = self.switch.plug_in(host, f"{IPV4.office}{number}/24")
        host.run("ip", "link", "set", "eth0", "address", f"02:00:00:00:00:{number:02x}")
        host.run("ip", "address", "add", f"{IPV6.office}{number}/64", "dev", "eth0", "nodad")
        # Otherwise a connection would inherit the round-trip times that an earlier one suffered.
        host.run("sysctl", "-qw", "net.ipv4.tcp_no_metrics_save=1")
        return host

    def _new_hub(self, number: int) -> Host:
        host = self.new_host(number + 1)
        for family in FAMILIES:
            host.run("ip", "route", "add", "default", "via", family.server)
        return host

    def connect(self, number: int) -> None:
        """Bring a laptop's tunnel up, and wait until the hub answers."""
        addresses = ",".join(f"{it.laptop(number)}/{it.prefix}" for it in FAMILIES)
        own = {"PrivateKey": self.laptop_keys[number].private, "Address": addresses}
        hub = {
            "PublicKey": self.hub_keys.public,
            "Endpoint": f"{IPV4.virtual_ip}:{PORT}",
            "AllowedIPs": ",".join([*(it.server for it in FAMILIES), "10.77.0.0/24"]),
        }
        laptop = self.laptops[number]
        laptop.run("wg-quick", "up", str(write_tunnel(self.directory / f"l{number}", own, hub)))
        until(lambda: self.reaches_server(number), "the laptop reaches the server")

    def reaches_server(self, number: int) -> bool:
        return self.reaches(number, self.server, IPV4.server)

    def reaches(self, number: int, host: Host, ip: str) -> bool:
        with (
            socket_on(host, ip) as listener,
            socket_on(self.laptops[number], IPV4.laptop(number)) as opener,
        ):
            listener.listen()
            opener.settimeout(0.5)
            return opener.connect_ex(listener.getsockname()) == 0

    @contextmanager
    def traffic(self, *families: Family) -> Iterator[dict[str, Conversation]]:
        """Open one connection of each pattern and IP version. More may be added to the result."""
        found: dict[str, Conversation] = {}
        try:
            for family in families or FAMILIES:
                for name, each in self._conversations(family):
                    found[f"{name}, {family.name}"] = each
            until(lambda: all(each.is_under_way for each in found.values()), "all talk")
            yield found
        finally:
            for each in found.values():
                each.close()

    def _conversations(self, family: Family) -> Iterator[tuple[str, Conversation]]:
        def on_laptop(number: int = 0, kind: int = socket.SOCK_STREAM, port: int = 0):
            return socket_on(self.laptops[number], family.laptop(number), kind, port)

        with socket_on(self.server, family.server) as listener:
            listener.listen()

            def opened(number: int = 0, port: int = 0) -> tuple[socket.socket, socket.socket]:
                return tcp_pair(on_laptop(number, port=port), listener)

            yield "typing", Conversation(*opened(), echo=True)
            yield "idle, client first", Conversation(*opened(), echo=True, idle=True)
            yield "idle, server first", Conversation(*opened()[::-1], echo=True, idle=True)
            yield "upload", Conversation(*opened(), size=BULK_BYTES)
            yield "download", Conversation(*opened()[::-1], size=BULK_BYTES)
            for number in range(2):
                ends = opened(number, SHARED_PORT)[::-1]
                yield f"shared port {number + 1}", Conversation(*ends, echo=True)
        streamer = socket_on(self.server, family.server, socket.SOCK_DGRAM)
        ends = udp_pair(on_laptop(kind=socket.SOCK_DGRAM), streamer)
        yield "UDP stream", Conversation(*ends[::-1], size=160)
        if not self.nat:
            with on_laptop() as listener:
                listener.listen()
                ends = tcp_pair(socket_on(self.server, family.server), listener)
            yield "opened by the server", Conversation(*ends[::-1], echo=True, idle=True)

    def cause(self, event: str) -> None:
        """Cause one of `EVENTS`, and wait until another hub serves. `repair` has to follow."""
        first = self.active()
        second = (first + 1) % 3
        self._failed = (event, first)
        match event:
            case "switchover":
                self.transfer(first, second)
            case "kill":
                self.kill(first)
            case "power loss":
                self.switch.set_port(self._ports[first + 1], "down")
                self.hosts[first].__exit__(None, None, None)
            case "upgrade":
                for number in (second, (first + 2) % 3, first):
                    self.restart(number)
            case "away and back":
                self.transfer(first, second)
                second = self.active(but=first)
                time.sleep(0.5)  # TCP moves on, beyond the windows that the first hub knows.
                self.transfer(second, first)
                first = second
            case _:
                raise AssertionError(f"no such event: {event}")
        self.active(but=None if event == "upgrade" else first)

    def repair(self) -> None:
        event, number = self._failed
        if event == "power loss":
            self.hosts[number] = self._new_hub(number)
        if event in ("kill", "power loss"):
            self.start(number)
        self.settle()

    def active(self, *, but: int | None = None) -> int:
        """Wait until a hub serves, and return its number."""
        others = sorted({0, 1, 2} - {but})
        return at_leisure(lambda: [*filter(self.serves, others)], "a hub serves")[0]

    @abstractmethod
    def serves(self, number: int) -> bool: ...

    @abstractmethod
    def settle(self) -> None:
        """Wait until every hub is ready for a failover."""

    @abstractmethod
    def start(self, number: int) -> None: ...

    @abstractmethod
    def kill(self, number: int) -> None:
        """Send SIGKILL to the hub's daemon."""

    @abstractmethod
    def restart(self, number: int) -> None:
        """Stop the daemon and start it again, as an upgrade of its package does."""

    @abstractmethod
    def transfer(self, source: int, target: int) -> None: ...


class Node(Hub):
    """A hub's daemon, of this checkout or of a release."""


class NefiaOffice(Office):
    """`settings` replace keys of the tunnel's service, and None removes one.

    With a `release`, the gateway has only the keys that 0.4.0 knows.
    """

    def __init__(
        self,
        directory: Path,
        *,
        nat: bool = True,
        raft: dict[str, str] | None = None,
        release: str | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(directory, nat=nat)
        self.nodes = [
            Node(directory, f"node-{n}", f"{IPV4.office}{n}:9700", raft=raft) for n in (1, 2, 3)
        ]
        for node in self.nodes:
            node.release = release
        gateway = {"nat_source": [it.virtual_ip for it in FAMILIES]} if nat else {"nat": False}
        self.settings = ({} if release else gateway) | settings
        self.configure()

    def configure(
        self,
        *,
        before: Sequence[dict[str, Any]] = (),
        after: Sequence[dict[str, Any]] = (),
        flows: bool = False,
    ) -> None:
        """Write the nodes' services, with others directly before and after the tunnel."""
        addresses = [f"{it.virtual_ip}/{it.prefix}" for it in FAMILIES]
        address = address_service("address", "") | {"addresses": addresses, "flows": flows}
        tunnel = {"name": "wg0", "kind": "wireguard", "config": str(self.hub_file)}
        tunnel |= {"source": IPV4.virtual_ip, "gateway": True} | self.settings
        tunnel = {key: value for key, value in tunnel.items() if value is not None}
        for node in self.nodes:
            node.configure([address, *before, tunnel, *after])

    def open(self, stack: ExitStack) -> None:
        super().open(stack)
        for node, host in zip(self.nodes, self.hosts, strict=True):
            node.install(host, stack)
        self.cluster = stack.enter_context(Cluster(self.nodes)).form()
        self.settle()

    @property
    def leader(self) -> Node:
        return self.nodes[self.active()]

    def tunnel(self, *words: str) -> Any:
        done = self.leader.cli("tunnel", *words, "-o", "json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def detail(self) -> dict[str, Any]:
        services = self.leader.status()["services"]
        return next(each for each in services if each["name"] == "wg0").get("detail", {})

    def remarks(self) -> dict[str, dict[str, Any]]:
        """Return the data of the leader's warnings and notices, by code."""
        remarks = self.leader.status().get("remarks", ())
        return {each["code"]: each["data"] for each in remarks}

    def await_endpoints(self, count: int = 2) -> None:
        def are_known() -> bool:
            pages = [
                node.call("tunnel_list", consistency="local", search=keys.public)
                for node in self.nodes
                for keys in self.laptop_keys[:count]
            ]
            return all(page["peers"][0]["endpoint"] for page in pages)

        at_leisure(are_known, "all nodes know where the laptops are")

    def await_copies(self, at_least: int) -> None:
        def are_current() -> bool:
            copies = self.detail().get("copies", ())
            good = [it for it in copies if it["behind_ms"] == 0 and it["connections"] >= at_least]
            return len(good) == 2

        at_leisure(are_current, "both standbys have the connections")

    def plant_connections(self, sources: Sequence[str], count: int) -> None:
        """Put idle TCP connections from these addresses straight into the leader's kernel."""
        virtual_ip, https = packed(IPV4.virtual_ip), (443).to_bytes(2)
        ips, timeouts = [*map(packed, sources)], conntrack.Timeouts()

        def insertion(number: int) -> bytes:
            server = bytes([198, 51, 100, 1 + number // 50_000])
            port = (1024 + number % 50_000).to_bytes(2)
            original = b"\6" + ips[number % len(ips)] + server + port + https
            reply = b"\6" + server + virtual_ip + https + port
            connection = Connection(original, reply, SEEN_REPLY | ASSURED, ESTABLISHED)
            connection.labels = label(GATEWAY_LABEL)
            return conntrack.insertion(connection, timeouts)

        def insert(host: Host) -> None:
            host.move_thread_here()
            with closing(conntrack.Conntrack()) as kernel:
                assert not kernel.insert([*map(insertion, range(count))])

        with ThreadPoolExecutor(1) as thread:
            thread.submit(insert, self.hosts[self.active()]).result()

    def serves(self, number: int) -> bool:
        return self.nodes[number] in self.cluster.running and self.nodes[number].runs_services()

    def settle(self) -> None:
        def are_eligible() -> bool:
            members = self.cluster.wait_healthy().call("members")["members"]
            return all(each["fitness"] == "fit" for each in members)

        at_leisure(are_eligible, "all can serve", 660)  # A node that fails often is passed over.
        self.active()

    def start(self, number: int) -> None:
        node = self.nodes[number]
        node.kill()
        node.install(self.hosts[number], ExitStack())
        node.start()
        node.wait_ready()

    def kill(self, number: int) -> None:
        self.nodes[number].kill()

    def restart(self, number: int) -> None:
        assert self.nodes[number].stop() == 0
        self.start(number)
        self.settle()

    def transfer(self, source: int, target: int) -> None:
        self.nodes[source].call("transfer_leader", to=self.nodes[target].node_id)
