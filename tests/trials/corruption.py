"""Real daemons with corrupt disks or too little memory lose nothing that survived on any disk.

python -m tests.trials.corruption memory       # 4,500 tasks of 100 KB, started under 512 MiB
python -m tests.trials.corruption snapshots    # two corrupt snapshots, and a third node that lags
python -m tests.trials.corruption double --count 200
"""

from __future__ import annotations

import argparse
import importlib
import multiprocessing
import os
import runpy
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import structlog

from nefia.admin.client import AdminClient
from nefia.admin.why import explain
from nefia.base.errors import NefiaError
from nefia.raft.entries import Amnesia
from nefia.storage.snapshot import backup
from nefia.storage.wal.format import BLOCK_BYTES, SECTOR_BYTES
from nefia.storage.wal.log_files import DIRECTORY, LogFiles
from nefia.storage.wal.reader import replay_set_aside
from nefia.storage.wal.stable_store import read_identity
from tests.admin.statuses import received
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import Daemon
from tests.waiting import until

MEMORY_BYTES = 512 * 1024 * 1024
TIMEOUTS = {"heartbeat_timeout": "4s", "election_timeout": "4s", "leader_lease": "3s"}
"""These timeouts suit a busy machine, since the trials do not measure time."""
ROUNDS_PER_CLUSTER = 20

patiently = partial(until, seconds=180.0, pause=0.25)


class Child:
    """The part of `subprocess.Popen` that `Daemon` needs, for a forked process."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self, flags: int = os.WNOHANG) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, flags)
            self.returncode = os.waitstatus_to_exitcode(status) if pid else None
        return self.returncode

    def wait(self) -> int | None:
        return self.poll(0)

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)


class ForkedDaemon(Daemon):
    """A daemon forked from this process, which saves the imports at each of many starts."""

    def start(self) -> None:
        for module in ("nefia.daemon.daemon", "nefia.cli.root"):
            importlib.import_module(module)
        sys.stdout.flush()
        if pid := os.fork():
            self.process = Child(pid)
            return
        try:
            log = os.open(self.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            os.dup2(log, 1)
            os.dup2(log, 2)
            structlog.reset_defaults()
            sys.argv = self.argv("daemon")[2:]
            runpy.run_module("nefia", run_name="__main__")
        except BaseException:
            sys.excepthook(*sys.exc_info())
        finally:
            os._exit(1)


def data_dir(daemon: Daemon) -> Path:
    return daemon.state_dir / "cluster"


def snapshots_of(daemon: Daemon) -> list[Path]:
    """Return the node's snapshot directories, newest first."""
    found = (data_dir(daemon) / "snapshots").glob("[0-9]*")
    return sorted(found, key=lambda path: -int(path.name.partition("-")[2]))


