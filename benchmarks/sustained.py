"""Measures what the queue sustains with default settings, for `benchmarks.compare`.

One producer calls `push_many` without a pause, until the workers have done `fills` times as many
tasks as the state could hold. The rate is that after the first fill. Meanwhile another client uses
the store and reads results, and the run fails if it is refused, or if a task is lost.

The load then goes on while a snapshot is taken, a follower restarts, and the leader is killed.
"""

import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from attrs import frozen

import nefia
from benchmarks.measure import table
from benchmarks.snapshots import memory_mib
from nefia.state import footprint
from nefia.state.limits import KEY_MEMORY_MS
from tests.lab import faults
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import Daemon
from tests.lab.queue_load import QueueLoad
from tests.waiting import until

MIB = 2**20
ABSENT_SECONDS = 20.0
"""How long a follower stays away before it has to catch up."""
RECOVERY_SECONDS = 300.0
SPARE_TASKS = 3_000_000
"""So many more may be pushed, so that the load lasts through the recoveries."""


@frozen
class Case:
    title: str
    result_bytes: int = 0
    has_keys: bool = False


CASES = {
    "plain": Case("no key, no result"),
    "100": Case("results of 100 bytes", result_bytes=100),
    "10k": Case("results of 10 KB", result_bytes=10_000),
    "keys": Case("keys", has_keys=True),
}


@frozen
class Plan:
    limit_mib: int
    fills: float
    workers: int


def _seconds_until_done(load: QueueLoad, tasks: float) -> float:
    began = time.monotonic()
    while load.done < tasks and not load.has_ended:
        time.sleep(0.5)
    return time.monotonic() - began


def _rate(load: QueueLoad, case: Case, plan: Plan, fill: int) -> float:
    """Keys stay for a day, so their rate follows from how many the state has taken."""
    if case.has_keys:
        _seconds_until_done(load, plan.fills * fill)
        return load.done / (KEY_MEMORY_MS / 1000)
    _seconds_until_done(load, fill)
    before = load.done
    seconds = _seconds_until_done(load, plan.fills * fill)
    return (load.done - before) / seconds


def _seconds_to_return(follower: Daemon, leader: Daemon, absent_seconds: float) -> float:
    """Return the time from a killed follower's start until it has all that the leader had then."""
    with faults.kill(follower):
        time.sleep(absent_seconds)
        wanted = leader.status()["applied_index"]
        began = time.monotonic()

    def has_caught_up() -> bool:
        status = follower.ask("status")
        return bool(status) and status["applied_index"] >= wanted

    until(has_caught_up, "the follower catches up", seconds=RECOVERY_SECONDS)
    return time.monotonic() - began


def _recoveries(cluster: Cluster) -> dict[str, float]:
    leader = cluster.wait_leader()
    follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
    seconds = {"restart": _seconds_to_return(follower, leader, 0)}
    seconds["catch-up"] = _seconds_to_return(follower, leader, ABSENT_SECONDS)
    began = time.monotonic()
    leader.call("snapshot", RECOVERY_SECONDS)
    seconds["snapshot"] = time.monotonic() - began
    leader = cluster.wait_healthy()
    follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
    with faults.kill(leader) as killed_at:
        nefia.Client(follower.socket).kv.put("failover", "over")
        seconds["failover"] = time.monotonic() - killed_at
    return seconds


def one_case(case: Case, plan: Plan, directory: Path) -> dict[str, object]:
    """Return the figures by their column."""
    fill = plan.limit_mib * MIB // (footprint.DONE_BYTES + footprint.weighted(case.result_bytes))
    with (
        tempfile.TemporaryDirectory(dir=directory) as place,
        new_cluster(Path(place), tls=True) as cluster,
    ):
        for daemon in cluster.daemons:
            daemon.configure(state_limit=f"{plan.limit_mib}MiB")
        leader = cluster.form().wait_healthy()
        with QueueLoad(
            leader.socket,
            int(plan.fills * fill) + SPARE_TASKS,
            workers=plan.workers,
            result_bytes=case.result_bytes,
            has_keys=case.has_keys,
        ) as load:
            rate = _rate(load, case, plan, fill)
            peaks = [f"{memory_mib(daemon, 'VmHWM'):.0f}" for daemon in cluster.daemons]
            figures = {
                "tasks": load.done,
                "tasks/s": rate,
                "peak MiB of each node": "/".join(peaks),
            }
            print(f"{case.title}: {figures}", file=sys.stderr)
            figures |= {f"{name}, s": taken for name, taken in _recoveries(cluster).items()}
            load.finish()
    return figures


def compare(names: Sequence[str], plan: Plan, directory: Path) -> str:
    """Return the table of these cases."""
    found = {name: one_case(CASES[name], plan, directory) for name in names}
    rows = [[CASES[name].title, *figures.values()] for name, figures in found.items()]
    said = f"Sustained over {plan.fills:g} times what fills a state_limit of {plan.limit_mib}MiB"
    return f"{said}:\n\n{table(['', *found[names[0]]], rows)}"
