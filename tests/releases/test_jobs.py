"""Workers and dead tasks while a cluster of the last release is upgraded."""

import pytest

from nefia.state.codec import FEATURES
from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.releases import RELEASES
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

LAST = RELEASES[-1]
WORKER = {"name": "jobs", "kind": "command", "run": ["sleep", "infinity"], "finishes_jobs": True}


def upgrade(node):
    assert node.stop() == 0
    node.release = None
    node.start()


def run_task(node, payload, action):
    node.call("queue_push", queue="invoices", payload=payload, max_attempts=1)
    task = node.call("queue_claim", queue="invoices", worker="w")["task"]
    node.call(action, id=task["id"], token=task["token"])


def names_dead_task(node):
    return any("task 1 in the queue" in each for each in node.status().get("notices", ()))


def test_an_upgrade_shows_no_drift_and_keeps_a_dead_task(workdir):
    with machines(workdir, 2) as (cluster, (old, new)):
        old.release = new.release = LAST
        old.found([WORKER])
        new.join(old)
        cluster.lead_with(old)
        run_task(old, "invoice 1", "queue_fail")
        run_task(old, "invoice 2", "queue_ack")

        upgrade(new)
        for leader in (new, old):
            cluster.lead_with(leader)
            at_leisure(
                lambda: not any(it.cli("status", "--check").returncode for it in (old, new)),
                "no drift",
            )
            assert [each["stop_timeout_ms"] for each in leader.status()["services"]] == [601_000]

        upgrade(old)
        cluster.wait_healthy()
        at_leisure(lambda: new.status()["feature_level"] == FEATURES, "the level has risen")
        assert names_dead_task(old)
        run_task(cluster.wait_leader(), "invoice 1", "queue_ack")
        at_leisure(lambda: not any(map(names_dead_task, (old, new))), "it is made good")
