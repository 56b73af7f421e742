"""What makes a machine one that does other things: a tunnel, routes, a firewall and containers.

    neighbour ── switch ── machine N ── second switch ── server
                              └── container, on Docker's bridge

The neighbour has no key for the hub. It is the administrator of each machine's own `wg0`.
"""

from collections.abc import Callable
from functools import partial

from tests.lab.hosts import Host, Switch
from tests.lab.machines.base import Machine
from tests.lab.procedures import VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import new_pair
from tests.trials.host_record import HostRecord, Phase

NEIGHBOUR = "10.99.0.101"
SERVER = "10.88.0.50"
SECOND_NETWORK = "10.88.0.0/24"
CONTAINER = "172.17.0.2"
OWN_NETWORK = "/bin/sh -e /etc/own-network"
"""A machine is to run this at each boot, before nefia."""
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

Ways = dict[str, Callable[[], bool]]


def _number_of(machine: Machine) -> int:
    return int(machine.ip.rpartition(".")[2])


class Surroundings:
    """Adds the neighbour and the second network to a site on the manual's network."""

    def __init__(self, site: Site) -> None:
        self.neighbour = site.add_host(101)
        self.server = site.add(Host())
        self._second = site.add(Switch())
        self._second.plug_in(self.server, f"{SERVER}/24")
        self._records: dict[Machine, HostRecord] = {}
        listen(self.server)
        site.at_boot(self._plug_in)

    def _plug_in(self, machine: Machine) -> None:
        self._second.plug_in(machine.host, f"10.88.0.{_number_of(machine)}/24", "eth1")
        listen(machine.host, CLOSED, OPEN)

    def write_own_network(self, machine: Machine, tunnel: str = "wg0") -> None:
        """Write the script of `OWN_NETWORK`, and bring up the neighbour's end of its tunnel."""
        number = _number_of(machine)
        own = new_pair()
        theirs = new_pair()
        name = f"admin{number}"
        port = 4500
        their_port = 4600 + number
        end = partial(TUNNEL.format, number=number)
        of_neighbour = end(
            add_link=ADD_LINK.format(name),
            name=name,
            private=theirs.private,
            public=own.public,
            port=their_port,
            endpoint=f"{machine.ip}:{port}",
            own=2,
        )
        self.neighbour.run("sh", "-ec", of_neighbour)
        of_machine = end(
            add_link=ADD_LINK.format(tunnel),
            name=tunnel,
            private=own.private,
            public=theirs.public,
            port=port,
            endpoint=f"{NEIGHBOUR}:{their_port}",
            own=1,
        )
        (machine.root / "etc/own-network").write_text(of_machine + REST.replace("wg0", tunnel))

    def record(self, machine: Machine, more_ways: Ways | None = None) -> set[str]:
        """Record the machine as it is before nefia, and return the ways that are open."""
        self._records[machine] = HostRecord(machine, self._ways(machine) | (more_ways or {}))
        return self._records[machine].open_ways

    def violations(self, tunnel: str, phase: Phase = Phase.INSTALLED) -> list[str]:
        """`tunnel` is the name of the hub's."""
        records = (record for machine, record in self._records.items() if machine.is_on)
        return [it for record in records for it in record.violations(phase, tunnel, VIRTUAL_IP)]

    def check(self, step: str, phase: Phase = Phase.INSTALLED, *, tunnel: str = "wg1") -> None:
        """Raise AssertionError unless only what the manual lists has changed."""
        found = self.violations(tunnel, phase)
        assert not found, "\n".join([f"after {step}:", *found])

    def _ways(self, machine: Machine) -> Ways:
        number = _number_of(machine)

        def through_machine(target: str) -> bool:
            self.neighbour.run("ip", "route", "replace", target, "via", machine.ip)
            self.server.run("ip", "route", "replace", NEIGHBOUR, "via", f"10.88.0.{number}")
            return connects(self.neighbour, target)

        from_neighbour = partial(connects, self.neighbour)
        return {
            "the administrator into wg0": partial(from_neighbour, f"10.5.{number}.1", OPEN),
            "a neighbour to an open port": partial(from_neighbour, machine.ip, OPEN),
            "a neighbour to a closed port": partial(from_neighbour, machine.ip, CLOSED),
            "a neighbour to a container": partial(through_machine, CONTAINER),
            "a neighbour to the second network": partial(through_machine, SERVER),
        }
