"""Time the pause of ten working devices among idle ones, beside the last release.

    python -m benchmarks.working_devices [--idle 1000] [--loss 0] [--trials 5] [--ssh] [FAULT ...]

It needs root. Three sites take turns: this checkout and the release with all devices, and this
checkout with only the working ones. Those are real WireGuard interfaces, and connect first, so that
they have the oldest handshakes. Each pings a server 40 times a second across the fault, and its
pause is the longest gap between two replies.

Before the fault, five of them are busy all the time. The other five type for 3 s, and then read for
about 7 s. With --ssh, somebody types in an ssh session on each without a break, and the figures are
the sessions' longest pauses.

Nobody works with the other devices, but each sends one packet every 5 s. The last device counts
from the fault until it has a new session.
"""

import argparse
import random
import signal
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from benchmarks.measure import (
    TUNNEL_PROGRAMS,
    machine,
    positive,
    require_known,
    require_programs,
    table,
)
from benchmarks.takeover import open_hub
from tests.lab.conversations import lost_among
from tests.lab.devices import Device, UnattendedDevices
from tests.lab.faults import MOVES
from tests.lab.links import Link
from tests.lab.machines.base import Machine
from tests.lab.ssh import SSH_PROGRAMS
from tests.lab.typing_users import start_server, typing_users
from tests.releases import RELEASES

WORKING = 10
PING_SECONDS = 0.025
KEY_SECONDS = 0.125
"""Four keys a second, each with the acknowledgement of its echo."""
TYPING_SECONDS = 3.0
READING_SECONDS = 6.5
"""By then, the leader has told the standbys, and the rounds of the previous site are over."""
RESUMED_SECONDS = 0.1
"""The typists return so shortly before the fault that the leader hardly ever sees that."""


class Trial(NamedTuple):
    """The pauses of the working devices and of the last device, in seconds."""

    busy: list[float]
    typists: list[float]
    last: float
    cookies: int


class HubInUse:
    def __init__(
        self, release: str | None, idle: int, options: argparse.Namespace, stack: ExitStack
    ) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-")))
        self._hub = open_hub(directory, release, stack)
        link = Link(options.delay / 1000)
        self._working = self._hub.connect(WORKING, link)
        if idle:
            self._hub.connect(idle, link, UnattendedDevices)
        link.loss = options.loss / 100
        self._has_ssh = options.ssh
        if options.ssh:
            start_server(self._hub)

    def trial(self, fault: str) -> Trial:
        groups = self._hub.groups
        devices = self._working
        leader = self._hub.site.serving()
        busy = devices.all[: WORKING // 2]
        typists = devices.all[WORKING // 2 :]
        sample = groups[-1].all[-1]
        received_bytes = _received_bytes(leader, sample)
        with ExitStack() as work:
            sessions = {}
            if self._has_ssh:
                sessions = work.enter_context(typing_users(self._hub, devices))
            else:
                work.enter_context(devices.sending(busy, PING_SECONDS))
            with devices.sending(typists, KEY_SECONDS):
                time.sleep(TYPING_SECONDS)
            time.sleep(READING_SECONDS + random.random())
            assert _received_bytes(leader, sample) > received_bytes, "the hub hears no packets"
            if not self._has_ssh:
                work.enter_context(devices.sending(typists, PING_SECONDS))
            silences = work.enter_context(devices.silences())
            time.sleep(RESUMED_SECONDS)
            for group in groups:
                group.wire.forget()
            with MOVES[fault](leader) as began:
                last = max(each for group in groups for each in group.await_back()) - began
                if lost := lost_among(sessions):
                    sys.exit(f"Sessions were lost: {lost}")
                time.sleep(10 * PING_SECONDS)
                work.close()
        self._hub.site.settle()
        pauses = {address: each.pause for address, each in sessions.items()} or silences
        return Trial(
            busy=[pauses[each.address] for each in busy],
            typists=[pauses[each.address] for each in typists],
            last=last,
            cookies=sum(group.wire.cookies for group in groups),
        )


def _received_bytes(leader: Machine, device: Device) -> int:
    return leader.call("tunnel_show", name=device.public_key)["peer"]["received_bytes"]


def summary(trials: list[Trial]) -> list[str]:
    busy = [pause for each in trials for pause in each.busy]
    typists = [pause for each in trials for pause in each.typists]
    pauses = [f"{statistics.median(it):.2f} / {max(it):.2f} s" for it in (busy, typists)]
    last = statistics.median(each.last for each in trials)
    return [*pauses, f"{last:.2f} s", f"{sum(each.cookies for each in trials)}"]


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
        hubs = {name: HubInUse(*site, options, stack) for name, site in sites.items()}
        for fault in options.faults or MOVES:
            trials = {name: [] for name in hubs}
            for name in [*hubs] * options.trials:
                trials[name].append(hubs[name].trial(fault))
                print(f"{name}, {fault}:", *summary(trials[name][-1:]), file=sys.stderr)
            rows += [[fault, name, *summary(found)] for name, found in trials.items()]
    columns = ["fault", "site", "busy: median / worst", "typists", "last device", "cookies"]
    print(table(columns, rows))


if __name__ == "__main__":
    main()
