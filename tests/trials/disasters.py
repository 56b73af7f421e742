"""Repeatedly corrupts disks and kills processes of a real cluster, and checks what survives.

`python -m tests.trials.disasters damage --count 100 --seed 1` corrupts one node of three while
another is down. `... kill --count 100` kills all three at once, under load. Neither may lose an
acknowledged change. `test_disasters` runs a few rounds of both.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

from nefia.base.errors import NefiaError
from nefia.raft.entries import HardState
from nefia.storage.interface import Stored
from nefia.storage.wal.log_files import DIRECTORY
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import Daemon
from tests.storage.corruption import (
    Case,
    Files,
    files_in,
    header_bits,
    random_bits,
    sectors,
    whole_files,
)
from tests.waiting import until

AWAY_SECONDS = 10.0
KINDS = (
    lambda case, _: header_bits(case),
    lambda case, random: random_bits(case, random, 1),
    sectors,
    whole_files,
)
UNKNOWN = Stored(HardState(), None, 1, 0, (), (), ())
"""A placeholder, since the log's contents are checked through the cluster."""


class Load(threading.Thread):
    """Pushes tasks one at a time to any running node, and records the acknowledged ones."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(daemon=True)
        self.acknowledged: set[str] = set()
        self._cluster = cluster
        self._over = threading.Event()

    def run(self) -> None:
        while not self._over.is_set():
            for daemon in self._cluster.running:
                self._push(daemon)

    def _push(self, daemon: Daemon) -> None:
        try:
            pushed = daemon.call("queue_push", timeout=1.0, forward=True, payload="x" * 100)
        except (NefiaError, OSError):
            time.sleep(0.01)
        else:
            self.acknowledged.add(pushed["task"]["id"])

    def end(self) -> None:
        self._over.set()
        self.join()


def is_repairing(daemon: Daemon) -> bool:
    status = daemon.ask("status")
    return status is None or status["evidence"]["healing"] is not None


def settle(cluster: Cluster, load: Load) -> None:
    """Wait until the cluster is repaired, and check that each node has all acknowledged tasks."""
    cluster.wait_healthy()
    until(lambda: not any(is_repairing(daemon) for daemon in cluster.daemons), "all have healed")
    load.end()
    cluster.wait_equal()
    for daemon in cluster.daemons:
        missing = load.acknowledged - {task["id"] for task in all_tasks(daemon)}
        assert not missing, (
            f"{len(missing)} of {len(load.acknowledged)} are not on {daemon.node_id}"
        )
        assert "Traceback" not in daemon.log_text


def corrupt_one(cluster: Cluster, random: Random, before: Files) -> str:
    """Corrupt a node while another is down. Return how, and whether the two made progress."""
    victim, away, _ = random.sample(cluster.daemons, 3)
    load = Load(cluster)
    load.start()
    until(lambda: len(load.acknowledged) > random.randint(1, 100), "some load")
    away.kill()
    victim.kill()
    log = victim.state_dir / "cluster" / DIRECTORY
    others = files_in(away.state_dir / "cluster" / DIRECTORY)
    case = Case(UNKNOWN, frozenset(), files_in(log), [before], others)
    name, corrupt = random.choice([*random.choice(KINDS)(case, random)])
    corrupted = corrupt(case.files)
    for each in case.files.keys() - corrupted.keys():
        (log.parent / each).unlink()
    for each, data in corrupted.items():
        if case.files[each] != data:
            (log.parent / each).write_bytes(data)
    count = len(load.acknowledged)
    victim.start()
    since = time.monotonic()
    while len(load.acknowledged) == count and time.monotonic() < since + AWAY_SECONDS:
        time.sleep(0.05)
    went_on = len(load.acknowledged) > count
    away.start()
    settle(cluster, load)
    return f"{victim.node_id}: {name}: {'went on' if went_on else 'waited for the third'}"


def kill_all(cluster: Cluster, random: Random, _: Files) -> str:
    """`kill -9` of all three at nearly the same moment."""
    load = Load(cluster)
    load.start()
    time.sleep(random.uniform(0.05, 1.5))
    for daemon in cluster.daemons:
        daemon.kill()
    for daemon in cluster.daemons:
        daemon.start()
    settle(cluster, load)
    return f"killed after {len(load.acknowledged)} changes"


DISASTERS: dict[str, Callable[[Cluster, Random, Files], str]] = {
    "damage": corrupt_one,
    "kill": kill_all,
}


def repeat(directory: Path, disaster: str, count: int, seed: int) -> Counter[str]:
    """Repeat a disaster, and count its outcomes."""
    random = Random(seed)
    ends: Counter[str] = Counter()
    with new_cluster(directory) as cluster:
        cluster.form()
        for number in range(count):
            log = cluster.daemons[number % 3].state_dir / "cluster" / DIRECTORY
            end = DISASTERS[disaster](cluster, random, files_in(log))
            print(f"{number + 1}: {end}", flush=True)
            ends[end.rpartition(": ")[2]] += 1
    return ends


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("disaster", choices=sorted(DISASTERS))
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        ends = repeat(Path(directory), options.disaster, options.count, options.seed)
    print(ends.total(), "survived", dict(ends) if options.disaster == "damage" else "")
    return 0


if __name__ == "__main__":
    sys.exit(main())
