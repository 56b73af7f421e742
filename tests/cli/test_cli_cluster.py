"""`nefia cluster history|recover`, and the detailed output of membership commands."""

import json
import threading
import time
from pathlib import Path

import pytest
import trio

from nefia.base.errors import Conflict
from nefia.raft.configuration import Configuration, Member
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState
from nefia.storage.file_store import open_store
from tests.cli.fake_daemon import EVENT, FakeDaemon, ask, run, sent

SIDE = {
    "voters": ["node-1", "node-2", "node-3"],
    "learners": [],
    "quorum": 2,
    "answering": ["node-1", "node-2", "node-3"],
    "failure_tolerance": 1,
}
PREVIEW = {
    "changed": False,
    "before": SIDE,
    "after": SIDE
    | {"voters": ["node-1", "node-2"], "answering": ["node-1"], "failure_tolerance": -1},
}


def test_history_is_a_table(tmp_path: Path) -> None:
    result, request = ask(tmp_path, "history", {"events": [EVENT]}, "cluster", "history")
    assert result.stdout == (
        "AT                       KIND    NODE-ID TERM ASKED-BY DESCRIPTION\n"
        "2026-01-02T03:04:05.006Z removed node-3  4    -        "
        "node-3 was removed (voters: node-1, node-2); reason: broken fan\n"
    )
    assert request.params.limit == 100
    assert request.consistency == "linearizable"


def test_history_whole_and_bounded(tmp_path: Path) -> None:
    arguments = ("cluster", "history", "--limit", "5", "--local", "-o", "json")
    result, request = ask(tmp_path, "history", {"events": [EVENT]}, *arguments)
    assert json.loads(result.stdout) == {"events": [EVENT]}
    assert (sent(request), request.consistency) == ({"limit": 5}, "local")


@pytest.mark.parametrize(
    ("action", "arguments"),
    [
        ("add_peer", ("add-peer", "node-4", "--addr", "10.99.0.4:9700")),
        ("remove_peer", ("remove-peer", "node-3")),
    ],
)
def test_a_dry_run_shows_before_and_after(
    tmp_path: Path, action: str, arguments: tuple[str, ...]
) -> None:
    result, request = ask(tmp_path, action, PREVIEW, "cluster", *arguments, "--dry-run")
    assert request.params.dry_run is True
    assert result.stdout == (
        "                  BEFORE                 AFTER\n"
        "Voters            node-1, node-2, node-3 node-1, node-2\n"
        "Learners          -                      -\n"
        "Quorum            2                      2\n"
        "Answering         node-1, node-2, node-3 node-1\n"
        "Failure Tolerance 1                      -1\n"
    )
    assert result.stderr == "Nothing was changed.\n"


def test_a_transfer_reports_how_long_its_phases_took(tmp_path: Path) -> None:
    answer = {
        "leader_id": "node-2",
        "term": 5,
        "phases": {"record_ms": 3, "catch_up_ms": 0, "election_ms": 12},
    }
    arguments = ("cluster", "transfer-leader", "--to", "node-2", "--reason", "upgrade")
    result, request = ask(tmp_path, "transfer_leader", answer, *arguments)
    assert result.stdout == (
        "node-2 is the leader in term 5 (record 3 ms, catch up 0 ms, election 12 ms).\n"
    )
    assert sent(request) == {"to": "node-2", "reason": "upgrade"}


def test_a_transfer_to_the_leader_says_so(tmp_path: Path) -> None:
    answer = {"leader_id": "node-2", "term": 5, "phases": {}}
    arguments = ("cluster", "transfer-leader", "--to", "node-2")
    result, _ = ask(tmp_path, "transfer_leader", answer, *arguments)
    assert result.stdout == "node-2 is already the leader, in term 5; nothing was changed.\n"


@pytest.mark.parametrize(
    ("changed", "says"), [(True, "called off"), (False, "nothing was changed")]
)
def test_a_transfer_is_cancelled(tmp_path, changed, says):
    arguments = ("cluster", "transfer-leader", "--cancel", "--reason", "wrong day")
    result, request = ask(tmp_path, "cancel_transfer", {"changed": changed}, *arguments)
    assert says in result.stdout
    assert sent(request) == {"reason": "wrong day"}


