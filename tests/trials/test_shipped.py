"""What is shipped: the Debian package and its units, on three machines with systemd.

The machines form the manual's hub from the last release's package, with a command and a unit
beside it. They are upgraded to this checkout's package, and the tests then share them.
"""

import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.lab import faults
from tests.lab.freezer import has_freezer, unkillable
from tests.lab.machines.base import Machine
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import NspawnMachine, base_image, nspawn
from tests.lab.manual_hub import ManualHub
from tests.lab.procedures import (
    MANUAL,
    VIRTUAL_IP,
    YAML,
    first_config,
    follower,
    form_cluster,
    lead_with,
)
from tests.lab.site import Site
from tests.lab.watches import changes_go_on, elections, listening
from tests.manual.pages import blocks
from tests.releases import RELEASES
from tests.services.reactor.certificates import certified
from tests.trials.package_steps import EXEMPTION, install, invocations, package_of, upgrade
from tests.waiting import at_leisure, repeating
from tools.debian_package import build_system

LATE_SECONDS = 3.0
"""A machine gets its address this long after its systemd has started nefia."""
SAMPLE_SECONDS = 0.05
"""A shorter overlap may go unseen."""
SLEEPERS = {"command": b"sleep\x007001\x00", "unit": b"sleep\x007002\x00"}
"""The command line of each service's process. Both ignore SIGTERM, so only force ends them in
the stop budget."""
SERVICES = """\
  - name: command
    kind: command
    run: [sh, -c, "trap '' TERM; exec sleep 7001"]
    stop_timeout: 200ms
  - {name: unit, kind: systemd, accept_local_data: [], unit: sleeper.service}
"""
UNIT = """\
[Service]
ExecStart=sh -c 'trap "" TERM; exec sleep 7002'
ExecStop=sh -c 'sleep 2; kill -9 $MAINPID'
SuccessExitStatus=KILL
"""
FETCH = """\
import http.client, ssl, sys
_, _, host, path = sys.argv[1].split("/", 3)
client = http.client.HTTPSConnection(host, context=ssl.create_default_context(cafile=sys.argv[2]))
client.request("GET", f"/{path}")
print(client.getresponse().read().decode())
"""


def sleepers(machine: NspawnMachine) -> set[str]:
    """Return the services that have a process there, whatever nefia says about them."""
    running = machine.command_lines()
    return {name for name, line in SLEEPERS.items() if line in running}


def serving(site: Site) -> NspawnMachine:
    """Return the leader of the healthy hub, once it runs all services."""
    leader = site.healthy()
    at_leisure(lambda: sleepers(leader) == SLEEPERS.keys(), f"{leader} runs the services")
    return leader


@contextmanager
def never_on_two(site: Site) -> Iterator[None]:
    """Raises AssertionError after the block if a service ran on two machines at once."""
    overlaps: set[str] = set()

    def sample() -> None:
        # The second pass keeps a move between two looks from counting as an overlap.
        first = {machine: sleepers(machine) for machine in site.machines}
        both = {each.node_id: found & sleepers(each) for each, found in first.items() if found}
        for service in SLEEPERS:
            if len(names := [name for name in both if service in both[name]]) > 1:
                overlaps.add(f"the {service} ran on {' and '.join(names)} at once")

    with repeating(sample, SAMPLE_SECONDS):
        yield
    assert not overlaps, "; ".join(sorted(overlaps))


@contextmanager
def watched(hub: ManualHub) -> Iterator[NspawnMachine]:
    """Yield the leader. The hub must work again afterwards, without an overlap or a lost change."""
    with changes_go_on(hub.site), never_on_two(hub.site):
        with listening(hub.site, hub.remote):
            yield serving(hub.site)
        serving(hub.site)


def await_successor(hub: ManualHub, leader: NspawnMachine) -> None:
    others = hub.site.others(leader)
    at_leisure(lambda: SLEEPERS.keys() in map(sleepers, others), "a successor runs the services")
    at_leisure(hub.answers, "the successor's hub answers")


@pytest.fixture(scope="module")
def image(debian: str) -> Path:
    """A bare Debian is tried before nefia is built, so that no failure of nefia causes a skip."""
    try:
        build_system()
        with scratch() as disks, Site(disks, nspawn(base_image(debian)), count=1):
            return base_image(debian)
    except (AssertionError, OSError, subprocess.SubprocessError) as error:
        pytest.skip(f"a bare Debian cannot be built, or does not boot in systemd-nspawn: {error}")


@pytest.fixture(scope="module")
def site(image: Path) -> Iterator[Site]:
    with scratch() as disks, Site(disks, nspawn(image), network=MANUAL) as site:
        yield site


