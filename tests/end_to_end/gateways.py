"""Three gateways between a client and an inner server, run by nefia or by keepalived.

    client 192.0.2.100 ── eth0  192.0.2.1-3, VIP .10
                          eth1  10.88.0.1-3, VIP .10 ── server 10.88.0.100
                          eth2  10.231.7.1-3, between the gateways

With a tunnel, the client is 10.77.0.11 and reaches the server through it. The firewall accepts new
connections only by a SYN from the client's side, so a connection survives a failover only if the
new gateway has its conntrack entry.
"""

from __future__ import annotations

import json
import os
import signal
from abc import abstractmethod
from contextlib import ExitStack, suppress
from ipaddress import ip_interface
from pathlib import Path
from typing import Any

from nefia.services.conntrack.conntrackd import (
    CONFIGURATION,
    DIRECTORY,
    LOCK,
    SyncLink,
    configuration,
)
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import TOOLS, Host, Switch, needs
from tests.lab.traffic import Traffic
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT, new_pair, write_tunnel
from tests.opened import Opened
from tests.waiting import at_leisure

NETWORKS = {"eth0": "192.0.2", "eth1": "10.88.0", "eth2": "10.231.7"}
OUTSIDE, INSIDE, SERVER = "192.0.2.10", "10.88.0.10", "10.88.0.100"
TARGETS = {"routed": (SERVER, 5001), "translated": (SERVER, 5002)}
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
RESTARTING = 'while :; do "$@"; sleep 0.1; done'
UNIT = f"while sleep 0.2; do [ -e {CONFIGURATION} ] && rm -f {LOCK} && {' '.join(CONNTRACKD)}; done"
"""These loops restart the guard and conntrackd, as systemd does on a real machine."""
SUSPECT_SECONDS = 660.0
"""Longer than the longest time for which a repeatedly failing node is passed over."""

needs_conntrackd = needs(*TOOLS, "conntrackd")


def signal_all(host: Host, number: signal.Signals, program: str | None = None) -> None:
    """Signal all processes on the host, or those of one program."""
    for pid in set(host.processes()) - {host.pid}:
        with suppress(ProcessLookupError, FileNotFoundError):
            if program in (None, Path(f"/proc/{pid}/comm").read_text().strip()):
                os.kill(pid, number)


