"""Three hubs with a virtual IP, a tunnel and a command, run by nefia or by keepalived.

    node 0..2  10.231.8.1-3, virtual IP 10.231.8.10 ┐
    client     10.231.8.21, and 10.77.0.11 in wg0 ──┼─ switch
    observer   10.231.8.22 ─────────────────────────┘

The client probes the virtual IP, and the hub through the tunnel. It is as helpless as an idle one:
a new hub cannot read its probes, and it starts no handshake of its own for 15 s. The observer sends
its probes for the virtual IP to the broadcast MAC, so every node that has the address answers.
"""

from __future__ import annotations

import signal
import sys
import time
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from attrs import frozen

from tests.disturbed.disks import Disk
from tests.disturbed.links import Links
from tests.disturbed.probes import Pinger, Probe, Probing, prepare, takeovers
from tests.end_to_end.vpn import Hub, address_service
from tests.lab.cluster import Cluster
from tests.lab.daemon import certified
from tests.lab.hosts import Host, Switch
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT, VIRTUAL_IP, new_pair, write_tunnel
from tests.opened import Opened
from tests.processes import cpu_wait_seconds
from tests.waiting import at_leisure

ADDRESSES = ("10.231.8.1", "10.231.8.2", "10.231.8.3")
NODES = range(len(ADDRESSES))
CLIENT_IN_TUNNEL = "10.77.0.11"
STEADY_SECONDS = 1.0
REPLICATION_SECONDS = 4.0
"""Within this time, a leader has told the other nodes where the client is."""

COMMAND = """
exec 9> {directory}/command.lock
if flock --nonblock 9; then echo alone; else echo overlap; fi >> {directory}/command.starts
exec sleep infinity
"""
KEEPALIVED = """
global_defs {{
    script_user root
}}
vrrp_instance hub {{
    interface eth0
    virtual_router_id 51
    priority {priority}
    virtual_ipaddress {{
        {address}/24
    }}
    notify_master "/bin/sh {directory}/master"
    notify_backup "/bin/sh {directory}/backup"
}}
"""
MASTER = "wg-quick up {tunnel}; sh {command} & echo $! > /run/command.pid"
BACKUP = "kill $(cat /run/command.pid); rm /run/command.pid; wg-quick down {tunnel}"


@frozen
class Observation:
    """What happened at a site within some time."""

    address: list[Probe]
    tunnel: list[Probe]
    failovers: int
    has_two_owners: bool
    """Two nodes answered one probe, or ran the command at once."""
    command_starts: int
    cpu_wait: float
    """The largest share of the time that a daemon of nefia was ready to run, but had no CPU."""


