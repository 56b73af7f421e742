"""The workers of docs/guides/queue.md, on real daemons."""

import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from shutil import which

import pytest

import nefia
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.manual.workers import at_work, finished, work_through_crashes
from tests.waiting import until

pytestmark = pytest.mark.end_to_end
needs_jq = pytest.mark.skipif(which("jq") is None, reason="the tasks' command needs jq")


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with new_cluster(tmp_path_factory.mktemp("queue"), 1) as cluster:
        yield cluster.form().wait_leader()


@needs_jq
def test_results_of_every_kind_through_a_crash(tmp_path: Path) -> None:
    with new_cluster(tmp_path, 1, raft=PATIENT) as cluster:
        work_through_crashes(cluster.form(), tmp_path, failovers=1, copies=1)


@needs_jq
def test_failures_are_reported_and_retried_in_bulk(daemon: Daemon, tmp_path: Path) -> None:
    with at_work([daemon], tmp_path):
        for queue, work in (("python", "{}['x' * 100_000]"), ("shell", "exit 3")):
            payload = {"name": queue, "work": work}
            daemon.call("queue_push", queue=queue, payload=payload, max_attempts=1)
        until(lambda: len(finished(daemon)) == 2, "both tasks are over")
    python, shell = finished(daemon)
    assert (python["state"], python["error"][:12]) == ("dead", "KeyError('xx")
    assert (shell["state"], shell["error"]) == ("dead", "exit code 3")
    daemon.call("queue_push", tasks=[{"payload": 0}] * 1000)
    for command, said in {
        "retry --state dead --dry-run": "Dead tasks: 2 would be retried.\n",
        "retry --state dead --queue shell": "Dead tasks: 1 retried.\n",
        "cancel --state pending --queue=": "",
        "cancel 3 --dry-run": "",
        "cancel --state pending": "Pending tasks: 1001 cancelled.\n",
    }.items():
        assert daemon.cli("queue", *command.split()).stdout == said


def test_sessions_through_the_client(daemon: Daemon) -> None:
    client = nefia.Client(daemon.socket)
    opened = client.open_session("db-1", user="deploy", cwd="/srv", labels={"ticket": "7"})
    assert (opened.user, opened.cwd, opened.labels) == ("deploy", "/srv", {"ticket": "7"})
    # Instants are shown by the wall clock, so two answers may differ by a millisecond.
    first = client.open_session("db-2", request_id="r")
    assert client.open_session("db-2", request_id="r").id == first.id
    assert client.update_session(opened.id, cwd="/var").labels == {"ticket": "7"}
    assert client.update_session(opened.id, labels={}).labels == {}
    assert client.touch_session(opened.id).cwd == "/var"
    assert [each.id for each in client.sessions("db-1")] == [client.session(opened.id).id]
    assert client.close_session(opened.id).id == opened.id
    with pytest.raises(nefia.NotFound):
        client.session(opened.id)


def test_watching_from_the_command_line(daemon: Daemon) -> None:
    argv = daemon.argv("watch", "-o", "json", "--event", "queue")
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as watch:
        assert watch.stdout is not None
        first = json.loads(watch.stdout.readline())
        assert (first["event"], first["state"]) == ("watching", "Leader")
        daemon.call("session_open", host="web")
        daemon.call("queue_push", queue="mail", payload=1)
        pushed = json.loads(watch.stdout.readline())
        assert (pushed["change"], pushed["task"]["queue"]) == ("pushed", "mail")
        watch.send_signal(signal.SIGINT)
        assert watch.wait(10) == 130
    daemon.call("queue_remove", ids=[pushed["task"]["id"]])