class Gateways(Opened):
    """The network, and the faults of a gateway. Gateways are numbered from 0."""

    def __init__(self, directory: Path, *, tunnel: bool = False) -> None:
        self._directory, self._tunnel = directory, tunnel

    def open(self, stack: ExitStack) -> None:
        switches = {name: stack.enter_context(Switch()) for name in NETWORKS}
        self.client, self.server, *self.hosts = (stack.enter_context(Host()) for _ in range(5))
        for number, host in enumerate(self.hosts):
            for name, switch in switches.items():
                address = f"{NETWORKS[name]}.{number + 1}/24"
                switch.plug_in(host, address, name)
            host.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
            host.run("nft", RULES)
            self._keep(number, "sh", "-c", UNIT)
        switches["eth0"].plug_in(self.client, "192.0.2.100/24")
        switches["eth1"].plug_in(self.server, f"{SERVER}/24")
        for host, gateway in ((self.client, OUTSIDE), (self.server, INSIDE)):
            host.run("ip", "route", "add", "default", "via", gateway)
            # Otherwise a trial would inherit the round-trip times that the previous one suffered.
            host.run("sysctl", "-qw", "net.ipv4.tcp_no_metrics_save=1")
        self._hub_file = self._set_up_tunnel() if self._tunnel else None

    def _keep(self, number: int, *argv: str) -> int:
        return self.hosts[number].keep(*argv, output=self._directory / f"{argv[0]}-{number}.log")

    def _set_up_tunnel(self) -> Path:
        hub, client = new_pair(), new_pair()
        theirs = write_tunnel(
            self._directory / "client",
            {"PrivateKey": client.private, "Address": "10.77.0.11/24"},
            {
                "PublicKey": hub.public,
                "AllowedIPs": f"{SERVER}/32",
                "Endpoint": f"{OUTSIDE}:{PORT}",
            },
        )
        self.client.run("wg-quick", "up", str(theirs))
        return write_tunnel(
            self._directory / "hub",
            {"PrivateKey": hub.private, "ListenPort": str(PORT), "Address": f"{HUB_IN_TUNNEL}/24"},
            {"PublicKey": client.public, "AllowedIPs": "10.77.0.11/32"},
        )

    def traffic(self) -> Traffic:
        return Traffic(self.client, self.server, TARGETS)

    def holds(self, number: int) -> bool:
        """Return whether the gateway has both virtual IPs. This is polled, so it runs no
        program.
        """
        local = Path(f"/proc/{self.hosts[number].pid}/net/fib_trie").read_text().split()
        return OUTSIDE in local and INSIDE in local

    def holder(self, *, but: int | None = None) -> int:
        """Wait until a gateway has the virtual IPs, and return its number."""
        others = {0, 1, 2} - {but}
        found: list[int] = at_leisure(
            lambda: [*filter(self.holds, others)], "one has the addresses"
        )
        return found[0]

    def knows(self, number: int, traffic: Traffic) -> bool:
        """Return whether another gateway has synchronized all these connections to this one."""
        lines = self.hosts[number].run(*CONNTRACKD, "-e", check=False).splitlines()
        words = {word for line in lines if "ESTABLISHED" in line for word in line.split()}
        return all(f"sport={port}" in words for port in traffic.ports)

    def cut_power(self, number: int) -> None:
        """Simulate a power loss. No packet leaves the gateway, not even a RST."""
        links = ", ".join(NETWORKS)
        dark = f"chain out {{ type filter hook egress devices = {{ {links} }} priority 0; drop; }}"
        self.hosts[number].run("nft", f"table netdev dark {{\n{dark}\n}}")
        signal_all(self.hosts[number], signal.SIGSTOP)

    def boot(self, number: int) -> None:
        """Reset the network state and /run after `cut_power`. `start` must follow."""
        host = self.hosts[number]
        signal_all(host, signal.SIGKILL)
        self.kill(number)
        for address, name in ((OUTSIDE, "eth0"), (INSIDE, "eth1")):
            host.run("ip", "address", "delete", f"{address}/24", "dev", name, check=False)
        host.run("ip", "link", "delete", "wg0", check=False)
        host.run("rm", "-rf", str(DIRECTORY))
        host.run("conntrack", "--flush")
        host.run("nft", f"flush ruleset\n{RULES}")
        self._keep(number, "sh", "-c", UNIT)

    def settle(self) -> int:
        """Wait until every gateway is ready for a failover, and return the active one."""
        for host in self.hosts:
            at_leisure(lambda: host.run(*CONNTRACKD, "-s", check=False), "conntrackd runs")  # noqa: B023
        at_leisure(lambda: sum(map(self.holds, range(3))) == 1, "only one has the addresses")
        return self.holder()

    @abstractmethod
    def start(self, number: int) -> None:
        """Start the gateway's daemon."""

    @abstractmethod
    def kill(self, number: int) -> None:
        """Send SIGKILL to the gateway's daemon."""

    @abstractmethod
    def transfer(self, source: int, target: int) -> None:
        """Perform a switchover."""


class NefiaGateways(Gateways):
    """Gateways configured as in docs/guides/connection-tracking.md."""

    def __init__(
        self,
        directory: Path,
        *,
        tunnel: bool = False,
        flows: bool = True,
        raft: dict[str, str] | None = None,
    ) -> None:
        super().__init__(directory, tunnel=tunnel)
        self._flows, self._raft = flows, raft

    def open(self, stack: ExitStack) -> None:
        super().open(stack)
        self.daemons = [self._daemon(number) for number in range(3)]
        self._start_guards(0, 1, 2)
        self.cluster = stack.enter_context(Cluster(self.daemons)).form()

    def _daemon(self, number: int) -> Daemon:
        name, address = f"node-{number + 1}", f"{NETWORKS['eth2']}.{number + 1}:9700"
        prefix = (*self.hosts[number].prefix, "env", "NEFIA_GUARD=unit")
        daemon = Daemon(self._directory, name, address, prefix=prefix, raft=self._raft)
        services: list[dict[str, Any]] = [
            {"name": "outside", "kind": "address", "address": f"{OUTSIDE}/24", "interface": "eth0"},
            {"name": "inside", "kind": "address", "address": f"{INSIDE}/24", "interface": "eth1"},
        ]
        services[0]["flows"] = self._flows
        if self._hub_file:
            tunnel = {"kind": "wireguard", "config": str(self._hub_file), "source": OUTSIDE}
            services.insert(1, {"name": "wg0", **tunnel})
        values = json.loads(daemon.config.read_text()) | {"services": services}
        daemon.config.write_text(json.dumps(values))
        return daemon

    def _start_guards(self, *numbers: int) -> None:
        """Start the guards before the daemons and independently of them, as systemd does."""
        logs = {number: self._directory / f"guard-{number}.log" for number in numbers}
        for number, log in logs.items():
            guard = self.daemons[number].argv("guard")
            self.hosts[number].keep("sh", "-c", RESTARTING, "sh", *guard, output=log)
        at_leisure(
            lambda: all("guard_ready" in log.read_text() for log in logs.values()), "guards run"
        )

    def boot(self, number: int) -> None:
        super().boot(number)
        self._start_guards(number)

    def settle(self) -> int:
        def are_eligible() -> bool:
            members = self.cluster.wait_healthy().call("members")["members"]
            return all(each["fitness"] == "fit" for each in members)

        at_leisure(are_eligible, "all can serve", SUSPECT_SECONDS)
        return super().settle() if self._flows else self.holder()

    def start(self, number: int) -> None:
        self.daemons[number].start()
        self.daemons[number].wait_ready()

    def kill(self, number: int) -> None:
        self.daemons[number].kill()

    def transfer(self, source: int, target: int) -> None:
        self.daemons[source].call("transfer_leader", to=self.daemons[target].node_id)


