"""What every program goes through: a start, a crash, a switchover and a power loss."""

import os
import re
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from nefia.linux import cgroups
from tests.lab import faults
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import PUSH, YAML, status_of
from tests.lab.site import Site
from tests.opened import Opened
from tests.waiting import at_leisure, repeating

SAMPLE_SECONDS = 0.01
MOVE_SECONDS = 120


def install(site: Site, files: Mapping[str, str], commands: Sequence[str] = ()) -> None:
    """Write the files, by their absolute paths, and type the commands on every machine."""
    for machine in site.machines:
        for path, text in files.items():
            machine.write(path.lstrip("/"), text)
        for command in commands:
            machine.type(command)


def set_services(machine: NspawnMachine, services: str) -> None:
    """Replace `services:` in the machine's nefia.yaml by this text, which begins with that key."""
    rest = re.sub(r"(?m)^services:.*\n([ -].*\n|\n)*", "", (machine.root / YAML).read_text())
    machine.write(YAML, rest + services)


def processes_in(groups: Sequence[Path]) -> set[int]:
    found: set[int] = set()
    for group in groups:
        with suppress(OSError):
            found.update(cgroups.members(group))
    return found


def main_process(pids: set[int]) -> int:
    """Return the first of the processes whose parent is not among them."""
    fields = {pid: Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids}
    roots = [pid for pid in pids if int(fields[pid][1]) not in pids]
    return min(roots, key=lambda pid: int(fields[pid][19]))


class Deployment(Opened):
    """Entering it pushes `services`, and waits until they run. Leaving it removes them.

    `name` is the service that is watched, and `unit` its unit if it has `kind: systemd`. The
    deployment fails if that service ever has processes on two machines at once. `works` tells
    whether the program does its job on a machine, and each step waits for that.
    """

    def __init__(
        self,
        site: Site,
        services: str,
        name: str,
        *,
        unit: str = "",
        works: Callable[[NspawnMachine], object] = lambda _: True,
    ) -> None:
        self.site = site
        self.name = name
        self._services = services
        self._group = unit or f"nefia-guard.service/nefia-*/{name}-*"
        self._works = works
        self._twice: list[str] = []

    def open(self, stack: ExitStack) -> None:
        stack.callback(self.assert_never_twice)
        stack.enter_context(repeating(self._look, SAMPLE_SECONDS))
        stack.callback(self._remove)
        self._push(self._services)
        self.leader()

    def _push(self, services: str) -> None:
        machine = self._ready()[0]
        set_services(machine, services)
        machine.type(PUSH)

    def _remove(self) -> None:
        self._push("services: []\n")
        at_leisure(lambda: not self.running(), f"{self.name} has stopped")

    # Looking at it.

    def processes(self, machine: NspawnMachine) -> set[int]:
        """Return the pids of the service's processes on a machine, as seen from here."""
        with suppress(OSError):  # A cgroup has gone while it was listed.
            return processes_in([*machine.system_slice.glob(self._group)])
        return set()

    def running(self) -> list[NspawnMachine]:
        """Check twice, because one pass could see the service both before and after its move."""
        first = [machine for machine in self.site.machines if self.processes(machine)]
        return [machine for machine in first if self.processes(machine)]

    def _look(self) -> None:
        if len(machines := self.running()) > 1:
            self._twice.append(f"{time.strftime('%T')}: {machines}")

    def assert_never_twice(self) -> None:
        assert not self._twice, f"{self.name} ran twice at {self._twice[0]}"

    def leader(self, *, but: NspawnMachine | None = None) -> NspawnMachine:
        """Wait until a machine runs all services and the program works, and return the machine."""

        def find() -> list[NspawnMachine]:
            others = [each for each in self.running() if each is not but]
            return [each for each in others if each.runs_services() and self._works(each)]

        return at_leisure(find, f"{self.name} works", MOVE_SECONDS)[0]

    def _ready(self) -> list[NspawnMachine]:
        """Wait until each machine could lead, and return them all.

        Unlike `Site.settle`, this does not wait for the minutes in which a failed node is suspect.
        """

        def could_lead(machine: NspawnMachine) -> bool:
            status = status_of(machine)
            return (
                bool(status.get("healthy")) and status["evidence"]["fitness"]["fitness"] != "unfit"
            )

        machines = self.site.machines
        at_leisure(lambda: all(map(could_lead, machines)), "all could lead", MOVE_SECONDS)
        return machines

    def last_lines(self, count: int = 100) -> str:
        """Return what `nefia service logs` prints on the leader."""
        return self.leader().ok("service", "logs", self.name, "-n", str(count))

    # The steps.

    def crash(self) -> None:
        """Kill the main process. Wait until all the others are gone, and it works again."""
        leader = self.leader()
        before = self.processes(leader)
        os.kill(main_process(before), signal.SIGKILL)
        at_leisure(lambda: not before & self.processes(leader), "its other processes have ended")
        self.leader()

    @contextmanager
    def switchover(self) -> Iterator[tuple[NspawnMachine, NspawnMachine]]:
        """Yield the old and the new leader while the operator waits for the switchover."""
        self._ready()
        old = self.leader()
        new = self.site.others(old)[0]
        with faults.switchover(old, to=new):
            yield old, new
        assert self.leader(but=old) is new

    def power_loss(self) -> None:
        """Switch the leader off until the program works elsewhere. Wait until it is back."""
        self._ready()
        old = self.leader()
        with faults.power_loss(old):
            self.leader(but=old)
        self._ready()
        assert self.running() == [self.leader()]


@contextmanager
def plain_unit(machine: NspawnMachine, name: str, text: str) -> Iterator[None]:
    """Run a unit without nefia, to see how its program behaves under systemd alone."""
    file = machine.write(f"etc/systemd/system/{name}", text)
    machine.type(f"systemctl daemon-reload && systemctl start {name}")
    try:
        yield
    finally:
        machine.type(f"systemctl stop {name}")
        file.unlink()
        machine.run("systemctl", "daemon-reload")
