"""Three machines under the shipped units, which mount /var/nas from a real NFS server.

The server is on the clients' network, and Raft has a backbone, so that each link can be cut alone.
"""

import shutil
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.kernel.unit_machine import UnitMachine
from tests.lab import faults, nfs
from tests.lab.network import BACKBONE
from tests.lab.site import Site
from tests.waiting import at_leisure

NAS = "/var/nas"
PACKAGED_UNITS = Path("/lib/systemd/system")


class NasMachine(UnitMachine):
    """Its systemd also loads `packaged`, and what is written to /etc/systemd/system."""

    packaged = ("postgresql@.service", "mariadb.service", "redis-server.service")

    def _write_units(self) -> Path:
        units = super()._write_units()
        for name in self.packaged:
            shutil.copy(PACKAGED_UNITS / name, units)
        self.host.shell(
            f"cp -a /etc/systemd/system/. {units}",
            f"mount --bind {units} /etc/systemd/system",
            "mount --make-rshared /",  # As systemd does on a real machine.
        )
        return units

    def switch_off(self) -> None:
        """The kernel is the test's too, so the share is unmounted while there is a cable."""
        if self.is_on:
            nfs.let_go(self.host)
            self.host.run("umount", NAS, check=False)
        super().switch_off()

    def accept_data(self) -> str:
        """The command asks systemd for a fence, so it has to run in systemd's namespaces."""
        done = self.run("nefia", "data", "accept")
        return done.stdout + done.stderr

    def has_gate(self) -> bool:
        return "nefia_shares" in self.host.run("nft", "list", "tables")


@contextmanager
def nas_site(directory: Path, count: int = 3) -> Iterator[tuple[Site, nfs.NfsServer]]:
    with Site(directory, NasMachine, count=0, backbone=BACKBONE) as site:
        server = site.add(nfs.NfsServer(site.add_host(9), "192.0.2.9"))
        for _ in range(count):
            server.mount(site.add_machine().host, NAS)
        try:
            yield site, server
        except BaseException:
            traceback.print_exc()  # The end of the site may hang, and its error would hide this.
            for machine in site.machines:
                print(f"--- {machine}\n{machine.log_text[-12000:]}")
            raise


@contextmanager
def isolation(machine: NasMachine) -> Iterator[None]:
    """Both of its links are cut."""
    with faults.pulled_cable(machine), faults.partition(machine):
        yield


@contextmanager
def isolation_and_reload(machine: NasMachine) -> Iterator[None]:
    """Its firewall is reloaded while its gate is shut, and the share's link returns first."""
    with faults.partition(machine):
        with faults.pulled_cable(machine):
            yield
        for _ in range(5):
            machine.host.run("nft", "flush", "ruleset")
            time.sleep(1)


@contextmanager
def killed_guard_in_a_cut(machine: NasMachine) -> Iterator[None]:
    """Nobody is left to sync, and the next guard waits for processes that hang in `close`."""
    with faults.pulled_cable(machine), faults.kill_guard(machine):
        yield


@contextmanager
def killed_daemon_in_a_cut(machine: NasMachine) -> Iterator[None]:
    """The next daemon has to start behind the shut gate."""
    with faults.pulled_cable(machine), faults.kill(machine):
        yield


OF_LINKS = {
    "switchover": faults.switchover,
    "both links": isolation,
    "the link to the members": faults.partition,
    "the link to the share": faults.pulled_cable,
}
OF_PROCESSES = {
    "a frozen daemon": faults.freeze,
    "a killed guard": killed_guard_in_a_cut,
    "a killed daemon": killed_daemon_in_a_cut,
    "a firewall's reload": isolation_and_reload,
}
with_each_fault = pytest.mark.parametrize(
    "faults_by_name", [OF_LINKS, OF_PROCESSES], ids=["links", "processes"]
)
"""Each half takes the emulator about half an hour."""


def await_return(old: NasMachine) -> None:
    """Wait until the old leader has no gate, and has written all that it still wants to."""
    at_leisure(lambda: not old.has_gate(), f"{old} has no gate")
    old.host.run("sync", "-f", NAS)