@pytest.fixture(scope="module")
def earlier_hub(site: Site, debian: str, timeouts) -> ManualHub:
    package = package_of(RELEASES[-1], debian, site.directory)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda machine: install(machine, package), site.machines))
    for machine in site.machines:
        machine.write("etc/systemd/system/sleeper.service", UNIT)
    hub = ManualHub(site)
    first = site.machines[0]
    first.write(YAML, f"{first_config(timeouts)}services:\n{SERVICES}")
    first.type(f"nefia tunnel init --virtual-ip {VIRTUAL_IP}/24")
    form_cluster(*site.machines)
    first.type("nefia tunnel add laptop --output /root/wg0.conf")
    hub.connect(shutil.copy(first.root / "root/wg0.conf", site.directory))
    serving(site)
    return hub


@pytest.fixture(scope="module")
def hub(site: Site, package: Path, earlier_hub: ManualHub) -> ManualHub:
    """The upgrade replaces all processes, and the leader changes once."""
    before = elections(site)
    started = invocations(site)
    with watched(earlier_hub):
        upgrade(site, package)
    assert not started & invocations(site), "a daemon or a guard of the earlier package still runs"
    causes = [cause for term, cause in elections(site).items() if term not in before]
    assert ["transferred the leadership" in cause for cause in causes] == [True], causes
    return earlier_hub


def test_the_rolling_upgrade_stops_each_daemon_before_its_guard(hub: ManualHub):
    for machine in hub.site.machines:
        assert "reason=SIGTERM" in machine.journal("nefia")
        assert "guard_lost" not in machine.journal("nefia")


def test_the_services_move_after_a_power_loss(hub: ManualHub):
    with watched(hub) as leader, faults.power_loss(leader):
        await_successor(hub, leader)


def test_the_services_move_in_a_switchover(site: Site, hub: ManualHub):
    with watched(hub) as leader:
        lead_with(site, follower(site))
        await_successor(hub, leader)


@pytest.mark.parametrize("kill", [faults.kill, faults.kill_guard])
def test_systemd_replaces_a_killed_process(site: Site, hub: ManualHub, kill):
    with watched(hub) as leader:
        started = invocations(site)
        with kill(leader):
            at_leisure(lambda: invocations(site) - started, "systemd starts the unit again")


def test_the_services_move_if_the_daemons_whole_unit_is_killed(hub: ManualHub):
    with watched(hub) as leader:
        leader.type("systemctl kill --signal=KILL nefia")
        await_successor(hub, leader)


def test_a_leader_returns_from_a_reboot(hub: ManualHub):
    with watched(hub) as leader:
        leader.reboot()
        await_successor(hub, leader)


def test_after_a_power_loss_the_daemon_waits_for_dhcp(site: Site, hub: ManualHub):
    without_address = set()

    def withhold_address(machine: Machine) -> None:
        if machine in without_address:
            machine.host.shell("ip link set eth0 down", "ip address flush dev eth0")

    site.at_boot(withhold_address)
    with watched(hub) as leader:
        with faults.power_loss(leader):
            without_address.add(leader)
        without_address.clear()
        at_leisure(lambda: "Waiting" in leader.show("nefia", "StatusText"), "the daemon waits")
        time.sleep(LATE_SECONDS)
        leader.host.shell("ip link set eth0 up", f"ip address add {leader.ip}/24 dev eth0")


@pytest.mark.skipif(not has_freezer(), reason="needs the freezer of cgroup v1")
def test_the_services_leave_a_stuck_guard(hub: ManualHub):
    """The guard can neither run nor be killed, as when it waits for a lock in the kernel."""
    with watched(hub) as leader, unkillable(leader.main_pid("nefia-guard")):
        await_successor(hub, leader)
        assert not sleepers(leader), f"{leader} still runs {sleepers(leader)}"


def test_the_admin_group_keeps_its_access_whatever_systemd_runs(site: Site, hub: ManualHub):
    with watched(hub):
        machine = follower(site)
        machine.type("groupadd ops && useradd --groups ops ada && useradd eve")
        machine.type("echo 'admin_group: ops' >> /etc/nefia/nefia.yaml")
        for command in ("restart nefia", "reload nefia", "restart nefia-guard"):
            machine.type(f"systemctl {command}")
            machine.type("runuser -u ada -- nefia cluster status")
        machine.type("runuser -u ada -- nefia --state-dir /var/lib/nefia cluster status")
        assert "denied" in machine.type("runuser -u ada -- ls /var/lib/nefia", fails=True)
        assert "may not" in machine.type("runuser -u eve -- nefia cluster status", fails=True)


