"""Compare writes, failovers and idle cost with the last release, and fail if any has become worse.

    python -m benchmarks.regression [--rounds 9] [writes] [failovers] [idle]

It needs root, and an otherwise idle machine. The two versions run side by side, and are measured in
each round. A figure is a loss if the median of its ratios exceeds the tolerance, and this checkout
is worse in so many rounds that chance would explain it less than once in 40 runs (a sign test).
That takes at least six rounds.

A failover's silence varies so much that nine rounds miss a loss of 15 %. So a failover gets further
rounds, up to eight times as many, until the same test shows a loss or rules out one of 15 %. A
figure for which it does neither is marked as unsure.
"""

import argparse
import math
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from attrs import frozen

from benchmarks.compare import IN_FLIGHT, PAYLOAD_BYTES, WARM_UP
from benchmarks.hub_sites import SITES, VERSIONS
from benchmarks.idle import SETTLE_SECONDS, idle_hub, rows_of
from benchmarks.measure import machine, measure, positive, require_known, table
from benchmarks.nefia_cluster import NefiaCluster
from benchmarks.virtual_ip import in_turn, side_by_side
from nefia.cli.bench.load import LoadPlan
from tests.releases.installed import CHECKOUT

TOLERANCE, CHANCE = 1.1, 0.025
TO_BE_SEEN = 1.15
MOST_BATCHES = 8
WRITES_PER_RUN = {1: 500, 64: 5000}
IDLE_SECONDS = 3.0
"""A round takes as long as the period in which a hub reads its peers."""


@frozen
class Cost:
    """A figure of which less is better, by version and round."""

    title: str
    rounds: Mapping[str, Sequence[float]]

    @property
    def ratios(self) -> list[float]:
        pairs = zip(self.rounds["nefia"], self.rounds["release"], strict=True)
        return [now / before for now, before in pairs]

    @property
    def is_loss(self) -> bool:
        is_worse = _is_no_chance([ratio > 1 for ratio in self.ratios])
        return statistics.median(self.ratios) > TOLERANCE and is_worse

    @property
    def is_unsure(self) -> bool:
        """The rounds show no loss, but do not rule out one of `TO_BE_SEEN` either."""
        return not (self.is_loss or _is_no_chance([ratio < TO_BE_SEEN for ratio in self.ratios]))

    def row(self) -> list[object]:
        medians = map(statistics.median, (*(self.rounds[name] for name in VERSIONS), self.ratios))
        spread = f"{min(self.ratios):.2f} to {max(self.ratios):.2f}"
        verdict = "LOSS" if self.is_loss else "unsure" if self.is_unsure else ""
        return [self.title, *medians, f"{len(self.ratios)}: {spread}", verdict]


def _is_no_chance(outcomes: Sequence[bool]) -> bool:
    """Tell whether a fair coin would seldom give so many that are true."""
    count = len(outcomes)
    ways: int = sum(math.comb(count, each) for each in range(sum(outcomes), count + 1))
    return ways < CHANCE * (1 << count)


def until_sure(title: str, batch: Callable[[], Mapping[str, Sequence[float]]]) -> Cost:
    rounds: dict[str, list[float]] = {name: [] for name in VERSIONS}
    cost = Cost(title, rounds)
    for _ in range(MOST_BATCHES):
        for name, figures in batch().items():
            rounds[name] += figures
        if not cost.is_unsure:
            break
    return cost


@contextmanager
def both(start: Callable[..., AbstractContextManager[Any]]) -> Iterator[dict[str, Any]]:
    """Start both versions, each from an installation of its own.

    In the developers' environment, nefia would load what users do not have, such as greenlet.
    """
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-")))
        yield {
            name: stack.enter_context(start(Path(tempfile.mkdtemp(dir=root)), release=release))
            for name, release in (VERSIONS | {"nefia": CHECKOUT}).items()
        }


def writes(rounds: int) -> Iterator[Cost]:
    with both(partial(NefiaCluster, tls=True)) as clusters:
        for cluster in clusters.values():
            measure(cluster, WARM_UP, PAYLOAD_BYTES)
        for in_flight in IN_FLIGHT:
            plan = LoadPlan(in_flight, WRITES_PER_RUN[in_flight])
            found: dict[str, list[float]] = {name: [] for name in clusters}
            for number in range(rounds):
                for name in [*clusters][:: -1 if number % 2 else 1]:
                    figures = measure(clusters[name], plan, PAYLOAD_BYTES)
                    found[name].append(1e6 / figures.changes_per_second)
            yield Cost(f"µs a write, {in_flight} in flight", found)


def failovers(rounds: int) -> Iterator[Cost]:
    for title, site in SITES.items():
        systems = {name: partial(site, release=release) for name, release in VERSIONS.items()}
        with side_by_side(systems) as sites:
            for fault in ("switchover", "kill", "vanish"):
                batch = partial(in_turn, sites, fault, rounds)
                yield until_sure(f"silent seconds of {title}, {fault}", batch)


def idle(rounds: int) -> Iterator[Cost]:
    with both(idle_hub) as hubs:
        time.sleep(SETTLE_SECONDS)
        rows = {name: rows_of(name, each)[0] for name, each in hubs.items()}
        for number in range(rounds + 1):
            time.sleep(IDLE_SECONDS if number else 0)
            for row in rows.values():
                row.sample()
    cpu = {name: [*map(row.percent, range(1, rounds + 1))] for name, row in rows.items()}
    yield Cost("CPU % of an idle hub", cpu)
    yield Cost("its anonymous MB", {name: row.anonymous[1:] for name, row in rows.items()})


PARTS = {each.__name__: each for each in (writes, failovers, idle)}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", metavar="PART", nargs="*", help=", ".join(PARTS))
    parser.add_argument("--rounds", type=positive, default=9)
    options = parser.parse_args()
    require_known(parser, options.parts, PARTS)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    print(f"{machine()}\n", flush=True)
    costs = [cost for part in options.parts or PARTS for cost in PARTS[part](options.rounds)]
    print(table(["median", *VERSIONS, "ratio", "all rounds", ""], map(Cost.row, costs)))
    if losses := [each.title for each in costs if each.is_loss]:
        sys.exit(f"Worse than the last release: {'; '.join(losses)}.")


if __name__ == "__main__":
    main()
