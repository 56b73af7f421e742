"""Time the pause of ten working devices among idle ones, beside the last release.

    python -m benchmarks.working_devices [--idle 1000] [--loss 0] [--trials 5] [--ssh] [FAULT ...]

It needs root. Three sites take turns: this checkout and the release with all devices, and this
checkout with only the working ones. Those are real WireGuard interfaces, and connect first, so that
they have the oldest handshakes. Each pings a server 40 times a second, and its pause is the longest
gap between two replies. With --ssh, somebody types in an ssh session on each, and the figures are
the sessions' longest pauses.

The idle devices answer the hub's calls, and send nothing else. The last device counts from the
fault until it has a new session.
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
from nefia.hub.service import POLL_SECONDS, WORKING_KEYS_SECONDS
from tests.lab.conversations import lost_among
from tests.lab.devices import IdleDevices
from tests.lab.faults import MOVES
from tests.lab.links import Link
from tests.lab.ssh import SSH_PROGRAMS
from tests.lab.typing_users import start_server, typing_users
from tests.releases import RELEASES

WORKING = 10
PING_SECONDS = 0.025
ROLL_CALL_SECONDS = 8.0
"""The rounds of one site must be over before the next site is timed."""


class Company:
    def __init__(
        self, release: str | None, idle: int, options: argparse.Namespace, stack: ExitStack
    ) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-")))
        self._hub = open_hub(directory, release, stack)
        link = Link(options.delay / 1000)
        self._working = self._hub.connect(WORKING, link)
        if idle:
            self._hub.connect(idle, link, IdleDevices)
        link.loss = options.loss / 100
        self._has_ssh = options.ssh
        if options.ssh:
            start_server(self._hub)

    def trial(self, fault: str) -> tuple[list[float], float, int]:
        """Return the working devices' pauses, the pause of the last device, and the cookies."""
        groups = self._hub.groups
        with ExitStack() as work:
            sessions = {}
            if self._has_ssh:
                sessions = work.enter_context(typing_users(self._hub, self._working))
            else:
                work.enter_context(self._working.sending(self._working.all, PING_SECONDS))
            silences = work.enter_context(self._working.silences())
            # The leader has to see the traffic, and to tell the standbys.
            time.sleep(POLL_SECONDS + WORKING_KEYS_SECONDS + random.random())
            for group in groups:
                group.wire.forget()
            with MOVES[fault](self._hub.site.serving()) as began:
                last = max(each for group in groups for each in group.await_back()) - began
                if lost := lost_among(sessions):
                    sys.exit(f"Sessions were lost: {lost}")
                time.sleep(10 * PING_SECONDS)
                work.close()
        self._hub.site.settle()
        time.sleep(max(0, began + ROLL_CALL_SECONDS - time.monotonic()))
        pauses = [each.pause for each in sessions.values()] or [*silences.values()]
        assert len(pauses) == WORKING
        return pauses, last, sum(group.wire.cookies for group in groups)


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
        for fault in options.faults or MOVES:
            trials = {name: [] for name in companies}
            for name in [*companies] * options.trials:
                trials[name].append(companies[name].trial(fault))
                print(f"{name}, {fault}:", *summary(trials[name][-1:]), file=sys.stderr)
            rows += [[fault, name, *summary(found)] for name, found in trials.items()]
    print(table(["fault", "site", "working: median / worst", "last device", "cookies"], rows))


if __name__ == "__main__":
    main()
