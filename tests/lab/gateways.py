"""Makes a site's machines gateways with conntrackd, as in docs/guides/connection-tracking.md.

    client 192.0.2.100 ── eth0  192.0.2.1-3, virtual IP .10
                          eth1  10.88.0.1-3, virtual IP .10 ── server 10.88.0.100
                          eth2  10.231.7.1-3, between the gateways

With a tunnel, the client is 10.77.0.11 and reaches the server through it. The firewall accepts new
connections only by a SYN from the client's side, so a connection survives a failover only if the
new gateway has its conntrack entry.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from nefia.services.conntrack.conntrackd import CONFIGURATION, LOCK
from tests.lab.conversations import (
    Conversation,
    bound_socket,
    forget_round_trips,
    talking,
    tcp_patterns,
)
from tests.lab.hosts import Host
from tests.lab.laptops import Tunnel
from tests.lab.machines.base import Kind, Machine
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.network import BACKBONE, VIRTUAL_IP, Network
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.waiting import at_leisure

INSIDE = "10.88.0.10"
SERVER = "10.88.0.100"
PORTS = {"routed": 5001, "translated": 5002}
RULES = f"""
table inet gateway {{
    chain forward {{
        type filter hook forward priority filter; policy drop;
        ct state invalid drop
        ct state established,related accept
        iifname != "eth1" tcp flags & (syn | ack) == syn accept
    }}
    chain out {{
        type nat hook postrouting priority srcnat;
        tcp dport 5002 snat ip to {INSIDE} random
    }}
}}
"""
CONNTRACKD = ("conntrackd", "-C", str(CONFIGURATION))
RESTARTING = 'while :; do "$@" >> "$0" 2>&1; sleep 0.1; done'
UNIT = f"while sleep 0.2; do [ -e {CONFIGURATION} ] && rm -f {LOCK} && {' '.join(CONNTRACKD)}; done"
"""These loops restart the guard and conntrackd, as systemd does on a real machine."""


class GuardedMachine(NamespaceMachine):
    """Its guard starts before the daemon and independently of it, as under systemd."""

    def start_system(self, power: ExitStack) -> None:
        super().start_system(power)
        self._has_guard = False

    def start(self) -> None:
        if not self._has_guard:
            before = self.log_text.count("guard_ready")
            self.host.keep("sh", "-c", RESTARTING, str(self.log), *self.argv("guard"))
            at_leisure(lambda: self.log_text.count("guard_ready") > before, "the guard runs")
            self._has_guard = True
        super().start()

    def program(self) -> list[str]:
        return ["env", "NEFIA_GUARD=unit", *super().program()]


def gateway_site(directory: Path, kind: Kind = GuardedMachine) -> Site:
    return Site(directory, kind, inner=Network("10.88.0."), backbone=BACKBONE)


def run_conntrackd(machine: Machine) -> None:
    machine.host.keep("sh", "-c", UNIT)


def await_conntrackd(site: Site) -> None:
    for machine in site.machines:
        at_leisure(partial(machine.host.run, *CONNTRACKD, "-s", check=False), "conntrackd runs")


class Gateways:
    """Add it to a `gateway_site`, and form that with its `services`."""

    def __init__(self, site: Site, *, tunnel: bool = False) -> None:
        site.at_boot(lambda it: it.host.shell("sysctl -qw net.ipv4.ip_forward=1", f"nft '{RULES}'"))
        site.at_boot(run_conntrackd)
        self.client = site.add_host(100)
        self.server = site.add(Host())
        site.machines[0].cables[1].switch.plug_in(self.server, f"{SERVER}/24")
        self.client.run("ip", "route", "add", "default", "via", VIRTUAL_IP)
        self.server.run("ip", "route", "add", "default", "via", INSIDE)
        forget_round_trips(self.client, self.server)
        self.tunnel = Tunnel(site.directory) if tunnel else None
        if self.tunnel:
            self.tunnel.add_laptop(self.client).connect(SERVER)

    def services(self, *, flows: bool = True) -> list[dict[str, Any]]:
        outside = virtual_ip(name="outside") | {"flows": flows}
        inside = virtual_ip(f"{INSIDE}/24", "inside") | {"interface": "eth1"}
        tunnels = [self.tunnel.service(source=VIRTUAL_IP)] if self.tunnel else []
        return [outside, *tunnels, inside]

    def traffic(self) -> AbstractContextManager[dict[str, Conversation]]:
        """Open one connection of each pattern to each of the server's `PORTS`."""
        return talking(self._conversations())

    def _conversations(self) -> Iterator[tuple[str, Conversation]]:
        on_client = partial(bound_socket, self.client, "0.0.0.0")
        for way, port in PORTS.items():
            with bound_socket(self.server, SERVER, port=port) as listener:
                listener.listen()
                for name, each in tcp_patterns(on_client, listener, size=1000):
                    yield f"{name}, {way}", each
