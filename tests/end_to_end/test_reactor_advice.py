"""An operator follows the warnings about dead alerts and about a full state, on real daemons."""

import re
import shlex

import pytest

from nefia.base.errors import Overloaded
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.reactors import with_reactors
from tests.lab.webhook import Receiver
from tests.waiting import until

pytestmark = pytest.mark.end_to_end


def follow(daemon, verb):
    """Run the command with this verb that `why` suggests."""
    why = " ".join(daemon.cli("cluster", "why").stdout.split())
    found = re.search(rf"nefia (queue {verb} --queue \S+ --state [a-z]+)", why)
    assert found, why
    done = daemon.cli(*shlex.split(found[1]))
    assert done.returncode == 0, done.stderr


def test_a_dead_alert_shows_on_every_node_until_it_is_delivered(workdir):
    hook = Receiver()
    alert = hook.alert(workdir) | {"max_attempts": 1}
    with new_cluster(workdir, 2, raft=PATIENT) as cluster:
        with_reactors(cluster, rules=[{"name": "chat", "match": {"type": "disk"}, "do": [alert]}])
        sent = cluster.form().wait_leader().cli("event", "send", "--type", "disk")
        assert sent.returncode == 0, sent.stderr
        for daemon in cluster.daemons:
            until(lambda daemon=daemon: "given up" in daemon.status()["warning"], "the warning")
            for command in ("cluster status", "cluster why", "service list"):
                shown = daemon.cli(*command.split())
                said = " ".join((shown.stdout + shown.stderr).split())
                assert "given up on 1 alert or command; the oldest is of the rule chat," in said, (
                    command
                )
                assert "the-secret" not in said
        with hook.listening():
            follow(cluster.daemons[1], "retry")
            until(lambda: hook.heard, "the alert")
            assert "given up" not in cluster.wait_leader().status()["warning"]


def test_the_advice_for_a_full_state_makes_room(workdir):
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        [daemon] = cluster.daemons
        daemon.configure(state_limit="1MiB")
        cluster.form()
        until(lambda: daemon.status()["state_size"]["limit_bytes"], "the limit")
        kept = daemon.call("queue_push", queue="small", payload=1)["task"]
        large = {"queue": "large", "payload": "x" * 50_000}
        for _ in range(12):
            daemon.call("queue_push", **large)
        with pytest.raises(Overloaded, match="nefia queue remove"):
            daemon.call("queue_push", **large)
        for wrong in ((), ("1", "--state", "done"), ("--state", "done", "--queue", "")):
            assert daemon.cli("queue", "remove", *wrong).returncode == 2
        counted = daemon.cli("queue", "remove", "--state", "pending", "--dry-run")
        assert counted.stdout == "Pending tasks: 13 would be removed.\n"
        follow(daemon, "remove")
        daemon.call("queue_push", **large)
        assert daemon.call("queue_get", id=kept["id"])["task"]["state"] == "pending"