def test_the_sandbox_denies_the_guard_nothing(hub: ManualHub):
    machine = follower(hub.site)
    run = machine.show("nefia-guard", "InvocationID")
    logged = machine.type(f"journalctl -o cat _SYSTEMD_INVOCATION_ID={run}")
    assert "guard_ready" in logged
    assert "not_urgent" not in logged
    assert "memory_not_locked" not in logged


def test_a_reload_moves_nothing_and_fails_with_a_faulty_file(site: Site, hub: ManualHub):
    with watched(hub) as leader:
        term = leader.status()["term"]
        leader.type("systemctl reload nefia")
        machine = follower(site)
        machine.type("systemctl reload nefia")
        machine.type("echo 'broken: [' >> /etc/nefia/nefia.yaml; ! systemctl reload nefia")
        machine.type("systemctl is-active nefia")
        machine.type("sed -i '$d' /etc/nefia/nefia.yaml; systemctl reload nefia")
        assert serving(site) is leader
        assert leader.status()["term"] == term


@pytest.fixture(scope="module")
def portal_ca(site: Site, hub: ManualHub) -> Path:
    """Set the portal up by its guide. It reaches all nodes by a push."""
    first = site.machines[0]
    files = certified(site.directory / "portal", VIRTUAL_IP)
    for name, path in (("fullchain", files.cert), ("privkey", files.key)):
        shutil.copy(path, first.root / f"root/{name}.pem")
    setup, account, _passkeys, proxy = [
        each.text for each in blocks("docs/guides/portal.md") if each.kind == "sh"
    ]
    first.type(f"userdel nefia-portal && {account}")
    config = first.root / YAML
    without_portal = config.read_text()
    first.type(proxy)
    config.write_text(without_portal)
    init, push = setup.replace("vpn.example.com", VIRTUAL_IP).splitlines()
    with watched(hub):
        first.type(f"cd /root && {init} && {push} --yes")
    return files.ca


def test_the_portal_serves_port_443_and_is_not_root(hub: ManualHub, portal_ca):
    with watched(hub) as leader:
        link = re.findall(r"https://\S+", leader.type("nefia portal login ada"))[0]
        assert "<form" in hub.remote.run(sys.executable, "-c", FETCH, link, str(portal_ca))
        owner = leader.type("stat --format=%U:%a /var/lib/nefia/portal.sock")
        assert owner == "nefia-portal:600\n"
        reach = "runuser -u nefia-portal -- nefia --state-dir /var/lib/nefia cluster status"
        assert "may not" in leader.type(reach, fails=True)


def test_the_sandbox_lets_the_daemon_enforce_access_rules(hub: ManualHub):
    with watched(hub):
        machine = follower(hub.site)
        with hub.client.away(because="no rule admits it"):
            machine.type("nefia tunnel access allow staff hub --default none")
            assert not hub.answers()
            machine.type("nefia tunnel set laptop --group staff")
        assert hub.answers()


def test_the_drill_passes(hub: ManualHub):
    hub.site.healthy().type("nefia drill --yes")


def test_reinstalling_restarts_the_units_that_ran_whether_enabled_or_not(hub: ManualHub):
    machine = follower(hub.site)
    again = "dpkg --install /var/cache/apt/nefia.deb"
    machine.type(f"systemctl stop nefia && {again} && ! systemctl is-active nefia")
    machine.type("systemctl disable nefia && systemctl start nefia")
    machine.type(f"{again} && systemctl is-active nefia && systemctl enable nefia")


def test_a_removal_keeps_the_data_and_a_purge_only_the_services_files(site: Site, portal_ca):
    """It takes a machine from the hub, so it is the last test there."""
    machine = follower(site)
    data = machine.root / "var/lib/nefia"
    configuration = machine.root / "etc/nefia"
    machine.run("grep", "override_rc", f"/{EXEMPTION}")
    machine.type("apt-get remove --yes nefia")
    assert not (machine.root / EXEMPTION).is_symlink()
    assert not (machine.root / "usr/bin/nefia").exists()
    assert (data / "cluster").is_dir()
    assert (configuration / "cluster-key.pem").is_file()
    machine.type("apt-get purge --yes nefia")
    assert not data.exists()
    left = {path.name for path in configuration.iterdir()}
    assert left == {"portal-cert.pem", "portal-key.pem"}


def test_the_units_start_where_nothing_has_made_their_directories(debian_site: Site, package):
    machine = debian_site.add_machine()
    install(machine, package)
    (machine.root / YAML).write_text(first_config({}))
    machine.type("systemctl start nefia && systemctl is-active nefia-guard")
    machine.type("nefia cluster status")
    assert machine.type("stat --format=%a /var/lib/nefia") == "700\n"
