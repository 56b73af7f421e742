"""What all kinds of machine have: power, cables, files and a shell."""

import subprocess
import time
from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from textwrap import indent
from typing import TypeAlias

from attrs import frozen

from tests.lab.hosts import Host
from tests.lab.network import Cable
from tests.lab.node import Node
from tests.opened import Opened
from tests.waiting import SLOWDOWN

COMMAND_SECONDS = 600.0 * SLOWDOWN
"""It only ends a hang. On busy cores, `scripts/install` on three machines takes minutes."""


@frozen
class Place:
    """Where a site puts a machine."""

    name: str
    directory: Path
    """It belongs to this machine alone."""
    cables: Sequence[Cable] = ()
    """The first leads to the clients, and the last to the other machines."""
    at_boot: Sequence[Callable[[Machine], object]] = ()
    """These prepare its network at each boot, before its system starts."""


class Machine(Node, Opened):
    """A node with a network of its own. Entering it boots it.

    Each boot makes a new `host`, so the kernel has forgotten all addresses, links and rules.
    """

    host: Host
    root: Path
    """Its file system, as seen from the test."""
    prefix: tuple[str, ...]
    """This goes before a command that is to run there as root. It holds until the next boot."""

    def __init__(self, place: Place) -> None:
        self.node_id = place.name
        self.directory = place.directory
        self.cables = place.cables
        self.is_on = False
        self._at_boot = place.at_boot
        self._power = ExitStack()

    def __repr__(self) -> str:
        return self.node_id

    @property
    def ip(self) -> str:
        """Its own address on the clients' network."""
        return self.cables[0].ip

    @property
    def mac(self) -> str:
        return self.cables[0].mac

    # Power.

    def open(self, stack: ExitStack) -> None:
        stack.callback(self.switch_off)
        self.boot()

    def boot(self) -> None:
        """Switch it on, and return once it takes commands."""
        self.host = self._power.enter_context(Host())
        for cable in self.cables:
            self._power.callback(cable.remove)
            cable.lay(self.host)
        for prepare in self._at_boot:
            prepare(self)
        self.is_on = True
        self.start_system(self._power)

    @abstractmethod
    def start_system(self, power: ExitStack) -> None:
        """Start what runs on `host`. Closing `power` must end it at once, without a clean-up."""

    def switch_off(self) -> None:
        """End all its processes and its network at once, without a packet."""
        if self.is_on:
            self.is_on = False
            # The link to the other machines goes first, so that they hear of no lost carrier.
            for cable in reversed(self.cables):
                with suppress(AssertionError):  # A test may have deleted the interface.
                    cable.pull()
        self._power.close()

    @property
    def is_running(self) -> bool:
        with suppress(OSError):
            return self.is_on and bool(self.pid)
        return False

    # Commands.

    def run(
        self, *argv: str, check: bool = True, seconds: float = COMMAND_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        """Run a command there as root. With `check`, a failure raises AssertionError."""
        assert self.is_on, f"{self} is off"
        done = subprocess.run(
            (*self.prefix, *argv), input="", capture_output=True, text=True, timeout=seconds
        )
        if check and done.returncode:
            told = f"{self}: {' '.join(argv)}: {done.returncode}\n{done.stdout}{done.stderr}"
            raise AssertionError(told)
        return done

    def succeeds(self, line: str) -> bool:
        return self.run("sh", "-c", line, check=False).returncode == 0

    def type(self, line: str, *, fails: bool = False) -> str:
        """Run a line as an operator types it, and print and return all its output.

        Raises AssertionError if it fails, or with `fails` if it succeeds.
        """
        print(f"{time.strftime('%T')} {self}# {line}", flush=True)
        done = self.run("sh", "-c", f"exec 2>&1; {line}", check=not fails)
        print(indent(done.stdout, " " * 9), end="", flush=True)
        assert bool(done.returncode) == fails, f"{self}: {line} should have failed"
        return done.stdout


Kind: TypeAlias = Callable[[Place], Machine]
"""Makes a machine that is not yet entered, such as the result of `namespaces()`."""
