"""The events of the containers' trial on a hub under systemd, so that their times can be compared.

The hub is that of docs/start/first-hub.md. Its two units together stand for the container.
"""

from __future__ import annotations

from collections import defaultdict

from tests.end_to_end.office import lost_among
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import Machine, base_image
from tests.trials import first_hub
from tests.trials.company import Company
from tests.trials.hub import status_of
from tests.trials.laptop_traffic import STREAM, open_connections
from tests.waiting import at_leisure
from tools.debian_package import ROOT, build

RELEASE = "bookworm"
UNITS = "nefia nefia-guard"
EVENTS = {
    "kill": (f"systemctl kill --signal=KILL {UNITS}", "true"),
    "pause": (f"systemctl kill --signal=STOP {UNITS}", f"systemctl kill --signal=CONT {UNITS}"),
    "upgrade": (f"systemctl restart {UNITS}", "true"),
    "crash": ("systemctl kill --kill-whom=main --signal=KILL nefia", "true"),
}
"""Each has the command that causes it, and the command that ends it."""


def stream_pauses(rounds: int) -> dict[str, list[float]]:
    """Return the seconds for which a UDP stream through the hub has paused, by event."""
    seconds = defaultdict(list)
    with scratch() as built, scratch() as directory:
        package = build(ROOT, RELEASE, built)
        # A machine without its guard still lists the silenced address, so that list is not watched.
        with Company(directory, base_image(RELEASE), has_virtual_ip=False) as company:
            first_hub.boot(company, package, 3)
            first_hub.install(company)
            first_hub.follow_page(company)
            for event in [*EVENTS] * rounds:
                seconds[event].append(_go_through(company, *EVENTS[event]))
    return seconds


def _go_through(company: Company, cause: str, end: str) -> float:
    old = company.settled()
    others = [each for each in company.machines if each is not old]
    with open_connections(company) as traffic:
        company.type(old, cause)
        at_leisure(lambda: any(map(_leads, others)), "another machine leads")
        at_leisure(company.answers, "the laptop reaches the server again")
        company.type(old, end)
        company.settled()
        assert lost_among(traffic) == {}
    return traffic[STREAM].pause


def _leads(machine: Machine) -> bool:
    return bool(status_of(machine).get("is_leader"))
