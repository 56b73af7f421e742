"""Measures which connections survive a failover, and how long they are silent.

    python -m tests.trials.flows [--trials 20] [--events EVENT ...] [--sites SITE ...]

It needs root, conntrackd, conntrack, keepalived and wireguard-go. The sites run side by side, and
are idle most of the time. Each trial is reported on standard error as it ends. The exit code is 1
if nefia with `flows: true` has lost a connection.
"""

from __future__ import annotations

import argparse
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import TypeAlias

from nefia.base.errors import NefiaError
from tests.end_to_end.gateways import TARGETS, Gateways, KeepalivedGateways, NefiaGateways
from tests.lab.traffic import PATTERNS

SITES: dict[str, Callable[[Path], Gateways]] = {
    "nefia": NefiaGateways,
    "keepalived": KeepalivedGateways,
    "nefia-tunnel": partial(NefiaGateways, tunnel=True),
    "keepalived-tunnel": partial(KeepalivedGateways, tunnel=True),
    "without-flows": partial(NefiaGateways, flows=False),
}
EVENTS = ("kill", "power", "transfer", "back")
"""SIGKILL to the daemon, a power loss, a switchover, and a switchover there and back."""
BEFORE_SECONDS = (1.0, 2.0)
"""The delay is random, so that the event is not in step with the heartbeats."""
AWAY_SECONDS = 3.0
AFTER_SECONDS = 1.0
DEAD_SECONDS = 60.0
"""A connection that has not answered by then is lost."""

Silences: TypeAlias = dict[tuple[str, str], float]
"""The longest silence of each surviving connection in seconds, by target and pattern."""


def cause(site: Gateways, first: int, event: str) -> None:
    """Cause the event, and wait until the addresses have moved."""
    transfer = partial(site.transfer, target=(first + random.choice((1, 2))) % 3)
    {"kill": site.kill, "power": site.cut_power}.get(event, transfer)(first)
    second = site.holder(but=first)
    if event == "back":
        time.sleep(AWAY_SECONDS)
        site.transfer(second, first)
        assert site.holder(but=second) == first


def trial(site: Gateways, event: str) -> Silences:
    first = site.settle()
    with site.traffic() as traffic:
        time.sleep(random.uniform(*BEFORE_SECONDS))
        try:
            cause(site, first, event)
        except (AssertionError, NefiaError) as error:
            # An overloaded machine adds failovers of its own, which have to be survived too.
            print(f"{event} went otherwise, and counts: {error}", file=sys.stderr)
        time.sleep(AFTER_SECONDS)
        traffic.end(DEAD_SECONDS)
    if event == "power":
        site.boot(first)
    if event in ("kill", "power"):
        site.start(first)
    return {name: each.silence for name, each in traffic.all.items() if each.survived}


def trials_at(name: str, events: Sequence[str], count: int) -> dict[str, list[Silences]]:
    found: dict[str, list[Silences]] = {event: [] for event in events}
    with tempfile.TemporaryDirectory() as directory, SITES[name](Path(directory)) as site:
        site.settle()
        with site.traffic():
            time.sleep(AWAY_SECONDS)  # Let the hub learn where its client is.
        for event in [*events] * count:
            found[event].append(silences := trial(site, event))
            told = " ".join(f"{each:.2f}" for each in silences.values())
            load = f"load {os.getloadavg()[0]:.1f}"
            print(f"{name} {event}, {load}: {len(silences)} survived: {told}", file=sys.stderr)
    return found


def cell(trials: Sequence[Silences], names: Sequence[tuple[str, str]]) -> str:
    """Format the number of survivors, and the median and worst of each trial's longest silence."""
    alive = [[each[name] for name in names if name in each] for each in trials]
    longest = [max(each) for each in alive if each]
    times = f"; {statistics.median(longest):.2f} / {max(longest):.2f}" if longest else ""
    return f"{sum(map(len, alive))}/{len(trials) * len(names)}{times}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=20)
    parser.add_argument("--events", nargs="+", choices=EVENTS, default=EVENTS)
    parser.add_argument("--sites", nargs="+", choices=SITES, default=[*SITES][:-1])
    options = parser.parse_args()
    names = [(way, pattern) for way in TARGETS for pattern in PATTERNS]
    rows = {"all": names} | {", ".join(name): [name] for name in names}
    print(f"| site | connection | {' | '.join(options.events)} |")
    print("|---" * (2 + len(options.events)) + "|", flush=True)
    has_lost = False
    with ProcessPoolExecutor(len(options.sites)) as pool:
        run = partial(trials_at, events=options.events, count=options.trials)
        for site, found in zip(options.sites, pool.map(run, options.sites), strict=True):
            for row, which in rows.items():
                cells = " | ".join(cell(trials, which) for trials in found.values())
                print(f"| {site} | {row} | {cells} |", flush=True)
            if site.startswith("nefia"):
                has_lost |= any(len(t) < len(names) for trials in found.values() for t in trials)
    sys.exit(has_lost)


if __name__ == "__main__":
    main()
