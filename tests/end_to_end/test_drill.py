"""`nefia drill` on real daemons: its measurements, its verdict and its cleanup."""

import json
import os
import pty
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nefia.cli.drill import runner
from nefia.cli.drill.runner import DrillKind, DrillRunner, prepare
from nefia.cli.drill.verdict import judge
from tests.cli.fake_daemon import run
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import Daemon
from tests.processes import state_of
from tests.waiting import until

pytestmark = pytest.mark.realtime

TIMEOUT_SECONDS = 60


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Three nodes that all tests share and leave healthy. One service runs, and one is stopped."""
    with tempfile.TemporaryDirectory(prefix="nefia-") as name, new_cluster(Path(name)) as three:
        for daemon in three.daemons:
            config = json.loads(daemon.config.read_text())
            config["services"] = [
                {"name": name, "kind": "command", "run": ["sleep", "600"]}
                for name in ("app", "spare")
            ]
            daemon.config.write_text(json.dumps(config))
        three.form().wait_healthy().call("service_stop", name="spare")
        yield three


@pytest.fixture
def leader(cluster: Cluster) -> Daemon:
    """Return the leader, once all voters answer and the service runs."""

    def ready() -> Daemon | None:
        found = cluster.wait_healthy()
        services = (found.ask("service_list") or {"services": []})["services"]
        return found if [each["state"] for each in services] == ["running", "stopped"] else None

    found: Daemon = until(ready, "a leader with its service")
    return found


def follower(cluster: Cluster, leader: Daemon) -> Daemon:
    return next(daemon for daemon in cluster.daemons if daemon is not leader)


def drill(daemon: Daemon, *arguments: str) -> dict[str, Any]:
    done = daemon.cli("drill", "--yes", "-o", "json", *arguments, timeout=TIMEOUT_SECONDS)
    assert done.returncode == 0, done.stdout + done.stderr
    report: dict[str, Any] = json.loads(done.stdout)
    assert report["passed"]
    assert report["gap_ms"] is not None, "changes were acknowledged before and after"
    assert report["before"]["term"] < report["after"]["term"]
    assert report["services"] == ["app"]
    return report


def assert_nothing_is_left(cluster: Cluster) -> None:
    cluster.wait_equal()
    assert all_tasks(cluster.daemons[0]) == []


def test_a_switchover(cluster: Cluster, leader: Daemon) -> None:
    """The drill is started on the leader."""
    report = drill(leader)
    assert report["kind"] == "transfer"
    assert report["before"]["node_id"] == leader.node_id != report["after"]["node_id"]
    assert report["compared"] == ["node-1", "node-2", "node-3"]
    assert_nothing_is_left(cluster)


def test_on_the_leaders_own_machine(leader: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    """As in every real cluster, the machine has no other daemon to ask."""
    monkeypatch.setattr(runner, "find_clients", lambda own, *_: [own])
    done = run("drill", "--yes", "--state-dir", str(leader.state_dir))
    assert done.exit_code == 0, done.output
    assert f"unknown  all nodes hold the same (only {leader.node_id} " in done.stdout


def test_freezing(cluster: Cluster, leader: Daemon) -> None:
    report = drill(follower(cluster, leader), "--kind", "freeze")
    # Followers miss a frozen leader only after heartbeat_timeout, 1 s after its last heartbeat.
    assert report["gap_ms"] > 500
    assert report["missing"] == []
    assert len(report["compared"]) == 3
    assert state_of(leader.pid) != "T"
    assert_nothing_is_left(cluster)


def test_killing_at_a_terminal(cluster: Cluster, leader: Daemon) -> None:
    """The drill asks first. Nothing restarts the daemon, and the report says so."""
    argv = follower(cluster, leader).argv(
        "drill", "--kind", "kill", "--patience", "6s", "-o", "json"
    )
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        argv, stdin=theirs, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        os.write(ours, b"y\n")
        output, told = process.communicate(timeout=TIMEOUT_SECONDS)
    os.close(ours)
    os.close(theirs)
    assert f"pid {leader.pid}" in told
    assert leader.process is not None
    assert leader.process.wait(TIMEOUT_SECONDS) == -signal.SIGKILL
    report = json.loads(output)
    leader.start()
    assert process.returncode == 0, report
    assert report["missing"] == [leader.node_id]
    assert len(report["compared"]) == 2
    # Services wait out the lease and the stop budget, so they are down longer than changes are.
    # With the guard's proof, either may be back first.
    assert min(report["services_gap_ms"], report["gap_ms"]) > report["usual_ms"]
    cluster.wait_healthy()
    assert_nothing_is_left(cluster)


def test_by_hand(cluster: Cluster, leader: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the leader is on another machine, the drill prints the command to run there, and
    watches.
    """
    monkeypatch.setattr(runner, "find_clients", lambda own, *_: [own])
    own = follower(cluster, leader)
    plan = prepare(DrillKind.KILL, str(own.socket), own.pid)
    assert plan.by_hand
    told: list[str] = []

    def operator(sentence: str) -> None:
        told.append(sentence)
        leader.kill()
        leader.start()

    evidence, left = DrillRunner(plan, 30.0, operator).run()
    report = judge(evidence)
    assert left == 0
    assert report.passed, report
    assert report.by_hand
    assert report.compared == (own.node_id,)
    assert "systemctl kill --kill-whom=main --signal=KILL nefia.service" in told[0]
    assert leader.address in told[0]
    assert_nothing_is_left(cluster)


def test_an_interrupted_drill_leaves_nothing_behind(cluster: Cluster, leader: Daemon) -> None:
    argv = follower(cluster, leader).argv("drill", "--yes", "--kind", "freeze")
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        until(lambda: state_of(leader.pid) == "T", "it is frozen")
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_SECONDS) == 130
    assert state_of(leader.pid) != "T"
    cluster.wait_healthy()
    assert_nothing_is_left(cluster)


def test_refused_drills(cluster: Cluster, leader: Daemon) -> None:
    before = len(all_tasks(leader))
    unasked = leader.cli("drill", "--kind", "kill")
    assert unasked.returncode == 5
    assert "--yes" in unasked.stderr
    gone = follower(cluster, leader)
    gone.kill()
    until(lambda: not leader.status()["healthy"], "it is missed")
    for kind in ("transfer", "kill", "freeze"):
        refused = leader.cli("drill", "--yes", "--kind", kind)
        assert refused.returncode == 5
        assert f"{gone.node_id} does not answer" in refused.stderr
    assert leader.status()["is_leader"]
    assert len(all_tasks(leader)) == before
    gone.start()
