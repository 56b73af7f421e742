"""Debian's PostgreSQL, a timer and a miswired link: what only the machines can show.

The tests run on one cluster, and each follows the last.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.machines.images import scratch, with_packages
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import PUSH, YAML, form_cluster, own_config, status_of
from tests.lab.site import Site
from tests.trials.programs.steps import MOVE_SECONDS
from tests.trials.units.steps import VIRTUAL_IP, codes, configure, wire
from tests.waiting import at_leisure

INSTALL = """set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends postgresql
rm /usr/sbin/policy-rc.d
"""
DATABASE = "{name: db, kind: systemd, accept_local_data: [], unit: postgresql.service}"
JOB = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/date\n"


@pytest.fixture(scope="module")
def site(debian, image, timeouts) -> Iterator[Site]:
    with_database = Path(f"{with_packages(debian, 'postgresql', INSTALL)}:{image}")
    with scratch() as directory, Site(directory, nspawn(with_database)) as site:
        first, second, _ = site.machines
        first.write(YAML, own_config(first, timeouts))
        form_cluster(first, second)
        yield site


def has_database(machine) -> bool:
    return machine.run("pg_isready", check=False).returncode == 0


def is_gated(machine) -> bool:
    return any(machine.root.glob("etc/systemd/system/postgresql*.d/zz-nefia.conf"))


def rebooted_standby(site: Site):
    standby = site.others(site.healthy())[0]
    standby.reboot()
    standby.run("systemctl", "is-system-running", "--wait", check=False)
    site.healthy()
    return standby


def test_a_virtual_ip_on_another_link_fails_a_push_and_a_join(site):
    first, second, third = site.machines
    wire(first, "10.1.0")
    wire(second, "10.2.0")
    wire(third, "10.2.0")
    assert "virtual_ip_on_other_link" in configure(site, VIRTUAL_IP).type(PUSH, fails=True)
    wire(second, "10.1.0")
    first.type(PUSH)

    joining = first.cli("cluster", "invite", third.node_id).stdout.strip() + " --start"
    assert "virtual_ip_on_other_link" in third.type(joining, fails=True)
    wire(third, "10.1.0")
    third.type(joining)
    site.healthy()


def test_a_link_that_changes_later_is_a_fault_and_stops_nothing(site):
    leader = site.healthy()
    standby = site.others(leader)[0]
    term = leader.status()["term"]
    wire(standby, "10.2.0")
    for machine in (leader, standby):
        at_leisure(lambda it=machine: "virtual_ip_on_other_link" in codes(it, "faults"), "a fault")
    assert "virtual_ip_on_other_link" in standby.type("nefia config check", fails=True)
    standby.type("systemctl restart nefia")
    assert leader.runs_services()
    assert leader.status()["term"] == term

    wire(standby, "10.1.0")
    standby.type("nefia config check")
    configure(site).type(PUSH)


def test_a_timer_on_another_server_fails_the_push(site):
    for machine in site.machines:
        machine.write("etc/systemd/system/job.service", JOB)
    third = site.machines[2]
    third.write("etc/systemd/system/job.timer", "[Timer]\nOnCalendar=yearly\n")
    third.type("systemctl daemon-reload && systemctl start job.timer")
    refusal = configure(site, "{name: job, kind: systemd, accept_local_data: [], unit: job}").type(
        PUSH, fails=True
    )
    assert f"{third}: unit_has_timer" in refusal


def test_a_unit_with_a_state_directory_has_to_say_where_its_data_is(site):
    unit = "[Service]\nExecStart=/bin/sleep infinity\nStateDirectory=shop mail/out\n"
    for machine in site.machines:
        machine.write("etc/systemd/system/shop.service", unit)
    refusal = configure(site, "{name: shop, kind: systemd, unit: shop}").type(PUSH, fails=True)
    assert "services[0].data" in refusal
    assert "/var/lib/shop" in refusal
    assert "/var/lib/mail/out" in refusal
    configure(site, "{name: shop, kind: systemd, unit: shop, accept_local_data: []}").type(PUSH)


def test_the_parts_of_a_unit_have_to_be_services_too(site):
    first = configure(site, DATABASE)
    for command in ("nefia config check", PUSH, f"{PUSH} --force"):
        refusal = first.type(command, fails=True)
        assert "postgresql.service leaves its work to postgresql@" in refusal

    part = re.search(r"\{name: .*?\}", refusal)[0]
    assert ' data: ["/var/lib/postgresql"]' in part
    configure(site, part, DATABASE).type("nefia config check")
    part = part.replace(" data:", " accept_local_data:")  # The later tests share this cluster.
    configure(site, part, DATABASE).type(PUSH)
    leader = site.healthy()
    only_leader = [each is leader for each in site.machines]
    at_leisure(lambda: [*map(has_database, site.machines)] == only_leader, "one runs", MOVE_SECONDS)
    assert not has_database(rebooted_standby(site))


def test_an_enabled_unit_keeps_its_gate_until_it_is_disabled(site):
    configure(site).type(PUSH)
    at_leisure(lambda: not any(map(has_database, site.machines)), "the database stops")
    standby = rebooted_standby(site)
    assert not has_database(standby)
    at_leisure(lambda: "unit_still_gated" in codes(standby, "remarks"), "status names it")

    notices = " ".join(status_of(standby)["notices"])
    [disabling] = {*re.findall(r"run (systemctl disable \S+) on each node", notices)}
    standby.type(disabling)
    at_leisure(lambda: not is_gated(standby), "the gates are gone")
    assert all(map(is_gated, site.others(standby)))
    at_leisure(lambda: not standby.show("postgresql", "ExecCondition"), "systemd has seen that")
    standby.type("systemctl start postgresql")
    at_leisure(lambda: has_database(standby), "it can run without nefia")