def flip_bit(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        byte = os.pread(file.fileno(), 1, offset)[0]
        os.pwrite(file.fileno(), bytes([byte ^ 4]), offset)


def leader_of(cluster: Cluster) -> Daemon:
    return patiently(cluster.leader, "a leader")


def form(cluster: Cluster) -> None:
    for daemon in cluster.daemons:
        daemon.start()
    for daemon in cluster.daemons:
        patiently(partial(daemon.ask, "status"), "it answers")
    first, *others = cluster.daemons
    first.call("init")

    def is_added(daemon: Daemon) -> bool:
        leader = leader_of(cluster)
        leader.ask("add_peer", timeout=15, id=daemon.node_id, addr=daemon.address)
        return daemon.node_id in leader.status()["evidence"]["voters"]

    for daemon in others:
        patiently(partial(is_added, daemon), "it is added")


def push(cluster: Cluster, count: int, payload: str = "x") -> set[str]:
    """Push `count` tasks, and return their ids once all are acknowledged."""
    ids: set[str] = set()

    def are_pushed() -> bool:
        with suppress(NefiaError), AdminClient(leader_of(cluster).socket) as client:
            while len(ids) < count:
                ids.add(client.call("queue_push", timeout=15, payload=payload)["task"]["id"])
        return len(ids) == count

    patiently(are_pushed, "all are pushed", seconds=900)
    return ids


def is_repaired(cluster: Cluster) -> bool:
    statuses = [daemon.ask("status") for daemon in cluster.daemons]
    if not all(status and status["healthy"] for status in statuses):
        return False
    indexes = {status[key] for status in statuses for key in ("last_index", "applied_index")}
    return len(indexes) == len({status["digest"] for status in statuses}) == 1


def require_all(cluster: Cluster, acknowledged: set[str]) -> None:
    patiently(lambda: is_repaired(cluster), "all nodes are repaired")
    for daemon in cluster.daemons:
        missing = acknowledged - {task["id"] for task in all_tasks(daemon)}
        assert not missing, f"{daemon.node_id} lacks {len(missing)} of {len(acknowledged)} tasks"
        assert "Traceback" not in daemon.log_text


def out_of_memory(directory: Path, tasks: int = 4500) -> None:
    """No node can load its snapshot. Each says why, and has all tasks once the limit is lifted."""
    with new_cluster(directory, raft=TIMEOUTS | {"trailing_logs": 1}) as cluster:
        form(cluster)
        push(cluster, tasks, Random(1).randbytes(50_000).hex())
        for daemon in cluster.daemons:
            until(lambda daemon=daemon: daemon.ask("snapshot", timeout=120), "a snapshot", 300)
        push(cluster, 1)
        cluster.wait_equal()
        before = cluster.wait_leader().call("queue_stats")["queues"]["default"]["pending"]
        for daemon in cluster.daemons:
            daemon.kill()
        for daemon in cluster.daemons:
            held = snapshots_of(daemon)
            daemon.prefix = ("prlimit", f"--as={MEMORY_BYTES}")
            daemon.start()
            code = daemon.process.wait(120)
            print(f"{daemon.node_id} exits with {code}: {daemon.log_text.splitlines()[-3:]}")
            assert "out_of_resources" in daemon.log_text
            assert "damaged" not in daemon.log_text
            assert snapshots_of(daemon) == held
            daemon.prefix = ()
        for daemon in cluster.daemons:
            daemon.start()
        until(lambda: is_repaired(cluster), "a leader", 300, 0.5)
        after = cluster.wait_healthy().call("queue_stats")["queues"]["default"]["pending"]
        cluster.wait_equal()
        assert after == before > tasks
        print(f"with the limit lifted, all {after} tasks are on all three nodes")


def two_corrupt_snapshots(directory: Path, of: type[Daemon] = Daemon) -> None:
    """The third node has a sound copy of that snapshot, but lacks the last 25 tasks."""
    raft = TIMEOUTS | {"trailing_logs": 1, "snapshot_retain": 1}
    with new_cluster(directory, raft=raft, of=of) as cluster:
        form(cluster)
        acknowledged = push(cluster, 50)
        cluster.wait_equal()
        for daemon in cluster.daemons:
            daemon.call("snapshot")
        lagging = next(each for each in cluster.daemons if each is not cluster.wait_leader())
        lagging.kill()
        acknowledged |= push(cluster, 25)
        for daemon in cluster.running:
            daemon.kill()
            flip_bit(snapshots_of(daemon)[0] / "data", 100)
        began = time.monotonic()
        for daemon in cluster.daemons:
            daemon.start()
        require_all(cluster, acknowledged)
        assert sum("snapshot_missing" in each.log_text for each in cluster.daemons) == 2
        print(f"all {len(acknowledged)} tasks on all nodes after {time.monotonic() - began:.1f} s")


def zero_sector(segment: Path, offset: int) -> None:
    """Zero a sector. In the newest write, this looks like a write that never happened."""
    with segment.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(SECTOR_BYTES), offset - offset % SECTOR_BYTES)


def corrupt(daemon: Daemon, random: Random) -> str:
    """Corrupt one or two things in a stopped node's directory, and return their names."""
    log = data_dir(daemon) / DIRECTORY
    kinds = ["snapshot"] * 4 + ["metadata", "no snapshot"] + ["entry"] * 4 + ["sector", "state"]
    kinds = random.sample(kinds, random.choice([1, 1, 1, 2]))
    segment = max(log.glob("*.log"), key=lambda path: len(path.read_bytes().rstrip(b"\0")))
    used_bytes = len(segment.read_bytes().rstrip(b"\0"))
    for kind in dict.fromkeys(kinds):
        offset = random.randrange(BLOCK_BYTES, max(used_bytes, BLOCK_BYTES + 1))
        snapshots = snapshots_of(daemon)[: random.choice([1, 2, 2])]
        if kind == "entry":
            flip_bit(segment, offset)
        elif kind == "sector":
            zero_sector(segment, random.choice([offset, max(used_bytes - 1, BLOCK_BYTES)]))
        elif kind == "state":
            for path in log.glob("state.?"):
                flip_bit(path, 40)
        for path in snapshots if "snapshot" in kind or kind == "metadata" else ():
            target = path / ("metadata.json" if kind == "metadata" else "data")
            if kind == "no snapshot":
                shutil.rmtree(path)
            else:
                flip_bit(target, random.randrange(target.stat().st_size))
    return "+".join(kinds)


