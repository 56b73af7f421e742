"""Measure one cluster under load, and describe the machine that it ran on."""

import argparse
import os
import platform
import shutil
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from attrs import astuple, frozen

from nefia.base.errors import NefiaError, NotLeader
from nefia.cli.bench.load import Exchange, Load, LoadPlan, percentile
from nefia.cli.processes import cpu_seconds

SYNCS = 200
SYNC_BYTES = 4096
FASTEST_DISK_SECONDS = 20e-6
"""A file system that syncs faster than this keeps its files in memory."""
ATTEMPTS = 3
CHANGES = 10_000
"""CPU seconds are reported per this many changes."""
TUNNEL_PROGRAMS = {
    "ip": "iproute2",
    "nft": "nftables",
    "wg-quick": "wireguard-tools",
    "wireguard-go": "wireguard-go",
}
"""What a hub in network namespaces needs, for `require_programs`."""


class Cluster(Protocol):
    """A running cluster of any system."""

    @property
    def pids(self) -> Sequence[int]:
        """The process ids of its servers."""
        ...

    @property
    def leader(self) -> object:
        """A value that identifies its leader."""
        ...

    @property
    def changes(self) -> int:
        """The number of changes that its leader has applied."""
        ...

    def connect(self, payload_bytes: int) -> tuple[socket.socket, Exchange]:
        """Connect to the node to measure, and return the socket with the protocol to speak."""
        ...


@frozen
class Figures:
    """The results of one measurement."""

    changes_per_second: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    cpu_seconds: float
    """The CPU time of all servers together, per `CHANGES` changes."""
    client_cpu_seconds: float
    """The CPU time of the load generator, per `CHANGES` changes."""

    def row(self) -> tuple[float, ...]:
        """Return the figures in the order of `HEADERS`."""
        return astuple(self)


HEADERS = ("changes/s", "p50 ms", "p99 ms", "max ms", "CPU s", "client CPU s")


def measure(
    cluster: Cluster, plan: LoadPlan, payload_bytes: int, halfway: Callable[[], object] = str
) -> Figures:
    """Run the plan, and repeat it with a note on stderr if a request fails.

    On a busy machine a leader can lose its lease, which spoils the measurement. Raises NefiaError
    after `ATTEMPTS` failures.
    """
    for _ in range(ATTEMPTS - 1):
        try:
            return measure_once(cluster, plan, payload_bytes, halfway)
        except NefiaError as error:
            print(f"A measurement failed and is repeated: {error.code}: {error}", file=sys.stderr)
    return measure_once(cluster, plan, payload_bytes, halfway)


def measure_once(
    cluster: Cluster, plan: LoadPlan, payload_bytes: int, halfway: Callable[[], object] = str
) -> Figures:
    """Run the plan once. Raises NefiaError if a request fails or the leader changes.

    `halfway` is called once half of the plan is done, and must not block. Afterwards the leader
    must have applied every acknowledged change.
    """
    due = [halfway]

    def progress(share: float) -> None:
        if share >= 0.5 and due:
            due.pop()()

    leader, changes = cluster.leader, cluster.changes
    connection, exchange = cluster.connect(payload_bytes)
    with connection:
        before = cpu_of(cluster.pids)
        load = Load(connection, exchange, plan, progress)
        load.run()
        cpu = cpu_of(cluster.pids) - before
    if load.error:
        raise load.error
    if cluster.leader != leader:  # Forwarding hides that from the client.
        raise NotLeader("the leader has changed")
    applied = cluster.changes - changes
    assert applied >= len(load.latencies), (applied, len(load.latencies))
    ordered = sorted(load.latencies)
    per_change = CHANGES / len(ordered)
    return Figures(
        changes_per_second=len(ordered) / load.seconds,
        p50_ms=percentile(ordered, 0.50) * 1000,
        p99_ms=percentile(ordered, 0.99) * 1000,
        max_ms=ordered[-1] * 1000,
        cpu_seconds=cpu * per_change,
        client_cpu_seconds=load.cpu_seconds * per_change,
    )


def median(rounds: Sequence[Figures]) -> Figures:
    """Return the median of each figure, taken separately."""
    return Figures(*map(statistics.median, zip(*(each.row() for each in rounds), strict=True)))


def positive(text: str) -> int:
    """Parse an option that counts rounds or trials."""
    if (number := int(text)) < 1:
        raise argparse.ArgumentTypeError("it must be at least 1")
    return number


def require_known(
    parser: argparse.ArgumentParser, given: Iterable[str], known: Iterable[str]
) -> None:
    names = [*known]
    if unknown := [name for name in given if name not in names]:
        parser.error(f"{unknown[0]!r} is none of: {', '.join(names)}")


def require_programs(packages: Mapping[str, str]) -> None:
    """Exit unless this runs as root and finds these programs, each with its Debian package."""
    if os.geteuid() != 0:
        raise SystemExit("This benchmark makes network namespaces; run it as root.")
    if missing := [program for program in packages if not shutil.which(program)]:
        names = " ".join(sorted({packages[program] for program in missing}))
        raise SystemExit(f"This benchmark needs {', '.join(missing)}; run apt-get install {names}")


def cpu_of(pids: Iterable[int]) -> float:
    return sum(cpu_seconds(pid) or 0.0 for pid in pids)


def memory_mib(pid: int) -> float:
    """Return the resident memory of a process."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def sync_seconds(directory: Path) -> float:
    """Return the median time to append 4 KiB and fdatasync. Exits if the directory is in memory."""
    path = directory / "calibration"
    taken = []
    with path.open("wb", buffering=0) as file:
        for _ in range(SYNCS):
            begun = time.perf_counter()
            file.write(bytes(SYNC_BYTES))
            os.fdatasync(file.fileno())
            taken.append(time.perf_counter() - begun)
    path.unlink()
    found = statistics.median(taken)
    if found < FASTEST_DISK_SECONDS:
        raise SystemExit(f"{directory} is in memory; choose one on a disk with --directory")
    return found


def machine() -> str:
    """Describe the hardware, kernel, Python and load in one line."""
    with open("/proc/cpuinfo") as file:
        models = [line.partition(":")[2].strip() for line in file if line.startswith("model name")]
    return (
        f"{time.strftime('%Y-%m-%d')}, {os.cpu_count()} x {models[0] if models else '?'}, "
        f"Linux {platform.release()}, Python {platform.python_version()}, "
        f"load {os.getloadavg()[0]:.1f} before"
    )


def table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format a Markdown table, with three significant digits for floats."""
    lines = [headers, ["---"] * len(headers), *([shown(cell) for cell in row] for row in rows)]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def shown(value: object) -> str:
    match value:
        case float() if abs(value) >= 100:
            return f"{value:,.0f}"
        case float():
            return f"{value:.3g}"
        case int():
            return f"{value:,}"
    return str(value)
