"""Patch day (docs/operate/patching.md), with Debian's needrestart and one open `ssh` session.

The laptop reaches a server behind the hub, which also runs a unit and a worker. The update installs
the C library again, which every process uses.
"""

import shutil
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from statistics import median

from tests.lab.conversations import Conversation, lost_among
from tests.lab.daemon import PATIENT
from tests.lab.hosts import needs
from tests.lab.machines.images import with_packages
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.manual_hub import ManualHub
from tests.lab.procedures import VIRTUAL_IP, YAML, first_config, follower, form_cluster
from tests.lab.site import Site
from tests.lab.ssh import SSH_PROGRAMS, ssh_from, start_sshd
from tests.lab.tunnels import Ping, longest_gap
from tests.manual.pages import blocks
from tests.trials.package_steps import EXEMPTION, invocations
from tests.waiting import at_leisure, until

pytestmark = needs(*SSH_PROGRAMS)

APT = "apt-get install --yes --no-install-recommends"
DOWNLOAD = f"{APT} --download-only --reinstall needrestart libc6 && apt-get upgrade --yes -d"
UPDATE = f"DEBIAN_FRONTEND=noninteractive NEEDRESTART_MODE=a {APT} --reinstall libc6"
"""Ubuntu Server restarts without asking, which is the mode `a`."""
RESTART = "systemctl restart nefia-guard.service nefia.service"
SLOW_RESTART = "systemctl restart --no-block nefia-guard; sleep 0.2; systemctl restart nefia"
"""The two requests of `RESTART` race with systemd's work on the first. Here they always lose."""
SERVICES = """\
services:
  - {name: unit, kind: systemd, accept_local_data: [], unit: sleeper.service}
  - name: worker
    kind: command
    run: [/usr/bin/nefia, queue, work, --queue=jobs, --, flock, /run/job, touch, /run/job.done]
    stop_timeout: 10m
"""
SERVER = "10.99.0.50"
ROUNDS = 3
JOB_SECONDS = 8
"""This is longer than the guard's delay and its stop budget together."""


def prepare(machine: NspawnMachine, release: str) -> None:
    archives = "var/cache/apt/archives"
    for package in with_packages(release, "needrestart", DOWNLOAD).glob(f"{archives}/*.deb"):
        shutil.copy(package, machine.root / archives)
    machine.type(f"DEBIAN_FRONTEND=noninteractive {APT} needrestart")
    machine.write("etc/systemd/system/sleeper.service", "[Service]\nExecStart=sleep infinity\n")


def form_gateway(hub: ManualHub, release: str) -> None:
    first, *_ = machines = [hub.site.add_machine() for _ in range(3)]
    for machine in machines:
        prepare(machine, release)
    first.write(YAML, first_config(PATIENT) + SERVICES)
    first.type(f"nefia tunnel init --virtual-ip {VIRTUAL_IP}/24 --nat")
    form_cluster(*machines)
    first.type(f"nefia tunnel add laptop --route {SERVER}/32 --output /root/wg0.conf")
    hub.connect(shutil.copy(first.root / "root/wg0.conf", hub.site.directory))
    hub.site.healthy()


def log_in(site: Site, hub: ManualHub) -> socket.socket:
    start_sshd(site.add_host(50), site.directory, SERVER)
    return site.add(ssh_from(hub.remote, site.directory, "cat", address=SERVER))


def pause_of(hub: ManualHub, keyboard: socket.socket, act: Callable[[], object]) -> float:
    """Return the tunnel's longest silence during `act`. The session has to survive it.

    The session's own pause is too coarse to compare, since TCP doubles its waits.
    """
    ping = Ping(hub.remote)
    keyboard.settimeout(10)
    keyboard.sendall(b"\n")
    until(lambda: keyboard.recv(1 << 16).endswith(b"\n"), "the earlier echoes have arrived")
    end = keyboard.dup()
    with closing(Conversation(end, end, echo=True)) as typing:
        at_leisure(lambda: typing.is_under_way, "the session echoes")
        hub.site.healthy()
        act()
        hub.site.healthy()
        assert not lost_among({"ssh": typing})
    silence = longest_gap(ping.end())
    print(f"the tunnel was silent for {silence:.2f} s, and the session for {typing.pause:.2f} s")
    return silence


