"""A hub whose daemon and guard run from the shipped units, under a systemd of the hub's own."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests import ROOT
from tests.end_to_end.vpn import Hub
from tests.end_to_end.vpn_network import shell
from tests.lab.hosts import Host
from tests.lab.machines.nspawn import end_group, own_group
from tests.lab.systemd import BOOT, BUS, SYSTEM_UNITS, TARGETS, only_child
from tests.processes import lives
from tests.waiting import IN_GUEST, until

DAEMON, GUARD = "nefia.service", "nefia-guard.service"

needs_guest = pytest.mark.skipif(not IN_GUEST, reason="needs the guest: nox -s release -- kernel")


class UnitHub(Hub):
    """Two drop-ins differ from production: the log is a file, and the test restarts the daemon."""

    def install(self, host: Host, stack: ExitStack) -> None:
        self.host = host
        shell(
            host,
            "mkdir -p /etc/nefia /var/lib/nefia",
            "mount -t tmpfs -o mode=755 tmpfs /etc/nefia",
            f"cp {self.config} /etc/nefia/nefia.yaml",
            "mount -t tmpfs -o mode=755 tmpfs /etc/systemd/system",
            f"mount --bind {self.state_dir} /var/lib/nefia",
        )
        group = Path(tempfile.mkdtemp(prefix=f"{self.node_id}-", dir=own_group()))
        stack.callback(end_group, group)
        units = self._write_units()
        booting = host.keep("sh", "-c", BOOT, "sh", str(group), str(units), output=units / "log")
        enter = ("--net", "--mount", "--pid", "--cgroup")
        self.prefix = ("nsenter", f"--target={only_child(booting)}", *enter)

        def has_booted() -> bool:
            assert lives(booting), (units / "log").read_text()
            return self._ask_systemd("start", *BUS).returncode == 0

        until(has_booted, "systemd has booted")

    def _write_units(self) -> Path:
        units = Path(tempfile.mkdtemp(prefix="units-", dir=self.config.parent))
        for name in TARGETS:
            (units / f"{name}.target").write_text("[Unit]\nDefaultDependencies=no\n")
        for name in BUS:
            (units / name).symlink_to(SYSTEM_UNITS / name)
        for name, more in ((DAEMON, "Restart=no\n"), (GUARD, "")):
            shutil.copy(ROOT / "packaging" / name, units)
            (units / f"{name}.d").mkdir()
            settings = f"[Service]\nStandardOutput=append:{self.log}\n{more}"
            (units / f"{name}.d/test.conf").write_text(settings)
        return units

    def _ask_systemd(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        argv = [*self.prefix, "systemctl", *arguments]
        return subprocess.run(argv, capture_output=True, text=True, check=False)

    def systemctl(self, *arguments: str) -> str:
        done = self._ask_systemd(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def program(self) -> list[str]:
        return ["systemctl", "start", "--wait", DAEMON]

    def kill(self) -> None:
        self.systemctl("kill", "--kill-whom=main", "--signal=KILL", DAEMON)
        self.process.wait()

    def guard_pid(self) -> int:
        return int(self.systemctl("show", "--property=MainPID", "--value", GUARD))
