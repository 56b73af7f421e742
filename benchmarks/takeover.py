"""Time a hub's takeover at its devices, beside the last release.

    python -m benchmarks.takeover [--devices 200] [--delay 30] [--loss 2] [--trials 10] [FAULT ...]

It needs root. The two sites are those of `tests.lab`, have access rules, and take turns. A device
is a real WireGuard interface that pings a server once a second. Its silence lasts from the fault
until the packet arrives that gives it a new session. Afterwards it must reach the server.

With --ssh, somebody types in an ssh session on each device, and the figures are the sessions'
longest pauses. A lost session ends the benchmark. With --cloud, the hub's address arrives late, and
the silence counts from then. With --slow, so many further devices have a round trip of 700 ms, and
the figures are theirs. With --burst, the link loses all packets for so long at a time.

The 99.9th percentile needs thousands of silences for each fault, as with --trials 25.
"""

import argparse
import math
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks.hub_sites import RULES
from benchmarks.measure import (
    TUNNEL_PROGRAMS,
    machine,
    positive,
    require_known,
    require_programs,
    table,
)
from tests.lab.cloud import Provider
from tests.lab.conversations import lost_among
from tests.lab.devices import Devices
from tests.lab.faults import MOVES
from tests.lab.hub import Hub
from tests.lab.links import Link
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.lab.ssh import SSH_PROGRAMS
from tests.lab.typing_users import start_server, typing_users
from tests.releases import RELEASES

MOVE_SECONDS = 2.0
"""How long the cloud's provider takes at least."""
SLOW_DELAY_SECONDS = 0.35


class BurstyLink(Link):
    """Loses the same share of packets as a `Link`, but in bursts of `seconds`."""

    def __init__(self, delay: float, seconds: float) -> None:
        super().__init__(delay)
        self._seconds = seconds

    @property
    def loss(self) -> float:
        interval = time.monotonic() // self._seconds
        return 1.0 if random.Random(interval).random() < self._share else 0.0

    @loss.setter
    def loss(self, share: float) -> None:
        self._share = share


def silences(hub: Hub, devices: Devices, fault: str) -> list[float]:
    with devices.sending(devices.all, every=1):
        time.sleep(1 + random.random())  # The fault is not in step with the heartbeats.
        devices.wire.forget()
        with MOVES[fault](hub.site.serving()) as began:
            found = [each - began for each in devices.await_back()]
    if devices.wire.cookies:
        print(f"The hub has sent {devices.wire.cookies} cookies.", file=sys.stderr)
    hub.site.settle()
    devices.await_server()
    return found


def silences_in_cloud(provider: Provider, hub: Hub, devices: Devices, fault: str) -> list[float]:
    provider.begin_move(hub)
    devices.wire.forget()
    with devices.sending(devices.all, every=1), MOVES[fault](hub.site.serving()):
        time.sleep(MOVE_SECONDS + random.random())
        moved = provider.finish_move(hub)
        found = [each - moved for each in devices.await_back()]
    hub.site.settle()
    devices.await_server()
    return found


def ssh_pauses(hub: Hub, devices: Devices, fault: str) -> list[float]:
    with typing_users(hub, devices) as sessions:
        time.sleep(random.random())
        devices.wire.forget()
        with MOVES[fault](hub.site.serving()):
            devices.await_back()
            if lost := lost_among(sessions):
                sys.exit(f"Sessions were lost: {lost}")
    hub.site.settle()
    return [each.pause for each in sessions.values()]


def open_hub(
    directory: Path, release: str | None, stack: ExitStack, *later_services: dict[str, object]
) -> Hub:
    site = stack.enter_context(Site(directory, namespaces(raft={}, release=release)))
    hub = Hub(site)
    site.form(*hub.services(), *later_services)
    for rule in RULES:
        site.serving().json("tunnel", "access", "allow", *rule.split())
    return hub


def set_up(
    release: str | None, options: argparse.Namespace, stack: ExitStack
) -> Callable[[str], list[float]]:
    """Open a site, and return the function that makes one trial there."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-")))
    provider = Provider(directory)
    later = [provider.service] if options.cloud else []
    hub = open_hub(directory, release, stack, *later)
    delay = options.delay / 1000
    link = BurstyLink(delay, options.burst / 1000) if options.burst else Link(delay)
    devices = hub.connect(options.devices, link)
    if options.slow:
        slow_link = Link(SLOW_DELAY_SECONDS)
        devices = hub.connect(options.slow, slow_link)
        slow_link.loss = options.loss / 100
    link.loss = options.loss / 100
    if options.ssh:
        start_server(hub)
        return partial(ssh_pauses, hub, devices)
    if options.cloud:
        return partial(silences_in_cloud, provider, hub, devices)
    return partial(silences, hub, devices)


def quantiles(seconds: list[float]) -> str:
    ordered = sorted(seconds)
    percentiles = [ordered[math.ceil(share * len(ordered)) - 1] for share in (0.99, 0.999, 1)]
    return " / ".join(f"{each:.2f}" for each in (statistics.median(ordered), *percentiles)) + " s"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("faults", metavar="FAULT", nargs="*", help=", ".join(MOVES))
    parser.add_argument("--devices", type=positive, default=200)
    parser.add_argument("--delay", type=float, default=30, help="in ms, each way")
    parser.add_argument("--loss", type=float, default=2, help="in percent, each way")
    parser.add_argument("--burst", type=positive, help="how long each loss lasts, in ms")
    parser.add_argument("--slow", type=positive, help="the number of slow devices")
    parser.add_argument("--trials", type=positive, default=10)
    with_nat_source = RELEASES[RELEASES.index("7d08af8") :]
    parser.add_argument("--release", choices=with_nat_source, default=RELEASES[-1])
    parser.add_argument("--alone", action="store_true", help="leave the release out")
    scene = parser.add_mutually_exclusive_group()
    scene.add_argument("--ssh", action="store_true")
    scene.add_argument("--cloud", action="store_true")
    options = parser.parse_args()
    require_known(parser, options.faults, MOVES)
    return options


def main() -> None:
    options = parse_options()
    require_programs(TUNNEL_PROGRAMS | (SSH_PROGRAMS if options.ssh else {}))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    print(f"{machine()}\n", flush=True)
    versions: dict[str, str | None] = {"nefia": None}
    if not options.alone:
        versions["release"] = options.release
    rows = []
    with ExitStack() as stack:
        trials = {name: set_up(release, options, stack) for name, release in versions.items()}
        for fault in options.faults or MOVES:
            found: dict[str, list[float]] = {name: [] for name in versions}
            for name in [*versions] * options.trials:
                seconds = trials[name](fault)
                print(f"{name}, {fault}: {quantiles(seconds)}", file=sys.stderr)
                found[name] += seconds
            rows.append([fault, *map(quantiles, found.values())])
    print(table(["median / 99th / 99.9th percentile / last", *versions], rows))


if __name__ == "__main__":
    main()
