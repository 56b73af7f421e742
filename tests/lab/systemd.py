"""A systemd in its own namespaces, for the units that the manual shows. It needs root."""

import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab.daemon import STOP_SECONDS
from tests.lab.hosts import Host
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.machines.nspawn import end_group, own_group
from tests.processes import lives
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


@contextmanager
def systemd_on(host: Host, units: Path) -> Iterator[tuple[str, ...]]:
    """Boot a systemd that loads only `units`. Yield the prefix for a command that is to see it."""
    for name in TARGETS:
        (units / f"{name}.target").write_text("[Unit]\nDefaultDependencies=no\n")
    for name in BUS:
        (units / name).symlink_to(SYSTEM_UNITS / name)
    log = units / "log"
    group = Path(tempfile.mkdtemp(prefix="nefia-", dir=own_group()))
    try:
        booting = host.keep("sh", "-c", BOOT, "sh", str(group), str(units), output=log)
        namespaces = ("--net", "--mount", "--pid", "--cgroup")
        prefix = ("nsenter", f"--target={only_child(booting)}", *namespaces)

        def has_booted() -> bool:
            assert lives(booting), log.read_text()
            start = (*prefix, "systemctl", "start", *BUS)
            return subprocess.run(start, capture_output=True, check=False).returncode == 0

        until(has_booted, "systemd has booted")
        yield prefix
    finally:
        # nsenter stops whenever its command does. PID 1 cannot end until that command is reaped.
        host.signal_all(signal.SIGCONT, "nsenter")
        end_group(group)


class MachineInSystemd(NamespaceMachine):
    """A machine whose `prefix` is that of `systemd_on`, and whose daemon is started by hand.

    To enter a PID namespace, nsenter forks. So the daemon is the child of `process`, which passes
    no signal on, and which stays stopped after the daemon has been frozen.
    """

    @property
    def pid(self) -> int:
        return only_child(super().pid)

    def kill(self) -> None:
        self._end_by(signal.SIGKILL)

    def stop(self) -> int:
        return self._end_by(signal.SIGTERM)

    def _end_by(self, number: signal.Signals) -> int:
        def is_reaped() -> bool:
            self.process.send_signal(signal.SIGCONT)
            return self.process.poll() is not None

        os.kill(self.pid, number)
        until(is_reaped, f"the daemon of {self} has ended", STOP_SECONDS)
        return self.process.returncode


def only_child(pid: int) -> int:
    """Wait until the process has a child, and return its pid."""
    children = Path(f"/proc/{pid}/task/{pid}/children")
    return int(until(children.read_text, f"{pid} has a child"))
