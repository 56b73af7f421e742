"""Patch day (docs/operate/patching.md), with Debian's needrestart and one open `ssh` session.

The laptop reaches a server behind the hub, which also runs a unit and a worker. The update installs
the C library again, which every process uses.
"""

from __future__ import annotations

import shutil
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from statistics import median
from types import SimpleNamespace

from tests.end_to_end.office import IPV4
from tests.lab.conversations import Conversation
from tests.lab.machines.images import with_packages
from tests.lab.machines.nspawn import Machine
from tests.lab.ssh import ssh, start_sshd
from tests.lab.tunnels import Ping, longest_gap
from tests.manual.pages import blocks
from tests.trials.hub import PATIENT_CONFIG, VIRTUAL_IP, Hub, join, status_of
from tests.trials.package_steps import EXEMPTION, invocations, reboot
from tests.waiting import at_leisure, until

APT = "apt-get install --yes --no-install-recommends"
DOWNLOAD = f"{APT} --download-only --reinstall needrestart libc6 && apt-get upgrade --yes -d"
UPDATE = f"DEBIAN_FRONTEND=noninteractive NEEDRESTART_MODE=a {APT} --reinstall libc6"
"""Ubuntu Server restarts without asking, which is the mode `a`."""
RESTART = "systemctl restart nefia-guard.service nefia.service"
SLOW_RESTART = "systemctl restart --no-block nefia-guard; sleep 0.2; systemctl restart nefia"
"""The two requests of `RESTART` race with systemd's work on the first. Here they always lose."""
SERVICES = """\
services:
  - {name: unit, kind: systemd, unit: sleeper.service}
  - name: worker
    kind: command
    run: [/usr/bin/nefia, queue, work, --queue=jobs, --, flock, /run/job, touch, /run/job.done]
    stop_timeout: 10m
"""
SERVER_ON_SWITCH = "10.99.0.50"
ROUNDS = 3
JOB_SECONDS = 8
"""This is longer than the guard's delay and its stop budget together."""


def prepare(hub: Hub, machine: Machine) -> None:
    release = machine.run("sh", "-c", ". /etc/os-release; echo $VERSION_CODENAME").stdout.strip()
    archives = "var/cache/apt/archives"
    for package in with_packages(release, "needrestart", DOWNLOAD).glob(f"{archives}/*.deb"):
        shutil.copy(package, machine.root / archives)
    hub.type(machine, f"DEBIAN_FRONTEND=noninteractive {APT} needrestart", shows=False)
    unit = machine.root / "etc/systemd/system/sleeper.service"
    unit.write_text("[Service]\nExecStart=sleep infinity\n")
    # The container may not change its own network's sysctls.
    sysctls = ("net.ipv4.ip_forward=1", "net.netfilter.nf_conntrack_events=1")
    machine.host.run("sysctl", "-qw", *sysctls)
    machine.host.run("ip", "route", "add", IPV4.server, "via", SERVER_ON_SWITCH)


def form_gateway(hub: Hub) -> None:
    first, *others = [hub.add(f"node-{n}") for n in (1, 2, 3)]
    for machine in hub.machines:
        prepare(hub, machine)
    cluster = PATIENT_CONFIG.partition("services:")[0]
    (first.root / "etc/nefia/nefia.yaml").write_text(cluster + SERVICES)
    hub.type(first, f"nefia tunnel init --virtual-ip {VIRTUAL_IP}/24 --nat")
    hub.type(first, "nefia cluster init --tls && systemctl enable --now nefia")
    for machine in others:
        join(hub, first, machine)
    hub.type(first, "nefia tunnel add laptop --output /root/wg0.conf")
    file = hub.directory / "wg0.conf"
    text = (first.root / "root/wg0.conf").read_text()
    lines = [each for each in text.splitlines() if not each.startswith("AllowedIPs")]
    file.write_text("\n".join([*lines, f"AllowedIPs = 10.77.0.0/24, {IPV4.server}/32\n"]))
    hub.remote.run("wg-quick", "up", str(file))
    hub.settled()


def log_in(hub: Hub, stack: ExitStack) -> socket.socket:
    server = hub.add_host(stack, SERVER_ON_SWITCH)
    server.run("ip", "address", "add", f"{IPV4.server}/32", "dev", "eth0")
    office = SimpleNamespace(directory=hub.directory, server=server, laptops=[hub.remote])
    start_sshd(office)
    return stack.enter_context(ssh(office, "cat"))


def pause_of(hub: Hub, keyboard: socket.socket, act: Callable[[], object]) -> float:
    """Return the tunnel's longest silence during `act`. The session has to survive it.

    The session's own pause is too coarse to compare, since TCP doubles its waits.
    """
    ping = Ping(hub.remote)
    keyboard.settimeout(10)
    keyboard.sendall(b"\n")
    until(lambda: keyboard.recv(1 << 16).endswith(b"\n"), "the earlier echoes have arrived")
    end = keyboard.dup()
    with closing(Conversation(end, end, echo=True)) as typing:
        until(lambda: typing.is_under_way, "the session echoes")
        hub.settled()
        act()
        hub.settled()
        typing.check()
        until(lambda: typing.is_decided, "the session echoes or ends")
        assert typing.survived, typing.error
    silence = longest_gap(ping.end())
    hub.say(f"the tunnel was silent for {silence:.2f} s, and the session for {typing.pause:.2f} s")
    return silence