class Site(Opened):
    """The hosts, and the probes that run for as long as it is open."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._command, self._starts = directory / "command", directory / "command.starts"
        self._known_starts = 0
        self.owner = 0
        """The node that served when the site last settled."""

    def open(self, stack: ExitStack) -> None:
        switch = stack.enter_context(Switch())
        client, observer, *self.hosts = (stack.enter_context(Host()) for _ in range(2 + len(NODES)))
        ports = [switch.plug_in(self.hosts[node], f"{ADDRESSES[node]}/24") for node in NODES]
        self.links = stack.enter_context(Links(switch, ports))
        self.disks = [Disk(self.hosts[n], self._directory / name_of(n)) for n in NODES]
        for node in NODES:
            prepare(self.hosts[node], node)
        for host, address in ((client, "10.231.8.21/24"), (observer, "10.231.8.22/24")):
            switch.plug_in(host, address)
            prepare(host)
        everyone = ("lladdr", "ff:ff:ff:ff:ff:ff", "dev", "eth0")
        observer.run("ip", "neighbour", "add", VIRTUAL_IP, *everyone)
        self._command.write_text(COMMAND.format(directory=self._directory))
        self._starts.touch()
        hub_file, client_file = self._write_tunnels()
        self._start(stack, hub_file)
        client.run("wg-quick", "up", str(client_file))
        self._address, self._tunnel = Pinger(client, VIRTUAL_IP), Pinger(client, HUB_IN_TUNNEL)
        self._owners = Pinger(observer, VIRTUAL_IP)
        stack.enter_context(Probing(self._address, self._tunnel, self._owners))
        self.settle()
        time.sleep(REPLICATION_SECONDS)
        self.settle()
        self.observe()

    def _write_tunnels(self) -> tuple[Path, Path]:
        hub, client = new_pair(), new_pair()
        hub_file = write_tunnel(
            self._directory / "hub",
            {"PrivateKey": hub.private, "ListenPort": str(PORT), "Address": f"{HUB_IN_TUNNEL}/24"},
            {"PublicKey": client.public, "AllowedIPs": CLIENT_IN_TUNNEL},
        )
        endpoint = f"{VIRTUAL_IP}:{PORT}"
        return hub_file, write_tunnel(
            self._directory / "client",
            {"PrivateKey": client.private, "Address": f"{CLIENT_IN_TUNNEL}/24"},
            {"PublicKey": hub.public, "AllowedIPs": HUB_IN_TUNNEL, "Endpoint": endpoint},
        )

    @abstractmethod
    def _start(self, stack: ExitStack, tunnel: Path) -> None:
        """Start the product on all nodes, with this file for the tunnel."""

    @abstractmethod
    def wait_ready(self) -> None:
        """Wait until every node could take over."""

    def settle(self, seconds: float = STEADY_SECONDS) -> None:
        """Wait until one node has answered all probes for that long."""

        def steady() -> set[int] | None:
            pingers = (self._address, self._tunnel, self._owners)
            nodes = {pinger.steady_node(seconds) for pinger in pingers}
            return nodes if len(nodes) == 1 and None not in nodes else None

        at_leisure(steady, "one node answers all probes")

    def observe(self) -> Observation:
        """Return what has happened since the last call. The site must have settled."""
        owners = self._owners.take()
        starts = self._starts.read_text().split()[self._known_starts :]
        self._known_starts += len(starts)
        failovers = takeovers(self.owner, owners)
        self.owner = min(owners[-1].nodes) if owners else self.owner
        overlaps = "overlap" in starts or any(len(each.nodes) > 1 for each in owners)
        probes = self._address.take(), self._tunnel.take()
        return Observation(*probes, failovers, overlaps, len(starts), self._cpu_wait())

    def _cpu_wait(self) -> float:
        """Return `Observation.cpu_wait` since the last call."""
        return 0.0


class Node(Hub):
    """A node whose state directory is on a disk that only its host has mounted."""

    disk: Disk

    @property
    def socket(self) -> Path:
        return self.disk.directory / "admin.sock"


class NefiaSite(Site):
    """Default timeouts and mTLS. `releases` has each node's commit, or None for this checkout."""

    def __init__(
        self,
        directory: Path,
        releases: Sequence[str | None] = (None, None, None),
        *,
        with_command: bool = True,
    ) -> None:
        super().__init__(directory)
        self._releases, self._with_command = releases, with_command
        self._waits: dict[int, float] = {}
        self._waits_read_at = time.monotonic()

    def _start(self, stack: ExitStack, tunnel: Path) -> None:
        services = [
            address_service("vip", f"{VIRTUAL_IP}/24"),
            {"name": "wg0", "kind": "wireguard", "config": str(tunnel), "source": VIRTUAL_IP},
        ]
        if self._with_command:
            services.append({"name": "app", "kind": "command", "run": ["sh", str(self._command)]})
        self.daemons = []
        for node in NODES:
            tls = certified(self._directory, name_of(node))
            daemon = Node(self._directory, name_of(node), f"{ADDRESSES[node]}:9700", tls=tls)
            daemon.release, daemon.disk = self._releases[node], self.disks[node]
            daemon.install(self.hosts[node], stack)
            daemon.configure(services)
            self.daemons.append(daemon)
        self.cluster = stack.enter_context(Cluster(self.daemons)).form()
        self.wait_ready()

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            leader = self.cluster.wait_healthy()
            members = (leader.ask("members") or {}).get("members", ())
            # A suspect node can take over, and may stay suspect for minutes.
            eligible = [each for each in members if each["fitness"] in ("fit", "suspect")]
            return len(eligible) == len(NODES) and leader.runs_services()

        at_leisure(is_ready, "the services run, and all nodes are eligible")

    def _cpu_wait(self) -> float:
        before, since = self._waits, self._waits_read_at
        self._waits = {each.pid: cpu_wait_seconds(each.pid) for each in self.cluster.running}
        self._waits_read_at = time.monotonic()
        waits = (seconds - before.get(pid, 0.0) for pid, seconds in self._waits.items())
        return max(waits, default=0.0) / (self._waits_read_at - since)


class KeepalivedSite(Site):
    """keepalived with its defaults. Its scripts start and stop the tunnel and the command."""

    def _start(self, stack: ExitStack, tunnel: Path) -> None:
        for name, script in (("master", MASTER), ("backup", BACKUP)):
            (self._directory / name).write_text(script.format(tunnel=tunnel, command=self._command))
        for node, host in enumerate(self.hosts):
            config = self._directory / f"keepalived-{node}.conf"
            values = {"priority": 100 - 10 * node, "address": VIRTUAL_IP}
            config.write_text(KEEPALIVED.format(directory=self._directory, **values))
            options = ("--dont-fork", "--log-console", "--vrrp", "--use-file", str(config))
            host.keep("keepalived", *options, output=config.with_suffix(".log"))
        at_leisure(self._starts.read_text, "keepalived has a master")

    def wait_ready(self) -> None:
        """A backup is always ready."""


def name_of(node: int) -> str:
    return f"node-{node + 1}"


def exit_on_signals() -> None:
    """Turn the first SIGINT, SIGTERM or SIGHUP into SystemExit, so that sites are closed."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

    def end(number: int, _frame: object) -> None:
        for each in numbers:
            signal.signal(each, lambda *_: None)
        sys.exit(128 + number)

    for number in numbers:
        signal.signal(number, end)
