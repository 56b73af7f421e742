"""Real daemons with corrupt disks or too little memory lose nothing that survived on any disk."""

import shutil
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random

import pytest

from nefia.base.errors import NefiaError
from nefia.client.admin_client import AdminClient
from nefia.diagnosis.why import explain
from nefia.raft.entries import Amnesia
from nefia.storage.snapshot import backup
from nefia.storage.wal.format import BLOCK_BYTES
from nefia.storage.wal.log_files import LogFiles
from nefia.storage.wal.reader import replay_set_aside
from nefia.storage.wal.stable_store import read_identity
from tests.diagnosis.statuses import received
from tests.lab import faults
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.corruption import assert_all_have, flip_bit, log_of, snapshots_of, zero_sector
from tests.lab.crashes import killed
from tests.lab.daemon import Daemon
from tests.waiting import until

MEMORY_BYTES = 512 * 1024 * 1024
TIMEOUTS = {"heartbeat_timeout": "4s", "election_timeout": "4s", "leader_lease": "3s"}
"""These timeouts suit a busy machine, since the trials do not measure time."""
ROUNDS_PER_CLUSTER = 20

patiently = partial(until, seconds=180.0, pause=0.25)


def push(cluster: Cluster, count: int, payload: str = "x") -> set[str]:
    """Push `count` tasks, and return their ids once all are acknowledged."""
    ids: set[str] = set()

    def are_pushed() -> bool:
        with suppress(NefiaError), AdminClient(cluster.wait_leader().socket) as client:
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
    assert_all_have(cluster, acknowledged)


@pytest.mark.executes
def test_too_little_memory_is_not_taken_for_corruption(workdir):
    """No node can load its snapshot. Each says why, and has all tasks once the limit is lifted."""
    tasks = 4500
    with new_cluster(workdir, raft=TIMEOUTS | {"trailing_logs": 1}) as cluster:
        cluster.form()
        push(cluster, tasks, Random(1).randbytes(50_000).hex())
        for daemon in cluster.daemons:
            until(lambda daemon=daemon: daemon.ask("snapshot", timeout=120), "a snapshot", 300)
        push(cluster, 1)
        cluster.wait_equal()
        before = cluster.wait_leader().call("queue_stats")["queues"]["default"]["pending"]
        with killed(cluster.daemons):
            for daemon in cluster.daemons:
                held = snapshots_of(daemon)
                daemon.prefix = ("prlimit", f"--as={MEMORY_BYTES}")
                daemon.start()
                daemon.process.wait(120)
                assert "out_of_resources" in daemon.log_text
                assert "damaged" not in daemon.log_text
                assert snapshots_of(daemon) == held
                daemon.prefix = ()
        until(lambda: is_repaired(cluster), "a leader", 300, 0.5)
        after = cluster.wait_healthy().call("queue_stats")["queues"]["default"]["pending"]
        cluster.wait_equal()
        assert after == before > tasks


def test_two_corrupt_snapshots_lose_nothing(workdir):
    """The third node has a sound copy of that snapshot, but lacks the last 25 tasks."""
    raft = TIMEOUTS | {"trailing_logs": 1, "snapshot_retain": 1}
    with new_cluster(workdir, raft=raft) as cluster:
        cluster.form()
        acknowledged = push(cluster, 50)
        cluster.wait_equal()
        for daemon in cluster.daemons:
            daemon.call("snapshot")
        lagging = next(each for each in cluster.daemons if each is not cluster.wait_leader())
        with faults.kill(lagging):
            acknowledged |= push(cluster, 25)
            with killed(victims := cluster.running):
                for daemon in victims:
                    flip_bit(snapshots_of(daemon)[0] / "data", 100)
        require_all(cluster, acknowledged)
        assert sum("snapshot_missing" in each.log_text for each in cluster.daemons) == 2


def corrupt(daemon: Daemon, random: Random) -> None:
    """Corrupt one or two things in a stopped node's directory."""
    log = log_of(daemon)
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
    print(f"{daemon.node_id}: {kinds}")


def surviving(cluster: Cluster, last_index: int) -> set[int]:
    """Return the indexes up to `last_index` that survive in any log or sound snapshot."""
    held: set[int] = set()
    for daemon in cluster.daemons:
        for path in snapshots_of(daemon):
            with suppress(NefiaError):
                held.update(range(1, backup.summarize(path).info.place.index + 1))
        log = log_of(daemon)
        _, runs = replay_set_aside(log, read_identity(log))  # This works without state files.
        for run in (runs.log, *runs.behind):
            held.update(range(run.first_index, run.last_index + 1))
    return {index for index in held if index <= last_index}


def corrupt_two(cluster: Cluster, random: Random, acknowledged: set[str]) -> str:
    """Run one double corruption, and return how it ended."""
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
    logs = [log_of(daemon) for daemon in cluster.daemons]
    last_index = sorted(LogFiles(log).load(0).last_index for log in logs)[1]
    victims = random.sample(cluster.daemons, 2)
    for daemon in victims:
        corrupt(daemon, random)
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
        missing = acknowledged - {task["id"] for task in all_tasks(cluster.wait_leader())}
        assert len(missing) <= last_index - len(survivors), f"{len(missing)} tasks are lost"
        require_all(cluster, acknowledged - missing)
        return "an entry is on no disk" if missing else "repaired"
    for daemon in cluster.daemons:
        daemon.kill()
    assert survivors <= surviving(cluster, last_index), "a last copy was deleted"
    return "two nodes forgot their log's end" if forgotten > 1 else "an entry is on no disk"


def test_two_corrupt_nodes_lose_only_what_is_on_no_disk(workdir, sized, pytestconfig):
    count = sized(2, 20, 200)
    random = Random(pytestconfig.option.seed)
    ends = Counter[str]()
    while ends.total() < count:
        raft = {
            "trailing_logs": random.choice([1, 8, 40]),
            "snapshot_retain": random.choice([1, 2]),
        }
        directory = workdir / str(ends.total())
        with new_cluster(directory, raft=TIMEOUTS | raft) as cluster:
            cluster.form()
            acknowledged: set[str] = set()
            for _ in range(min(ROUNDS_PER_CLUSTER, count - ends.total())):
                end = corrupt_two(cluster, random, acknowledged)
                ends[end] += 1
                print(f"{end} ({ends.total()})", flush=True)
                if end != "repaired":
                    break
        shutil.rmtree(directory)
    print(dict(ends))
