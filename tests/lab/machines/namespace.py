"""The cheapest machine: a daemon in a network namespace, which shares the test's files."""

import signal
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.lab.daemon import PATIENT, Daemon, certified
from tests.lab.machines.base import Kind, Machine, Place

RAFT_PORT = 9700


class NamespaceMachine(Daemon, Machine):
    """Nothing supervises its daemon, which runs only after `start`."""

    def __init__(
        self,
        place: Place,
        *,
        raft: dict[str, str] = PATIENT,
        release: str | None = None,
        tls: bool = False,
    ) -> None:
        Machine.__init__(self, place)
        address = f"{place.cables[-1].ip}:{RAFT_PORT}"
        files = certified(place.directory, place.name) if tls else None
        Daemon.__init__(self, place.directory, place.name, address, raft=raft, tls=files)
        self.release = release or Daemon.release

    def start_system(self, power: ExitStack) -> None:
        self.prefix = self.host.prefix
        self.root = Path(f"/proc/{self.host.pid}/root")
        power.callback(self._end_processes)

    def _end_processes(self) -> None:
        # All stop first, so that neither the daemon nor the guard can clean up.
        self.host.signal_all(signal.SIGSTOP)
        self.host.signal_all(signal.SIGKILL)
        if self.process is not None:
            self.process.wait()

    def argv(self, *arguments: str) -> list[str]:
        return [*self.prefix, *self.argv_of(self.release, *arguments)]

    def program(self) -> list[str]:
        return self.argv_of(self.release, "daemon")


def namespaces(
    *, raft: dict[str, str] = PATIENT, release: str | None = None, tls: bool = False
) -> Kind:
    """With `raft={}`, the daemons have the default timeouts. `release` is a commit."""
    return partial(NamespaceMachine, raft=raft, release=release, tls=tls)
