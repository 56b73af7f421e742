"""Compare nefia with the last release and other systems, interleaved round by round.

    python -m benchmarks.compare [--only nefia,etcd-follower:64] [--commit COMMIT]...
    python -m benchmarks.compare --only queues [--queues nefia,huey] [--workers 1,4] [--task-ms 0]
    python -m benchmarks.compare --only concurrency [--concurrent nefia,taskiq] [--tasks 30000]
    python -m benchmarks.compare --only sustained [--cases plain,100] [--limit-mib 224] [--fills 10]

nefia gets what its own clients send, with `forward` and a request id, and its nodes use mTLS.
`nefia` is this checkout. `release` and each `--commit` are installed from git history.

In each round, each system gets a new cluster, which is warmed up and then makes its runs, the one
with the most writes in flight first. Every node of nefia takes a snapshot halfway through each run.
Left alone it would take none, since a run is short.

The second table divides rates of the same round, which cancels most of a machine's drift. `python`
adds a table of what the store's calls cost with the real Python clients (`python_clients`),
`queues` a table of task queues (`queues`), and `concurrency` one of many pushes and tasks at once
(`concurrency`). `nox -s compare -- OPTIONS` installs their packages.
`sustained` runs only if it is named, since each of its cases takes ten minutes or more.
"""

import argparse
import math
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import TypeAlias

from attrs import frozen

from benchmarks import concurrency, python_clients, queues, sustained
from benchmarks.measure import (
    CHANGES,
    Cluster,
    Figures,
    machine,
    measure,
    median,
    positive,
    require_known,
    sync_seconds,
    table,
)
from benchmarks.nefia_cluster import NefiaCluster
from benchmarks.peers.etcd import EtcdCluster
from benchmarks.peers.hashicorp import HashicorpCluster
from benchmarks.peers.pysyncobj import PySyncObjCluster
from nefia.cli.bench.load import LoadPlan
from tests.releases import RELEASES

PAYLOAD_BYTES = 256
WARM_UP = LoadPlan(in_flight=8, count=1_000, seconds=1.0)
IN_FLIGHT = (1, 64)
"""The runs of a system that is named without a number."""
DEFAULT = "nefia,nefia-follower,release,etcd,etcd-follower,hashicorp,python,queues,concurrency"
PYTHON = "python"
QUEUES = "queues"
CONCURRENCY = "concurrency"
SUSTAINED = "sustained"

Results: TypeAlias = Mapping[int, Mapping[str, Sequence[Figures]]]
"""The figures of each round, by the number of writes in flight and the system's name."""


@frozen
class System:
    """A system to measure, and the node to which the writes go."""

    title: str
    start: Callable[[Path], AbstractContextManager[Cluster]]
    """Starts a cluster in the given directory."""
    missing: Callable[[], str] = str
    """Returns the command that installs the system, or "" if it is installed."""


def nefia_at(commit: str) -> System:
    return System(f"nefia {commit}", partial(NefiaCluster, tls=True, release=commit))


SYSTEMS = {
    "nefia": System("nefia", partial(NefiaCluster, tls=True)),
    "nefia-follower": System(
        "nefia, through a follower", partial(NefiaCluster, tls=True, via_follower=True)
    ),
    "nefia-plain": System("nefia, without TLS", NefiaCluster),
    "release": nefia_at(RELEASES[-1]),
    "etcd": System("etcd", partial(EtcdCluster, tls=True), EtcdCluster.missing),
    "etcd-follower": System(
        "etcd, through a follower",
        partial(EtcdCluster, tls=True, via_follower=True),
        EtcdCluster.missing,
    ),
    "hashicorp": System("hashicorp/raft, without TLS", HashicorpCluster, HashicorpCluster.missing),
    "pysyncobj": System("PySyncObj, without sync", PySyncObjCluster, PySyncObjCluster.missing),
    "pysyncobj-tuned": System(
        "PySyncObj, with short ticks, without sync",
        partial(PySyncObjCluster, tick_seconds=0.001, append_seconds=0.002),
        PySyncObjCluster.missing,
    ),
}


