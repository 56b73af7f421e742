"""The cost of an idle cluster, and of a query to it."""

import time
from pathlib import Path

import pytest
from attrs import frozen

from nefia.cli.processes import cpu_seconds
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.processes import memory_kib

pytestmark = pytest.mark.realtime

IDLE_SECONDS = 6.0
MAX_WAKEUPS_PER_SECOND = 60
"""Heartbeats, their replies and housekeeping wake the leader about 30 times on any machine."""
SPINNING = 0.2
"""A share of one core. A loop that never sleeps is never woken, so only CPU time shows it."""
MAX_IDLE_GROWTH_KIB = 512


@frozen
class Spent:
    at: float
    cpu_seconds: float
    wakings: int
    memory_kib: int


def spent(daemon: Daemon) -> Spent:
    process = Path(f"/proc/{daemon.pid}")
    worked = cpu_seconds(daemon.pid)
    assert worked is not None
    wakings = (process / "status").read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0]
    return Spent(time.monotonic(), worked, int(wakings), memory_kib(daemon.pid))


@pytest.mark.executes
def test_an_idle_cluster_rests(workdir: Path) -> None:
    with new_cluster(workdir, raft=PATIENT) as cluster:
        leader = cluster.form().wait_healthy()
        time.sleep(1.0)  # Let the work from forming the cluster finish.
        log_index = leader.status()["last_index"]
        at_first = [spent(daemon) for daemon in cluster.daemons]
        time.sleep(IDLE_SECONDS)
        for before, after in zip(at_first, map(spent, cluster.daemons), strict=True):
            seconds = after.at - before.at
            assert (after.wakings - before.wakings) / seconds < MAX_WAKEUPS_PER_SECOND
            assert (after.cpu_seconds - before.cpu_seconds) / seconds < SPINNING
            assert after.memory_kib - before.memory_kib < MAX_IDLE_GROWTH_KIB
        assert leader.status()["last_index"] == log_index, "an idle log does not grow"


def test_a_query_imports_little(cluster: Cluster) -> None:
    """A command answers within 0.3 s only because it does not import the daemon's libraries."""
    daemon = cluster.daemons[0]
    command = daemon.argv("cluster", "status")
    command[1:1] = ["-X", "importtime"]
    asked = daemon.execute(command)
    assert asked.returncode == 0
    imported = {line.rsplit("|", 1)[-1].strip() for line in asked.stderr.splitlines()}
    assert not imported & {"trio", "cattrs", "structlog", "msgpack"}
