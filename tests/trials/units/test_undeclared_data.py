"""Debian's InfluxDB and Radicale write elsewhere than they declare. Seven other servers do not.

The tests run on one cluster, and each follows the last.
"""

import json
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from nefia.services.guarded.unit_writes import LOOK_SECONDS
from tests.lab.machines.images import scratch, with_packages
from tests.lab.procedures import PUSH, YAML, form_cluster, lead_with, own_config
from tests.lab.site import Site
from tests.trials.data.shop import Server as MachineWithShare
from tests.trials.databases.servers import SECONDS, SERVERS
from tests.trials.databases.steps import PINNED, SYNC, follow, with_version
from tests.trials.programs.steps import set_services
from tests.trials.units.steps import codes, configure
from tests.waiting import at_leisure

INSTALL = """set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends influxdb influxdb-client postgresql mariadb-server \\
    redis-server mosquitto mosquitto-clients kea-dhcp4-server nginx-light haproxy curl radicale
rm /usr/sbin/policy-rc.d
systemctl --quiet disable influxdb postgresql mariadb redis-server mosquitto kea-dhcp4-server \\
    nginx haproxy radicale
"""
INFLUX = {"name": "influx", "kind": "systemd", "unit": "influxdb"}
OWN = "/var/lib/influxdb"
SHARE = "/var/nas/influxdb"
CONF = "/etc/influxdb/influxdb.conf"
ON_SHARE = json.dumps(INFLUX | {"shared_data": [SHARE], "files": [CONF]})
OTHERS = """\
  - {name: kea, kind: systemd, unit: kea-dhcp4-server, files: [/etc/kea], data: [/var/lib/kea]}
  - {name: haproxy, kind: systemd, unit: haproxy, accept_local_data: []}
  - {name: nginx, kind: systemd, unit: nginx, accept_local_data: []}
"""
PROXY = "server { listen 8080; location / { proxy_pass http://127.0.0.1:80; } }\n"
SLOW_UPLOAD = "head -c 900000 /dev/zero | curl -sH Expect: --limit-rate 100k -T - localhost:8080"
"""nginx keeps it in a file below /var/lib/nginx meanwhile."""


@pytest.fixture(scope="module")
def site(debian, image, timeouts) -> Iterator[Site]:
    layers = Path(f"{with_packages(debian, 'nine-servers', INSTALL)}:{image}")
    with scratch() as directory:
        share = directory / "share"
        share.mkdir()
        with Site(directory, partial(MachineWithShare, image=layers, share=share), count=2) as site:
            for machine in site.machines:
                machine.write("etc/fstab", "/export /var/nas none bind 0 0\n")
                machine.type("mkdir /var/nas && mount /var/nas")
            first, second = site.machines
            first.write(YAML, own_config(first, timeouts))
            form_cluster(first, second)
            lead_with(site, first)
            yield site


def await_row(machine):
    query = "influx -database shop -execute 'select id from orders' | grep -w 17"
    at_leisure(partial(machine.succeeds, query), f"{machine} has the row", SECONDS, pause=1)


def test_no_planned_step_leaves_a_database_behind_and_the_remedy_works(site):
    first, second = site.machines
    move = f"nefia cluster transfer-leader --to {second}"
    first.type("systemctl start influxdb")
    at_leisure(partial(first.succeeds, "influx -execute 'create database shop'"), "it runs")
    first.type("influx -database shop -execute 'insert orders id=17' && systemctl stop influxdb")
    first.type(f"install -d -o influxdb -g influxdb {SHARE}")
    configure(site, json.dumps(INFLUX | {"shared_data": [SHARE]})).type("nefia data accept")

    for command in (PUSH, "nefia cluster status --check", move, f"nefia cluster drain {first}"):
        assert f"{OWN}," in first.type(command, fails=True)
    assert "data_undeclared" in codes(first, "faults")
    # The move follows the first acknowledged write at once, before the watch has seen it.
    write = "until influx -database shop -execute 'insert orders id=18'; do sleep 0.1; done"
    hurry = f'nefia service restart influx && timeout {SECONDS} sh -c "{write}" && {move}'
    assert f"{OWN}," in first.type(hurry, fails=True)
    await_row(first)

    first.type(f"nefia service stop influx && cp -a {OWN} /var/nas/")
    first.type(f"sed -i s,{OWN},{SHARE}, {CONF}")
    configure(site, ON_SHARE)
    first.type(f"{PUSH} && nefia service start influx")
    await_row(first)
    time.sleep(3 * LOOK_SECONDS)
    first.type(move)
    await_row(second)
    lead_with(site, first)


