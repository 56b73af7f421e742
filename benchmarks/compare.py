"""Compare write throughput with the last release and other systems, interleaved round by round.

    python -m benchmarks.compare [--rounds 5] [--only nefia,release] [--commit COMMIT]...

`nefia` is this checkout. `release` and each `--commit` are installed from git history. The last
columns divide each system's figures by those of the first system in the same round, which cancels
most of a machine's drift.
"""

from __future__ import annotations

import argparse
import tempfile
from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

from attrs import evolve, frozen

from benchmarks.measure import (
    HEADERS,
    Cluster,
    Figures,
    machine,
    measure,
    median,
    positive,
    sync_seconds,
)
from benchmarks.measure import table as markdown
from benchmarks.nefia_cluster import NefiaCluster
from benchmarks.peers.etcd import EtcdCluster
from benchmarks.peers.hashicorp import HashicorpCluster
from benchmarks.peers.pysyncobj import PySyncObjCluster
from nefia.cli.bench.load import LoadPlan
from tests.releases import RELEASES

PAYLOAD_BYTES = 256
WARM_UP = LoadPlan(in_flight=8, count=1_000, seconds=3.0)
PLANS = (
    LoadPlan(in_flight=1, count=2_000),
    LoadPlan(in_flight=64, count=40_000),
    LoadPlan(in_flight=256, count=40_000),
)
TUNED_TICK_SECONDS = 0.001
TUNED_APPEND_SECONDS = 0.002


@frozen
class Peer:
    """A system to measure."""

    start: Callable[[Path], AbstractContextManager[Cluster]]
    """Starts a cluster in the given directory."""
    missing: Callable[[], str] = str
    """Returns the command that installs the system, or "" if it is installed."""


PEERS = {
    "nefia": Peer(NefiaCluster),
    f"release {RELEASES[-1]}": Peer(partial(NefiaCluster, release=RELEASES[-1])),
    "TLS: nefia": Peer(partial(NefiaCluster, tls=True)),
    "etcd": Peer(EtcdCluster, EtcdCluster.missing),
    "hashicorp/raft": Peer(HashicorpCluster, HashicorpCluster.missing),
    "PySyncObj (no sync)": Peer(PySyncObjCluster, PySyncObjCluster.missing),
    "PySyncObj, short ticks (no sync)": Peer(
        partial(
            PySyncObjCluster,
            tick_seconds=TUNED_TICK_SECONDS,
            append_seconds=TUNED_APPEND_SECONDS,
        ),
        PySyncObjCluster.missing,
    ),
}


def one_round(peer: Peer, directory: Path, seconds: float) -> list[Figures]:
    """Start a cluster, warm it up, and measure it under each plan."""
    with tempfile.TemporaryDirectory(dir=directory) as place, peer.start(Path(place)) as cluster:
        measure(cluster, WARM_UP, PAYLOAD_BYTES)
        return [measure(cluster, evolve(plan, seconds=seconds), PAYLOAD_BYTES) for plan in PLANS]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--rounds", type=positive, default=5)
    parser.add_argument("--only", help=f"some of: {', '.join(PEERS)}; the first letters will do")
    parser.add_argument("--commit", action="append", default=[], help="measure this one too")
    parser.add_argument("--seconds", type=float, default=10.0, help="of one measurement, at most")
    parser.add_argument("--directory", type=Path, default=Path(tempfile.gettempdir()))
    options = parser.parse_args()
    wanted = tuple((options.only or "").split(","))
    if unknown := [word for word in wanted if not any(n.startswith(word) for n in PEERS)]:
        parser.error(f"{unknown[0]!r} begins none of: {', '.join(PEERS)}")
    peers = {name: peer for name, peer in PEERS.items() if name.startswith(wanted)}
    peers |= {commit: Peer(partial(NefiaCluster, release=commit)) for commit in options.commit}
    for name, peer in list(peers.items()):
        if missing := peer.missing():
            print(f"Without {name}: {missing}\n")
            del peers[name]
    sync = sync_seconds(options.directory)
    print(f"{machine()}; append and sync of 4 KiB: {sync * 1e6:.0f} us\n", flush=True)
    found: defaultdict[tuple[str, int], list[Figures]] = defaultdict(list)
    for number in range(options.rounds):
        # The order alternates, since a system inherits its predecessor's unwritten pages.
        for name, peer in list(peers.items())[:: -1 if number % 2 else 1]:
            figures = one_round(peer, options.directory, options.seconds)
            for plan, each in zip(PLANS, figures, strict=True):
                found[name, plan.in_flight].append(each)
    for plan in PLANS:
        print(f"{plan.in_flight} in flight, median of {options.rounds} rounds:\n")
        print(report({name: found[name, plan.in_flight] for name in peers}), flush=True)


def report(found: dict[str, list[Figures]]) -> str:
    """Format a table with one row for each system."""
    rows, first = [], next(iter(found.values()))
    for name, rounds in found.items():
        middle = median(rounds)
        rates = [each.changes_per_second for each in rounds]
        spread = f"{min(rates):,.0f} to {max(rates):,.0f}"
        ratios = median([each.divided_by(base) for each, base in zip(rounds, first, strict=True)])
        compared = ratios.changes_per_second, ratios.p50_ms, ratios.cpu_seconds
        rows.append([name, *middle.row(), spread, *compared])
    return markdown(["", *HEADERS, "changes/s, all rounds", "x changes/s", "x p50", "x CPU"], rows)


if __name__ == "__main__":
    main()