def run(cluster: Cluster, plan: LoadPlan, *, snapshot: bool) -> Figures:
    """Measure one run. With `snapshot`, nefia's nodes take one halfway through it."""
    if not (snapshot and isinstance(cluster, NefiaCluster)):
        return measure(cluster, plan, PAYLOAD_BYTES)
    begun: list[Future[None]] = []
    with ThreadPoolExecutor() as pool:
        figures = measure(
            cluster, plan, PAYLOAD_BYTES, lambda: begun.append(pool.submit(cluster.take_snapshots))
        )
    begun[-1].result()  # It raises if the snapshots have failed.
    return figures


def one_round(
    system: System, in_flight: set[int], options: argparse.Namespace
) -> Iterator[tuple[int, Figures]]:
    """Start a cluster, warm it up, and yield the figures for each number of writes in flight."""
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as place,
        system.start(Path(place)) as cluster,
    ):
        measure(cluster, WARM_UP, PAYLOAD_BYTES)
        # A run leaves a larger state behind, which matters least to the slowest run.
        for each in sorted(in_flight, reverse=True):
            plan = LoadPlan(each, options.writes, options.seconds)
            yield each, run(cluster, plan, snapshot=not options.no_snapshot)


def figures_table(results: Results, systems: Mapping[str, System]) -> str:
    rows = []
    for in_flight, found in sorted(results.items()):
        for place, (name, rounds) in enumerate(found.items()):
            middle = median(rounds)
            rates = [each.changes_per_second for each in rounds]
            rows.append(
                [
                    "" if place else in_flight,
                    systems[name].title,
                    round(middle.changes_per_second),
                    f"{min(rates):,.0f} to {max(rates):,.0f}",
                    f"{middle.p50_ms:.3g} / {middle.p99_ms:.3g}",
                    round(middle.cpu_seconds / CHANGES * 1e6),
                ]
            )
    return table(
        ["in flight", "", "writes/s", "all rounds", "p50 / p99 ms", "CPU µs a write"], rows
    )


def ratios_table(results: Results, systems: Mapping[str, System]) -> str:
    """Compare nefia's follower with its leader, and each of them with its like elsewhere."""
    rows = []
    for in_flight, found in sorted(results.items()):
        pairs = [("nefia-follower", "nefia"), ("nefia-follower", "etcd-follower")]
        pairs += [("nefia", name) for name in found if name != "nefia" and "follower" not in name]
        for one, other in pairs:
            if one in found and other in found:
                ratios = [
                    mine.changes_per_second / theirs.changes_per_second
                    for mine, theirs in zip(found[one], found[other], strict=True)
                ]
                middle = f"{statistics.median(ratios):.2f}"
                spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
                rows.append([in_flight, systems[one].title, systems[other].title, middle, spread])
    return table(["in flight", "writes/s of", "divided by those of", "median", "all rounds"], rows)


def selection(text: str) -> dict[str, set[int]]:
    """Parse `--only` into the numbers of writes in flight for each system."""
    chosen = defaultdict[str, set[int]](set)
    for word in text.split(","):
        name, _, number = word.partition(":")
        chosen[name].update([positive(number)] if number else IN_FLIGHT)
    return chosen


def numbers(text: str) -> list[int]:
    return [int(word) for word in text.split(",")]


