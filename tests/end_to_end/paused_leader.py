"""A leader whose machine is paused, without a hypervisor.

Its processes are stopped and its links forward nothing. Its clocks cannot be stopped, so it has a
lease that outlasts the pause instead, but tells the others of an ordinary one. It does not time its
connections out either.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tests.end_to_end.dual_stack import BOTH_IPS
from tests.lab import faults
from tests.lab.hosts import Host
from tests.lab.machines.base import Machine
from tests.lab.network import VIRTUAL_IPV6
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import lists
from tests.waiting import until

UNAWARE = """
import math
from nefia.cli import main
from nefia.net import lane
from nefia.raft.timing import Options
Options.tenure_ms, Options.heartbeat_interval, lane.SILENT_PINGS = 1000, 0.1, math.inf
main()
"""


def make_pausable(site: Site, *, lease: float, stop_budget: float) -> Machine:
    """Return the machine that will lead first, with the given lease and stop budget in seconds."""
    first = site.machines[0]
    timeout = f"{round((lease + stop_budget) * 1000)}ms"
    raft = {
        "leader_lease": f"{round(lease * 1000)}ms",
        "heartbeat_timeout": timeout,
        "election_timeout": timeout,
        "transport_timeout": "60s",
    }
    first.configure(cluster={"raft": raft})
    arguments = first.program()[3:]
    first.program = lambda: [sys.executable, "-c", UNAWARE, *arguments]
    return first


@contextmanager
def paused(site: Site, leader: Machine) -> Iterator[Machine]:
    """Yield its successor. Use it within a `faults.partition`, which cuts the link for Raft."""
    port = leader.cables[0].port
    with faults.freeze_all(leader):
        site.switch.set_port(port, "nomaster")  # Unlike a pulled cable, this leaves the carrier.
        others = site.others(leader)
        yield until(lambda: [it for it in others if lists(it, VIRTUAL_IPV6)], "a successor")[0]
        site.switch.shell(f"ip link set {port} master switch")


def capture(client: Host, by: Machine) -> None:
    """Point the client at that machine, as a unicast ARP reply or advertisement would."""
    for ip in BOTH_IPS:
        client.shell(f"ip neighbour replace {ip} lladdr {by.mac} dev eth0 nud reachable")
