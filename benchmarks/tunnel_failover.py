"""Measure how long idle clients are without a hub that masquerades and drops by default.

    python -m benchmarks.tunnel_failover [--trials 10] [FAULT ...]

It needs root. Three hubs with the default timeouts run a virtual IP and a tunnel for each IP
version. The time runs from the fault until a client behind NAT has a session with the new hub.
This checkout and the last release each have such a site, and their trials alternate.
"""

import argparse
import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.measure import machine, positive, require_known, table
from benchmarks.virtual_ip import summary
from tests.lab.faults import MOVES
from tests.lab.idle_clients import IdleClients
from tests.lab.machines.namespace import namespaces
from tests.lab.network import DUAL_STACK
from tests.lab.site import Site
from tests.releases import RELEASES

SYSTEMS = {"nefia": None, "release": RELEASES[-1]}
SETTLE_SECONDS = (0.5, 1.0)
"""The pause is random, so that faults keep no step with the heartbeats."""


@contextmanager
def vpn_of(release: str | None) -> Iterator[IdleClients]:
    kind = namespaces(raft={}, release=release)
    with tempfile.TemporaryDirectory() as name, Site(Path(name), kind, network=DUAL_STACK) as site:
        yield IdleClients(site).form()


def trial(vpn: IdleClients, fault: str) -> dict[tuple[str, str], float]:
    """Wait for the site's repair too, which would otherwise slow the other site's trial."""
    seconds = vpn.fail_over(MOVES[fault])
    vpn.site.cluster.wait_healthy()
    time.sleep(random.uniform(*SETTLE_SECONDS))
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("faults", metavar="FAULT", nargs="*", help=", ".join(MOVES))
    parser.add_argument("--trials", type=positive, default=10)
    options = parser.parse_args()
    require_known(parser, options.faults, MOVES)
    print(f"{machine()}\n")
    rows = []
    for fault in options.faults or MOVES:
        with ExitStack() as stack:
            sites = {name: stack.enter_context(vpn_of(it)) for name, it in SYSTEMS.items()}
            rounds = [
                {name: trial(vpn, fault) for name, vpn in sites.items()}
                for _ in range(options.trials)
            ]
        for pair in rounds[0]["nefia"]:
            figures = (summary([each[name][pair] for each in rounds]) for name in SYSTEMS)
            rows.append([fault, *pair, *figures])
    print(table(["median / worst", "tunnel", "client", *SYSTEMS], rows))


if __name__ == "__main__":
    main()
