"""Workers that exit with 0 after each batch, and tasks that exit, on real daemons."""

import sys

import pytest

from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.services import command
from tests.waiting import until

pytestmark = pytest.mark.end_to_end

BATCHES = 6
EXITING_TASKS = """
import logging, sys, nefia

logging.disable()  # The lab takes any traceback for the daemon's.

def do(task, lease):
    if task.payload == "bad":
        sys.exit("no such customer")
    return "sent"

nefia.Worker(nefia.Client(), "mail", do).run()
"""


@pytest.fixture
def run(tmp_path):
    """Returns a function that runs one service on two nodes, and returns their leader."""
    with new_cluster(tmp_path, 2, raft=PATIENT) as cluster:

        def run(service):
            for node in cluster.daemons:
                node.configure(services=[service])
            return cluster.form().wait_leader()

        yield run


def shown(leader):
    [service] = leader.call("service_list")["services"]
    return service


def test_a_worker_that_exits_after_each_batch_stays_and_counts_as_running(run, tmp_path):
    starts = tmp_path / "starts"
    starts.touch()
    script = f"echo $NEFIA_NODE_ID >>{starts}; sleep 1.2"
    leader = run(command("jobs", "sh", "-c", script, finishes_jobs=True))
    until(lambda: shown(leader)["state"] == "running", "it runs")
    seen = set()

    def has_made_all_batches():
        service = shown(leader)
        seen.add((service["state"], service["failures"]))
        return len(starts.read_text().split()) >= BATCHES

    until(has_made_all_batches, "it has begun each batch", 60)
    assert set(starts.read_text().split()) == {leader.node_id}
    assert seen == {("running", 0)}


@pytest.mark.parametrize(
    ("script", "is_worker"),
    [("sleep 0.1", True), ("sleep 1.2; exit 1", True), ("sleep 1.2", False)],
)
def test_any_other_exit_is_a_failure(run, script, is_worker):
    leader = run(command("jobs", "sh", "-c", script, finishes_jobs=is_worker, on_failure="retry"))
    until(lambda: shown(leader)["failures"] >= 2, "it has failed twice", 60)


def test_bad_payloads_end_no_python_worker(run, tmp_path):
    program = tmp_path / "worker.py"
    program.write_text(EXITING_TASKS)
    leader = run(command("jobs", sys.executable, program, finishes_jobs=True))
    for payload in ("bad", "bad", "bad", "good"):
        leader.call("queue_push", queue="mail", payload=payload, max_attempts=1)
    until(lambda: all_tasks(leader)[-1]["state"] == "done", "the good task is done", 60)
    errors = [task["error"] for task in all_tasks(leader)[:3]]
    assert errors == ["SystemExit('no such customer')"] * 3
    assert shown(leader)["failures"] == 0