KEEPALIVED = """
global_defs {{
    script_user root
}}
track_file away {{
    file /run/away
    init_file 0 overwrite
}}
vrrp_instance gateway {{
    state BACKUP
    nopreempt
    interface eth2
    virtual_router_id 51
    priority {priority}
    advert_int 1
    virtual_ipaddress {{
        {outside}/24 dev eth0
        {inside}/24 dev eth1
    }}
    track_file {{
        away weight 0
    }}
    notify_master "/bin/sh {master}"
    notify_backup "/bin/sh {backup}"
    notify_stop "/bin/sh {backup}"
    notify_fault "/bin/sh {backup}"
}}
"""


class KeepalivedGateways(Gateways):
    """Uses nefia's conntrackd configuration, and the commands of conntrackd's primary-backup.sh.

    A switchover is a fault signalled through a tracked file, and the gateway with the highest
    priority wins. So the addresses move between the first two, and a second switchover brings them
    back.
    """

    def open(self, stack: ExitStack) -> None:
        super().open(stack)
        self._pids: dict[int, int] = {}
        for name, options, verb in (("master", "cfRB", "up"), ("backup", "tn", "down")):
            lines = [f"{' '.join(CONNTRACKD)} -{option}" for option in options]
            if self._hub_file:
                lines.append(f"wg-quick {verb} {self._hub_file}")
            (self._directory / name).write_text("\n".join(lines))
        for number in range(3):
            self.start(number)

    def _path(self, number: int, path: Path | str) -> Path:
        return Path(f"/proc/{self.hosts[number].pid}/root{path}")

    def start(self, number: int) -> None:
        own = [f"{network}.{number + 1}" for network in NETWORKS.values()]
        link = SyncLink("keepalived", "eth2", 0, ip_interface(own[-1]))
        self._path(number, DIRECTORY).mkdir(exist_ok=True)
        self._path(number, CONFIGURATION).write_text(configuration(link, [OUTSIDE, INSIDE, *own]))
        scripts = {name: self._directory / name for name in ("master", "backup")}
        text = KEEPALIVED.format(
            priority=250 - 10 * number, outside=OUTSIDE, inside=INSIDE, **scripts
        )
        self._path(number, "/run/keepalived.conf").write_text(text)
        signal_all(self.hosts[number], signal.SIGKILL, "keepalived")
        self.hosts[number].run("rm", "-f", "/run/keepalived.pid", "/run/vrrp.pid")
        argv = (
            "keepalived",
            "--dont-fork",
            "--log-console",
            "--vrrp",
            "-f",
            "/run/keepalived.conf",
        )
        self._pids[number] = self._keep(number, *argv)
        log = self._directory / f"keepalived-{number}.log"
        at_leisure(lambda: "BACKUP STATE" in log.read_text(), "keepalived runs")

    def kill(self, number: int) -> None:
        """keepalived's VRRP process notices and resigns, much as nefia's guard does."""
        os.kill(self._pids[number], signal.SIGKILL)

    def transfer(self, source: int, target: int) -> None:
        self._path(source, "/run/away").write_text("1\n")
        self.holder(but=source)
        self._path(source, "/run/away").write_text("0\n")
