"""Follows docs/start/first-hub.md on fresh Debian machines, with the package."""

import json
from pathlib import Path

import pytest

from tests.lab import faults
from tests.lab.company import GATEWAY, SERVER, Company
from tests.lab.first_hub import SCRIPTED, follow_page, install, secrets_of
from tests.lab.machines.nspawn import base_image
from tests.lab.procedures import VIRTUAL_IP
from tests.lab.tunnels import reaches
from tests.waiting import at_leisure

MAX_COMMANDS = 8
STORAGE = "10.98.0.20"


@pytest.fixture
def image(debian: str) -> Path:
    return base_image(debian)


def route_to_storage(company: Company) -> None:
    """The machines reach a storage network, and the laptop's owner adds it to the tunnel."""
    company.server.run("ip", "address", "add", STORAGE, "dev", "lo")
    for machine in company.site.machines:
        machine.type(f"ip route add {STORAGE} via {SERVER}")
    hub_key, *routes = company.laptop.run("wg", "show", "laptop", "allowed-ips").split()
    allowed = ",".join([*routes, STORAGE])
    company.laptop.run("wg", "set", "laptop", "peer", hub_key, "allowed-ips", allowed)
    company.laptop.run("ip", "route", "add", STORAGE, "dev", "laptop")


def test_a_few_commands_make_a_hub_that_survives_its_leader(company: Company, package, timeouts):
    machines = [install(company, package) for _ in range(3)]
    first = machines[0]
    scripted = f"{SCRIPTED} {company.ca_options}"

    fresh = secrets_of(first)
    assert "is in use" in first.type(scripted.replace(VIRTUAL_IP, GATEWAY), fails=True)
    assert secrets_of(first) == fresh, "a refused setup has left files"

    commands = follow_page(company, timeouts)
    assert len(machines) + len(commands) <= MAX_COMMANDS

    route_to_storage(company)
    assert not reaches(company.laptop, STORAGE, seconds=2), "setup's answer limits nothing"
    first.type(f"nefia tunnel access allow staff {STORAGE}")
    at_leisure(lambda: reaches(company.laptop, STORAGE), "a rule opens the storage network")

    with faults.power_loss(company.site.healthy()):
        at_leisure(company.answers, "the laptop reaches the server again")
    company.site.healthy()

    before = secrets_of(first)
    again = json.loads(first.type(f"{scripted} 2>/dev/null"))
    assert again["join"] == {}
    assert again["warnings"] == []
    assert secrets_of(first) == before, "a second setup has changed keys or settings"