def update_all_at_once(site: Site) -> None:
    def lives() -> object:
        link = site.leader().host.run("ip", "-oneline", "link", "show", "wg0")
        return invocations(site), site.leader().status()["term"], link

    before = lives()
    with ThreadPoolExecutor() as pool:
        outputs = list(pool.map(lambda machine: machine.type(UPDATE), site.powered))
    for told in outputs:
        restarted, deferred = told.split("Service restarts being deferred")
        assert "systemctl restart" in restarted
        assert "nefia" not in restarted
        assert "nefia.service" in deferred
        assert "nefia-guard.service" in deferred
    assert "nefia.service" in site.healthy().type("needrestart -r l")
    assert lives() == before


def update_without_exemption(site: Site) -> None:
    """Show that the exemption is what holds needrestart back."""
    machine = follower(site)
    machine.type(f"mv /{EXEMPTION} /root/exemption")
    assert RESTART in machine.type("needrestart -r a")
    machine.type(f"mv /root/exemption /{EXEMPTION}")


def begin_restart_during_job(site: Site) -> NspawnMachine:
    leader = site.healthy()
    leader.type("systemd-run --unit=job flock /run/job sleep infinity")
    leader.type("nefia queue push --queue jobs 1")
    at_leisure(
        lambda: b"flock\0/run/job\0touch\0/run/job.done\0" in leader.command_lines(), "a job"
    )
    leader.type(f"{RESTART} --no-block")
    return leader


def await_restart(machine: NspawnMachine) -> None:
    at_leisure(lambda: "nefia" not in machine.run("systemctl", "list-jobs").stdout, "the restart")


def kill_unit_during_job(site: Site) -> None:
    """The services move although the job never ends."""
    leader = begin_restart_during_job(site)
    leader.type("systemctl kill --signal=KILL sleeper")
    await_restart(leader)
    assert "start_timeout" not in leader.journal("nefia")
    leader.type("systemctl stop job")


def restart_during_job(site: Site) -> None:
    leader = begin_restart_during_job(site)
    time.sleep(JOB_SECONDS)
    assert site.leader() is leader
    leader.type("test ! -e /run/job.done && systemctl stop job")
    await_restart(leader)
    leader.type("test -e /run/job.done")


def patch_in_turn(site: Site) -> None:
    before, after, _ = (block.text for block in blocks("docs/operate/patching.md"))
    upgrade, last_command = before.rsplit("&&", 1)
    assert last_command.strip() == "systemctl reboot"
    leader = site.healthy()
    term = leader.status()["term"]
    for machine in sorted(site.powered, key=lambda each: each is leader):
        machine.type(upgrade.replace("node-2", machine.node_id))
        machine.reboot()
        machine.type(after.replace("node-2", machine.node_id))
    assert site.leader().status()["term"] == term + 1


def has_stopped_guard_first(machine: NspawnMachine) -> bool:
    logged = machine.journal("nefia-guard").splitlines()
    return any("tenure_ends" in line and "the guard was told to end" in line for line in logged)


def restart_without_stop_order(site: Site) -> None:
    """Show that this unit is what lets the daemon go first."""
    leader = site.healthy()
    leader.type(f"systemctl mask --now nefia-stop-order; {SLOW_RESTART}")
    assert has_stopped_guard_first(leader)


def test_patch_day_pauses_a_session_only_as_a_switchover_does(site: Site, hub: ManualHub, debian):
    form_gateway(hub, debian)
    measure = partial(pause_of, hub, log_in(site, hub))
    in_update = measure(lambda: update_all_at_once(site))
    measure(lambda: update_without_exemption(site))
    switchovers = []
    restarts = []
    for _ in range(ROUNDS):
        leader = site.healthy()
        switchovers.append(measure(partial(leader.type, "nefia cluster transfer-leader")))
        restarts.append(measure(partial(site.healthy().type, RESTART)))
    print(f"medians: switchover {median(switchovers):.2f} s, restart {median(restarts):.2f} s")
    assert median(restarts) <= 2 * median(switchovers)
    assert in_update < min(switchovers) / 2
    further_restarts = (
        measure(partial(site.healthy().type, SLOW_RESTART)),
        measure(lambda: restart_during_job(site)),
        measure(lambda: kill_unit_during_job(site)),
    )
    assert max(further_restarts) <= 2 * max(switchovers)
    measure(lambda: patch_in_turn(site))
    for machine in site.powered:
        assert not has_stopped_guard_first(machine)
        assert "took_too_long" not in machine.journal("nefia-guard")
    restart_without_stop_order(site)
    machine = follower(site)
    machine.type("apt-get remove --yes nefia")
    assert not (machine.root / EXEMPTION).is_symlink()
    assert not machine.run("systemctl", "list-units", "--quiet", "nefia*.service").stdout
