"""Measure how long a failover takes, as seen by a client that keeps retrying its write.

python -m benchmarks.failover_time [--trials 20] [--tls]
"""

import argparse
import random
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.measure import positive, table
from benchmarks.virtual_ip import summary
from tests.end_to_end.failovers import next_change
from tests.lab import faults
from tests.lab.machines.namespace import namespaces
from tests.lab.moves import Fault
from tests.lab.site import Site

FAULTS = {"`kill -9`": faults.kill, "frozen": faults.freeze, "network partition": faults.partition}


def measure(fault: Fault, trials: int, tls: bool) -> Iterator[float]:
    with (
        tempfile.TemporaryDirectory(prefix="nefia-") as directory,
        Site(Path(directory), namespaces(raft={}, tls=tls)) as site,
    ):
        site.form()
        for _ in range(trials):
            leader = site.cluster.wait_healthy()
            time.sleep(random.uniform(0.2, 0.6))  # The fault falls anywhere between two heartbeats.
            with fault(leader):
                yield next_change(site.cluster, without=leader)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=positive, default=20)
    parser.add_argument("--tls", action="store_true")
    options = parser.parse_args()
    cells = [summary([*measure(each, options.trials, options.tls)]) for each in FAULTS.values()]
    print(table(["median / worst", *FAULTS], [["nefia", *cells]]))


if __name__ == "__main__":
    main()
