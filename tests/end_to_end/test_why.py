"""`nefia cluster why` and `status --check` on real daemons, as peers stall, fall silent and die."""

from pathlib import Path

import pytest

from nefia.base.errors import EXIT_DEGRADED
from tests.lab import faults
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.disks import frozen, needs_mount, small_disk
from tests.waiting import until

pytestmark = pytest.mark.realtime


def why(cluster: Cluster, number: int) -> str:
    done = cluster.daemons[number].cli("cluster", "why")
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.timeout(60)
def test_from_health_to_no_majority(cluster: Cluster) -> None:
    leader = cluster.wait_healthy()
    at = cluster.daemons.index(leader)
    one, other = (d for d in cluster.daemons if d is not leader)
    leader.ok("cluster", "status", "--check")
    assert f"{leader.node_id} is the leader." in why(cluster, at)
    assert "The cluster survives the failure of 1 voter." in why(cluster, at)
    assert f"{one.node_id} is a follower and can take over" in why(
        cluster, cluster.daemons.index(one)
    )

    with faults.freeze(one):  # The peer stays connected, but silent.
        until(lambda: one.node_id in why(cluster, at), "the silent voter is named")
        checked = leader.cli("cluster", "status", "--check")
        assert checked.returncode == 3
        assert f"degraded: {one.node_id}" in checked.stderr
    cluster.wait_healthy()

    other.kill()
    leader.kill()  # Kill the leader last, so that the survivor is not elected.
    until(
        lambda: (
            f"reaches only 1 of 3 voters ({one.node_id})"
            in why(cluster, cluster.daemons.index(one))
        ),
        "the survivor says what is missing",
    )
    told = why(cluster, cluster.daemons.index(one))
    assert told.startswith("All clients are affected")
    assert f"{one.node_id} has had no leader for " in told
    for dead in (leader, other):
        assert f"{dead.node_id} ({dead.address}) has been unreachable for " in told
    assert "nefia cluster recover" in told
    checked = one.cli("cluster", "status", "--check")
    assert checked.returncode == 3
    assert "degraded: no leader is known" in checked.stderr
    print(told)


@needs_mount
def test_a_frozen_file_system_is_named_on_both_nodes(workdir: Path) -> None:
    """The follower's whole state directory is frozen, with its admin socket."""
    cluster = new_cluster(workdir, 2, raft=PATIENT)
    leader, follower = cluster.daemons
    said = "changes fail, because the disk has stalled on node-2"
    with small_disk(follower.state_dir), cluster:
        cluster.form().lead_with(leader)
        with frozen(follower.state_dir):
            assert leader.ask("queue_push", timeout=0.2, payload="frozen") is None
            until(lambda: said in why(cluster, 0), "the leader names the disk")
            assert said in why(cluster, 1)
            assert "unreachable" not in why(cluster, 0)
            assert follower.cli("cluster", "status", "--check").returncode == EXIT_DEGRADED
        until(lambda: leader.cli("cluster", "status", "--check").returncode == 0, "all is well")
