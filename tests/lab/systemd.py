"""A systemd in its own namespaces, for the units that the manual shows. It needs root."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

from tests.lab.daemon import Daemon
from tests.lab.hosts import Host
from tests.opened import Opened
from tests.waiting import until

TARGETS = ("default", "sysinit", "basic", "shutdown", "sockets")
BUS = ("dbus.socket", "dbus.service")
SYSTEM_UNITS = Path("/lib/systemd/system")
BOOT = """
echo $$ > "$1/cgroup.procs"
exec unshare --pid --fork --kill-child --cgroup --mount-proc sh -c '
    umount --recursive /sys/fs/cgroup
    mount -t cgroup2 cgroup2 /sys/fs/cgroup && exec env -i PATH="$PATH" container=nefia \\
        SYSTEMD_UNIT_PATH="$0" /lib/systemd/systemd --log-target=null --show-status=no' "$2"
"""
"""Boots systemd as PID 1, with only the units of one directory."""


class Systemd(Opened):
    """A host with its own systemd, which loads only `units`."""

    def __init__(self, units: Path) -> None:
        self._units = units
        for name in TARGETS:
            (units / f"{name}.target").write_text("[Unit]\nDefaultDependencies=no\n")
        for name in BUS:
            (units / name).symlink_to(SYSTEM_UNITS / name)

    def open(self, stack: ExitStack) -> None:
        mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
        group = next(Path(where) for _, where, kind, *_ in mounts if kind == "cgroup2")
        self._group = group / f"nefia-{os.getpid()}"
        self._group.mkdir()
        stack.callback(until, self._is_removed, "its control groups are empty")
        self._host = stack.enter_context(Host())
        booting = self._host.keep("sh", "-c", BOOT, "sh", str(self._group), str(self._units))
        self.prefix = (
            "nsenter",
            f"--target={only_child(booting)}",
            *("--net", "--mount", "--pid", "--cgroup"),
        )
        until(lambda: self.systemctl("is-active", "default.target") == "active", "it has booted")
        self.systemctl("start", *BUS)

    def _is_removed(self) -> bool:
        """Remove the cgroups from the innermost outward. Return False while one has processes."""
        try:
            for path, _, _ in os.walk(self._group, topdown=False):
                os.rmdir(path)
        except OSError:
            return False
        return True

    def systemctl(self, *arguments: str) -> str:
        return Daemon.execute([*self.prefix, "systemctl", *arguments]).stdout.strip()


def only_child(pid: int) -> int:
    """Wait until the process has a child, and return its pid."""
    children = Path(f"/proc/{pid}/task/{pid}/children")
    return int(until(children.read_text, f"{pid} has a child"))
