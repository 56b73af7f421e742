"""A hub with two laptops, whose people have connections to the office's server.

The site needs the network `DUAL_STACK`. The laptops reach the server only through the tunnel. The
server has a route into the tunnel only if the gateway has no NAT.
"""

import socket
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from typing import Any, Self

from nefia.hub.connections import conntrack
from nefia.hub.connections.connection import (
    ASSURED,
    ESTABLISHED,
    GATEWAY_LABEL,
    SEEN_REPLY,
    Connection,
)
from nefia.hub.link.matches import label
from nefia.linux.netlink import packed
from tests.lab.conversations import (
    BULK_BYTES,
    Conversation,
    bound_socket,
    forget_round_trips,
    talking,
    tcp_pair,
    tcp_patterns,
    udp_pair,
)
from tests.lab.hub import Hub, await_endpoints
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.lab.ssh import ssh_from
from tests.lab.tunnels import FAMILIES, IPV4, IPV6, Family
from tests.waiting import at_leisure, until

SHARED_PORT = 20_000
"""Both laptops open a connection from this port, so NAT has to give one of them another."""
REJECTING = """table inet router { chain in { type filter hook prerouting priority 0
    meta pkttype host fib daddr type != local reject with icmpx admin-prohibited
}; }"""
"""A machine that sends a laptop's packets to its router thereby ends the connection."""


class OfficeHub(Hub):
    def __init__(self, site: Site, *, nat: bool = True) -> None:
        super().__init__(site, FAMILIES)
        self.nat = nat
        self.laptops = [self.tunnel.add_laptop(site.add_host(number)) for number in (101, 102)]
        self.router.run("nft", REJECTING)
        forget_round_trips(self.server, *(each.host for each in self.laptops))
        if not nat:
            self.server.run("ip", "route", "add", "10.77.0.0/16", "via", IPV4.virtual_ip)
            self.server.run("ip", "route", "add", "fd77::/64", "via", IPV6.virtual_ip)

    def services(self, **settings: Any) -> list[dict[str, Any]]:
        addresses = [f"{it.virtual_ip}/{it.prefix}" for it in FAMILIES]
        sources = [it.virtual_ip for it in FAMILIES]
        nat = {"nat_source": sources} if self.nat else {"nat_source": None, "nat": False}
        _, tunnel = super().services(**nat | settings)
        return [virtual_ip("") | {"addresses": addresses}, tunnel]

    def form(self, *services: dict[str, Any]) -> Self:
        """Form the site, by default with `services()`, and connect the laptops."""
        self.site.form(*(services or self.services()))
        self.site.settle()
        self.connect_laptops()
        return self

    def connect_laptops(self) -> None:
        if not self.nat:  # The server opens connections too, so a route has to name it.
            routes = ",".join(each.server for each in FAMILIES)
            self.site.serving().ok("tunnel", "defaults", "--route", routes)
        for laptop in self.laptops:
            laptop.connect(IPV4.server, IPV6.server)
        self.await_server()

    def await_server(self) -> None:
        for laptop in self.laptops:
            until(partial(laptop.reaches, self.server), "the laptop reaches the server")

    # Connections.

    def traffic(self, *families: Family) -> AbstractContextManager[dict[str, Conversation]]:
        """Open one connection of each pattern and IP version."""
        return talking(
            (f"{name}, {family.name}", each)
            for family in families or FAMILIES
            for name, each in self._conversations(family)
        )

    def _conversations(self, family: Family) -> Iterator[tuple[str, Conversation]]:
        on_laptop = partial(self.laptops[0].new_socket, family=family)
        on_server = partial(bound_socket, self.server, family.server)
        with on_server() as listener:
            listener.listen()
            yield "typing", Conversation(*tcp_pair(on_laptop(), listener), echo=True)
            yield from tcp_patterns(on_laptop, listener, BULK_BYTES)
            for number, laptop in enumerate(self.laptops, 1):
                near, far = tcp_pair(laptop.new_socket(port=SHARED_PORT, family=family), listener)
                yield f"shared port {number}", Conversation(far, near, echo=True)
        near, far = udp_pair(on_laptop(socket.SOCK_DGRAM), on_server(socket.SOCK_DGRAM))
        yield "UDP stream", Conversation(far, near, size=160)
        if not self.nat:
            with on_laptop() as listener:
                listener.listen()
                far, near = tcp_pair(on_server(), listener)
            yield "opened by the server", Conversation(near, far, echo=True, idle=True)

    def ssh(self, program: str, *options: str) -> AbstractContextManager[socket.socket]:
        """Log in from the first laptop, after `start_sshd`."""
        return ssh_from(self.laptops[0].host, self.directory, program, *options)

    @contextmanager
    def traffic_with_ssh(self) -> Iterator[dict[str, Conversation]]:
        self.await_server()
        with self.ssh("cat") as keyboard, self.traffic() as traffic:
            traffic["ssh"] = Conversation(keyboard, keyboard, echo=True)
            yield traffic

    def plant_connections(self, sources: Sequence[str], count: int) -> None:
        """Put idle TCP connections from these addresses straight into the leader's kernel."""
        source, https = packed(IPV4.virtual_ip), (443).to_bytes(2)
        ips, timeouts = [*map(packed, sources)], conntrack.Timeouts()

        def insertion(number: int) -> bytes:
            server = bytes([198, 51, 100, 1 + number // 50_000])
            port = (1024 + number % 50_000).to_bytes(2)
            original = b"\6" + ips[number % len(ips)] + server + port + https
            reply = b"\6" + server + source + https + port
            connection = Connection(original, reply, SEEN_REPLY | ASSURED, ESTABLISHED)
            connection.labels = label(GATEWAY_LABEL)
            return conntrack.insertion(connection, timeouts)

        with closing(self.site.serving().host.call(conntrack.Conntrack)) as kernel:
            assert not kernel.insert([*map(insertion, range(count))])

    # What the nodes know of them.

    def detail(self) -> dict[str, Any]:
        services = self.site.serving().status()["services"]
        return next(each for each in services if each["name"] == "wg0").get("detail", {})

    def await_endpoints(self) -> None:
        await_endpoints(self.site, [each.keys.public for each in self.laptops])

    def await_copies(self, at_least: int) -> None:
        def are_current() -> bool:
            copies = self.detail().get("copies", ())
            good = [it for it in copies if it["behind_ms"] == 0 and it["connections"] >= at_least]
            return len(good) == 2

        at_leisure(are_current, "both standbys have the connections")