def update_all_at_once(hub: Hub) -> None:
    def lives() -> object:
        link = hub.leader().host.run("ip", "-oneline", "link", "show", "wg0")
        return invocations(hub), status_of(hub.leader())["term"], link

    before = lives()
    with ThreadPoolExecutor() as pool:
        outputs = list(pool.map(lambda machine: hub.type(machine, UPDATE), hub.machines))
    for told in outputs:
        restarted, deferred = told.split("Service restarts being deferred")
        assert "systemctl restart" in restarted
        assert "nefia" not in restarted
        assert "nefia.service" in deferred
        assert "nefia-guard.service" in deferred
    assert "nefia.service" in hub.type(hub.settled(), "needrestart -r l")
    assert lives() == before


def update_without_exemption(hub: Hub) -> None:
    """Show that the exemption is what holds needrestart back."""
    machine = hub.follower()
    hub.type(machine, f"mv /{EXEMPTION} /root/exemption")
    assert RESTART in hub.type(machine, "needrestart -r a")
    hub.type(machine, f"mv /root/exemption /{EXEMPTION}")


def begin_restart_during_job(hub: Hub) -> Machine:
    leader = hub.settled()
    hub.type(leader, "systemd-run --unit=job flock /run/job sleep infinity")
    hub.type(leader, "nefia queue push --queue jobs 1")
    at_leisure(
        lambda: b"flock\0/run/job\0touch\0/run/job.done\0" in leader.command_lines(), "a job"
    )
    hub.type(leader, f"{RESTART} --no-block")
    return leader


def await_restart(machine: Machine) -> None:
    at_leisure(lambda: "nefia" not in machine.run("systemctl", "list-jobs").stdout, "the restart")


def kill_unit_during_job(hub: Hub) -> None:
    """The services move although the job never ends."""
    leader = begin_restart_during_job(hub)
    hub.type(leader, "systemctl kill --signal=KILL sleeper")
    await_restart(leader)
    assert "start_timeout" not in leader.run("journalctl", "--unit=nefia").stdout
    hub.type(leader, "systemctl stop job")


def restart_during_job(hub: Hub) -> None:
    leader = begin_restart_during_job(hub)
    time.sleep(JOB_SECONDS)
    assert hub.leader() is leader
    hub.type(leader, "test ! -e /run/job.done && systemctl stop job")
    await_restart(leader)
    hub.type(leader, "test -e /run/job.done")


def patch_in_turn(hub: Hub) -> None:
    before, after = (block.text for block in blocks("docs/operate/patching.md"))
    upgrade, last_command = before.rsplit("&&", 1)
    assert last_command.strip() == "systemctl reboot"
    leader = hub.settled()
    term = status_of(leader)["term"]
    for machine in sorted(hub.machines, key=lambda each: each is leader):
        hub.type(machine, upgrade.replace("node-2", machine.name))
        reboot(hub, machine)
        hub.type(machine, after.replace("node-2", machine.name))
    assert status_of(hub.leader())["term"] == term + 1


def has_stopped_guard_first(machine: Machine) -> bool:
    logged = machine.run("journalctl", "--unit=nefia-guard").stdout.splitlines()
    return any("tenure_ends" in line and "the guard was told to end" in line for line in logged)


def restart_without_stop_order(hub: Hub) -> None:
    """Show that this unit is what lets the daemon go first."""
    leader = hub.settled()
    hub.type(leader, f"systemctl mask --now nefia-stop-order; {SLOW_RESTART}")
    assert has_stopped_guard_first(leader)


def patch_day(hub: Hub) -> None:
    form_gateway(hub)
    with ExitStack() as stack:
        measure = partial(pause_of, hub, log_in(hub, stack))
        in_update = measure(lambda: update_all_at_once(hub))
        measure(lambda: update_without_exemption(hub))
        switchovers = []
        restarts = []
        for _ in range(ROUNDS):
            leader = hub.settled()
            switchovers.append(measure(partial(hub.type, leader, "nefia cluster transfer-leader")))
            restarts.append(measure(partial(hub.type, hub.settled(), RESTART)))
        hub.say(
            f"medians: switchover {median(switchovers):.2f} s, restart {median(restarts):.2f} s"
        )
        assert median(restarts) <= 2 * median(switchovers)
        assert in_update < min(switchovers) / 2
        further_restarts = (
            measure(partial(hub.type, hub.settled(), SLOW_RESTART)),
            measure(lambda: restart_during_job(hub)),
            measure(lambda: kill_unit_during_job(hub)),
        )
        assert max(further_restarts) <= 2 * max(switchovers)
        measure(lambda: patch_in_turn(hub))
    for machine in hub.machines:
        assert not has_stopped_guard_first(machine)
        assert "took_too_long" not in machine.run("journalctl", "--unit=nefia-guard").stdout
    restart_without_stop_order(hub)
    machine = hub.follower()
    hub.type(machine, "apt-get remove --yes nefia", shows=False)
    assert not (machine.root / EXEMPTION).is_symlink()
    assert not machine.run("systemctl", "list-units", "--quiet", "nefia*.service").stdout


SCENARIOS = (patch_day,)
