"""What an operator does with the Debian package, and what may befall a machine that runs it."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.lab.machines.images import INSTALL
from tests.lab.machines.nspawn import Machine
from tests.manual.pages import program
from tests.trials.hub import Hub, elections
from tests.waiting import until
from tools.debian_package import ROOT, build, build_system

EXEMPTION = "etc/needrestart/conf.d/nefia-units.conf"
LATE_SECONDS = 3.0
"""A machine gets its address this long after its systemd has started nefia."""


def packages(commit: str, release: str, directory: Path) -> tuple[Path, Path]:
    """Build the packages of an earlier commit and of this checkout."""
    source = directory / "earlier"
    subprocess.run(["git", "clone", "--quiet", "--shared", "-n", ROOT, source], check=True)
    commit = subprocess.check_output(["git", "rev-parse", commit], cwd=ROOT, text=True).strip()
    subprocess.run(["git", "checkout", "--quiet", "--detach", commit], cwd=source, check=True)
    build_system(release)  # Both builds need it, and only one may make it.
    with ThreadPoolExecutor() as pool:
        earlier = pool.submit(build, source, release, directory / "earlier-package")
        later = pool.submit(build, ROOT, release, directory / "later-package")
    return earlier.result(), later.result()


def install(hub: Hub, machine: Machine, package: Path) -> None:
    shutil.copy(package, machine.root / "var/tmp")
    hub.type(machine, f"{INSTALL} /var/tmp/{package.name}", shows=False)


def upgrade(hub: Hub, package: Path, directory: Path) -> None:
    """Upgrade by the playbook, with an `ssh` that enters the machines. The leader changes once."""
    cases = (f'{m.name}) shift; exec {shlex.join(m.prefix)} sh -c "$*";;' for m in hub.machines)
    scripts = {
        "ssh": "\n".join(("#!/bin/sh", "case $1 in", *cases, "*) exit 255;;", "esac")),
        "upgrade.sh": program("docs/operate/upgrading.md", "upgrade.sh"),
    }
    for name, text in scripts.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    before, started, began = elections(hub), invocations(hub), int(time.time())
    names = [machine.name for machine in hub.machines]
    hub.say(f"upgrade.sh {package.name} {' '.join(names)}")
    environment = os.environ | {"PATH": f"{directory}:{os.environ['PATH']}"}
    subprocess.run(["upgrade.sh", package, *names], env=environment, input=b"", check=True)
    assert not started & invocations(hub), "a daemon or a guard of the earlier package still runs"
    causes = [cause for term, cause in elections(hub).items() if term not in before]
    hub.say(f"elections meanwhile: {causes}")
    assert ["transferred the leadership" in cause for cause in causes] == [True]
    for machine in hub.machines:
        logged = machine.run("journalctl", "--unit=nefia", f"--since=@{began}").stdout
        assert "reason=SIGTERM" in logged, logged
        assert "guard_lost" not in logged, "a guard was stopped before its daemon"


def invocations(hub: Hub) -> set[str]:
    """Return systemd's invocation ids of all running daemons and guards."""
    show = ("systemctl", "show", "--value", "--property=InvocationID", "nefia", "nefia-guard")
    return {each for machine in hub.machines for each in machine.run(*show).stdout.split()}


def try_units(hub: Hub) -> None:
    """The guard's sandbox denies it nothing, and a reload with a faulty nefia.yaml fails."""
    machine = hub.follower()
    run = "_SYSTEMD_INVOCATION_ID=$(systemctl show --value -p InvocationID nefia-guard)"
    logged = hub.type(machine, f"journalctl -o cat {run}", shows=False)
    assert "guard_ready" in logged, logged
    assert "not_urgent" not in logged, logged
    assert "memory_not_locked" not in logged, logged
    hub.type(machine, "systemctl reload nefia")
    hub.type(machine, "echo 'broken: [' >> /etc/nefia/nefia.yaml; ! systemctl reload nefia")
    hub.type(machine, "systemctl is-active nefia")
    hub.type(machine, "sed -i '$d' /etc/nefia/nefia.yaml; systemctl reload nefia")


def reinstall(hub: Hub, machine: Machine) -> None:
    """Reinstalling the package restarts the units that were running, whether enabled or not."""
    again = "dpkg --install /var/cache/apt/nefia.deb"
    hub.type(machine, f"systemctl stop nefia && {again} && ! systemctl is-active nefia")
    hub.type(machine, "systemctl disable nefia && systemctl start nefia")
    hub.type(machine, f"{again} && systemctl is-active nefia && systemctl enable nefia")


def remove(hub: Hub) -> None:
    """Removal keeps data, keys and configuration. A purge keeps only the services' files."""
    machine = hub.follower()
    data, configuration = machine.root / "var/lib/nefia", machine.root / "etc/nefia"
    machine.run("grep", "override_rc", f"/{EXEMPTION}")
    hub.type(machine, "apt-get remove --yes nefia", shows=False)
    assert not (machine.root / EXEMPTION).is_symlink()
    assert not (machine.root / "usr/bin/nefia").exists()
    assert (data / "cluster").is_dir()
    assert (configuration / "cluster-key.pem").is_file()
    hub.type(machine, "apt-get purge --yes nefia", shows=False)
    assert not data.exists()
    left = {path.name for path in configuration.iterdir()}
    assert left == {"portal-cert.pem", "portal-key.pem"}, left


# Faults.


def transfer(hub: Hub, leader: Machine) -> None:
    hub.type(leader, f"nefia cluster transfer-leader --to {hub.follower().name}")


def kill(hub: Hub, leader: Machine) -> None:
    hub.type(leader, "systemctl kill --signal=KILL nefia")


def kill_guard(hub: Hub, leader: Machine) -> None:
    hub.type(leader, "kill -9 $(systemctl show --value --property=MainPID nefia-guard)")


def reboot(hub: Hub, leader: Machine) -> None:
    hub.say(f"{leader.name}# systemctl reboot")
    leader.run("systemctl", "reboot", check=False)  # The reboot may kill the command itself.
    leader.await_shutdown()
    leader.boot()


def cut_power(hub: Hub, leader: Machine) -> None:
    """The machine returns without a network at first, like one that waits for DHCP."""
    hub.say(f"{leader.name}: its power is cut; back, it gets its address {LATE_SECONDS:.0f} s late")
    leader.cut_power()
    leader.boot()
    status = ("systemctl", "show", "--property=StatusText", "nefia")
    until(lambda: "Waiting" in leader.run(*status).stdout, "the daemon waits for its address")
    hub.type(leader, shlex.join(status))
    time.sleep(LATE_SECONDS)
    leader.connect()


FAULTS: dict[str, Callable[[Hub, Machine], None]] = {
    "transfer-leader": transfer,
    "kill -9 of the daemon": kill,
    "kill -9 of the guard": kill_guard,
    "reboot": reboot,
    "power cut": cut_power,
}
