"""For how long a UDP stream pauses when a hub moves, in Podman's containers and under systemd.

    python -m benchmarks.containers [--rounds N]

It needs root, Podman and pebble. The hubs are those of the manual's first pages. Under systemd, the
two units together stand for the container.
"""

import argparse
import statistics
from collections.abc import Callable
from functools import partial
from typing import Any

from tests.lab.company import Company
from tests.lab.first_hub import (
    follow_page,
)
from tests.lab.machines.base import Machine
from tests.lab.machines.images import image_of_checkout, scratch
from tests.lab.machines.nspawn import nspawn
from tests.lab.machines.podman import IMAGE
from tests.lab.procedures import MANUAL
from tests.lab.site import Site
from tests.trials import containers as page
from tests.trials.containers import (
    settled,
)
from tests.trials.laptop_traffic import STREAM, open_connections
from tests.trials.podman_hub import EVENTS, podman_hub

UNITS = "nefia nefia-guard"
UNDER_SYSTEMD = {
    "kill": (f"systemctl kill --signal=KILL {UNITS}", "true"),
    "pause": (f"systemctl kill --signal=STOP {UNITS}", f"systemctl kill --signal=CONT {UNITS}"),
    "upgrade": (f"systemctl restart {UNITS}", "true"),
    "crash": ("systemctl kill --kill-whom=main --signal=KILL nefia", "true"),
}
"""Each event has the command that causes it, and the command that ends it."""


def median_pause(company: Company, event: Callable[[Company, Any], None], rounds: int) -> float:
    pauses = []
    for _ in range(rounds):
        leader = settled(company)
        with open_connections(company) as traffic:
            event(company, leader)
            settled(company)
        pauses.append(traffic[STREAM].pause)
    return statistics.median(pauses)


def on_units(name: str, company: Company, leader: Machine) -> None:
    cause, end = UNDER_SYSTEMD[name]
    leader.type(cause)
    page.await_successor(company, leader)
    leader.type(end)


def under_systemd(rounds: int) -> dict[str, float]:
    with scratch() as directory:
        kind = nspawn(image_of_checkout("bookworm", directory))
        with Site(directory, kind, network=MANUAL) as site:
            company = Company(site)
            follow_page(company, raft={})
            return {
                name: median_pause(company, partial(on_units, name), rounds)
                for name in UNDER_SYSTEMD
            }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=1, help="of each event")
    rounds = parser.parse_args().rounds
    with podman_hub(raft={}) as company:
        in_containers = {event.__name__: median_pause(company, event, rounds) for event in EVENTS}
        size = company.site.machines[0].run("podman", "inspect", "--format={{.Size}}", IMAGE)
    for name, seconds in under_systemd(rounds).items():
        print(f"{name}: {in_containers[name]:.2f} s in containers, {seconds:.2f} s under systemd")
    print(f"The image has {int(size.stdout) / 1e6:.0f} MB.")


if __name__ == "__main__":
    main()
