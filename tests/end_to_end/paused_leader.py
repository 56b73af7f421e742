"""A leader whose machine is paused, without a hypervisor.

Its processes are stopped and its links forward nothing. Its clocks cannot be stopped, so it has a
lease that outlasts the pause instead, but tells the others of an ordinary one. It does not time its
connections out either.
"""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path

from tests.end_to_end.lan import V4, V6, Lan
from tests.waiting import until

UNAWARE = """
import math
from nefia.cli import main
from nefia.net import lane
from nefia.raft.timing import Options
Options.tenure_ms, Options.heartbeat_interval, lane.SILENT_PINGS = 1000, 0.1, math.inf
main()
"""


class PausableLan(Lan):
    """`first` leads after `form`, with the given lease and stop budget in seconds."""

    def __init__(self, directory: Path, services, *, lease: float, stop_budget: float, **options):
        super().__init__(directory, services, **options)
        timeout = f"{round((lease + stop_budget) * 1000)}ms"
        self._first_raft = {
            "leader_lease": f"{round(lease * 1000)}ms",
            "heartbeat_timeout": timeout,
            "election_timeout": timeout,
            "transport_timeout": "60s",
        }

    def open(self, stack):
        super().open(stack)
        self.first = first = self.nodes[0]
        values = json.loads(first.config.read_text())
        values["cluster"]["raft"] = self._first_raft
        first.config.write_text(json.dumps(values))
        first.program = lambda: [sys.executable, "-c", UNAWARE, *first.argv("daemon")[3:]]

    def pause(self):
        self.signal_all(self.first, signal.SIGSTOP)
        self.connect(self.first, clients=False, members=False)

    def successor(self):
        """Wait until another node has the addresses, and return it."""
        others = self.nodes[1:]
        return until(lambda: next((n for n in others if self.has(n, V6)), None), "a successor")

    def wake(self, *, members=True):
        self.connect(self.first, clients=True, members=members)
        self.signal_all(self.first, signal.SIGCONT)

    def capture_client(self):
        """Point the client at `first`, as a unicast ARP reply or advertisement would."""
        entry = ("lladdr", self.mac(self.first), "dev", "eth0", "nud", "reachable")
        for ip in (V4, V6):
            self.client.run("ip", "neighbour", "replace", ip, *entry)
