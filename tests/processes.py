"""What tests with real processes need to know of the machine."""

from __future__ import annotations

import itertools
import os
import socket
from pathlib import Path
from random import SystemRandom

from tests.waiting import until

FIRST_PORT = 10_000
PORT_COUNT = 10_000
"""Below the ephemeral range, so that no outgoing connection takes one while a node is down; and
below those that `nefia dev` chooses."""

_turns = itertools.count(SystemRandom().randrange(PORT_COUNT))


def free_ports(count: int) -> list[int]:
    """In turn, since those given before may not be bound yet. pytest's workers share none."""
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    share = PORT_COUNT // workers
    ports = (FIRST_PORT + worker * share + turn % share for turn in _turns)
    return list(itertools.islice(filter(_is_free, ports), count))


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def state_of(pid: int) -> str:
    """As /proc/pid/stat has it: T for stopped, Z for a zombie; empty once it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return ""


def lives(pid: int) -> bool:
    """A zombie does not: somebody else may have to reap what lost its parent."""
    return state_of(pid) not in ("", "Z", "X")


def pid_in(path: Path) -> int:
    """Of the process that writes its number there, once it has."""
    return int(until(lambda: path.exists() and path.read_text().strip(), f"a number in {path}"))


def memory_kib(pid: int) -> int:
    """What it has in memory."""
    with open(f"/proc/{pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmRSS"))


def open_files(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))
