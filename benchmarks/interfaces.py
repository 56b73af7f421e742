"""Time each feature through each interface, on a hub of the usual size and one ten times as large.

    python -m benchmarks.interfaces [--only queue,snapshot] [--repeats 5] [--cpu]

It needs root. Each hub is one real daemon with its tunnel, its portal and an MCP server, and the
two are asked in turn. The features fill the hubs one after the other (`cases.features`). Commands
are timed as whole processes.

The last column is the longest time for which the large hub's daemon answered nobody meanwhile.
`--cpu` gives the CPU time of all processes instead of the wall time, for a machine that is busy.
"""

import argparse
import signal
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack

from benchmarks.cases.features import FEATURES, Case
from benchmarks.cases.hub import Hub
from benchmarks.measure import machine, positive, require_known, shown
from nefia.base.errors import NefiaError
from tests.waiting import repeating

SCALES = (1, 10)
ENOUGH_SECONDS = 1.0
"""A case is not repeated once it has taken this long."""
PING_SECONDS = 0.05
HEADERS = ("feature", "interface", "case", "ms", "ms, ten times as large", "ratio", "stall, ms")


def milliseconds(hub: Hub, case: Case, *, as_cpu: bool) -> float:
    clock = hub.cpu_seconds if as_cpu else time.perf_counter

    def timed() -> float:
        began = clock()
        case.run(hub)
        return 1000 * (clock() - began)

    return hub.on_its_machine(timed)


def row(hubs: Sequence[Hub], case: Case, options: argparse.Namespace) -> list[object]:
    small, large = hubs
    of_small, of_large, pings = [], [], [0.0]
    deadline = time.monotonic() + ENOUGH_SECONDS
    for _ in range(options.repeats if case.is_repeatable else 1):
        of_small.append(milliseconds(small, case, as_cpu=options.cpu))
        with repeating(lambda: pings.append(large.ping_ms()), PING_SECONDS):
            of_large.append(milliseconds(large, case, as_cpu=options.cpu))
        if time.monotonic() > deadline:
            break
    small_ms = statistics.median(of_small)
    large_ms = statistics.median(of_large)
    return [case.interface, case.name, small_ms, large_ms, large_ms / small_ms, round(max(pings))]


def print_row(cells: Sequence[object]) -> None:
    print(f"| {' | '.join(map(shown, cells))} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", type=lambda text: text.split(","), default=[*FEATURES])
    parser.add_argument("--repeats", type=positive, default=5, help="of a case, at most")
    parser.add_argument("--cpu", action="store_true")
    options = parser.parse_args()
    require_known(parser, options.only, FEATURES)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    print(f"{machine()}\n")
    print_row(HEADERS)
    print_row(["---"] * len(HEADERS))
    failures = []
    with ExitStack() as stack:
        hubs = [stack.enter_context(Hub(scale)) for scale in SCALES]
        for name, feature in FEATURES.items():
            if name in options.only:
                for hub in hubs:
                    hub.fill(feature.fills)
                for case in feature.cases:
                    try:
                        print_row([name, *row(hubs, case, options)])
                    except (AssertionError, NefiaError) as error:  # Filling again takes minutes.
                        failures.append(f"{case.name} has failed: {error}")
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()
