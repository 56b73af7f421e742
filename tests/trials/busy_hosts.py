"""What makes a machine one that does other things: a tunnel, routes, a firewall and containers.

    neighbour ── switch ── machine N ── second switch ── server
                              └── container, on Docker's bridge

The neighbour has no key for the hub. It is the administrator of each machine's own `wg0`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.lab.hosts import Host, Switch
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import new_pair
from tests.opened import Opened

NEIGHBOUR, SERVER, SECOND_NETWORK = "10.99.0.101", "10.88.0.50", "10.88.0.0/24"
OPEN, CLOSED = 22, 8080
"""Ports of a machine. Its firewall closes the second."""
ADD_LINK = "ip link add {0} type wireguard 2>/dev/null || wireguard-go {0} >/dev/null 2>&1"
TUNNEL = """
{add_link}
echo {private} | wg set {name} private-key /dev/stdin listen-port {port}
wg set {name} peer {public} allowed-ips 10.5.{number}.0/24 endpoint {endpoint}
ip address add 10.5.{number}.{own}/24 dev {name}
ip link set {name} up
"""
REST = f"""
wg set wg0 peer $(wg show wg0 peers) persistent-keepalive 1
ip route add 10.66.0.0/16 via {SERVER}
ip route add default via {SERVER} table 7
ip rule add from 10.67.0.0/16 table 7 priority 700
nft 'table inet own {{
    chain input {{ type filter hook input priority 0; tcp dport {CLOSED} drop; }}
}}'
"""


class Surroundings(Opened):
    """The neighbour and the second network, for machines at 10.99.0.N on `switch`."""

    def __init__(self, switch: Switch) -> None:
        self._switch = switch

    def open(self, stack: ExitStack) -> None:
        self._second = stack.enter_context(Switch())
        self.neighbour = stack.enter_context(Host())
        self.server = stack.enter_context(Host())
        self._switch.plug_in(self.neighbour, f"{NEIGHBOUR}/24")
        self._second.plug_in(self.server, f"{SERVER}/24")
        listen(self.server)

    def plug_in(self, host: Host, number: int) -> None:
        """Give a machine's network its second link and its two ports."""
        self._second.plug_in(host, f"10.88.0.{number}/24", "eth1")
        listen(host, CLOSED, OPEN)

    def boot_script(self, number: int, path: Path, port: int = 4500) -> None:
        """Write the script for `sh -e` that the machine is to run at each boot, before nefia."""
        own, theirs = new_pair(), new_pair()
        name, their_port = f"admin{number}", 4600 + number
        end = partial(TUNNEL.format, number=number)
        of_neighbour = end(
            add_link=ADD_LINK.format(name),
            name=name,
            private=theirs.private,
            public=own.public,
            port=their_port,
            endpoint=f"10.99.0.{number}:{port}",
            own=2,
        )
        self.neighbour.run("sh", "-ec", of_neighbour)
        of_machine = end(
            add_link=ADD_LINK.format("wg0"),
            name="wg0",
            private=own.private,
            public=theirs.public,
            port=port,
            endpoint=f"{NEIGHBOUR}:{their_port}",
            own=1,
        )
        path.write_text(of_machine + REST)

    def ways(self, number: int, container: str) -> dict[str, Callable[[], bool]]:
        """Return the probes for a `HostRecord`. The container has an unpublished port 80."""
        machine = f"10.99.0.{number}"

        def through_machine(target: str) -> bool:
            self.neighbour.run("ip", "route", "replace", target, "via", machine)
            self.server.run("ip", "route", "replace", NEIGHBOUR, "via", f"10.88.0.{number}")
            return connects(self.neighbour, target)

        from_neighbour = partial(connects, self.neighbour)
        return {
            "the administrator into wg0": partial(from_neighbour, f"10.5.{number}.1", OPEN),
            "a neighbour to an open port": partial(from_neighbour, machine, OPEN),
            "a neighbour to a closed port": partial(from_neighbour, machine, CLOSED),
            "a neighbour to a container": partial(through_machine, container),
            "a neighbour to the second network": partial(through_machine, SERVER),
        }
