"""The whole example with Debian's Patroni and etcd, by the text of its page.

Each scene prints for how long the customer could not order. The machines share one kernel, so a
power loss drops no unsynced writes. But no scene lets the dead machine's disk answer for a commit.
"""

import json
import shutil
from contextlib import contextmanager

import pytest

from tests.lab import faults
from tests.manual.pages import blocks
from tests.trials.data.shop import type_block
from tests.trials.databases.orders import PACKAGES, Customer, shop_site, stored_orders
from tests.trials.databases.servers import SECONDS
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure

PAGE = "docs/guides/patroni.md"
_, INSTALL, *FILES, SECRETS, SET_UP, LIST, CREATE, SERVICES, PUSH, SWITCHOVER = blocks(PAGE)
DIRECTORY = "root/patroni"
ROLES = ["Leader", "Replica", "Sync Standby"]


class Database:
    def __init__(self, site):
        self._site = site

    def set_up(self):
        """The machines have no SSH, so the page's scp is done outside, on their roots."""
        first, *others = self._site.machines
        for block in FILES:
            first.write(f"{DIRECTORY}/{block.program}", block.text)
        first.type(SECRETS.text.splitlines()[0])
        for machine in others:
            shutil.copytree(first.root / DIRECTORY, machine.root / DIRECTORY)
        for machine in self._site.machines:
            machine.type(SET_UP.text.replace("node-1 192.0.2.1", f"{machine} {machine.ip}"))

    def members(self):
        asked = self._site.powered[0]
        listed = asked.run(*LIST.text.split(), "--format=json", check=False)
        return json.loads(listed.stdout or "[]") if listed.returncode == 0 else []

    def await_roles(self):
        """Wait until both replicas follow the primary, and return each role's machine."""

        def settled():
            members = self.members()
            are_all_there = sorted(each["Role"] for each in members) == ROLES
            timelines = {each.get("TL") for each in members}
            return members if are_all_there and len(timelines) == 1 else None

        members = at_leisure(settled, "both replicas follow the primary", 2 * SECONDS, pause=3)
        machines = {each.node_id: each for each in self._site.machines}
        return {each["Role"]: machines[each["Member"]] for each in members}


@pytest.fixture(scope="module")
def site(debian, image, timeouts):
    assert INSTALL.text == f"apt-get install --yes {PACKAGES}\n"
    with shop_site(debian, image, timeouts) as site:
        yield site


@pytest.fixture(scope="module")
def database(site):
    database = Database(site)
    database.set_up()
    primary = database.await_roles()["Leader"]
    type_block(primary, LIST)
    type_block(primary, CREATE)
    set_services(primary, SERVICES.text)
    type_block(primary, PUSH)
    return database


@pytest.fixture(scope="module")
def customer(site, database):
    customer = site.add(Customer(site))
    customer.await_orders()
    return customer


@pytest.fixture
def roles(site, database, customer):
    """The machine of each role, once all is well. The scene must lose no acknowledged order."""
    roles = database.await_roles()
    at_leisure(roles["Leader"].runs_services, "the services run beside the primary", SECONDS)
    customer.await_orders()
    yield roles
    primary = database.await_roles()["Leader"]
    customer.await_orders()
    acknowledged = customer.orders.copy()
    assert len(set(acknowledged)) == len(acknowledged), "a number was given out twice"
    assert set(acknowledged) - set(stored_orders(primary)) == set()
    assert site.serving() is primary


@contextmanager
def timed(customer, scene):
    customer.longest_pause = 0.0
    yield
    customer.await_orders()
    print(f"{scene}: no order for {customer.longest_pause:.1f} s")


def await_move(to):
    at_leisure(to.runs_services, f"{to} runs the services", SECONDS, pause=0.5)


def test_a_switchover(roles, customer):
    successor = roles["Sync Standby"]
    with timed(customer, "a switchover"):
        roles["Leader"].type(f"{SWITCHOVER.text.strip()} --force --candidate {successor}")
        await_move(to=successor)


def test_the_primary_loses_power(roles, customer):
    with faults.power_loss(roles["Leader"]), timed(customer, "the primary's death"):
        await_move(to=roles["Sync Standby"])


def test_the_synchronous_replica_loses_power(roles, customer):
    with faults.power_loss(roles["Sync Standby"]), timed(customer, "the replica's death"):
        customer.await_orders()
    assert roles["Leader"].runs_services()


def test_the_primary_is_cut_off(roles, customer):
    """The customer still reaches it, and must get no acknowledgement that no replica backs."""
    with faults.partition(roles["Leader"]), timed(customer, "a cut of the primary"):
        await_move(to=roles["Sync Standby"])


def test_etcd_and_patroni_take_no_orders_from_a_stranger(roles):
    primary = roles["Leader"]
    ask = """
import ssl, sys, urllib.request
context = ssl.create_default_context(cafile="/etc/patroni/etcd.crt")
if sys.argv[2:]:
    context.load_cert_chain("/etc/patroni/etcd.crt", sys.argv[2])
urllib.request.urlopen(sys.argv[1], b"{}", context=context)
"""
    etcd = ("python3", "-c", ask, f"https://{primary.ip}:2379/v3/maintenance/status")
    assert primary.run(*etcd, "/etc/patroni/etcd.key", check=False).returncode == 0
    assert primary.run(*etcd, check=False).returncode == 1

    reload = primary.run("python3", "-c", ask, f"http://{primary.ip}:8008/reload", check=False)
    assert "401" in reload.stderr
    for secret in ("patroni/etcd.key", "patroni/config.yml", "etcd/etcd.key"):
        assert not primary.succeeds(f"runuser -u shop -- test -r /etc/{secret}")
