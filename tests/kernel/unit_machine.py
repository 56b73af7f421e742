"""A machine whose daemon and guard run from the shipped units, under a systemd of its own."""

import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests import ROOT
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.node import Node
from tests.lab.systemd import systemd_on
from tests.waiting import IN_GUEST

DAEMON, GUARD = "nefia.service", "nefia-guard.service"

needs_guest = pytest.mark.skipif(not IN_GUEST, reason="needs the guest: nox -s release -- kernel")


class UnitMachine(NamespaceMachine):
    """Two drop-ins differ from production: the log is a file, and the test restarts the daemon."""

    pid = Node.pid
    """`process` is only the `systemctl` that waits for the daemon."""

    def start_system(self, power: ExitStack) -> None:
        super().start_system(power)
        self._system = power
        self.host.shell(
            "mkdir -p /etc/nefia /var/lib/nefia",
            "mount -t tmpfs -o mode=755 tmpfs /etc/nefia",
            "mount -t tmpfs -o mode=755 tmpfs /etc/systemd/system",
            f"mount --bind {self.state_dir} /var/lib/nefia",
        )

    def start(self) -> None:
        """systemd boots only now, since it would not see what a test mounts afterwards."""
        if self.prefix == self.host.prefix:
            self.prefix = self._system.enter_context(systemd_on(self.host, self._write_units()))
        self.host.run("cp", str(self.config), "/etc/nefia/nefia.yaml")
        super().start()

    def _write_units(self) -> Path:
        units = Path(tempfile.mkdtemp(prefix="units-", dir=self.directory))
        for name, more in ((DAEMON, "Restart=no\n"), (GUARD, "")):
            shutil.copy(ROOT / "packaging" / name, units)
            (units / f"{name}.d").mkdir()
            settings = f"[Service]\nStandardOutput=append:{self.log}\n{more}"
            (units / f"{name}.d/test.conf").write_text(settings)
        return units

    def argv(self, *arguments: str) -> list[str]:
        """Outside systemd's namespaces, the fork server can spare a command its imports."""
        return [*self.host.prefix, *self.argv_of(None, *arguments)]

    def program(self) -> list[str]:
        return ["systemctl", "start", "--wait", DAEMON]

    def kill(self) -> None:
        self.run("systemctl", "kill", "--kill-whom=main", "--signal=KILL", DAEMON)
        assert self.process is not None
        self.process.wait()

    def main_pid(self, unit: str) -> int:
        return int(self.run("systemctl", "show", "--property=MainPID", "--value", unit).stdout)
