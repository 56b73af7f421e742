"""The memory, descriptors and threads of processes, and whether they grow over a long run."""

import os
import statistics
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, TypeAlias

from tests.processes import anonymous_kib

MAX_GROWTH_KIB = 512
"""The limit from the second third to the last. Python takes memory in steps of up to this size."""
SPARE_THREADS = 2
"""Trio keeps idle threads for a while, so their number depends on which jobs have coincided."""


class Size(NamedTuple):
    kib: int
    descriptors: Counter[str]
    threads: int


Sample: TypeAlias = dict[str, Size]
"""The size of each process of the judged nodes, by node and job."""


def size_of(pid: int) -> Size:
    return Size(anonymous_kib(pid), open_kinds(pid), len(os.listdir(f"/proc/{pid}/task")))


def open_kinds(pid: int) -> Counter[str]:
    """Count a process's descriptors, the sockets by protocol."""

    def kind(descriptor: Path) -> str:
        with suppress(OSError):
            return os.getxattr(descriptor, "system.sockprotoname").rstrip(b"\0").decode()
        return "file"

    return Counter(map(kind, Path(f"/proc/{pid}/fd").iterdir()))


def judge(samples: Sequence[Sample]) -> list[str]:
    """Print the last two thirds side by side, and return what has grown.

    A node has more processes while it leads, so their minimum counts. Sockets come and go, such as
    one for the datagrams to each member, so it takes a leak to raise both ends of their range.
    """
    third = len(samples) // 3
    before, after = samples[-2 * third : -third], samples[-third:]
    grown = []
    if min(map(len, after)) > min(map(len, before)):
        grown.append(f"the number of processes: {', '.join(samples[-1])}")
    print("\n| process | anonymous KiB | descriptors | threads |\n|---|---|---|---|")
    for name in lasting(samples):
        old, new = (typical([each[name] for each in part]) for part in (before, after))
        shown = ((it.kib, it.descriptors.total(), it.threads) for it in (old, new))
        print(f"| {name} | {' | '.join(f'{a} to {b}' for a, b in zip(*shown, strict=True))} |")
        if new.kib > old.kib + MAX_GROWTH_KIB:
            grown.append(f"the memory of {name}")
        for kind in sorted(new.descriptors):
            then, now = ([it[name].descriptors[kind] for it in part] for part in (before, after))
            if min(now) > min(then) and max(now) > max(then):
                grown.append(f"the number of {kind} descriptors of {name}")
        if new.threads > old.threads + SPARE_THREADS:
            grown.append(f"the number of threads of {name}")
    return grown


def lasting(samples: Sequence[Sample]) -> list[str]:
    """Return the processes that are in all samples. The services come and go with a tenure."""
    return sorted(set(samples[-1]).intersection(*samples))


def typical(sizes: Sequence[Size]) -> Size:
    kib, descriptors, threads = zip(*sizes, strict=True)
    return Size(statistics.median_low(kib), min(descriptors, key=Counter.total), min(threads))
