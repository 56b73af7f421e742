"""SQLite fails over with Litestream, by the text of docs/guides/data.md."""

import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.lab import faults
from tests.lab.hosts import needs
from tests.lab.procedures import edit
from tests.trials.data.shop import LITESTREAM, Customer, type_block
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure

pytestmark = needs("micromamba")

VERSION = "0.5.10"
DIRECTORIES, SETTINGS, SCRIPT, SERVICES, FIRST_START = LITESTREAM
DATABASE = "/var/lib/shop-sqlite/db/db.sqlite3"


@pytest.fixture(scope="module")
def litestream():
    prefix = Path.home() / f".cache/nefia/litestream-{VERSION}"
    if not (prefix / "bin/litestream").exists():
        create = ["micromamba", "create", "--yes", "--prefix", prefix, "--channel", "conda-forge"]
        subprocess.run([*create, f"litestream={VERSION}"], check=True)
    return prefix / "bin/litestream"


def test_a_switchover_loses_nothing_and_a_failure_only_seconds(site, litestream):
    for machine in site.machines:
        shutil.copy(litestream, machine.root / "usr/local/bin")
        edit(machine, "/var/lib/shop/db.sqlite3", DATABASE, "srv/shop/shop/settings.py")
        type_block(machine, DIRECTORIES)
    first = site.leader()
    first.write("etc/litestream.yml", SETTINGS.text)
    first.write("usr/local/bin/with-litestream", SCRIPT.text)
    set_services(first, SERVICES.text)
    create = f"import sqlite3; sqlite3.connect('{DATABASE}').execute('create table t (a)')"
    first.type(f"""runuser -u shop -- sh -c 'mkdir {Path(DATABASE).parent}'""")
    first.type(f'runuser -u shop -- python3 -c "{create}"')
    type_block(first, FIRST_START)
    customer = site.add(Customer(site, 8000, "order"))
    customer.await_service(by=first)

    # The first machine's own database is outdated when the service returns to it.
    second, third = site.others(first)
    for machine in (second, first, third):
        site.healthy().type(f"nefia cluster transfer-leader --to {machine}")
        customer.await_service(by=machine)
    assert customer.losses == []

    time.sleep(3)
    early = customer.highest
    time.sleep(5)
    late = customer.highest
    with faults.power_loss(third):
        at_leisure(lambda: customer.served_by is not third, "another machine serves")
        leader = customer.await_service()
    print(f"The power loss has lost {sum(customer.losses)} orders.")
    assert sum(customer.losses) < late - early

    # The replica becomes unusable. The check must end the service, and no start may go without it.
    site.healthy()
    customer.losses.clear()
    customer.await_service(by=leader)
    leader.type("chmod 0 /var/nas/replica")
    began = time.monotonic()
    at_leisure(lambda: not leader.runs_services(), "the check ends the service")
    print(f"The service has gone on for {time.monotonic() - began:.1f} s without its replica.")
    time.sleep(3)
    answers = customer.answers
    time.sleep(5)
    assert customer.answers == answers
    leader.type("chmod 700 /var/nas/replica")
    customer.await_service()
    print(f"That has lost {sum(customer.losses)} orders.")
