"""Debian's PostgreSQL, Redis and Kea, as they are packaged, have to say where their data is.

The tests run on one cluster, and each follows the last.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.machines.images import scratch, with_packages
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import PUSH, YAML, edit, form_cluster, lead_with, own_config
from tests.lab.site import Site
from tests.trials.programs.steps import MOVE_SECONDS
from tests.trials.units.steps import configure
from tests.waiting import at_leisure

INSTALL = """set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends postgresql redis-server kea-dhcp4-server
rm /usr/sbin/policy-rc.d
"""
KEA = "kea-dhcp4-server"
KEA_CONF = "etc/kea/kea-dhcp4.conf"
SQL = "cd / && runuser -u postgres -- psql -tAc"


@pytest.fixture(scope="module")
def site(debian, image, timeouts) -> Iterator[Site]:
    with_servers = Path(f"{with_packages(debian, 'servers', INSTALL)}:{image}")
    with scratch() as directory, Site(directory, nspawn(with_servers), count=2) as site:
        first, second = site.machines
        first.write(YAML, own_config(first, timeouts))
        form_cluster(first, second)
        lead_with(site, first)
        yield site


@pytest.fixture(scope="module")
def directories(site) -> dict[str, str]:
    """The directory of each unit's data, as the guide has it."""
    version = site.machines[0].run("ls", "/etc/postgresql").stdout.strip()
    return {
        f"postgresql@{version}-main": "/var/lib/postgresql",
        "redis-server": "/var/lib/redis",
        KEA: "/var/lib/kea",
    }


def service(unit, **keys):
    return json.dumps({"name": re.split("[@-]", unit)[0], "kind": "systemd", "unit": unit} | keys)


def test_each_is_refused_with_its_directory(site, directories):
    for unit, directory in directories.items():
        first = configure(site, service(unit))
        for command in ("nefia config check", PUSH, f"{PUSH} --force"):
            refusal = first.type(command, fails=True)
            assert "services[0].data" in refusal
            listed = re.findall(r"/(?:var|etc|run)/[\w/]+", refusal.partition(".data:")[2])
            assert listed == [directory]


def test_the_configuration_that_keas_user_owns_is_pushed(site):
    first, second = site.machines
    for machine in site.machines:
        machine.type("chown _kea /etc/kea")  # Debian 12 still leaves it to root.
    configure(site, service(KEA, files=["/etc/kea"], accept_local_data=["/var/lib/kea"])).type(PUSH)
    edit(first, '"valid-lifetime": 3600', '"valid-lifetime": 7200', KEA_CONF)
    first.type(PUSH)
    assert '"valid-lifetime": 7200' in (second.root / KEA_CONF).read_text()
    lead_with(site, second)
    at_leisure(second.runs_services, "Kea runs on the pushed file", MOVE_SECONDS)
    lead_with(site, first)


def test_with_the_key_no_move_starts_a_database_without_its_data(site, directories):
    first, second = site.machines
    at_leisure(lambda: first.succeeds("pg_isready && redis-cli ping"), "Debian has started them")
    first.type(f"{SQL} 'create table orders as select 17 as id'")
    first.type("redis-cli set orders 17 && redis-cli save")
    configure(site, *(service(unit, data=[path]) for unit, path in directories.items()))
    assert "nefia data accept" in first.type(PUSH, fails=True)
    # Debian has started an empty database on the other machine too.
    refusal = first.type("nefia data accept", fails=True)
    assert f"{second} has other files in /var/lib/postgresql" in refusal
    [remedy] = re.findall(r"--holder [\w-]+", refusal)
    first.type(f"nefia data accept {remedy} && {PUSH}")
    at_leisure(first.runs_services, "the holder runs them", MOVE_SECONDS)

    first.type(f"nefia cluster transfer-leader --to {second.node_id}", fails=True)
    first.type("systemctl restart nefia")
    at_leisure(first.runs_services, "they run on the holder again", MOVE_SECONDS)

    assert first.type(f"{SQL} 'select id from orders'").strip() == "17"
    assert first.type("redis-cli get orders").strip() == "17"
    assert not second.succeeds("pg_isready || redis-cli ping")
