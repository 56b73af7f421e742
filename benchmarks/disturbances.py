"""Measure what brief faults of links and disks cost, under nefia, its last release and keepalived.

    python -m benchmarks.disturbances [--trials 5] [--product NAME]... [EVENT ...]

It needs root, keepalived and WireGuard. Each product gets three hubs and a client in network
namespaces of their own (`tests.disturbed`), and all run side by side. The tables go to stdout, and
a line for each trial to stderr. Five trials of every event take about eight minutes.

A client pings the virtual IP, and the hub through the tunnel, every 10 ms. The silence is the time
from a lost ping to the next answer, summed over the trial. The VPN client is as helpless as an idle
one: it starts no handshake for 15 s. Another host pings the virtual IP at the broadcast MAC, so two
answers to one ping mean two owners.

In a cut, the switch drops frames between the nodes, while clients still reach them all. In a stall,
the loop device with a node's state completes no write, and nefia gets two changes a second. The
last line says how long nefia waited for a CPU, which adds to every silence.
"""

import argparse
import random
import signal
import statistics
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from multiprocessing import Pool
from pathlib import Path

from attrs import frozen

from benchmarks.measure import machine, positive, require_known, table
from tests.disturbed.changes import Changes
from tests.disturbed.disturbances import Cut, Disturbance, Loss, Stall, Target
from tests.disturbed.hubs import Hubs, KeepalivedHubs, NefiaHubs
from tests.disturbed.probes import longest_pause, silent_seconds
from tests.releases import RELEASES

EVENTS = {
    "leader-300ms": Cut(Target.LEADER, 0.3),
    "leader-350ms": Cut(Target.LEADER, 0.35),
    "leader-600ms": Cut(Target.LEADER, 0.6),
    "leader-900ms": Cut(Target.LEADER, 0.9),
    "leader-2s": Cut(Target.LEADER, 2),
    "all-1s": Cut(Target.ALL, 1),
    "all-2s": Cut(Target.ALL, 2),
    "slow-link": Loss(Target.ALL, 25, round_trip=0.15),
    "follower-disks": Stall(Target.FOLLOWERS, 10),
    "all-disks": Stall(Target.ALL, 5),
}
PRODUCTS: dict[str, Callable[[Path], Hubs]] = {
    "nefia": NefiaHubs,
    RELEASES[-1]: partial(NefiaHubs, releases=[RELEASES[-1]] * 3),
    "keepalived": KeepalivedHubs,
}
PHASE_SECONDS = 1.0
"""An event begins at a random time within this, the longest interval of any product's heartbeat."""
AFTER_SECONDS = 2.0
"""An outage that an event causes begins within this time after its end."""


@frozen
class Outcome:
    """The result of one trial. Times are in seconds."""

    lasted: float
    address_silence: float
    tunnel_silence: float
    failovers: int
    has_two_owners: bool
    has_restarted: bool
    pause: float
    """The longest time without a probe, by which a silence can be wrong."""
    cpu_wait: float


Results = dict[str, list[Outcome]]
"""One product's outcomes, by event."""


def trial(product: str, hubs: Hubs, event: Disturbance) -> Outcome:
    time.sleep(random.uniform(0, PHASE_SECONDS))
    hubs.settle()
    hubs.observe()
    # A disk that nobody writes to may stall unnoticed. keepalived has nothing to write.
    writes = isinstance(event, Stall) and isinstance(hubs, NefiaHubs)
    with Changes(hubs) if writes else nullcontext():
        effect = event.apply(hubs)
    time.sleep(max(0.0, effect.ended + AFTER_SECONDS - time.time()))
    hubs.wait_ready()
    hubs.settle()
    seen = hubs.observe()
    outcome = Outcome(
        lasted=effect.seconds,
        address_silence=silent_seconds(seen.address),
        tunnel_silence=silent_seconds(seen.tunnel),
        failovers=seen.failovers,
        has_two_owners=seen.has_two_owners,
        has_restarted=seen.command_starts > 0,
        pause=longest_pause(seen.address),
        cpu_wait=seen.cpu_wait,
    )
    print(
        f"{time.strftime('%T', time.gmtime(effect.ended))} {product}: {event} (measured {effect}): "
        f"virtual IP {outcome.address_silence:.2f} s, VPN {outcome.tunnel_silence:.2f} s, "
        f"{consequences([outcome])}; {starvation([outcome])}",
        file=sys.stderr,
    )
    return outcome


