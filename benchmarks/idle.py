"""Measure the CPU and memory of an idle leader with the README's hub, beside an idle etcd leader.

    python -m benchmarks.idle [--before COMMIT ...] [--rounds 5] [--seconds 20]

It needs root. The working tree, each commit and etcd run at the same time, each as three nodes. All
of nefia runs on this command's Python. CPU is the median of the rounds, in percent of one core, and
includes the programs that a process has waited for. Memory is that at the end:

* `PSS` is the kernel's figure. It divides each page among all processes that map it, so the leader
  is charged a third or less of the interpreter and the libraries.
* `alone` counts each page of the leader's processes once, and in full. That is their PSS on a
  machine where nothing else maps those pages, and so the most that a real gateway would show.
* `growth` is the trend of the anonymous memory after the first round. It takes a long run, such as
  `--rounds 60 --seconds 60`, since a single page in a minute is 0.25 MB an hour.

Without the kernel's WireGuard module the hub runs on wireguard-go. It is shown, but is no part of
nefia's sum. The module's own cost would not be counted either.
"""

import argparse
import os
import re
import signal
import statistics
import sys
import tempfile
import time
from array import array
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from attrs import Factory, define

from benchmarks.peers.etcd import EtcdCluster
from nefia.cli.processes import listeners_at
from tests.end_to_end.readme_hub import WIREGUARD_GO, form_readme_hub, processes_of
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.processes import anonymous_kib, rollup_kib

SETTLE_SECONDS = 5.0
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
PRESENT, FRAME = 1 << 63, (1 << 55) - 1
"""The bits of an entry of /proc/PID/pagemap: proc_pid_pagemap(5)."""
MB = 1_000_000


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, to the nanosecond, plus that of its reaped children."""
    own = time.clock_gettime(~pid << 3 | 2)  # What clock_getcpuclockid(3) returns on Linux.
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return own + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def pages_of(pid: int) -> set[int]:
    """Return the numbers of the physical pages that a process maps."""
    pages: set[int] = set()
    mappings = re.findall(
        r"(?ms)^([0-9a-f]+)-([0-9a-f]+) .*?^Rss: +(\d+)", Path(f"/proc/{pid}/smaps").read_text()
    )
    with open(f"/proc/{pid}/pagemap", "rb", buffering=0) as pagemap:
        for start, end, resident_kib in mappings:
            if int(resident_kib):
                first, last = int(start, 16) // PAGE_BYTES, int(end, 16) // PAGE_BYTES
                entries = array("Q", os.pread(pagemap.fileno(), 8 * (last - first), 8 * first))
                pages.update(entry & FRAME for entry in entries if entry & PRESENT)
    return pages


@define
class Row:
    """Some processes, and their sums at the start and after each round."""

    title: str
    pids: Collection[int]
    times: list[float] = Factory(list)
    cpu: list[float] = Factory(list)
    anonymous: list[float] = Factory(list)

    def sample(self) -> None:
        self.times.append(time.monotonic())
        self.cpu.append(sum(map(cpu_seconds, self.pids)))
        self.anonymous.append(sum(map(anonymous_kib, self.pids)) * 1024 / MB)

    def percent(self, round_: int) -> float:
        seconds = self.times[round_] - self.times[round_ - 1]
        return 100 * (self.cpu[round_] - self.cpu[round_ - 1]) / seconds

    def __str__(self) -> str:
        percents = [self.percent(round_) for round_ in range(1, len(self.times))]
        pss = sum(rollup_kib(pid, "Pss") for pid in self.pids) * 1024 / MB
        alone = len(set().union(*map(pages_of, self.pids))) * PAGE_BYTES / MB
        growth = statistics.linear_regression(self.times[1:], self.anonymous[1:]).slope * 3600
        return (
            f"| {self.title} | {statistics.median(percents):.2f} % "
            f"| {min(percents):.2f} to {max(percents):.2f} % "
            f"| {pss:.1f} MB | {alone:.1f} MB | {growth:+.2f} MB/h |"
        )


@contextmanager
def idle_hub(directory: Path, release: str | None) -> Iterator[Site]:
    with Site(directory, namespaces(raft={}, release=release)) as site:
        form_readme_hub(site)
        site.observer.owners.stack.close()  # Each of its ARP questions would wake the leader.
        yield site


def rows_of(title: str, hub: Site) -> list[Row]:
    """Return the row of all of the leader's nefia processes, and then a row for each process."""
    processes = processes_of(hub.serving())
    own = [pid for name, pid in processes.items() if name != WIREGUARD_GO]
    parts = [Row(f"{title}: {name}", [pid]) for name, pid in processes.items()]
    return [Row(f"**{title}**", own), *parts]


def etcd_leader(etcd: EtcdCluster) -> int:
    pid = listeners_at({"leader": etcd.leader})["leader"]
    assert pid is not None
    return pid


def leaders(hubs: Iterable[Site], etcd: EtcdCluster) -> list[int]:
    return [*(hub.serving().status()["term"] for hub in hubs), etcd_leader(etcd)]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--before", nargs="+", default=[], metavar="COMMIT")
    parser.add_argument("--rounds", type=int, default=5, help="at least 2")
    parser.add_argument("--seconds", type=float, default=20.0, help="of each round")
    options = parser.parse_args()
    if options.rounds < 2:
        parser.error("a trend takes at least 2 rounds")
    if install := EtcdCluster.missing():
        parser.error(f"etcd is missing: {install}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    releases = {commit: commit for commit in options.before} | {"working tree": None}
    with ExitStack() as stack:

        def directory() -> Path:
            return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-")))

        hubs = {
            title: stack.enter_context(idle_hub(directory(), release))
            for title, release in releases.items()
        }
        etcd = stack.enter_context(EtcdCluster(directory()))
        time.sleep(SETTLE_SECONDS)
        at_first = leaders(hubs.values(), etcd)
        groups = [rows_of(title, hub) for title, hub in hubs.items()]
        groups.append([Row("**etcd**", [etcd_leader(etcd)])])
        rows = [row for group in groups for row in group]
        for round_ in range(options.rounds + 1):
            time.sleep(options.seconds if round_ else 0)
            for row in rows:
                row.sample()
            if round_:
                sums = (
                    f"{row.title.strip('*')} {row.percent(round_):.2f} %, "
                    f"{row.anonymous[-1]:.2f} MB anonymous"
                    for row, *_ in groups
                )
                print(f"round {round_}: {'; '.join(sums)}", flush=True)
        print(f"\nPython {sys.version.split()[0]} at {os.path.realpath(sys.executable)}\n")
        print("| leader | CPU | range | PSS | alone | growth |\n|---|---|---|---|---|---|")
        print(*rows, sep="\n")
        if leaders(hubs.values(), etcd) != at_first:
            sys.exit("A leader changed during the run, so these figures are void.")


if __name__ == "__main__":
    main()
