"""Debian's Redis on the volume of docs/guides/volumes.md, through slow starts, stops and cuts.

The volume is one ext4 disk that all machines can mount. Redis keeps its data in memory, and saves
it only when it stops. Its own options make it save and load for longer than nefia's 10 s.
"""

import subprocess
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from tests.lab import faults
from tests.lab.machines.images import scratch, with_packages
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import PUSH, YAML, append, form_cluster, own_config, status_of
from tests.lab.site import Site
from tests.manual.pages import blocks
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure

INSTALL = """set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends redis-server
rm /usr/sbin/policy-rc.d
systemctl --quiet disable redis-server
"""
VOLUME_UNIT, VOLUME = (block.text for block in blocks("docs/guides/volumes.md"))
DETACH = "ExecStop=touch /run/detached-${NEFIA_NODE_ID}\n"
REDIS = "  - {name: redis, kind: systemd, unit: redis-server, shared_data: [/srv/data/redis]}\n"
REDIS_CONF = "etc/redis/redis.conf"
KEYS = 150
SLOW_MICROSECONDS = 100_000
"""For each key, so that all take 15 s."""
SECONDS = 180
_versions = count(1)


class Server(NspawnMachine):
    def __init__(self, place, image, disk):
        super().__init__(place, image)
        self.options = (*self.options, f"--bind={disk}:/dev/volume")


@contextmanager
def ext4_disk(image):
    with image.open("wb") as file:
        file.truncate(32 << 20)
    subprocess.run(["mkfs.ext4", "-q", image], check=True)
    made = subprocess.run(["losetup", "--find", "--show", image], capture_output=True, text=True)
    if made.returncode:
        pytest.skip(f"needs a loop device: {made.stderr.strip()}")
    try:
        yield made.stdout.strip()
    finally:
        subprocess.run(["losetup", "--detach", made.stdout.strip()], check=True)


@pytest.fixture(scope="module")
def site(debian, image, timeouts):
    with_redis = Path(f"{with_packages(debian, 'redis', INSTALL)}:{image}")
    with (
        scratch() as directory,
        ext4_disk(directory / "volume.img") as disk,
        Site(directory, partial(Server, image=with_redis, disk=disk)) as site,
    ):
        for machine in site.machines:
            machine.write("etc/systemd/system/data-volume.service", VOLUME_UNIT + DETACH)
            machine.write("etc/fstab", "/dev/volume /srv/data ext4 noauto 0 0\n")
            sandbox = "[Service]\nReadWritePaths=/srv/data\n"
            machine.write("etc/systemd/system/redis-server.service.d/volume.conf", sandbox)
            append(machine, "dir /srv/data/redis\n", REDIS_CONF)
            machine.type("mkdir /srv/data && systemctl daemon-reload")
        site.machines[0].write(YAML, own_config(site.machines[0], timeouts) + VOLUME)
        form_cluster(*site.machines)
        site.healthy()
        leader = site.settle()
        leader.type("install -d -o redis -g redis /srv/data/redis")
        set_services(leader, VOLUME + REDIS)
        leader.type(f"nefia data accept && {PUSH}")
        yield site


def redis(machine, *arguments):
    return machine.run("redis-cli", *arguments, check=False).stdout.strip()


def serving(site, but=None):
    def find():
        leaders = (each for each in site.powered if each is not but and each.runs_services())
        return next((each for each in leaders if redis(each, "ping") == "PONG"), None)

    return at_leisure(find, "Redis answers", SECONDS)


def settled(site):
    site.settle()
    return serving(site)


def store(machine):
    """Give every key a new value, which only Redis's memory has, and return it."""
    value = str(next(_versions))
    pairs = (word for key in range(KEYS) for word in (str(key), value))
    assert redis(machine, "mset", *pairs) == "OK"
    return value


def keys_with(machine, value):
    return redis(machine, "mget", *map(str, range(KEYS))).split().count(value)


def save_slowly(machine):
    assert redis(machine, "config", "set", "rdb-key-save-delay", str(SLOW_MICROSECONDS)) == "OK"


def mounted(site):
    return [each for each in site.powered if each.succeeds("mountpoint -q /srv/data")]


def faults_of(machine):
    return {each["code"]: each["data"] for each in status_of(machine).get("faults", ())}


def status_on(machine):
    return machine.run("sh", "-c", "nefia cluster status 2>&1").stdout


@contextmanager
def on_all(site, path, text):
    """Every machine has this text at the end of the file meanwhile."""
    before = {it: (it.root / path).read_text() for it in site.machines}
    for machine in site.machines:
        append(machine, text, path)
        machine.type("systemctl daemon-reload")
    yield
    for machine, original in before.items():
        machine.write(path, original)
        machine.type("systemctl daemon-reload")