def measure(product: str, events: Sequence[str], trials: int) -> Results:
    """Run the trials. If a site does not recover from one, return the results so far.

    Each round has a new site, because nefia moves the lead when cuts recur.
    """
    results: Results = {event: [] for event in events}
    for _ in range(trials):
        with tempfile.TemporaryDirectory() as directory:
            try:
                with PRODUCTS[product](Path(directory)) as hubs:
                    for event in events:
                        results[event].append(trial(product, hubs, EVENTS[event]))
            except AssertionError:
                traceback.print_exc()
                break
    return results


def summary(seconds: Sequence[float]) -> str:
    if not seconds:
        return "not measured"
    return f"{statistics.median(seconds):.2f} / {max(seconds):.2f} s" if any(seconds) else "0"


def consequences(outcomes: Sequence[Outcome]) -> str:
    failovers = sum(each.failovers for each in outcomes)
    overlaps = sum(each.has_two_owners for each in outcomes)
    restarts = sum(each.has_restarted for each in outcomes)
    return f"{failovers} / {overlaps} / {restarts}" if outcomes else "not measured"


def starvation(outcomes: Sequence[Outcome]) -> str:
    """Say how busy the machine was in the worst of these trials."""
    pause = max((each.pause for each in outcomes), default=0.0)
    wait = max((each.cpu_wait for each in outcomes), default=0.0)
    return f"longest pause of the probes {pause:.2f} s, nefia waiting for a CPU {wait:.0%}"


def report(found: dict[str, Results], events: Sequence[str]) -> str:
    """Format a table of the silences, and one of the other consequences."""
    silences, others = [], []
    for event in events:
        columns = [results[event] for results in found.values()]
        address = [summary([each.address_silence for each in column]) for column in columns]
        tunnel = [summary([each.tunnel_silence for each in column]) for column in columns]
        lasted = summary([each.lasted for column in columns for each in column])
        silences.append([EVENTS[event], *address, *tunnel])
        others.append([EVENTS[event], *map(consequences, columns), lasted])
    clients = [f"{client}, {product}" for client in ("virtual IP", "VPN") for product in found]
    counted = "failovers / trials with two owners / trials that restarted the command"
    return "\n".join(
        [
            table(["silence, median / worst", *clients], silences),
            table([counted, *found, "the event lasted"], others),
        ]
    )


def exit_on_signals() -> None:
    """Turn the first SIGINT, SIGTERM or SIGHUP into SystemExit, so that sites are closed."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

    def end(number: int, _frame: object) -> None:
        for each in numbers:
            signal.signal(each, lambda *_: None)
        sys.exit(128 + number)

    for number in numbers:
        signal.signal(number, end)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("events", metavar="EVENT", nargs="*", help=", ".join(EVENTS))
    parser.add_argument("--product", action="append", choices=PRODUCTS, help="by default all")
    parser.add_argument("--trials", type=positive, default=5)
    options = parser.parse_args()
    require_known(parser, options.events, EVENTS)
    events = [*dict.fromkeys(options.events or EVENTS)]
    products = [*dict.fromkeys(options.product or PRODUCTS)]
    print(f"{machine()}\n", flush=True)
    exit_on_signals()
    with Pool(len(products)) as pool:  # Its exit sends SIGTERM to each process, and waits for it.
        run = partial(measure, events=events, trials=options.trials)
        found = dict(zip(products, pool.map(run, products), strict=True))
        pool.close()
        pool.join()
    print(report(found, events))
    outcomes = [each for results in found.values() for row in results.values() for each in row]
    print(f"Trials of each event: {options.trials}. At worst: {starvation(outcomes)}.")
    if short := [name for name in products if len(found[name][events[-1]]) < options.trials]:
        sys.exit(f"Trials are missing for {', '.join(short)}, because of the error above.")


if __name__ == "__main__":
    main()
