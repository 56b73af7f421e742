"""An operator pushes another `openid.lifetime` to real hubs, after a person has added a device."""

import json
import time
from datetime import datetime

import pytest

from tests.lab.hosts import needs
from tests.lab.network import VIRTUAL_IP
from tests.lab.node import Node
from tests.lab.procedures import edit
from tests.lab.tunnels import needs_wireguard
from tests.manual.machines import CLUSTER, ManualMachine, manual_site
from tests.trials.lemonldap import LemonLdap
from tests.trials.portal_company import PortalCompany
from tests.trials.portal_visitor import Visitor
from tests.waiting import at_leisure

pytestmark = [needs_wireguard, needs("nginx", "plackup")]

DAY = 24 * 3600
BINDING_SECONDS = 10
"""A pushed lifetime binds the devices within this time."""


@pytest.fixture
def company(tmp_path):
    with manual_site(tmp_path / "nodes") as site:
        company = PortalCompany(site, tmp_path, VIRTUAL_IP)
        company.portal["openid"]["lifetime"] = "2160h"
        first, *others = site.machines
        first.adopt(f"{CLUSTER}services: {json.dumps(company.services)}\n")
        first.found()
        for each in others:
            each.join(first)
        site.add(LemonLdap(company)).admit("anna", "everybody")
        yield company


def push(machine: ManualMachine, *, old: str, new: str) -> str:
    edit(machine, f'"{old}"', f'"{new}"')
    return machine.ok("config", "push", "--yes")


def expiry_on(node: Node) -> float:
    [device] = node.call("tunnel_list", consistency="local")["peers"]
    return datetime.fromisoformat(device["expires_at"]).timestamp()


def test_a_shorter_lifetime_binds_a_device_and_a_longer_one_gives_nothing_back(
    company: PortalCompany,
):
    machines = company.site.machines
    leader = company.hub()
    anna = Visitor(company)
    anna.sign_in("anna")
    anna.add_device("phone")
    assert expiry_on(leader) > time.time() + 89 * DAY

    began = int(time.time())
    assert "1 device will end 30d after this push" in push(machines[0], old="2160h", new="720h")
    latest = time.time() + BINDING_SECONDS + 30 * DAY
    at_leisure(lambda: max(map(expiry_on, machines)) <= latest, "all nodes have the new expiry")
    expiries = [*map(expiry_on, machines)]
    assert min(expiries) >= began + 30 * DAY

    assert "is in force" in push(machines[0], old="720h", new="2160h")
    time.sleep(BINDING_SECONDS)
    # A node converts the cluster's time to a date again for each answer.
    assert [*map(expiry_on, machines)] == pytest.approx(expiries, abs=2)