def test_files_that_were_saved_and_closed_before_the_push_count(site):
    """Radicale's data is copied to the share, but its configuration never names that."""
    first, second = site.machines
    own, share = "/var/lib/radicale/collections", "/var/nas/collections"
    conf, drop_in = "/etc/radicale/config", "/etc/systemd/system/radicale.service.d/share.conf"
    radicale = {"name": "radicale", "kind": "systemd", "unit": "radicale", "shared_data": [share]}
    calendar = "curl -fsS -u shop:secret localhost:5232/shop/orders/"
    first.type(f"chown radicale: {own}")  # Debian's package leaves it to root.
    first.type(f"sed -i 's/^type = remote_user/type = none/' {conf} && systemctl start radicale")
    at_leisure(partial(first.succeeds, f"{calendar} -X MKCALENDAR"), "it has a calendar", pause=1)
    first.type(f"systemctl stop radicale && cp -a {own} /var/nas/")

    configure(site, ON_SHARE, json.dumps(radicale | {"files": [conf]}))
    assert "/var/lib/radicale," in first.type(f"nefia data accept && {PUSH}", fails=True)

    first.type(f"sed -i 's,^#filesystem_folder.*,filesystem_folder = {share},' {conf}")
    first.write(drop_in.lstrip("/"), f"[Service]\nReadWritePaths={share}\n")
    configure(site, ON_SHARE, json.dumps(radicale | {"files": [conf, drop_in]})).type(PUSH)
    first.type(f"nefia cluster transfer-leader --to {second}")
    at_leisure(partial(second.succeeds, calendar), f"{second} has the calendar", SECONDS, pause=1)
    lead_with(site, first)

    # After this removal, the next tests' new services need no --accept-loss.
    configure(site, ON_SHARE).type(PUSH)


def test_a_database_that_claims_to_store_nothing_is_undone(site):
    """The next test follows the remedy."""
    first, _ = site.machines
    database = "{name: postgresql, kind: systemd, unit: postgresql@15-main, accept_local_data: []}"
    configure(site, ON_SHARE, with_version(first, database))
    said = first.type(PUSH, fails=True)
    assert "reverted" in said
    assert "/var/lib/postgresql," in said
    assert "nefia data accept" in said


def test_servers_that_are_declared_by_the_manual_have_no_fault(site):
    first, _ = site.machines
    for machine in site.machines:
        machine.write("etc/nginx/conf.d/proxy.conf", PROXY)
    first.type("systemctl start redis-server kea-dhcp4-server")
    follow(first, SYNC)
    set_services(first, f"{with_version(first, PINNED.text)}{OTHERS}  - {ON_SHARE}\n")
    first.type(f"nefia data accept --holder {first} && {PUSH}")
    for server in SERVERS:
        first.type(f"{server.create} && {server.write.format(17)}")
    first.type(f"{SLOW_UPLOAD} & sleep 6; ls -l /proc/*/fd 2>&1 | grep /var/lib/nginx")
    assert codes(first, "faults") == set()


def test_a_push_that_moves_the_data_out_of_sight_is_undone(site):
    first, _ = site.machines
    edit = f"sed -i s,{SHARE},{OWN}, {CONF}"
    said = first.type(f"{edit} && {PUSH}", fails=True)
    assert "reverted" in said
    assert f"{OWN}," in said
    assert "version_failed" not in codes(first, "faults")
    assert SHARE in (first.root / CONF.lstrip("/")).read_text()
    await_row(first)
