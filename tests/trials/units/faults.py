"""Faults that pick nefia's processes by their units, and nefia with a mechanism taken away."""

import os
import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.lab.freezer import has_freezer, unkillable
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.patched import Patch, planted
from tests.lab.site import Site

NO_WATCHDOG = Patch(
    "nefia/guard/watchdog.py", "        self._is_wanted = True\n", "        return\n"
)
SYSTEMD = "nefia/guard/kinds/systemd.py"
needs_freezer = pytest.mark.skipif(not has_freezer(), reason="needs the freezer of cgroup v1")


def signal_nefia(machine: NspawnMachine, number: signal.Signals) -> None:
    """Signal the daemon, the guard, their helpers and the fence units, but not the guard's
    services."""
    for procs in list(machine.system_slice.glob("nefia*.service/cgroup.procs")):
        with suppress(OSError):
            for pid in procs.read_text().split():
                with suppress(ProcessLookupError):
                    os.kill(int(pid), number)


@contextmanager
def frozen(machine: NspawnMachine) -> Iterator[None]:
    """The guard that systemd starts next could clean up, so it is kept from starting."""
    drop_in = "etc/systemd/system/nefia-guard.service.d/hold.conf"
    hold = machine.write(drop_in, "[Service]\nRestart=no\n")
    machine.run("systemctl", "daemon-reload")
    signal_nefia(machine, signal.SIGSTOP)
    try:
        yield
    finally:
        hold.unlink()
        signal_nefia(machine, signal.SIGCONT)
        machine.type("systemctl daemon-reload && systemctl start nefia-guard")


@contextmanager
def guard_stuck(machine: NspawnMachine) -> Iterator[None]:
    """Nothing confirms that the services are gone, so the old leader must not say so."""
    with unkillable(machine.main_pid("nefia-guard")):
        yield
        status = machine.status()
        assert {each["state"] for each in status["services"]} == {"stopping"}, status
        named = re.search("fencing has failed, and (.*?) may still run", status["warning"])
        assert named, status
        assert {*named[1].split(", ")} == {each["name"] for each in status["services"]}, status
        machine.refused("cluster", "status", "--check")


@contextmanager
def guard_and_daemon_stuck(machine: NspawnMachine) -> Iterator[None]:
    with unkillable(*(machine.main_pid(unit) for unit in ("nefia-guard", "nefia"))):
        yield


@contextmanager
def all_killed(machine: NspawnMachine) -> Iterator[None]:
    signal_nefia(machine, signal.SIGKILL)
    yield


@contextmanager
def without(site: Site, *patches: Patch) -> Iterator[None]:
    """Within the block, all machines run nefia with these changes to its source or its units."""
    changed = {}
    for machine in site.machines:
        [packages] = machine.root.glob("usr/lib/nefia/lib/*/site-packages")
        for patch in patches:
            root = packages if patch.file.endswith(".py") else machine.root / "lib/systemd/system"
            changed[root / patch.file] = planted(patch, root)
    original = {path: path.read_text() for path in changed}
    try:
        restart_with(site, changed)
        yield
    finally:
        restart_with(site, original)


def restart_with(site: Site, files: dict[Path, str]) -> None:
    for machine in site.machines:
        machine.type("systemctl stop nefia nefia-guard")
    for path, text in files.items():
        path.write_text(text)
    for machine in site.machines:
        machine.type("systemctl daemon-reload && systemctl start nefia")
