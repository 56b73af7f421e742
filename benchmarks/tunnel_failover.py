"""Measure how long idle clients are without a hub that masquerades and drops by default.

    python -m benchmarks.tunnel_failover [--trials 10] [FAULT ...]

It needs root. Three hubs with the default timeouts run a virtual IP and a tunnel for each IP
version. The time runs from the fault until a client behind NAT has a session with the new hub.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from pathlib import Path

from benchmarks.measure import machine, positive, require_known
from tests.end_to_end.vpn import FAULTS, Vpn


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("faults", metavar="FAULT", nargs="*", default=FAULTS, help=str(FAULTS))
    parser.add_argument("--trials", type=positive, default=10)
    options = parser.parse_args()
    require_known(parser, options.faults, FAULTS)
    print(f"{machine()}\n")
    print("| fault | tunnel | client | median | worst |", "|---|---|---|---|---|", sep="\n")
    for fault in options.faults:
        with tempfile.TemporaryDirectory() as directory, Vpn(Path(directory)) as vpn:
            trials = [vpn.fail_over(fault) for _ in range(options.trials)]
        for tunnel, client in trials[0]:
            seconds = [trial[tunnel, client] for trial in trials]
            figures = f"{statistics.median(seconds):.2f} s | {max(seconds):.2f} s"
            print(f"| {fault} | {tunnel} | {client} | {figures} |", flush=True)


if __name__ == "__main__":
    main()
