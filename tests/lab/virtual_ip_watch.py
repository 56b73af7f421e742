"""Checks in the kernel's tables that a virtual IP is on only one host at a time."""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.lab.hosts import Host
from tests.lab.machines.base import Machine
from tests.waiting import SLOWDOWN, repeating

SAMPLE_SECONDS = 0.01 * SLOWDOWN
"""A shorter overlap may go unseen."""


def has_address(host: Host, address: str) -> bool:
    """A host whose eth0 is down has no routes, and does not count."""
    tables = Path(f"/proc/{host.pid}/net")
    local = re.search(rf" {re.escape(address)}\s+/32 host LOCAL", (tables / "fib_trie").read_text())
    return local is not None and "eth0" in (tables / "route").read_text()


def lists(machine: Machine, ip: str) -> bool:
    """Tell whether `ip address` shows it, even on an interface that is down. It may be IPv6."""
    return f" {ip}/" in machine.host.run("ip", "address")


def holders(machines: Sequence[Machine], address: str) -> tuple[Machine, ...]:
    """Return the machines that have the address at one moment.

    They are checked twice, because one pass could see the address both before and after a move.
    """

    def holds(machine: Machine) -> bool:
        with suppress(OSError):  # It is just losing its power.
            return machine.is_on and has_address(machine.host, address)
        return False

    first = [*filter(holds, machines)]
    return tuple(filter(holds, first))


@contextmanager
def on_one_host(
    machines: Sequence[Machine], address: str
) -> Iterator[dict[tuple[Machine, ...], float]]:
    """Yield the `holders` so far, with the Unix time at which they were first seen.

    Raises AssertionError at the end if several hosts had the address at once, or none ever had it.
    """
    seen: dict[tuple[Machine, ...], float] = {}
    with repeating(
        lambda: seen.setdefault(holders(machines, address), time.time()), SAMPLE_SECONDS
    ):
        yield seen
    overlaps = {owners: at for owners, at in seen.items() if len(owners) > 1}
    assert not overlaps, f"{address} was on several hosts at once: {overlaps}"
    assert any(seen), f"{address} was never seen"