def test_a_transfer_that_has_stopped_the_workers_does_not_claim_that_nothing_changed(tmp_path):
    error = Conflict("the switchover was called off", workers_stopped=True)
    result, _ = ask(tmp_path, "transfer_leader", error, "cluster", "transfer-leader")
    assert "Nothing was changed" not in result.stderr
    assert "the workers were asked to stop" in result.stderr


def test_a_cancellation_names_no_target():
    result = run("cluster", "transfer-leader", "--cancel", "--to", "node-2")
    assert result.exit_code == 2
    assert "--cancel takes no --to" in result.stderr


def test_a_transfer_tells_of_the_jobs_that_a_failure_has_interrupted(tmp_path):
    answer = {
        "leader_id": "n2",
        "term": 5,
        "phases": {"jobs_ms": 9},
        "cut_short_by": "eth0 is down",
    }
    result, _ = ask(tmp_path, "transfer_leader", answer, "cluster", "transfer-leader")
    assert "running jobs were interrupted, since eth0 is down" in result.stderr
    assert "queue list" not in result.stderr, "the worker may be another queue's"


@pytest.mark.release
def test_a_transfer_waits_for_as_long_as_the_services_may_need_to_stop(tmp_path, monkeypatch):
    def transfer_after_a_job(request):
        time.sleep(0.3)
        return {"leader_id": "node-2", "term": 5, "phases": {"election_ms": 1}}

    monkeypatch.setattr("nefia.cli.cluster.switchover.SLOW_SECONDS", 0.01)
    listed = {"services": [{"name": "report", "stop_timeout_ms": 600_000}]}
    with FakeDaemon(tmp_path, service_list=listed, transfer_leader=transfer_after_a_job):
        result = run("cluster", "transfer-leader")
    assert result.exit_code == 0


@pytest.mark.parametrize("command", ["transfer-leader", "drain node-1"])
@pytest.mark.parametrize("state", ["running", "stopping"])
def test_the_time_for_a_stop_is_printed_only_once_it_has_begun(
    tmp_path, monkeypatch, command, state
):
    looks = threading.Semaphore(0)
    is_told = threading.Event()

    def service_list(request):
        looks.release()
        service = {"name": "report", "state": state, "stop_timeout_ms": 600_000}
        return {"node_id": "node-1", "services": [service]}

    def refuse_later(request):
        if state == "stopping":
            is_told.wait(10)
        else:
            assert all(looks.acquire(timeout=10) for _ in range(3))
        return Conflict("no")

    told = []
    monkeypatch.setattr("nefia.cli.cluster.switchover.WATCH_SECONDS", 0.01)
    monkeypatch.setattr(
        "nefia.cli.cluster.switchover.note", lambda it: (told.append(it), is_told.set())
    )
    answers = {"transfer_leader": refuse_later, "drain": refuse_later}
    with FakeDaemon(tmp_path, service_list=service_list, **answers):
        assert run("cluster", *command.split()).exit_code
    assert told == (["The services may take up to 10m to stop."] if state == "stopping" else [])


def test_a_drain_waits_for_as_long_as_the_services_may_need_to_stop(tmp_path, monkeypatch):
    def drain_after_a_job(request):
        time.sleep(0.05)
        return {"changed": True}

    monkeypatch.setattr("nefia.cli.framework.SLOW_SECONDS", 0.001)
    monkeypatch.setattr("nefia.cli.cluster.switchover.SLOW_SECONDS", 0.001)
    listed = {"node_id": "node-1", "services": [{"name": "report", "stop_timeout_ms": 600_000}]}
    with FakeDaemon(tmp_path, service_list=listed, drain=drain_after_a_job):
        assert run("cluster", "drain", "node-1").exit_code == 0


@pytest.mark.release
@pytest.mark.parametrize(
    ("level", "leader", "looks"), [(11, "node-1", 3), (11, "node-2", 1), (12, "node-1", 0)]
)
def test_a_drain_waits_for_the_jobs_if_the_leader_does_not(tmp_path, level, leader, looks):
    awaits_jobs = [False, True, True, False]

    def listed(request):
        return {"node_id": leader, "services": [{"name": "a", "awaits_jobs": awaits_jobs.pop(0)}]}

    status = {"cluster_id": "c", "feature_level": level}
    answers = {"status": status, "service_list": listed, "drain": {"changed": True}}
    with FakeDaemon(tmp_path, **answers) as daemon:
        assert run("cluster", "drain", "node-1").exit_code == 0
    actions = [each.action for each in daemon.requests]
    assert actions == ["service_list", "status", "drain", *["service_list"] * looks]