def surviving(cluster: Cluster, last_index: int) -> set[int]:
    """Return the indexes up to `last_index` that survive in any log or sound snapshot."""
    held: set[int] = set()
    for daemon in cluster.daemons:
        for path in snapshots_of(daemon):
            with suppress(NefiaError):
                held.update(range(1, backup.summarize(path).info.place.index + 1))
        log = data_dir(daemon) / DIRECTORY
        _, runs = replay_set_aside(log, read_identity(log))  # This works without state files.
        for run in (runs.log, *runs.behind):
            held.update(range(run.first_index, run.last_index + 1))
    return {index for index in held if index <= last_index}


def corrupt_two(cluster: Cluster, random: Random, acknowledged: set[str]) -> str:
    """Run one double corruption, print what it corrupted, and return how it ended."""
    for _ in range(random.randint(2, 4)):
        acknowledged |= push(cluster, random.randint(1, 12))
        for daemon in cluster.running:
            if random.random() < 0.4:
                daemon.ask("snapshot", timeout=10)
        if len(cluster.running) == 3 and random.random() < 0.25:
            random.choice(cluster.daemons).kill()
    acknowledged |= push(cluster, random.randint(1, 25))
    time.sleep(random.choice([0, 0.3]))
    for daemon in cluster.running:
        daemon.kill()
    logs = [data_dir(daemon) / DIRECTORY for daemon in cluster.daemons]
    last_index = sorted(LogFiles(log).load(0).last_index for log in logs)[1]
    victims = random.sample(cluster.daemons, 2)
    what = ", ".join(f"{each.node_id}: {corrupt(each, random)}" for each in victims)
    print(f"{data_dir(victims[0]).parents[1]}: {what}", flush=True)
    survivors = surviving(cluster, last_index)
    forgotten = sum(isinstance(LogFiles(log).corruption, Amnesia) for log in logs)
    for daemon in cluster.daemons:
        daemon.start()
    if len(survivors) == last_index and forgotten < 2:
        require_all(cluster, acknowledged)
        return "repaired"

    def points_to_recover() -> bool:
        statuses = [daemon.ask("status") for daemon in victims]
        return any(
            each and "cluster recover" in " ".join(explain(received(each))) for each in statuses
        )

    time.sleep(5)
    patiently(lambda: is_repaired(cluster) or points_to_recover(), "why points to recover")
    if is_repaired(cluster):  # The newest writes are on no disk, and no majority knows of them.
        missing = acknowledged - {task["id"] for task in all_tasks(leader_of(cluster))}
        assert len(missing) <= last_index - len(survivors), f"{len(missing)} tasks are lost"
        require_all(cluster, acknowledged - missing)
        return "an entry is on no disk" if missing else "repaired"
    for daemon in cluster.daemons:
        daemon.kill()
    assert survivors <= surviving(cluster, last_index), "a last copy was deleted"
    return "two nodes forgot their log's end" if forgotten > 1 else "an entry is on no disk"


def double_corruptions(directory: Path, count: int, seed: int) -> Counter[str]:
    random, ends = Random(seed), Counter[str]()
    directory /= str(seed)
    while ends.total() < count:
        raft = {
            "trailing_logs": random.choice([1, 8, 40]),
            "snapshot_retain": random.choice([1, 2]),
        }
        workdir = directory / str(ends.total())
        with new_cluster(workdir, raft=TIMEOUTS | raft, of=ForkedDaemon) as cluster:
            form(cluster)
            acknowledged: set[str] = set()
            for _ in range(min(ROUNDS_PER_CLUSTER, count - ends.total())):
                end = corrupt_two(cluster, random, acknowledged)
                ends[end] += 1
                print(f"{end} ({ends.total()})", flush=True)
                if end != "repaired":
                    break
        shutil.rmtree(workdir)
    return ends


def _quiet() -> None:
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trial", choices=("memory", "snapshots", "double"))
    parser.add_argument("--count", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--jobs", type=int, default=1, help="clusters at a time")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="nefia-corruption-"))
    print(f"in {directory}, which is kept if the trial fails")
    if options.trial == "memory":
        out_of_memory(directory)
    elif options.trial == "snapshots":
        two_corrupt_snapshots(directory)
    else:
        shares = [
            (directory, len(range(job, options.count, options.jobs)), options.seed + job)
            for job in range(options.jobs)
        ]
        with multiprocessing.get_context("spawn").Pool(options.jobs, _quiet) as pool:
            print(dict(sum(pool.starmap(double_corruptions, shares), Counter())))
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
