"""The landing check's faults, with leases that a busy machine does not end."""

import pytest

from tests.lab.cluster import all_tasks
from tests.lab.daemon import PATIENT
from tests.lab.hosts import needs_hosts
from tests.trials.failovers import KINDS, staged

pytestmark = [pytest.mark.realtime, pytest.mark.smoke]


@pytest.mark.parametrize("name", ["kill", "freeze", pytest.param("cut", marks=needs_hosts)])
def test_the_service_moves_without_an_overlap_and_no_change_is_lost(name):
    kind = KINDS[name]
    with staged(kind.mode, on_hosts=kind.on_hosts, raft=PATIENT) as scene:
        old, _ = scene.settle()
        old.call("queue_push", payload="before", forward=True)
        failover = scene.try_once(kind.fault)
        assert failover.overlaps == ()
        assert failover.gap > 0
        scene.cluster.wait_healthy().call("queue_push", payload="after", forward=True)
        scene.cluster.wait_equal()
        assert [task["payload"] for task in all_tasks(old)] == ["before", "after"]
