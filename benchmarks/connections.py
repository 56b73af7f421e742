"""Count the connections through a hub that survive a failover, and measure their pauses.

    python -m benchmarks.connections [--trials 3] [--sites SITE ...] [--events EVENT ...]

It needs root, sshd, keepalived, conntrackd and wireguard-go. The network and the connections are
those of `tests.end_to_end.office`, over IPv4 and IPv6, with one real ssh session in which a user
types. They are 3 s old at the event. A pause is the longest time in which nothing arrived, TCP's
back-off included. The idle connections speak once another hub serves, so they count as survivors
but have no pause. The exit status is 1 if this checkout has lost a connection.
"""

from __future__ import annotations

import argparse
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.measure import TUNNEL_PROGRAMS, machine, positive, require_programs, table
from benchmarks.peers.keepalived_hub import KeepalivedOffice
from tests.end_to_end.office import EVENTS, NefiaOffice, Office, lost_among
from tests.lab.conversations import Conversation
from tests.lab.ssh import SSH_PROGRAMS, ssh, start_sshd
from tests.releases import RELEASES
from tests.waiting import until

SITES: dict[str, Callable[[Path], Office]] = {
    "nefia": NefiaOffice,
    "nefia-without-nat": partial(NefiaOffice, nat=False),
    "release": partial(NefiaOffice, release=RELEASES[-1]),
    "keepalived": KeepalivedOffice,
}
AGE_SECONDS = 3.0
DEAD_SECONDS = 40.0
"""A client whose hub does not call it waits for 15 s, and TCP's next attempt comes after 25 s."""
SSH = "ssh"
KEEPALIVED_PROGRAMS = {"keepalived": "keepalived", "conntrackd": "conntrackd"}


class Trial(NamedTuple):
    count: int
    lost: dict[str, str]
    pauses: dict[str, float]
    """Of the survivors that were not idle, in seconds."""


def trial(office: Office, event: str) -> Trial:
    for number in range(2):
        until(partial(office.reaches_server, number), "the laptop reaches the server")
    with ssh(office, "cat") as keyboard, office.traffic() as traffic:
        traffic[SSH] = Conversation(keyboard, keyboard, echo=True)
        time.sleep(AGE_SECONDS + random.random())  # The event is not in step with the heartbeats.
        office.cause(event)
        lost = lost_among(traffic, DEAD_SECONDS)
    office.repair()
    talking = {name: each for name, each in traffic.items() if not each.is_idle}
    return Trial(len(traffic), lost, {n: it.pause for n, it in talking.items() if n not in lost})


def trials_at(site: str, events: list[str], count: int) -> dict[str, list[Trial]]:
    found: dict[str, list[Trial]] = {event: [] for event in events}
    with tempfile.TemporaryDirectory() as directory, SITES[site](Path(directory)) as office:
        start_sshd(office)
        office.connect(0)
        office.connect(1)
        time.sleep(1.0)  # With the connections' age, a hub has had time to record its clients.
        for event in events * count:
            found[event].append(result := trial(office, event))
            pause = result.pauses.get(SSH, float("nan"))
            print(f"{site}, {event}: ssh {pause:.2f} s, lost {result.lost}", file=sys.stderr)
    return found


def row(trials: list[Trial]) -> list[str]:
    total = sum(each.count for each in trials)
    survivors = total - sum(len(each.lost) for each in trials)
    of_all = [pause for each in trials for pause in each.pauses.values()]
    of_ssh = [each.pauses[SSH] for each in trials if SSH in each.pauses]
    return [f"{survivors} of {total}", _summary(of_all), _summary(of_ssh)]


def _summary(pauses: list[float]) -> str:
    return f"{statistics.median(pauses):.2f} / {max(pauses):.2f} s" if pauses else "-"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--trials", type=positive, default=3)
    parser.add_argument("--sites", nargs="+", choices=SITES, default=[*SITES])
    parser.add_argument("--events", nargs="+", choices=EVENTS, default=[*EVENTS])
    options = parser.parse_args()
    for_keepalived = KEEPALIVED_PROGRAMS if "keepalived" in options.sites else {}
    require_programs(TUNNEL_PROGRAMS | SSH_PROGRAMS | for_keepalived)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    print(f"{machine()}\n", flush=True)
    rows, has_lost = [], False
    for site in options.sites:
        for event, trials in trials_at(site, options.events, options.trials).items():
            rows.append([site, event, *row(trials)])
            has_lost |= site.startswith("nefia") and any(each.lost for each in trials)
    headers = ["hub", "event", "survive", "pause, median / longest", "pause of ssh"]
    print(table(headers, rows))
    sys.exit(has_lost)


if __name__ == "__main__":
    main()
