"""The landing check's faults, with leases that a busy machine does not end."""

import pytest

from tests.end_to_end.failovers import KINDS, staged
from tests.lab.cluster import all_tasks
from tests.lab.daemon import PATIENT
from tests.lab.hosts import needs_hosts

pytestmark = [pytest.mark.realtime, pytest.mark.smoke]


@pytest.mark.parametrize("name", ["kill", "freeze", pytest.param("cut", marks=needs_hosts)])
def test_the_service_moves_without_an_overlap_and_no_change_is_lost(workdir, name):
    kind = KINDS[name]
    with staged(workdir, kind, PATIENT) as scene:
        old, _ = scene.settle()
        old.call("queue_push", payload="before", forward=True)
        assert scene.fail_over(kind).gap > 0
        scene.cluster.wait_healthy().call("queue_push", payload="after", forward=True)
        scene.cluster.wait_equal()
        assert [task["payload"] for task in all_tasks(old)] == ["before", "after"]
