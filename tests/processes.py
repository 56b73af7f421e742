"""Helpers for tests with real processes: free ports, and facts from /proc."""

import atexit
import itertools
import os
import signal
import socket
from contextlib import suppress
from functools import cache
from pathlib import Path
from random import SystemRandom

from nefia.cli.processes import cpu_seconds
from tests.waiting import at_leisure, until

FIRST_PORT = 10_400
PORT_COUNT = 9_600
"""The ports are below the ephemeral range, so that no outgoing connection takes one while a node is
down. They are also below those that `nefia dev` chooses, and above 10080, which browsers refuse."""
PORTS_PER_PROCESS = 400

_turns = itertools.count(SystemRandom().randrange(PORTS_PER_PROCESS))


def free_ports(count: int) -> list[int]:
    """Hand out ports in turn, since earlier ones may not be bound yet."""
    first, _ = _own_ports()
    ports = (first + turn % PORTS_PER_PROCESS for turn in _turns)
    return list(itertools.islice(filter(_is_free, ports), count))


@cache
def _own_ports() -> tuple[int, socket.socket]:
    """Reserve a range, so that no other test or trial takes a port while its node is down.

    Returns the first port, and the abstract socket whose name is the reservation.
    """
    reservation = socket.socket(socket.AF_UNIX)
    atexit.register(reservation.close)
    for first in range(FIRST_PORT, FIRST_PORT + PORT_COUNT, PORTS_PER_PROCESS):
        with suppress(OSError):
            reservation.bind(f"\0nefia-test-ports-{first}")
            return first, reservation
    raise AssertionError("other tests have reserved all ports")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def state_of(pid: int) -> str:
    """Return the state from /proc/PID/stat, such as T (stopped) or Z (zombie), or "" if it is
    gone.
    """
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return ""


def lives(pid: int) -> bool:
    """Return whether the process runs. A zombie does not, as an orphan may wait to be reaped."""
    return state_of(pid) not in ("", "Z", "X")


def obeys_a_stop(pid: int) -> bool:
    """Stop the process, and return whether it lives. A SIGKILL that was on its way comes first."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGSTOP)
    until(lambda: state_of(pid) == "T" or not lives(pid), "the process stops or ends")
    return lives(pid)


def wait_idle(pid: int) -> None:
    """Wait until the process has done its work, and sleeps from one look to the next."""
    spent = [-1.0]

    def rests() -> bool:
        spent.append(cpu_seconds(pid))
        return spent[-1] == spent[-2] and state_of(pid) == "S"

    at_leisure(rests, "the process is idle")


def cpu_wait_seconds(pid: int) -> float:
    """Return how long the process's main thread has been on a run queue, without running."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9


def pid_in(path: Path) -> int:
    """Wait until a process has written its pid to `path`, and return it."""
    return int(until(lambda: path.exists() and path.read_text().strip(), f"a number in {path}"))


def memory_kib(pid: int) -> int:
    """Return the process's resident memory."""
    with open(f"/proc/{pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmRSS"))


def open_files(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def rollup_kib(pid: int, field: str) -> int:
    """Return a field of /proc/PID/smaps_rollup, such as Pss."""
    with open(f"/proc/{pid}/smaps_rollup") as rollup:
        return next(int(line.split()[1]) for line in rollup if line.startswith(f"{field}:"))


def anonymous_kib(pid: int) -> int:
    """Return the memory that is not a file's, which is where a leak shows."""
    return rollup_kib(pid, "Pss_Anon")
