"""Debian's mosquitto and dnsmasq, whose files change, and of which one cannot start.

The tests run on one cluster, one after the other.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.machines.images import scratch, with_packages
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import PUSH, YAML, edit, form_cluster, own_config
from tests.lab.site import Site
from tests.trials.units.services import is_active
from tests.trials.units.steps import configure
from tests.waiting import at_leisure

INSTALL = """set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends mosquitto dnsmasq bind9-host
rm /usr/sbin/policy-rc.d
systemctl --quiet disable mosquitto dnsmasq
"""
LISTENER = "etc/mosquitto/conf.d/listener.conf"
RECORDS = "etc/dnsmasq.d/office.conf"
BROKER = (
    f"{{name: broker, kind: systemd, unit: mosquitto, files: [/{LISTENER}], "
    "accept_local_data: [/var/lib/mosquitto], on_failure: retry}"
)
DNS = f"{{name: dns, kind: systemd, unit: dnsmasq, files: [/{RECORDS}], accept_local_data: []}}"
VOLUME = "{name: volume, kind: systemd, unit: volume, accept_local_data: [], on_failure: retry}"
ONESHOT = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=test ! -e /run/no-volume\n"


@pytest.fixture(scope="module")
def site(debian, image, timeouts) -> Iterator[Site]:
    layers = Path(f"{with_packages(debian, 'broker', INSTALL)}:{image}")
    with scratch() as directory, Site(directory, nspawn(layers), count=2) as site:
        first, second = site.machines
        first.write(YAML, own_config(first, timeouts))
        form_cluster(first, second)
        site.healthy()
        for machine in site.machines:
            machine.write("etc/systemd/system/volume.service", ONESHOT)
        first.write(LISTENER, "listener 1883 127.0.0.1\n")
        first.write(RECORDS, "port=5353\nhost-record=printer.example,192.0.2.21\n")
        configure(site, VOLUME, BROKER, DNS).type(PUSH)
        yield site


def printer(machine) -> str:
    asked = machine.run("host", "-p5353", "-W1", "-tA", "printer.example", "127.0.0.1", check=False)
    return asked.stdout


def service(machine, name: str) -> dict:
    return next(each for each in machine.status()["services"] if each["name"] == name)


def test_a_pushed_record_is_served_although_a_reload_would_ignore_it(site):
    leader = site.serving()
    assert leader.show("dnsmasq", "CanReload") == "yes"
    edit(leader, "192.0.2.21", "192.0.2.22", RECORDS)
    leader.type(PUSH)
    assert "192.0.2.22" in printer(leader)


def test_a_listener_that_would_fail_the_next_start_fails_the_push(site):
    leader = site.serving()
    dnsmasq = leader.main_pid("dnsmasq")
    leader.write(LISTENER, "listener 1883 203.0.113.1\n")
    assert "broker" in leader.type(PUSH, fails=True)
    assert leader.main_pid("dnsmasq") == dnsmasq
    leader.write(LISTENER, "listener 1884 127.0.0.1\n")
    leader.type(PUSH)


def test_with_the_key_a_unit_reloads(site):
    leader = site.serving()
    mosquitto = leader.main_pid("mosquitto")
    leader.write(LISTENER, "listener 1884 127.0.0.1\nlog_type all\n")
    configure(site, VOLUME, BROKER.replace("}", ", reload: true}"), DNS).type(PUSH)
    assert "Reloading config" in leader.type("cat /var/log/mosquitto/mosquitto.log")
    assert leader.main_pid("mosquitto") == mosquitto


def test_a_broken_oneshot_holds_up_the_later_units_but_a_broken_server_does_not(site):
    old = site.serving()
    [new] = site.others(old)
    new.write("etc/mosquitto/conf.d/broken.conf", "listener 1885 203.0.113.1\n")
    new.type("touch /run/no-volume")
    # The broken file is drift, for which a switchover would be refused.
    old.run("nefia", "cluster", "transfer-leader", "--to", new.node_id, "--force", check=False)

    at_leisure(lambda: service(new, "volume")["failures"] >= 2, "the oneshot keeps failing")
    assert service(new, "dns")["held_up_by"] == "volume"
    assert not is_active(new, "dnsmasq")

    new.type("rm /run/no-volume")
    at_leisure(lambda: "192.0.2.22" in printer(new), "dnsmasq answers", 120)
    assert service(new, "broker")["failures"] > 0
    assert not is_active(new, "mosquitto")
