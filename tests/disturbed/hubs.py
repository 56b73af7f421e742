"""Three hubs with a virtual IP, a tunnel and a command, run by nefia or by keepalived.

The client probes the virtual IP, and the hub through the tunnel. It is as helpless as an idle one:
a new hub cannot read its probes, and it starts no handshake of its own for 15 s. Another host sends
its probes for the virtual IP to the broadcast MAC, so every node that has the address answers.
"""

import time
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from attrs import frozen

from tests.disturbed.disks import MachineWithDisk
from tests.disturbed.links import Links
from tests.disturbed.probes import Pinger, Probe, Probing, prepare, takeovers
from tests.lab.laptops import Tunnel
from tests.lab.network import VIRTUAL_IP
from tests.lab.observer import Check
from tests.lab.services import command, virtual_ip
from tests.lab.site import Site
from tests.lab.tunnels import HUB_IN_TUNNEL
from tests.opened import Opened
from tests.processes import cpu_wait_seconds
from tests.waiting import at_leisure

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


class Hubs(Opened):
    """A `site`, and the probes that run for as long as it is open."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._command, self._starts = directory / "command", directory / "command.starts"
        self._known_starts = 0

    def open(self, stack: ExitStack) -> None:
        kind = partial(MachineWithDisk, raft={}, tls=True)
        self.site = site = stack.enter_context(Site(self._directory, kind))
        self.owner = site.machines[0]
        """The machine that served at the last call of `observe`."""
        self.links = site.add(Links(site))
        for number, machine in enumerate(site.machines):
            prepare(machine.host, number)
        self.client = client = site.add_host(21)
        watcher = site.add_host(22)
        prepare(client)
        prepare(watcher)
        everyone = ("lladdr", "ff:ff:ff:ff:ff:ff", "dev", "eth0")
        watcher.run("ip", "neighbour", "add", VIRTUAL_IP, *everyone)
        self._command.write_text(COMMAND.format(directory=self._directory))
        self._starts.touch()
        tunnel = Tunnel(self._directory)
        laptop = tunnel.add_laptop(client)
        self._start(tunnel)
        laptop.connect()
        self._address, self._tunnel = Pinger(client, VIRTUAL_IP), Pinger(client, HUB_IN_TUNNEL)
        self._owners = Pinger(watcher, VIRTUAL_IP)
        stack.enter_context(Probing(self._address, self._tunnel, self._owners))
        self.settle()
        time.sleep(REPLICATION_SECONDS)
        self.settle()
        self.observe()

    @abstractmethod
    def _start(self, tunnel: Tunnel) -> None:
        """Start the product on all nodes."""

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
        failovers = takeovers(self.site.machines.index(self.owner), owners)
        self.owner = self.site.machines[min(owners[-1].nodes)] if owners else self.owner
        overlaps = "overlap" in starts or any(len(each.nodes) > 1 for each in owners)
        probes = self._address.take(), self._tunnel.take()
        return Observation(*probes, failovers, overlaps, len(starts), self._cpu_wait())

    def _cpu_wait(self) -> float:
        """Return `Observation.cpu_wait` since the last call."""
        return 0.0


class NefiaHubs(Hubs):
    """Default timeouts and mTLS. The first nodes run the commits in `releases`."""

    def __init__(
        self, directory: Path, releases: Sequence[str] = (), *, with_command: bool = True
    ) -> None:
        super().__init__(directory)
        self._releases, self._with_command = releases, with_command
        self._waits: dict[int, float] = {}
        self._waits_read_at = time.monotonic()

    def _start(self, tunnel: Tunnel) -> None:
        services = [virtual_ip(), tunnel.service(source=VIRTUAL_IP)]
        if self._with_command:
            services.append(command("app", "sh", self._command))
        # The old nodes come first, because they could not join a cluster at a newer feature level.
        for machine, release in zip(self.site.machines, self._releases, strict=False):
            machine.release = release
        self.site.form(*services)
        self.wait_ready()

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            leader = self.site.cluster.wait_healthy()
            members = (leader.ask("members") or {}).get("members", ())
            # A suspect node can take over, and may stay suspect for minutes.
            eligible = [each for each in members if each["fitness"] in ("fit", "suspect")]
            return len(eligible) == len(self.site.machines) and leader.runs_services()

        at_leisure(is_ready, "the services run, and all nodes are eligible")

    def _cpu_wait(self) -> float:
        before, since = self._waits, self._waits_read_at
        self._waits = {each.pid: cpu_wait_seconds(each.pid) for each in self.site.cluster.running}
        self._waits_read_at = time.monotonic()
        waits = (seconds - before.get(pid, 0.0) for pid, seconds in self._waits.items())
        return max(waits, default=0.0) / (self._waits_read_at - since)


class KeepalivedHubs(Hubs):
    """keepalived with its defaults. Its scripts start and stop the tunnel and the command."""

    def _start(self, tunnel: Tunnel) -> None:
        self.site.observer.waive(Check.TWO_OWNERS, because="keepalived's overlaps are counted")
        for name, script in (("master", MASTER), ("backup", BACKUP)):
            text = script.format(tunnel=tunnel.file, command=self._command)
            (self._directory / name).write_text(text)
        for node, machine in enumerate(self.site.machines):
            config = self._directory / f"keepalived-{node}.conf"
            values = {"priority": 100 - 10 * node, "address": VIRTUAL_IP}
            config.write_text(KEEPALIVED.format(directory=self._directory, **values))
            options = ("--dont-fork", "--log-console", "--vrrp", "--use-file", str(config))
            machine.host.keep("keepalived", *options, output=config.with_suffix(".log"))
        at_leisure(self._starts.read_text, "keepalived has a master")

    def wait_ready(self) -> None:
        """A backup is always ready."""
