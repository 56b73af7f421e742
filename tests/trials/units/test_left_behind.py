"""An operator forgets a step, reads only exit codes, follows each remedy, and loses nothing.

Each machine installs Debian's packages by itself, so each has its own keys and names in /etc. The
tests run on one cluster, and each follows the last.
"""

import json
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.lab.machines.images import scratch, with_packages
from tests.lab.procedures import PUSH, YAML, append, form_cluster, lead_with, own_config
from tests.lab.site import Site
from tests.trials.data.shop import Server as MachineWithShare
from tests.trials.databases.servers import SECONDS, SERVERS
from tests.trials.units.steps import codes, configure
from tests.waiting import at_leisure

PACKAGES = "mosquitto mosquitto-clients redis-server knot knot-dnsutils postfix slapd"
APT = f"DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends {PACKAGES}"
*_, REDIS, MOSQUITTO = SERVERS
ZONE = "@ 60 SOA ns admin 1 60 60 60 60\n@ 60 NS ns\nns 60 A 192.0.2.17\n"
SERVICES = {}
"""What nefia.yaml has, by name."""


@pytest.fixture(scope="module")
def site(debian, image, timeouts) -> Iterator[Site]:
    downloaded = with_packages(debian, "five-archives", f"{APT} --download-only")
    with scratch() as directory:
        share = directory / "share"
        share.mkdir()
        make = partial(MachineWithShare, image=Path(f"{downloaded}:{image}"), share=share)
        with Site(directory, make, count=2) as site:
            for machine in site.machines:
                machine.write("etc/fstab", "/export /var/nas none bind 0 0\n")
                machine.type(f"mkdir /var/nas && {APT}")
            first, second = site.machines
            first.write(YAML, own_config(first, timeouts))
            form_cluster(first, second)
            lead_with(site, first)
            yield site


def declare(site, unit, **keys):
    name = unit.partition("@")[0]
    SERVICES[name] = {"name": name, "kind": "systemd", "unit": unit, **keys}
    return configure(site, *map(json.dumps, SERVICES.values()))


def await_row(machine, server):
    has_row = partial(machine.succeeds, f"({server.read}) | grep -w 17")
    at_leisure(has_row, f"{server.name} on {machine} has the row", SECONDS, pause=1)


def test_a_local_directory_is_no_share(site):
    first, second = site.machines
    first.type("systemctl stop mosquitto && cp -a /var/lib/mosquitto /var/nas/")
    declare(site, "mosquitto", shared_data=["/var/nas/mosquitto"])
    for option in ("", f"--holder {first}", "--accept-loss"):
        assert "is no share" in first.type(f"nefia data accept {option}", fails=True)
    first.type("mv /var/nas/mosquitto /root/ && mount /var/nas && cp -a /root/mosquitto /var/nas/")
    assert "is no share" in first.type("nefia data accept", fails=True)
    second.type("mount /var/nas")
    first.type("nefia data accept")


def test_a_push_fails_if_the_program_saves_elsewhere_at_its_stop(site):
    first, second = site.machines
    assert "/var/lib/mosquitto," in first.type(PUSH, fails=True)
    assert "data_undeclared" in codes(first, "faults")
    first.type(MOSQUITTO.write.format(17))
    assert "/var/lib/mosquitto," in first.type(f"nefia cluster drain {first}", fails=True)

    first.type("nefia service stop mosquitto && cp -a /var/lib/mosquitto /var/nas/")
    first.type("sed -i s,/var/lib/,/var/nas/, /etc/mosquitto/mosquitto.conf")
    declare(site, "mosquitto", shared_data=["/var/nas/mosquitto"], files=["/etc/mosquitto"])
    first.type(f"{PUSH} && nefia service start mosquitto")
    first.type(f"nefia cluster transfer-leader --to {second}")
    await_row(second, MOSQUITTO)
    lead_with(site, first)


def test_a_switchover_is_called_off_if_the_stop_shows_it(site):
    """No push restarts a unit with `reload` to see it save."""
    first, second = site.machines
    declare(site, "redis-server", accept_local_data=[], reload=True).type(PUSH)
    first.type(REDIS.write.format(17))
    said = first.type(f"nefia cluster transfer-leader --to {second}", fails=True)
    assert "/var/lib/redis," in said
    assert site.serving() is first
    await_row(first, REDIS)
    at_leisure(lambda: "data_undeclared" in codes(first, "faults"), "status has the fault")

    declare(site, "redis-server", data=["/var/lib/redis"])
    first.type(f"nefia data accept --holder {first} && {PUSH}")
    await_row(first, REDIS)


def test_a_push_names_the_edited_configuration_and_no_generated_file(site):
    first, _ = site.machines
    first.write("var/lib/knot/example.org.zone", ZONE)
    first.type("sed -i 's/^#    listen:.*/    listen: 127.0.0.1@53/' /etc/knot/knot.conf")
    append(first, "zone:\n  - domain: example.org\n", "etc/knot/knot.conf")
    declare(site, "postfix@-", accept_local_data=["/var/lib/postfix", "/var/spool/postfix"])
    declare(site, "slapd", data=["/var/lib/ldap"])
    declare(site, "knot", data=["/var/lib/knot"])
    first.type(f"nefia data accept --holder {first}")
    assert "versions of /etc/knot/knot.conf, and" in first.type(PUSH, fails=True)

    declare(site, "knot", data=["/var/lib/knot"], files=["/etc/knot/knot.conf"]).type(PUSH)
    at_leisure(partial(first.succeeds, "nefia cluster status --check"), "all is well", pause=1)


def test_the_data_does_not_move_without_a_later_edit(site):
    first, second = site.machines
    first.type("postconf -e message_size_limit=17")
    pinned = {name: each["data"] for name, each in SERVICES.items() if "data" in each}
    for name, [path] in pinned.items():
        second.type(f"nefia service stop {name}")
        ends = (f"{each.root}{path}/" for each in site.machines)
        subprocess.run(["rsync", "-ac", "--delete", *ends], check=True)
    assert "/etc/postfix/main.cf than" in second.type("nefia data accept", fails=True)

    declare(site, **SERVICES["postfix"], files=["/etc/postfix"]).type(PUSH)
    second.type("nefia data accept")
    for name in pinned:
        second.type(f"nefia service start {name}")
    await_row(second, REDIS)
    assert "192.0.2.17" in second.type("kdig @127.0.0.1 ns.example.org")
    assert "= 17" in second.type("postconf message_size_limit")
