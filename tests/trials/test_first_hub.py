"""Follows docs/start/first-hub.md on fresh Debian machines, with the package."""

import json
from pathlib import Path

import pytest

from tests.lab import faults
from tests.lab.company import GATEWAY, SERVER, Company
from tests.lab.first_hub import SCRIPTED, follow_page, install, preset_timeouts, secrets_of
from tests.lab.machines.nspawn import base_image
from tests.lab.procedures import VIRTUAL_IP
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import reaches
from tests.manual.pages import blocks, commands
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

    typed = follow_page(company, timeouts)
    assert len(machines) + len(typed) <= MAX_COMMANDS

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


def test_the_guide_to_access_rules_closes_payroll(company: Company, package, timeouts):
    """The guide's office, 10.1.0.0/24, lies behind the company's server."""
    wiki = "10.1.0.30"
    payroll = "10.1.0.20"
    machine = install(company, package)
    company.trust_pebble(machine)
    preset_timeouts(machine, timeouts)
    company.server.shell(*(f"ip address add {each} dev lo" for each in (wiki, payroll)))
    listen(company.server, 443)
    machine.type(f"ip route add 10.1.0.0/24 via {SERVER}")
    machine.type(f"{SCRIPTED} {company.ca_options} --route 10.99.0.0/24,10.1.0.0/24")
    company.connect(machine.type("nefia tunnel add laptop --group staff 2>/dev/null"))

    def reached() -> list[str]:
        return [each for each in (wiki, payroll) if connects(company.laptop, each, port=443)]

    at_leisure(lambda: reached() == [wiki, payroll], "setup's rule opens the whole office")
    machine.type(f"nefia tunnel access allow staff any --except {payroll}")
    assert payroll not in reached()
    at_leisure(lambda: reached() == [wiki], "the rest of the office stays open")

    machine.type("nefia tunnel access allow staff 10.1.0.0/24 --reset-exceptions")
    at_leisure(lambda: reached() == [wiki, payroll], "payroll is open again")
    [example] = blocks("docs/guides/access-rules.md")
    for command, _ in commands(example):
        machine.type(command)
    assert payroll not in reached()
    at_leisure(lambda: reached() == [wiki], "staff reach the office, but not payroll")

    machine.type("nefia tunnel set laptop --group finance")
    at_leisure(lambda: reached() == [wiki, payroll], "finance reaches payroll's application")
    assert not reaches(company.laptop, payroll, seconds=2)
    assert "finance includes staff" in machine.type(
        f"nefia tunnel access allow finance office --except {wiki}", fails=True
    )
