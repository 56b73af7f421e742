"""Time the pause of ten working devices among idle ones, beside the last release.

    python -m benchmarks.working_devices [--idle 1000] [--loss 0] [--trials 5] [--ssh] [FAULT ...]

It needs root. Three sites take turns: this checkout and the release with all devices, and this
checkout with only the working ones. Those are spread evenly over the others, and each pings a
server 20 times a second. Its pause lasts from the fault until it has a new session. With --ssh,
somebody types in an ssh session on each, and the figures are the sessions' longest pauses.

The idle devices answer the hub's calls, and send nothing else. Without the kernel's WireGuard, each
device is a process, so a thousand need several gigabytes.
"""

from __future__ import annotations

import argparse
import random
import signal
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from benchmarks.measure import (
    TUNNEL_PROGRAMS,
    machine,
    positive,
    require_known,
    require_programs,
    table,
)
from benchmarks.takeover import open_hub
from nefia.hub.link.working_devices import WORKING_SECONDS
from nefia.hub.service import POLL_SECONDS
from tests.lab.conversations import lost_among
from tests.lab.faults import MOVES
from tests.lab.links import Link
from tests.lab.ssh import SSH_PROGRAMS
from tests.lab.typing_users import start_server, typing_users
from tests.releases import RELEASES

WORKING = 10
PING_SECONDS = 0.05
ROLL_CALL_SECONDS = 8.0
"""The rounds of one site must be over before the next site is timed."""


class Company:
    def __init__(
        self, release: str | None, idle: int, options: argparse.Namespace, stack: ExitStack
    ) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-")))
        self._hub = open_hub(directory, release, stack)
        link = Link(options.delay / 1000)
        self._devices = self._hub.connect(WORKING + idle, link)
        link.loss = options.loss / 100
        self._working = self._devices.all[:: (WORKING + idle) // WORKING][:WORKING]
        self._has_ssh = options.ssh
        if options.ssh:
            start_server(self._hub)

    def trial(self, fault: str) -> tuple[list[float], float, int]:
        """Return the working devices' pauses, the pause of the last device, and the cookies."""
        devices = self._devices
        with ExitStack() as stack:
            sessions = {}
            if self._has_ssh:
                sessions = stack.enter_context(typing_users(self._hub, devices, self._working))
            else:
                stack.enter_context(devices.sending(self._working, PING_SECONDS))
            time.sleep(POLL_SECONDS + 1 + random.random())  # The leader has to see the traffic.
            devices.wire.forget()
            with MOVES[fault](self._hub.site.serving()) as began:
                last = max(devices.await_back()) - began
                pauses = [each - began for each in devices.await_back(self._working)]
                if lost := lost_among(sessions):
                    sys.exit(f"Sessions were lost: {lost}")
        self._hub.site.settle()
        time.sleep(max(0, began + ROLL_CALL_SECONDS - time.monotonic()))
        return [each.pause for each in sessions.values()] or pauses, last, devices.wire.cookies


def summary(trials: list[tuple[list[float], float, int]]) -> list[str]:
    pauses = [each for of_trial, _, _ in trials for each in of_trial]
    last = statistics.median(last for _, last, _ in trials)
    cookies = sum(cookies for _, _, cookies in trials)
    return [f"{statistics.median(pauses):.2f} / {max(pauses):.2f} s", f"{last:.2f} s", f"{cookies}"]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("faults", metavar="FAULT", nargs="*", help=", ".join(MOVES))
    parser.add_argument("--idle", type=positive, default=1000)
    parser.add_argument("--delay", type=float, default=0, help="in ms, each way")
    parser.add_argument("--loss", type=float, default=0, help="in percent, each way")
    parser.add_argument("--trials", type=positive, default=5)
    parser.add_argument("--alone", action="store_true", help="leave the release out")
    parser.add_argument("--ssh", action="store_true")
    options = parser.parse_args()
    require_known(parser, options.faults, MOVES)
    return options


def main() -> None:
    options = parse_options()
    require_programs(TUNNEL_PROGRAMS | (SSH_PROGRAMS if options.ssh else {}))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    print(f"{machine()}\n", flush=True)
    sites = {"nefia": (None, options.idle), "nefia, none idle": (None, 0)}
    if not options.alone:
        sites["release"] = RELEASES[-1], options.idle
    rows = []
    with ExitStack() as stack:
        companies = {name: Company(*site, options, stack) for name, site in sites.items()}
        time.sleep(WORKING_SECONDS)  # Each device has pinged the server when it connected.
        for fault in options.faults or MOVES:
            trials = {name: [] for name in companies}
            for name in [*companies] * options.trials:
                trials[name].append(companies[name].trial(fault))
                print(f"{name}, {fault}:", *summary(trials[name][-1:]), file=sys.stderr)
            rows += [[fault, name, *summary(found)] for name, found in trials.items()]
    print(table(["fault", "site", "working: median / worst", "last device", "cookies"], rows))


if __name__ == "__main__":
    main()
