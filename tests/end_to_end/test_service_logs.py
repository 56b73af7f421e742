"""`nefia service logs` on real daemons, through a crash, a switchover and a failover."""

import json
import re
import subprocess

import pytest

from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.services import command
from tests.waiting import until

pytestmark = pytest.mark.end_to_end

SCRIPT = """
trap 'echo "bye from $NEFIA_NODE_ID"; exit 0' TERM
printf 'hello from %s with %s \\033[2J\\n' "$NEFIA_NODE_ID" "$TOKEN"
until rm crash 2>/dev/null; do sleep 0.02 & wait; done
echo 'ValueError: the cause'
exit 3
"""


@pytest.fixture
def cluster(workdir):
    (workdir / "app.sh").write_text(SCRIPT)
    app = command("app", "sh", "app.sh", env={"TOKEN": "Zq7Xw9Kp"}, directory=str(workdir))
    with new_cluster(workdir, raft=PATIENT) as made:
        for daemon in made.daemons:
            daemon.configure(services=[app])
        yield made.form()


def without_times_and_terms(text: str) -> list[str]:
    left_out = re.compile(r"^-- \S+Z |,? (and starts )?in term \d+| --$", re.MULTILINE)
    return left_out.sub("", text).splitlines()


def test_any_node_prints_what_each_leader_has_printed(cluster, workdir):
    first = cluster.wait_healthy()
    second, third = (each for each in cluster.daemons if each is not first)

    def printed(*options: str) -> list[str]:
        return without_times_and_terms(third.ok("service", "logs", "app", *options))

    def hello(daemon) -> str:
        return f"hello from {daemon.node_id} with ${{TOKEN}} \ufffd[2J"

    until(lambda: printed()[-1:] == [hello(first)], "the service has started")
    before = len(printed())
    (workdir / "crash").touch()
    until(lambda: printed()[before:][-1:] == [hello(first)], "the service has restarted")
    cluster.lead_with(second)
    until(lambda: printed()[-1] == hello(second), "the service has moved")

    assert printed()[before:] == [
        "ValueError: the cause",
        f"app has ended on {first.node_id}: exit code 3",
        f"app starts on {first.node_id}",
        hello(first),
        f"bye from {first.node_id}",
        f"app has ended on {first.node_id}: exit code 0",
        f"app moves from {first.node_id} to {second.node_id}",
        hello(second),
    ]
    assert printed("-n", "1") == [f"on {second.node_id}", hello(second)]
    entry = json.loads(third.ok("service", "logs", "app", "-n", "1", "-o", "json"))
    assert (entry["node_id"], entry["kind"]) == (second.node_id, "line")
    assert 'there is no service "ap"' in third.refused("service", "logs", "ap").lower()


def test_a_job_that_is_killed_at_the_stop_timeout_is_told_of(workdir):
    loop = "while true; do sh -c 'trap \"\" TERM; echo begun; sleep 1000'; done"
    jobs = command("jobs", "sh", "-c", loop, finishes_jobs=True, stop_timeout="100ms")
    with new_cluster(workdir, 1, raft=PATIENT) as made:
        made.daemons[0].configure(services=[jobs])
        leader = made.form().wait_healthy()
        until(lambda: "begun" in leader.ok("service", "logs", "jobs"), "the job has begun")

        warning = "running jobs were interrupted, since the stop_timeout of jobs has run out"
        assert warning in leader.cli("service", "stop", "jobs").stderr
        assert warning not in leader.cli("service", "stop", "jobs").stderr
        assert without_times_and_terms(leader.ok("service", "logs", "jobs"))[-1] == (
            f"jobs has ended on {leader.node_id}: killed by SIGTERM; "
            "its stop ran out of time, so whatever still ran was killed"
        )


@pytest.mark.parametrize("is_own_daemon", [False, True])
def test_following_outlasts_the_leader(cluster, workdir, is_own_daemon):
    old = cluster.wait_healthy()
    standby = next(each for each in cluster.daemons if (each is old) == is_own_daemon)
    until(lambda: "hello" in standby.ok("service", "logs", "app", "-n", "1"), "it has started")
    seen = workdir / "seen"
    argv = standby.argv("service", "logs", "app", "--follow", "-n", "1")
    with seen.open("w") as file, subprocess.Popen(argv, stdout=file, stderr=file) as following:
        try:
            until(lambda: f"hello from {old.node_id}" in seen.read_text(), "the first line")
            old.kill()
            new = cluster.wait_leader()
            if is_own_daemon:
                # A failover and a restart can fit between two of its polls.
                until(lambda: "Waiting for this node's daemon" in seen.read_text(), "it waits")
                old.start()
            until(lambda: f"hello from {new.node_id}" in seen.read_text(), "the next leader's")
        finally:
            following.terminate()
    text = seen.read_text()
    assert text.count("hello from") == 2
    assert f"app moves from {old.node_id} to {new.node_id}" in text
    if not is_own_daemon:
        assert text.count(f"{old.node_id} could not be asked") == 1
        assert "run: journalctl -u nefia-guard --grep 'service=app '" in text