def add_queue_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group(QUEUES).add_argument
    add(
        "--queues",
        type=lambda text: text.split(","),
        default=queues.DEFAULT,
        help=f"some of {', '.join(queues.SYSTEMS)}",
    )
    add("--workers", type=numbers, default=[1, 4])
    add("--task-ms", type=numbers, default=[0, 10])
    add("--run-seconds", type=float, default=1.0, help="for which the workers are timed")
    add = parser.add_argument_group(CONCURRENCY).add_argument
    add(
        "--concurrent",
        type=lambda text: text.split(","),
        default=list(concurrency.SYSTEMS),
        help=f"some of {', '.join(concurrency.SYSTEMS)}",
    )
    add("--tasks", type=positive, default=30_000, help="that are pushed and then done")
    add = parser.add_argument_group(SUSTAINED).add_argument
    add(
        "--cases",
        type=lambda text: text.split(","),
        default=list(sustained.CASES),
        help=f"some of {', '.join(sustained.CASES)}",
    )
    add("--limit-mib", type=positive, default=224, help="by default that of a machine with 1 GB")
    add("--fills", type=float, default=10, help="how many times what the state could hold")
    add("--sustained-workers", type=positive, default=1)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=positive, default=5)
    parser.add_argument("--writes", type=positive, default=20_000, help="of one run")
    parser.add_argument("--seconds", type=float, default=math.inf, help="of one run, at most")
    parser.add_argument(
        "--only",
        type=selection,
        default=DEFAULT,
        metavar="SYSTEM[:IN_FLIGHT],...",
        help=f"some of {', '.join(SYSTEMS)}, {PYTHON}, {QUEUES}, {CONCURRENCY}, {SUSTAINED}, "
        f"or a commit of --commit; by default {DEFAULT}",
    )
    parser.add_argument("--commit", action="append", default=[], help="measure this one too")
    parser.add_argument("--no-snapshot", action="store_true", help="ask nefia for no snapshots")
    parser.add_argument("--directory", type=Path, default=Path(tempfile.gettempdir()))
    add_queue_options(parser)
    options = parser.parse_args()
    systems = SYSTEMS | {commit: nefia_at(commit) for commit in options.commit}
    require_known(parser, options.only, [*systems, PYTHON, QUEUES, CONCURRENCY, SUSTAINED])
    require_known(parser, options.cases, sustained.CASES)
    if options.fills < 2:
        parser.error("--fills must be at least 2, since the first fill is not timed")
    require_known(parser, options.queues, queues.SYSTEMS)
    require_known(parser, options.concurrent, concurrency.SYSTEMS)
    if options.tasks < 2 * concurrency.CONCURRENCY:
        parser.error(f"--tasks must be at least {2 * concurrency.CONCURRENCY}")
    chosen: dict[str, set[int]] = dict(options.only)
    wants_python = bool(chosen.pop(PYTHON, None))
    wants_queues = bool(chosen.pop(QUEUES, None))
    wants_concurrency = bool(chosen.pop(CONCURRENCY, None))
    wants_sustained = bool(chosen.pop(SUSTAINED, None))
    for commit in options.commit:
        chosen.setdefault(commit, set(IN_FLIGHT))
    for name in list(chosen):
        if missing := systems[name].missing():
            print(f"Without {name}: {missing}\n")
            del chosen[name]
    sync = sync_seconds(options.directory)
    print(f"{machine()}; append and sync of 4 KiB: {sync * 1e6:.0f} us\n", flush=True)
    if chosen:
        compare_writes(chosen, systems, options)
    if wants_python and (missing := python_clients.missing()):
        print(f"Without {PYTHON}: {missing}\n")
    elif wants_python:
        print(python_clients.calls_table(python_clients.measure(options.directory, options.rounds)))
    if wants_queues:
        compare_queues(options)
    if wants_concurrency:
        names = installed(options.concurrent, concurrency.SYSTEMS)
        print(concurrency.compare(names, options.tasks, options.rounds, options.directory))
    if wants_sustained:
        plan = sustained.Plan(options.limit_mib, options.fills, options.sustained_workers)
        print(sustained.compare(options.cases, plan, options.directory))


def installed[Q](wanted: Sequence[str], systems: Mapping[str, queues.System[Q]]) -> list[str]:
    names = []
    for name in wanted:
        if missing := systems[name].missing():
            print(f"Without {name}: {missing}\n")
        else:
            names.append(name)
    return names


def compare_queues(options: argparse.Namespace) -> None:
    names = installed(options.queues, queues.SYSTEMS)
    plan = queues.Plan(options.workers, options.task_ms, options.run_seconds)
    print(queues.compare(names, plan, options.rounds, options.directory))


def compare_writes(
    chosen: Mapping[str, set[int]], systems: Mapping[str, System], options: argparse.Namespace
) -> None:
    results = defaultdict[int, defaultdict[str, list[Figures]]](lambda: defaultdict(list))
    for number in range(options.rounds):
        # The order alternates, since a system inherits its predecessor's unwritten pages.
        for name in list(chosen)[:: -1 if number % 2 else 1]:
            for in_flight, figures in one_round(systems[name], chosen[name], options):
                results[in_flight][name].append(figures)
                rate = f"{figures.changes_per_second:,.0f} writes/s"
                print(f"round {number + 1}, {name}:{in_flight}: {rate}", file=sys.stderr)
    cut = "" if options.seconds == math.inf else f" or {options.seconds:g} s"
    print(f"Medians of {options.rounds} rounds, in runs of {options.writes:,} writes{cut}:\n")
    print(figures_table(results, systems), ratios_table(results, systems), sep="\n")


if __name__ == "__main__":
    main()
