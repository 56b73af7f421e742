"""Checks in the kernel's tables that a virtual IP is on only one host at a time."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from tests.lab.hosts import Host
from tests.waiting import SLOWDOWN, repeating

SAMPLE_SECONDS = 0.01 * SLOWDOWN
"""A shorter overlap may go unseen."""


def has_address(host: Host, address: str) -> bool:
    """A host whose eth0 is down has no routes and does not count, since it plays a machine without
    power."""
    tables = Path(f"/proc/{host.pid}/net")
    local = re.search(rf" {re.escape(address)}\s+/32 host LOCAL", (tables / "fib_trie").read_text())
    return local is not None and "eth0" in (tables / "route").read_text()


def holders(hosts: Mapping[str, Host], address: str) -> tuple[str, ...]:
    """Return the hosts that have the address at one moment.

    They are checked twice, because one pass could see the address both before and after a move.
    """
    hosts = dict(hosts)  # Another thread may add a host.
    first = [name for name, host in hosts.items() if has_address(host, address)]
    return tuple(name for name in first if has_address(hosts[name], address))


@contextmanager
def on_one_host(hosts: Mapping[str, Host], address: str) -> Iterator[dict[tuple[str, ...], float]]:
    """Yield the `holders` so far, with the Unix time at which they were first seen.

    Raises AssertionError at the end if several hosts had the address at once, or none ever had it.
    """
    seen: dict[tuple[str, ...], float] = {}
    with repeating(lambda: seen.setdefault(holders(hosts, address), time.time()), SAMPLE_SECONDS):
        yield seen
    overlaps = {names: at for names, at in seen.items() if len(names) > 1}
    assert not overlaps, f"{address} was on several hosts at once: {overlaps}"
    assert any(seen), f"{address} was never seen"
