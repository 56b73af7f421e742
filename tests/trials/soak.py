"""A soak of the README's hub: steady work and a failover every minute, at level memory.

    python -m tests.trials.soak [--minutes 60] [--every 60]

It needs root, and prints each process's anonymous memory and descriptors after each failover. The
first third of the run is for warming up. It fails if a process is larger in the last third than in
the second, if a node has more processes, or if the nodes' states differ in the end.

A restart would hide a leak. So only node-3 is ever killed, and the other two are judged.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple, TypeAlias

from nefia.admin.client import AdminClient
from nefia.base.errors import NefiaError
from tests.end_to_end.readme_hub import HubNode, ReadmeHub
from tests.lab import faults
from tests.processes import anonymous_kib
from tests.waiting import at_leisure

SETTINGS = {
    "task_retention": "1m",
    "services": [{"name": "app", "kind": "command", "run": ["sleep", "1d"], "check": ["true"]}],
}
RAFT = {"snapshot_threshold": 500, "snapshot_interval": "5s", "trailing_logs": 500}
"""With these and the short retention, the log and the queue stop growing within two minutes."""
WORK_SECONDS = 0.5
"""The pause between two rounds of work, which are five changes and two reads each."""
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


def sample(nodes: Sequence[HubNode]) -> Sample:
    sizes = {}
    for node in nodes:
        for job, pid in node.processes().items():
            with suppress(OSError, StopIteration):  # It was a check, and has ended.
                threads = len(os.listdir(f"/proc/{pid}/task"))
                sizes[f"{node.node_id} {job}"] = Size(anonymous_kib(pid), open_kinds(pid), threads)
    return sizes


def open_kinds(pid: int) -> Counter[str]:
    """Count a process's descriptors, the sockets by protocol."""

    def kind(descriptor: Path) -> str:
        with suppress(OSError):
            return os.getxattr(descriptor, "system.sockprotoname").rstrip(b"\0").decode()
        return "file"

    return Counter(map(kind, Path(f"/proc/{pid}/fd").iterdir()))


def work(hub: ReadmeHub, until: float) -> int:
    """Make changes that leave the state as large as it was, and return their number."""
    changes = 0
    for node in cycle(hub.nodes):
        if time.monotonic() >= until:
            break
        with suppress(NefiaError), AdminClient(hub.settled().socket) as client:
            for _ in range(10):
                client.call("queue_push", payload="x" * 200)
                # A task that a failover has left behind is claimed too.
                for task in client.call("queue_claim", worker="soak", limit=2)["tasks"]:
                    client.call("queue_ack", id=task["id"], token=task["token"])
                session = client.call("session_open", host="soak")["session"]
                client.call("session_close", id=session["id"])
                changes += 5
                client.call("queue_stats")
                node.status()
                time.sleep(max(0.0, min(WORK_SECONDS, until - time.monotonic())))
            node.call("queue_push", payload="forwarded", forward=True)
    return changes


# The faults. Each returns once another node has led, and the fault is undone.


def await_successor(hub: ReadmeHub, old: HubNode) -> None:
    others = [node for node in hub.nodes if node is not old]
    at_leisure(lambda: any(node.status()["is_leader"] for node in others), "another node leads")


def switchover(hub: ReadmeHub, leader: HubNode) -> None:
    hub.cluster.lead_with(hub.nodes[hub.nodes.index(leader) - 1])


def freeze(hub: ReadmeHub, leader: HubNode) -> None:
    with faults.freeze(leader):
        await_successor(hub, leader)


def partition(hub: ReadmeHub, leader: HubNode) -> None:
    """It lasts until the lanes have timed out, so that they have to reconnect."""
    hub.hosts.cut(hub.nodes.index(leader))
    await_successor(hub, leader)
    time.sleep(3.0)
    hub.hosts.heal(hub.nodes.index(leader))


def kill(hub: ReadmeHub, _leader: HubNode) -> None:
    victim = hub.nodes[-1]
    hub.cluster.lead_with(victim)
    hub.settled()
    victim.kill()
    await_successor(hub, victim)
    victim.start()


FAULTS: Sequence[Callable[[ReadmeHub, HubNode], None]] = (
    *(switchover, freeze, partition) * 2,
    kill,
)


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


def soak(hub: ReadmeHub, failovers: int, every_seconds: float) -> list[str]:
    """Run the soak, and return what went wrong."""
    judged, samples, changes = hub.nodes[:-1], [], 0
    pids = [(node.pid, node.processes()["guard"]) for node in judged]
    began = time.monotonic()
    for number, fault in enumerate(islice(cycle(FAULTS), failovers), 1):
        fault(hub, hub.settled())
        hub.settled()
        changes += work(hub, max(began + number * every_seconds, time.monotonic() + 1))
        samples.append(sample(judged))
        shown = (
            f"{name} {size.kib}/{size.descriptors.total()}"
            for name, size in samples[-1].items()
            if name.endswith(("daemon", "guard"))
        )
        minutes = (time.monotonic() - began) / 60
        state_kib = judged[0].status()["state_size"]["used_bytes"] // 1024
        sizes = ", ".join([f"state {state_kib}", *shown])
        print(f"{minutes:4.1f} min, {fault.__name__:10} KiB/fds: {sizes}", flush=True)
    hub.cluster.wait_equal()
    problems = [f"{what} has grown" for what in judge(samples)]
    if pids != [(node.pid, node.processes()["guard"]) for node in judged]:
        problems.append("a guard was replaced, so its figures prove nothing")
    term = hub.settled().status()["term"]
    print(f"\n{failovers} faults, {term} terms, {changes} changes, and equal states on all nodes.")
    return problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.soak")
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--every", type=float, default=60.0, help="seconds between failovers")
    options = parser.parse_args()
    failovers = round(options.minutes * 60 / options.every)
    if failovers < 3 * len(FAULTS):
        parser.error(f"each third needs every fault, which takes {3 * len(FAULTS)} failovers")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    with (
        tempfile.TemporaryDirectory(prefix="nefia-") as directory,
        ReadmeHub(Path(directory), [sys.executable, "-m", "nefia"], SETTINGS, RAFT) as hub,
    ):
        problems = soak(hub, failovers, options.every)
    print(*problems or ["Memory and descriptors are level."], sep="\n")
    return bool(problems)


if __name__ == "__main__":
    sys.exit(main())
