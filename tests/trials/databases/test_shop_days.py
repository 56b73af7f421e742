"""What a shop with its database on one machine says on its ordinary days, in status and alerts."""

import time

import pytest

from nefia.node.outages.failovers import PATIENCE_SECONDS
from tests.alerts.servers import WebServer
from tests.lab import faults
from tests.trials.databases.orders import Customer, pin_shop, shop_site
from tests.trials.databases.servers import SECONDS
from tests.trials.transcripts import Transcript
from tests.waiting import at_leisure

QUIET_SECONDS = 30
"""By then a message about anything before would have come."""
MORE = """\
    files: [/srv/shop/shop]
    migrate: [sleep, "0"]
    validate: [sleep, "0"]
    requires: [postgresql]
  - name: mailer
    kind: command
    run: [nefia, queue, work, --queue, mails, --, "true"]
    requires: [postgresql]
"""
"""More keys of the shop, and a worker."""


@pytest.fixture(scope="module")
def site(debian, image, timeouts):
    with shop_site(debian, image, timeouts) as site:
        pin_shop(site, MORE)
        yield site


@pytest.fixture(scope="module")
def chat(site):
    chat = site.add_host(101).call(site.add, WebServer("192.0.2.101"))
    site.machines[0].type(f"echo {chat.chat_url} | nefia alerts add --cluster office")
    return chat


@pytest.fixture(scope="module")
def customer(site):
    return Customer(site)


@pytest.fixture
def day(site, chat, customer):
    await_calm(site, customer)
    return Transcript(chat)


def await_calm(site, customer):
    at_leisure(site.machines[0].runs_services, "the holder runs the services", SECONDS, pause=1)
    customer.order()
    site.healthy(SECONDS)
    time.sleep(QUIET_SECONDS)


def note_status(day, machine):
    said = machine.cli("status").stderr
    day.note(f"nefia status on {machine}", said)
    return said


def test_the_death_of_the_holder_is_two_messages(site, customer, day):
    holder, successor, other = site.machines
    holder.type(
        f"nefia cluster drain {other}"
    )  # Either could take over, but the words must not vary.

    day.step("node-1, which has the data, loses its power")
    with faults.power_loss(holder):
        at_leisure(lambda: site.leader() is successor, "node-2 leads", SECONDS)
        successor.type(f"nefia cluster resume {other}")
        time.sleep(PATIENCE_SECONDS + QUIET_SECONDS)
        day.alerts("service postgresql is down without node-1 (and 1 more)")
        assert "service stop" not in note_status(day, successor)
        assert "service stop" not in successor.type("nefia service list")

    day.step("node-1 is back")
    await_calm(site, customer)
    day.alerts("the services were down for N s")
    day.compare("dead-holder")
