"""`nefia queue push` with `--wait`, `--hosts` and `--period`."""

import json
import time

import pytest

import nefia
from nefia.api.task_facts import DROPPED
from nefia.cli import framework
from nefia.cli.queue import outcomes, unclaimed
from tests.cli.fake_daemon import TASK, FakeDaemon, run

PUSHED = {"task": TASK, "changed": True}


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(framework, "RETRY_SECONDS", 0.001)
    monkeypatch.setattr(outcomes, "FIRST_POLL_SECONDS", 0.001)


def in_turn(*answers):
    left = list(answers)
    return lambda request: left.pop(0)


def ended(state="done", **fields):
    return {"task": TASK | {"state": state, "finished_at": TASK["run_at"]} | fields}


def ran(exit_code, output, omitted_bytes=0):
    return {"exit_code": exit_code, "output": output, "omitted_bytes": omitted_bytes}


@pytest.mark.parametrize(
    ("answer", "code", "output", "said"),
    [
        (ended(result={"a": 1}), 0, '{"a": 1}\n', ""),
        (ended(result=ran(0, "up\n\x1b[2J")), 0, "up\n\ufffd[2J\n", ""),
        (ended(result=ran(0, "end\n", 9)), 0, "end\n", "first 9 bytes"),
        (ended(result=ran(3, "")), 1, "", "exit code 3"),
        (ended("dead", error="exit code 2\nno such file\n"), 1, "", "dead: exit code 2\nno such"),
        (ended(result=DROPPED), 1, "", "unknown outcome: the result was dropped"),
        (ended(result="{4}", error="Its result is not stored."), 1, "", "is not stored"),
        (ended("cancelled"), 1, "", "is cancelled."),
        (nefia.NotFound("There is no task 12."), 1, "", "The change was made."),
        (nefia.NotFound("Task 12 has gone."), 1, "", "outcome is no longer kept: 12"),
        (nefia.NotFound("Task 12 has gone.", has_succeeded=True), 0, "null\n", ""),
    ],
)
def test_it_ends_with_the_outcome(tmp_path, answer, code, output, said):
    with FakeDaemon(tmp_path, queue_push=PUSHED, queue_get=answer):
        result = run("queue", "push", "--wait", "1")
    assert (result.exit_code, result.stdout) == (code, output)
    assert said in result.stderr


def test_it_waits_through_failovers_and_failed_attempts(tmp_path):
    failover = (nefia.OutcomeUnknown("?"), nefia.NoDaemon("gone"), nefia.NoLeader("none"))
    retried = {"task": TASK | {"state": "pending", "error": "exit code 255"}}
    push = in_turn(*failover, PUSHED)
    get = in_turn({"task": TASK}, *failover, retried, retried, ended(result=5))
    with FakeDaemon(tmp_path, queue_push=push, queue_get=get) as daemon:
        result = run("queue", "push", "--wait", "-o", "json", "1")
    assert (result.exit_code, json.loads(result.stdout)["task"]["result"]) == (0, 5)
    assert result.stderr.count("attempt 1 of 3") == 1
    assert len({each.request_id for each in daemon.requests if each.action == "queue_push"}) == 1


def test_a_failed_attempt_is_shown_even_if_the_next_has_begun(tmp_path):
    again = [{"task": TASK | {"attempt": each, "error": "no such host"}} for each in (2, 2, 3)]
    with FakeDaemon(tmp_path, queue_push=PUSHED, queue_get=in_turn(*again, ended())):
        said = run("queue", "push", "--wait", "1").stderr.splitlines()
    assert said == [
        f"Task 12 has failed in attempt {each} of 3, and is running again: no such host"
        for each in (1, 2)
    ]


@pytest.mark.parametrize(
    ("run_at", "stats", "notes"),
    [
        (TASK["run_at"], {"queues": {"default": {"leased": 0}}}, 1),
        (TASK["run_at"], nefia.Permission("not on the workers' socket"), 1),
        (TASK["run_at"], {"queues": {"default": {"leased": 1}}}, 0),
        ("2999-01-02T03:04:05.006Z", {"queues": {"default": {"leased": 0}}}, 0),
    ],
)
def test_it_says_once_that_no_worker_serves_the_queue(tmp_path, monkeypatch, run_at, stats, notes):
    monkeypatch.setattr(unclaimed, "PATIENCE_SECONDS", 0.001)
    waiting = {"task": TASK | {"state": "pending", "attempt": 0, "run_at": run_at}}
    get = in_turn(*[waiting] * 4, ended())
    with FakeDaemon(tmp_path, queue_push=PUSHED, queue_get=get, queue_stats=stats):
        result = run("queue", "push", "--wait", "1")
    assert result.exit_code == 0
    assert result.stderr.count("No worker has claimed task 12 from the queue default") == notes


@pytest.mark.release
def test_a_timeout_says_that_the_task_stays(tmp_path):
    with FakeDaemon(tmp_path, queue_push=PUSHED, queue_get={"task": TASK}):
        result = run("queue", "push", "--wait", "--timeout", "500ms", "1")
    assert (result.exit_code, result.stdout) == (7, "")
    assert "The change was made. These tasks stay in the queue: 12." in result.stderr


def test_each_host_gets_a_task_and_its_own_lines(tmp_path):
    pushed = {"tasks": [TASK | {"id": "1"}, TASK | {"id": "2"}], "changed": True}
    get = in_turn(
        {"task": TASK | {"id": "1"}},
        ended(id="2", host="b", result=ran(0, "x\ny\n")),
        ended(id="1", host="a", result=ran(1, "z\n")),
    )
    with FakeDaemon(tmp_path, queue_push=pushed, queue_get=get) as daemon:
        result = run("queue", "push", "--wait", "--hosts", "a, b,a", "--key", "k", "1")
    assert (result.exit_code, result.stdout) == (1, "b: x\nb: y\na: z\n")
    assert "1 of 2 tasks did not succeed: a." in result.stderr
    tasks = daemon.requests[0].params.tasks
    assert [(task.host, task.key) for task in tasks] == [("a", "k/a"), ("b", "k/b")]


def test_a_period_has_one_key_even_if_a_failover_outlasts_it(tmp_path, monkeypatch):
    now = [3659.9]

    def push(request):
        now[0] += 0.2
        return PUSHED if len(daemon.requests) > 1 else nefia.NoLeader("none")

    monkeypatch.setattr(time, "time", lambda: now[0])
    with FakeDaemon(tmp_path, queue_push=push) as daemon:
        for _ in range(2):
            assert run("queue", "push", "--queue", "r", "--period", "1m", "{}").exit_code == 0
    assert [each.params.key for each in daemon.requests] == ["r@3600", "r@3600", "r@3660"]


@pytest.mark.parametrize(
    "words",
    [
        "--period 0",
        "--period 1500ms",
        "--period 25h",
        "--hosts a,",
        "--hosts=",
        "--hosts a --host b",
    ],
)
def test_mistakes_push_nothing(words):
    assert run("queue", "push", *words.split(), "1").exit_code == 2
