"""A cluster of 0.10.0 with a Redis that saves for 15 s is upgraded by docs/operate/upgrading.md.

Redis has Debian's settings, so only its memory has the latest writes. 0.10.0 would kill it after
10 s. The tests share one site, and follow its operator.
"""

from pathlib import Path

import pytest

from nefia import __version__
from tests.lab.machines.images import cached_layer, run_in, scratch
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import PUSH, YAML, append, form_cluster, lead_with, own_config
from tests.lab.site import Site
from tests.trials.databases.servers import SECONDS
from tests.trials.package_steps import image_of_release, invocations, upgrade
from tests.trials.units.steps import configure
from tests.waiting import at_leisure

LAST_RELEASE = "c0ae07d"
INSTALL = """set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends redis-server
rm /usr/sbin/policy-rc.d
"""
KEYS = [str(each) for each in range(150)]
SLOW_SAVE = "rdb-key-save-delay 100000\n"
"""In microseconds for each key, so that all take 15 s."""
REDIS = "name: redis, kind: systemd, unit: redis-server"
DATA = "data: [/var/lib/redis]"


@pytest.fixture(scope="module")
def image(debian):
    layers = image_of_release(LAST_RELEASE, debian)
    release, base = map(Path, str(layers).split(":"))
    redis = cached_layer(
        release, "redis", INSTALL.encode(), lambda root: run_in(root, INSTALL), below=base
    )
    return Path(f"{redis}:{layers}")


@pytest.fixture(scope="module")
def site(image, package, timeouts):
    with scratch() as directory, Site(directory, nspawn(image)) as site:
        first = site.machines[0]
        for machine in site.machines:
            append(machine, SLOW_SAVE, "etc/redis/redis.conf")
            machine.type("systemctl restart redis-server")
        first.write(YAML, own_config(first, timeouts))
        form_cluster(*site.machines)
        lead_with(site, first)
        configure(site, f"{{{REDIS}}}").type(PUSH)
        await_redis(site)
        yield site


def await_redis(site):
    first = site.machines[0]
    at_leisure(first.runs_services, "Redis runs", SECONDS)
    assert site.healthy() is first
    return first


def store(machine, value):
    machine.run("redis-cli", "-e", "mset", *(word for key in KEYS for word in (key, value)))


def stored(machine):
    return machine.run("redis-cli", "-e", "mget", *KEYS).stdout.split()


def refusal(site, package):
    """Return what the script says, once it has refused and changed nothing."""

    def look():
        versions = [each.run("dpkg-query", "--show", "nefia").stdout for each in site.machines]
        return versions, invocations(site), site.machines[0].main_pid("redis-server")

    before = look()
    done = upgrade(site, package, check=False)
    assert done.returncode == 1
    assert look() == before
    return done.stdout


def test_one_refusal_names_both_keys(site, package):
    store(site.machines[0], "old")

    said = refusal(site, package)

    assert "services[0].data" in said
    assert "/var/lib/redis" in said
    assert "services[0].stop_timeout" in said
    assert "redis-cli save" in said


def test_the_keys_have_to_be_in_force(site, package):
    configure(site, f"{{{REDIS}, {DATA}, stop_timeout: 10m}}")

    assert "node-1: " in refusal(site, package).partition("services[0].stop_timeout")[0]


def test_the_push_of_the_keys_loses_nothing(site):
    first = site.machines[0]
    store(first, "before-the-push")

    first.type("redis-cli save")
    # The other machines have the empty database that Debian has started there.
    assert "--accept-loss" in first.type("nefia data accept", fails=True)
    first.type(f"nefia data accept --accept-loss && {PUSH}")

    assert stored(await_redis(site)) == ["before-the-push"] * len(KEYS)


def test_the_upgrade_loses_nothing(site, package):
    first = site.machines[0]
    store(first, "before-the-upgrade")

    upgrade(site, package)

    assert stored(await_redis(site)) == ["before-the-upgrade"] * len(KEYS)
    for machine in site.machines:
        assert __version__ in machine.type("dpkg-query --show nefia")
