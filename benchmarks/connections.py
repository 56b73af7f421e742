"""Count the connections through a hub that survive a failover, and measure their pauses.

    python -m benchmarks.connections [--trials 3] [--sites SITE ...] [--events EVENT ...]

It needs root, sshd, keepalived, conntrackd and wireguard-go. The connections are those of
`tests.lab.office_hub`, with one real ssh session in which a user types. At the sites with "flows"
in their names, they are those of `tests.lab.gateways`. They are 3 s old at the event. A pause is
the longest time in which nothing arrived, TCP's back-off included. The idle connections speak once
another hub serves, so they count as survivors but have no pause.
"""

import argparse
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.measure import TUNNEL_PROGRAMS, machine, positive, require_programs, table
from benchmarks.peers.keepalived_hub import Keepalived, KeepalivedMachine, prepare_hub
from tests.lab.conversations import Conversation, lost_among
from tests.lab.gateways import INSIDE, Gateways, GuardedMachine, gateway_site
from tests.lab.machines.namespace import namespaces
from tests.lab.moves import EVENTS, Moves
from tests.lab.network import DUAL_STACK, VIRTUAL_IP
from tests.lab.office_hub import OfficeHub
from tests.lab.site import Site
from tests.lab.ssh import SSH_PROGRAMS, start_sshd
from tests.lab.tunnels import IPV6
from tests.releases import RELEASES

AGE_SECONDS = 3.0
DEAD_SECONDS = 40.0
"""A client whose hub does not call it waits for 15 s, and TCP's next attempt comes after 25 s."""
SSH = "ssh"
KEEPALIVED_PROGRAMS = {"keepalived": "keepalived", "conntrackd": "conntrackd"}


class Scene(NamedTuple):
    moves: Moves
    traffic: Callable[[], AbstractContextManager[dict[str, Conversation]]]


@contextmanager
def nefia_hub(directory: Path, nat: bool = True, release: str | None = None) -> Iterator[Scene]:
    with Site(directory, namespaces(raft={}, release=release), network=DUAL_STACK) as site:
        hub = OfficeHub(site, nat=nat).form()
        start_sshd(hub.server, directory)
        yield Scene(Moves(site), hub.traffic_with_ssh)


@contextmanager
def keepalived_hub(directory: Path) -> Iterator[Scene]:
    with Site(directory, KeepalivedMachine, network=DUAL_STACK) as site:
        hub = OfficeHub(site)
        site.at_boot(prepare_hub)
        keepalived = Keepalived(site)
        keepalived.start(f"{VIRTUAL_IP}/24 dev eth0", f"{IPV6.virtual_ip}/64 dev eth0", hub.file)
        hub.connect_laptops()
        start_sshd(hub.server, directory)
        yield Scene(keepalived, hub.traffic_with_ssh)


@contextmanager
def nefia_gateways(directory: Path, tunnel: bool = False, flows: bool = True) -> Iterator[Scene]:
    with gateway_site(directory, partial(GuardedMachine, raft={})) as site:
        gateways = Gateways(site, tunnel=tunnel)
        site.form(*gateways.services(flows=flows))
        yield Scene(Moves(site), gateways.traffic)


@contextmanager
def keepalived_gateways(directory: Path, tunnel: bool = False) -> Iterator[Scene]:
    with gateway_site(directory, KeepalivedMachine) as site:
        gateways = Gateways(site, tunnel=tunnel)
        file = gateways.tunnel.file if gateways.tunnel else None
        keepalived = Keepalived(site)
        keepalived.start(f"{VIRTUAL_IP}/24 dev eth0", f"{INSIDE}/24 dev eth1", file)
        yield Scene(keepalived, gateways.traffic)


HUBS = {
    "nefia": nefia_hub,
    "nefia-without-nat": partial(nefia_hub, nat=False),
    "release": partial(nefia_hub, release=RELEASES[-1]),
    "keepalived": keepalived_hub,
}
SITES = HUBS | {
    "flows": nefia_gateways,
    "flows-tunnel": partial(nefia_gateways, tunnel=True),
    "without-flows": partial(nefia_gateways, flows=False),
    "keepalived-flows": keepalived_gateways,
    "keepalived-flows-tunnel": partial(keepalived_gateways, tunnel=True),
}


class Trial(NamedTuple):
    count: int
    lost: dict[str, str]
    pauses: dict[str, float]
    """Of the survivors that were not idle, in seconds."""


def trial(scene: Scene, event: str) -> Trial:
    scene.moves.settle()
    with scene.traffic() as traffic:
        time.sleep(AGE_SECONDS + random.random())  # The event is not in step with the heartbeats.
        with scene.moves.after(event):
            lost = lost_among(traffic, DEAD_SECONDS)
    talking = {name: each for name, each in traffic.items() if not each.is_idle}
    return Trial(len(traffic), lost, {n: it.pause for n, it in talking.items() if n not in lost})


def trials_at(site: str, events: list[str], count: int) -> dict[str, list[Trial]]:
    found: dict[str, list[Trial]] = {event: [] for event in events}
    with tempfile.TemporaryDirectory() as directory, SITES[site](Path(directory)) as scene:
        time.sleep(1.0)  # With the connections' age, a hub has had time to record its clients.
        for event in events * count:
            found[event].append(result := trial(scene, event))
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
    parser.add_argument("--sites", nargs="+", choices=SITES, default=[*HUBS])
    parser.add_argument("--events", nargs="+", choices=EVENTS, default=[*EVENTS])
    options = parser.parse_args()
    for_keepalived = KEEPALIVED_PROGRAMS if any("keepalived" in it for it in options.sites) else {}
    require_programs(TUNNEL_PROGRAMS | SSH_PROGRAMS | for_keepalived)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    print(f"{machine()}\n", flush=True)
    rows = []
    for site in options.sites:
        for event, trials in trials_at(site, options.events, options.trials).items():
            rows.append([site, event, *row(trials)])
    headers = ["hub", "event", "survive", "pause, median / longest", "pause of ssh"]
    print(table(headers, rows))


if __name__ == "__main__":
    main()
