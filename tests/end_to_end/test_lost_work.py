"""Work that 0.9.0 lost in silence, on real daemons: a dead task, and a run in summer time."""

import os
import subprocess
import time

import pytest

from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT
from tests.waiting import until

pytestmark = pytest.mark.end_to_end

PERIOD_SECONDS = 24
SHIFT_SECONDS = 8
"""A day and an hour of summer time, both made short enough to wait for."""


@pytest.fixture
def cluster(tmp_path):
    with new_cluster(tmp_path, 2, raft=PATIENT) as made:
        yield made.form()


def run_task(node, payload, *, succeeds):
    node.call("queue_push", queue="invoices", payload=payload, max_attempts=1)
    task = node.call("queue_claim", queue="invoices", worker="w")["task"]
    node.call("queue_ack" if succeeds else "queue_fail", id=task["id"], token=task["token"])


def test_status_names_a_dead_task_until_its_own_work_is_done(cluster):
    leader = cluster.wait_leader()
    run_task(leader, "invoice 1", succeeds=False)
    run_task(leader, "invoice 2", succeeds=True)
    leader.ok("cluster", "transfer-leader")
    leader = cluster.wait_leader()

    def is_named():
        return any(
            "task 1 in the queue" in each for each in leader.call("status").get("notices", ())
        )

    until(is_named, "the next leader names it")
    run_task(leader, "invoice 1", succeeds=True)
    until(lambda: not is_named(), "it is made good")


@pytest.mark.parametrize(
    ("first", "hosts"), [('"report"', ()), ("null", ()), ('"report"', ("--hosts=web-1",))]
)
def test_a_second_schedule_without_a_key_fails_after_the_first_is_done(cluster, first, hosts):
    leader = cluster.wait_leader()

    def push(payload, *options):
        words = ("queue", "push", "--queue=jobs", "--period=month", "--zone=UTC", *hosts)
        return subprocess.run(leader.argv(*words, *options, payload), check=False).returncode

    assert push(first) == 0
    host = "web-1" if hosts else ""
    task = leader.call("queue_claim", queue="jobs", worker="w", host=host)["task"]
    leader.call("queue_ack", id=task["id"], token=task["token"])
    assert push(first) == 0
    assert push('"backup"') == 1
    assert push('"backup"', "--key=backup") == 0


def zone_that_springs_at(moment):
    """Return a value of TZ for UTC, whose clocks go forward then: tzset(3)."""
    at = time.gmtime(moment)
    day = at.tm_yday - 1
    begins = f"{day}/{at.tm_hour}:{at.tm_min}:{at.tm_sec}"
    return f"WIN0SUM-0:00:{SHIFT_SECONDS:02},{begins},{(day + 100) % 365}"


def test_a_local_timer_loses_no_run_when_summer_time_begins(cluster):
    cluster.wait_leader()
    start = (int(time.time()) // PERIOD_SECONDS + 1) * PERIOD_SECONDS
    environment = os.environ | {"TZ": zone_that_springs_at(start + PERIOD_SECONDS / 2)}
    # The timer fires at the beginning of each local period.
    for offset in (0, PERIOD_SECONDS - SHIFT_SECONDS, 2 * PERIOD_SECONDS - SHIFT_SECONDS):
        time.sleep(max(start + offset - time.time(), 0))
        words = ("queue", "push", "--queue=report", f"--period={PERIOD_SECONDS}s", "{}")
        pushes = [subprocess.Popen(it.argv(*words), env=environment) for it in cluster.daemons]
        assert [each.wait() for each in pushes] == [0, 0]
    keys = [task["key"] for task in all_tasks(cluster.wait_leader())]
    assert keys == [f"report@{start + PERIOD_SECONDS * number}" for number in range(3)]