# Recovering.


@pytest.fixture
def stopped(tmp_path: Path) -> tuple[str, ...]:
    """The options for a stopped node-1, the only survivor of three."""

    async def make() -> None:
        store = await open_store(tmp_path / "cluster", "node-1")
        await store.join("cafe")
        names = ("node-1", "node-2", "node-3")
        members = [Member(name, f"{name}.invalid:9700", voter=True) for name in names]
        entries = (Entry(1, 1, Configuration(members)), Entry(2, 3, b"2"))
        await store.write(Write(1, hard_state=HardState(4), entries=entries))
        await store.close()

    trio.run(make)
    config = tmp_path / "nefia.yaml"
    config.write_text(
        'cluster: {enabled: true, node_id: node-1, bind_addr: "127.0.0.1:9700", '
        'advertise_addr: "127.0.0.1:9700"}\n'
    )
    return ("--config", str(config), "--state-dir", str(tmp_path))


LOST = ("--lost", "node-2", "--lost", "node-3")


@pytest.mark.release
def test_recover_plans_and_recovers(stopped: tuple[str, ...]) -> None:
    planned = run(*stopped, "cluster", "recover", *LOST, "--plan")
    assert planned.exit_code == 0, planned.stderr
    assert planned.stdout == (
        "NODE   RECOVERY ENTRIES LAST TERM TERM VOTERS\n"
        "node-1 none     1-2     3         4    node-1, node-2, node-3\n"
        "node-1 wins: no survivor's log is newer.\n"
        "Voters now:       node-1, node-2, node-3\n"
        "Voters after:     node-1\n"
        "Left out:         node-2, node-3\n"
        "Nothing was changed. Without --plan, this is what will be done.\n"
    )
    assert "Acknowledged" in planned.stderr
    assert "every node that was left out must stay off" in planned.stderr
    done = run(*stopped, "cluster", "recover", *LOST)
    assert done.exit_code == 0, done.stderr
    assert "The id of this recovery is " in done.stdout
    again = run(*stopped, "cluster", "recover", *LOST)
    assert again.exit_code == 2
    assert "node-2: there is no such voter; the voters are node-1" in again.stderr


@pytest.mark.release
def test_recover_names_the_missing_nodes(stopped: tuple[str, ...]) -> None:
    refused = run(*stopped, "cluster", "recover", "--lost", "node-2")
    assert refused.exit_code == 5
    assert "the voter node-3 is listed neither" in refused.stderr
    assert "Nothing was changed" in refused.stderr
    assert "node-1 none    " in refused.stdout, "what the survivors hold is shown nevertheless"
    nobody = run(*stopped, "cluster", "recover")
    assert nobody.exit_code == 5
    assert "the voter node-2 is listed neither" in nobody.stderr


@pytest.mark.release
def test_recover_exports(stopped: tuple[str, ...], tmp_path: Path) -> None:
    shown = run(*stopped, "cluster", "recover", "--export", "-")
    assert json.loads(shown.stdout)["last_index"] == 2
    file = tmp_path / "node-1.json"
    assert run(*stopped, "cluster", "recover", "--export", str(file)).exit_code == 0
    assert json.loads(file.read_text()) == json.loads(shown.stdout)
    nowhere = run(*stopped, "cluster", "recover", "--export", str(tmp_path / "no" / "file"))
    assert nowhere.exit_code == 6
    both = run(*stopped, "cluster", "recover", "--export", "-", "--follow", "l1:1:1")
    assert both.exit_code == 2


@pytest.mark.release
def test_recover_follows(stopped: tuple[str, ...]) -> None:
    assert run(*stopped, "cluster", "recover", "--follow", "nonsense").exit_code == 2
    assert run(*stopped, "cluster", "recover", "--follow", "l1:3:1").exit_code == 5
    followed = run(*stopped, "cluster", "recover", "--follow", "l1:3:2")
    assert followed.stdout == "node-1 follows the recovery l1. Start its daemon.\n"
