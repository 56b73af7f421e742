"""Compare the daemon with Python's JIT and without it.

    python -m benchmarks.jit [--rounds 12]

Two clusters of three nodes with mTLS stand side by side, and take the same writes in turn. The
first rounds count too, since a daemon compiles while it has to send heartbeats.
"""

import argparse
import os
import statistics
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from benchmarks.compare import PAYLOAD_BYTES
from benchmarks.measure import Figures, machine, measure, memory_mib, positive, table
from benchmarks.nefia_cluster import NefiaCluster
from benchmarks.regression import WRITES_PER_RUN
from nefia.cli.bench.load import LoadPlan
from tests.releases.installed import CHECKOUT

SETTINGS = {"without": "0", "with": "1"}
HEADERS = ("in flight", "writes/s without", "with", "ratio", "all rounds", "worst ms", "with")


def start(stack: ExitStack, setting: str) -> NefiaCluster:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-")))
    with patch.dict(os.environ, PYTHON_JIT=setting):
        return stack.enter_context(NefiaCluster(directory, tls=True, release=CHECKOUT))


def compare(clusters: dict[str, NefiaCluster], in_flight: int, rounds: int) -> list[object]:
    plan = LoadPlan(in_flight, WRITES_PER_RUN[in_flight])
    found: dict[str, list[Figures]] = defaultdict(list)
    for number in range(rounds):
        for name in [*clusters][:: -1 if number % 2 else 1]:
            found[name].append(measure(clusters[name], plan, PAYLOAD_BYTES))
    rates = {name: [each.changes_per_second for each in found[name]] for name in SETTINGS}
    ratios = [on / off for on, off in zip(rates["with"], rates["without"], strict=True)]
    return [
        in_flight,
        *map(statistics.median, (*rates.values(), ratios)),
        f"{min(ratios):.2f} to {max(ratios):.2f}",
        *(max(each.max_ms for each in found[name]) for name in SETTINGS),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=positive, default=12)
    rounds = parser.parse_args().rounds
    if not sys._jit.is_available():
        sys.exit("This Python was built without the JIT.")
    print(f"{machine()}\n", flush=True)
    with ExitStack() as stack:
        clusters = {name: start(stack, setting) for name, setting in SETTINGS.items()}
        print(table(HEADERS, [compare(clusters, each, rounds) for each in WRITES_PER_RUN]))
        for name, cluster in clusters.items():
            print(f"The leader has {memory_mib(cluster.leader.pid):.0f} MiB {name} it.")


if __name__ == "__main__":
    main()
