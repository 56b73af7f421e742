"""A declared worker whose task hangs on a socket. With `--release`, it has that library too."""

import sys

import pytest

from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.observer import Check
from tests.lab.services import command
from tests.releases.installed import install
from tests.waiting import LIMIT_SECONDS, at_leisure

pytestmark = pytest.mark.end_to_end

GRACE_SECONDS = 30
WORKER = """
import socket, sys, nefia
def do(task, lease):
    if task.payload == "hang":
        ours, theirs = socket.socketpair()
        ours.recv(1)
nefia.Worker(nefia.Client(sys.argv[1]), "default", do, time_limit=1).run()
"""


def test_its_queue_goes_on(workdir):
    program = workdir / "worker.py"
    program.write_text(WORKER)
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        [node] = cluster.daemons
        python = install(node.release) / "python" if node.release else sys.executable
        keys = {"finishes_jobs": True, "accept_local_data": []}
        node.configure(services=[command("worker", python, program, node.socket, **keys)])
        cluster.observer.waive(Check.TRACEBACK, because="the worker says where it hangs")
        cluster.form()
        hanging, following = (
            node.call("queue_push", payload=each, max_attempts=1)["task"]["id"]
            for each in ("hang", "return")
        )

        def state_of(task_id):
            return node.call("queue_get", id=task_id)["task"]["state"]

        at_leisure(lambda: state_of(hanging) == "dead", "the time limit is over")
        seconds = GRACE_SECONDS + LIMIT_SECONDS
        at_leisure(lambda: state_of(following) == "done", "the next task runs", seconds, pause=1)
        assert "ours.recv(1)" in node.log_text
