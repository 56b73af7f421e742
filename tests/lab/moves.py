"""The events that an open connection has to survive. Each is made of one or more `faults`."""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, TypeAlias

from tests.lab import faults
from tests.lab.machines.base import Machine
from tests.lab.site import Site

Fault: TypeAlias = Callable[[Machine], AbstractContextManager[float]]
EVENTS = ("switchover", "kill", "power loss", "upgrade", "away and back")


class Moves:
    """During `away_seconds` TCP moves on, beyond the windows that the first machine knows."""

    def __init__(self, site: Site, away_seconds: float = 0.5) -> None:
        self.site = site
        self._away_seconds = away_seconds

    def settle(self) -> None:
        self.site.settle()

    def in_turn(self) -> list[Any]:
        """Return the machines in the order of a rolling upgrade, which ends with the leader."""
        machines = self.site.machines
        after = machines.index(self.site.serving()) + 1
        return machines[after:] + machines[:after]

    def switch_over(self, to: Machine | None = None) -> Any:
        """Move the services, by default to the next in turn. Return the machine that runs them."""
        following, *_, old = self.in_turn()
        with faults.switchover(old, to or following):
            pass
        return self.site.serving(but=old)

    def restart(self, machine: Machine) -> None:
        with faults.stop(machine):
            pass
        self.settle()

    @contextmanager
    def after(self, event: str, to: Machine | None = None) -> Iterator[None]:
        """Cause one of `EVENTS`, and wait for the services. A fault lasts until the block ends.

        `to` is the target of a switchover.
        """
        old = self.site.serving()
        with ExitStack() as lasting:
            match event:
                case "switchover":
                    self.switch_over(to)
                case "kill":
                    lasting.enter_context(faults.kill(old))
                case "power loss":
                    lasting.enter_context(faults.power_loss(old))
                case "upgrade":
                    for machine in self.in_turn():
                        self.restart(machine)
                case "away and back":
                    self.switch_over(to)
                    time.sleep(self._away_seconds)
                    assert self.switch_over(to=old) is old
                case _:
                    raise AssertionError(f"no such event: {event}")
            self.site.serving()
            yield
