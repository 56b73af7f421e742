"""Three hubs on the kernel's WireGuard, from the shipped units. `IdleClients` has most checks."""

import fcntl
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from tests.kernel.unit_machine import GUARD, UnitMachine, needs_guest
from tests.lab import faults, ruleset
from tests.lab.hosts import Host
from tests.lab.idle_clients import WG4, IdleClients
from tests.lab.network import DUAL_STACK
from tests.lab.services import command, virtual_ip
from tests.lab.site import Site
from tests.lab.tunnels import IPV4
from tests.lab.virtual_ip_watch import on_one_host
from tests.waiting import as_soon_as

pytestmark = [needs_guest, pytest.mark.realtime]

PROFILES = Path(__file__).with_name("wireguard.apparmor")
SECOND_IP = "192.0.2.20"
SHARED = Path("/etc/wireguard")
"""All hubs see the same files there, so a lock on it is a lock between their machines."""
EXCLUSIVE = f"flock --nonblock -E 9 {SHARED} sleep infinity; [ $? != 9 ] || echo two commands ran"


@pytest.fixture
def site(workdir):
    with Site(workdir, UnitMachine, network=DUAL_STACK) as opened:
        yield opened


@pytest.fixture
def apparmor():
    subprocess.run(["apparmor_parser", "--add", "--skip-cache", PROFILES], check=True)
    yield
    subprocess.run(["apparmor_parser", "--remove", PROFILES], check=True)


def denials():
    log = subprocess.run(["dmesg"], capture_output=True, text=True, check=True).stdout
    return [line for line in log.splitlines() if 'apparmor="DENIED"' in line]


KILLED_WHILE_DELETING = """
import base64, fcntl, os, pathlib, subprocess, sys, time
from nefia.guard.kinds.wireguard import _Link
subprocess.run("ip link add wg0 up type wireguard".split(), check=True)
keys = [base64.b64encode(os.urandom(32)).decode() for _ in range(500)]
subprocess.run(["wg", "set", "wg0", *(word for key in keys for word in ("peer", key))], check=True)
lock = open(sys.argv[1], "w")
fcntl.flock(lock, fcntl.LOCK_EX)
link = _Link("wg0", pathlib.Path("/etc/wireguard/wg0.conf"))
if sys.argv[2] == "own":
    link.claim(link.find())
link.delete()
while link.is_present():
    time.sleep(0.01)
print("deleting", flush=True)
os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize("link", ["own", "leftover"])
def test_a_guard_that_is_killed_while_it_deletes_a_link_releases_its_locks(tmp_path, link):
    """The fence units of systemd services wait for such locks."""

    def is_free():
        with suppress(BlockingIOError), (tmp_path / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        return False

    argv = (sys.executable, "-c", KILLED_WHILE_DELETING, str(tmp_path / "lock"), link)
    with Host() as host, host.start(*argv) as guard:
        assert guard.stdout.readline() == "deleting\n"
        as_soon_as(is_free, "the lock is free")
        time.sleep(0.5)
        assert guard.poll() is None, "the lock was held until the deletion ended"


def test_a_new_hub_calls_idle_clients(site):
    vpn = IdleClients(site).form()
    assert "wg4" in site.serving().host.run("ip", "link", "show", "type", "wireguard")
    for fault in faults.MOVES.values():
        vpn.fail_over(fault)


def test_a_hub_makes_no_commit_and_outlasts_another_programs(site, capsys):
    vpn = IdleClients(site).form(ruleset.COMMAND)
    with capsys.disabled():
        ruleset.assert_no_commits(vpn, seconds=60)
        ruleset.assert_outlasts_load(vpn)


@pytest.mark.usefixtures("apparmor")
def test_a_hub_runs_under_apparmor(site):
    vpn = IdleClients(site, [WG4]).form()
    # The clients ran wg-quick, whose shell is refused /etc/passwd and does without.
    subprocess.run(["dmesg", "--clear"], check=True)
    vpn.fail_over(faults.kill)
    hub = site.serving()
    hub.ok("tunnel", "add", "laptop", "--preshared-key")
    hub.call("service_reload", name="wg4")
    keys = hub.host.run("wg", "show", "wg4", "preshared-keys").split()[1::2]
    assert sorted(key == "(none)" for key in keys) == [False, True, True, True]
    assert not denials(), "\n".join(denials())

    # The profiles are in force, since they deny access to a copy of the file in /run.
    hub.host.run("cp", "/etc/wireguard/wg4.conf", "/run")
    for argv in ("wg-quick strip /run/wg4.conf", "wg set wg4 private-key /run/wg4.conf"):
        assert "Permission denied" in hub.execute([*hub.host.prefix, *argv.split()]).stderr


def test_a_thousand_peers_delay_no_fencing(site):
    """The kernel takes some 20 s to delete such a link, far longer than the stop budget."""
    vpn = IdleClients(site, [WG4], absent=1000)
    vpn.form(virtual_ip(f"{SECOND_IP}/24", "second"), command("app", "sh", "-c", EXCLUSIVE))
    hubs = site.machines
    guards = [hub.main_pid(GUARD) for hub in hubs]
    with on_one_host(hubs, IPV4.virtual_ip), on_one_host(hubs, SECOND_IP) as holders:
        for fault in (faults.kill, partial(faults.partition, only="incoming"), faults.switchover):
            vpn.fail_over(fault)
            assert len(site.serving().host.run("wg", "show", "wg4", "peers").split()) == 1003
    assert len([each for each in holders if each]) > 1
    assert [hub.main_pid(GUARD) for hub in hubs] == guards
    for hub in hubs:
        assert "two commands ran" not in hub.log_text
        assert "guard_stands_still" not in hub.log_text