@contextmanager
def busy_volume(machine):
    machine.type("systemd-run --unit=visitor sh -c 'cd /srv/data && exec sleep infinity'")
    yield
    machine.type("systemctl stop visitor")


PLANNED_STOPS = {
    "restart_of_nefia": lambda leader: leader.type("systemctl restart nefia"),
    "restart_with_the_guard": lambda leader: leader.type("systemctl restart nefia-guard nefia"),
    "switchover": lambda leader: leader.type("nefia cluster transfer-leader"),
    "shutdown": NspawnMachine.reboot,
}


@pytest.mark.parametrize("stop", PLANNED_STOPS)
def test_a_planned_stop_lets_redis_save(site, stop):
    old = settled(site)
    value = store(old)
    save_slowly(old)

    PLANNED_STOPS[stop](old)

    new = serving(site, but=old)
    assert keys_with(new, value) == KEYS
    assert mounted(site) == [new]
    site.healthy()


def test_redis_gets_the_time_to_load(site):
    old = settled(site)
    value = store(old)
    new = site.others(old)[0]

    with on_all(site, REDIS_CONF, f"key-load-delay {SLOW_MICROSECONDS}\n"):
        old.type(f"nefia cluster transfer-leader --to {new}")
        at_leisure(lambda: "LOADING" in new.show("redis-server", "StatusText").upper(), "it loads")
        assert serving(site) is new

    assert keys_with(new, value) == KEYS
    assert "service_failed" not in new.log_text


def test_a_stop_that_kills_is_a_fault_even_after_the_daemons_restart(site):
    old = settled(site)
    store(old)
    save_slowly(old)
    drop_in = "etc/systemd/system/redis-server.service.d/volume.conf"

    with on_all(site, drop_in, "TimeoutStopSec=2\n"):
        old.type("systemctl restart nefia")
        fault = at_leisure(lambda: faults_of(old).get("stop_failed"), "the fault is reported")
    assert fault["service"] == "redis"
    assert "TimeoutStopSec=" in fault["error"]
    new = serving(site, but=old)
    at_leisure(lambda: "stop_failed" in status_on(new), "the leader reports it")

    at_leisure(lambda: old.succeeds(f"nefia cluster transfer-leader --to {old}"), "it leads")
    assert serving(site) is old
    old.type("nefia service restart redis")
    site.healthy()


def test_after_a_cut_only_the_new_leader_has_the_volume(site):
    old = settled(site)
    store(old)
    save_slowly(old)  # So Redis has its directory on the volume until it is killed.

    with faults.partition(old):
        new = serving(site, but=old)
        at_leisure(lambda: mounted(site) == [new], "the old leader has unmounted it")

    site.healthy()
    assert "unit_not_stopped" not in old.log_text


def test_the_next_guard_unmounts_the_volume(site):
    old = settled(site)

    with faults.kill_guard(old):
        new = serving(site, but=old)
        at_leisure(lambda: mounted(site) == [new], "the old leader has unmounted it")

    site.healthy()
    assert "unit_not_stopped" not in old.log_text


def test_a_failed_unmount_is_a_fault_and_is_repeated_until_it_succeeds(site):
    old = settled(site)
    old.type("rm -f /run/detached-*")

    with busy_volume(old):
        with faults.partition(old):
            new = serving(site, but=old)
        at_leisure(lambda: "unit_not_stopped" in faults_of(old), "the fault is reported")
        old.type("systemctl restart nefia-guard nefia")
        fault = at_leisure(lambda: faults_of(old).get("unit_not_stopped"), "it is not forgotten")
        assert fault["unit"] == "data-volume.service"
        at_leisure(lambda: "unit_not_stopped" in status_on(new), "the leader reports it")
        old.type("nefia cluster status --check", fails=True)
        assert set(mounted(site)) == {old, new}
        assert not old.succeeds(f"test -e /run/detached-{old}")

    site.healthy()
    assert old.succeeds(f"test -e /run/detached-{old}")
    assert mounted(site) == [new]
    assert old.type("find /run/nefia-units /run/systemd/system -name '*data-volume*'") == ""


def test_the_operator_can_end_the_repeats(site):
    old = settled(site)

    with busy_volume(old):
        old.type("nefia cluster transfer-leader")
        at_leisure(lambda: "unit_not_stopped" in faults_of(old), "the fault is reported")
        old.type("systemctl reset-failed data-volume.service")
        site.healthy()
    old.type("umount /srv/data")
