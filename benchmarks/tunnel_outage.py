"""Measure how long remote hosts are without their hub when the leader changes. It needs root.

python -m benchmarks.tunnel_outage
"""

import tempfile
from pathlib import Path

from benchmarks.measure import TUNNEL_PROGRAMS, machine, require_programs, table
from benchmarks.virtual_ip import summary
from tests.lab import faults
from tests.lab.machines.namespace import namespaces
from tests.lab.remotes import Remotes, nap
from tests.lab.site import Site

FAULTS = (faults.kill, faults.switchover, faults.stop, faults.freeze, nap)
TRIALS = 5


def main() -> None:
    require_programs(TUNNEL_PROGRAMS)
    print(f"{machine()}\n", flush=True)
    rows = []
    with tempfile.TemporaryDirectory() as name, Site(Path(name), namespaces(raft={})) as site:
        remotes = Remotes(site).form()
        for fault in FAULTS:
            trials = [remotes.silences(fault) for _ in range(TRIALS)]
            rows.append([fault.__name__, *map(summary, zip(*trials, strict=True))])
    print(table(["median / worst", "host 1", "host 2", "behind NAT"], rows))


if __name__ == "__main__":
    main()
