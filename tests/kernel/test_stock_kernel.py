"""Three hubs on the kernel's WireGuard, from the shipped units. `Vpn.fail_over` has most checks."""

import fcntl
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from tests.end_to_end.vpn import FAULTS, Vpn, address_service
from tests.end_to_end.vpn_network import IPV4, VpnNetwork
from tests.kernel.unit_hub import UnitHub, needs_guest
from tests.lab.hosts import Host
from tests.lab.virtual_ip_watch import on_one_host
from tests.trials import ruleset
from tests.waiting import as_soon_as

pytestmark = [needs_guest, pytest.mark.realtime]

PROFILES = Path(__file__).with_name("wireguard.apparmor")
SECOND_IP = "192.0.2.20"
SHARED = Path("/etc/wireguard")
"""All hubs see the same files there, so a lock on it is a lock between their machines."""
EXCLUSIVE = f"flock --nonblock -E 9 {SHARED} sleep infinity; [ $? != 9 ] || echo two commands ran"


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


def test_a_new_hub_calls_idle_clients(tmp_path):
    with Vpn(tmp_path, of=UnitHub) as vpn:
        assert "wg4" in vpn.active().host.run("ip", "link", "show", "type", "wireguard")
        for fault in FAULTS:
            vpn.fail_over(fault)


def test_a_hub_makes_no_commit_and_outlasts_another_programs(tmp_path, capsys):
    with Vpn(tmp_path, of=UnitHub, more=[ruleset.COMMAND]) as vpn, capsys.disabled():
        ruleset.idle(vpn, seconds=60)
        ruleset.load(vpn, ranges=60_000)


@pytest.mark.usefixtures("apparmor")
def test_a_hub_runs_under_apparmor(tmp_path):
    network = VpnNetwork(tmp_path, families=(IPV4,))
    with Vpn(tmp_path, network, of=UnitHub) as vpn:
        # The clients ran wg-quick, whose shell is refused /etc/passwd and does without.
        subprocess.run(["dmesg", "--clear"], check=True)
        vpn.fail_over("kill")
        hub = vpn.active()
        added = hub.cli("tunnel", "add", "laptop", "--preshared-key")
        assert added.returncode == 0, added.stderr
        hub.call("service_reload", name="wg4")
        keys = hub.host.run("wg", "show", "wg4", "preshared-keys").split()[1::2]
        assert sorted(key == "(none)" for key in keys) == [False, True, True, True]
        assert not denials(), "\n".join(denials())

        # The profiles are in force, since they deny access to a copy of the file in /run.
        hub.host.run("cp", "/etc/wireguard/wg4.conf", "/run")
        for argv in ("wg-quick strip /run/wg4.conf", "wg set wg4 private-key /run/wg4.conf"):
            assert "Permission denied" in hub.execute(argv.split()).stderr


def test_a_thousand_peers_delay_no_fencing(tmp_path):
    """The kernel takes some 20 s to delete such a link, far longer than the stop budget."""
    network = VpnNetwork(tmp_path, families=(IPV4,), absent_peers=1000)
    more = (
        address_service("second", f"{SECOND_IP}/24"),
        {"name": "app", "kind": "command", "run": ["sh", "-c", EXCLUSIVE]},
    )
    with Vpn(tmp_path, network, of=UnitHub, more=more) as vpn:
        hosts = {hub.node_id: hub.host for hub in vpn.hubs}
        guards = [hub.guard_pid() for hub in vpn.hubs]
        with on_one_host(hosts, IPV4.virtual_ip), on_one_host(hosts, SECOND_IP) as holders:
            for fault in ("kill", "lost lease", "switchover"):
                vpn.fail_over(fault)
                assert len(vpn.active().host.run("wg", "show", "wg4", "peers").split()) == 1003
        assert len([each for each in holders if each]) > 1
        assert [hub.guard_pid() for hub in vpn.hubs] == guards
        for hub in vpn.hubs:
            assert "two commands ran" not in hub.log_text
            assert "guard_stands_still" not in hub.log_text
