"""`--failed` of `nefia queue list` and `nefia queue retry`."""

import json

import pytest

from tests.cli.fake_daemon import TASK, FakeDaemon, run


def task(number, host, state="done", exit_code=0, payload="uptime", **result):
    result = {"exit_code": exit_code, "output": "", "omitted_bytes": 0} | result
    fields = {"id": str(number), "queue": "fleet", "host": host, "payload": payload, "state": state}
    return TASK | fields | {"result": result if state == "done" else None}


FLEET = [
    task(1, "fine"),
    task(2, "failed", exit_code=3),
    task(3, "unreachable", "dead"),
    task(4, "rebooted", exit_code=255, is_outcome_unknown=True),
    task(5, "repaired", exit_code=1),
    task(6, "repaired"),
    task(7, "being-repaired", exit_code=1),
    task(8, "being-repaired", "pending"),
    task(9, "failed", "cancelled"),
    task(10, "failed", payload="true"),
]


def daemon_with(directory, tasks):
    def page(request):
        after = int(request.params.cursor or 0)
        return {
            "tasks": tasks[after : after + 4],
            "cursor": str(after + 4) if tasks[after + 4 :] else None,
        }

    return FakeDaemon(
        directory,
        queue_list=page,
        queue_get=lambda request: {"task": tasks[int(request.params.id) - 1]},
        queue_retry=lambda request: {"task": TASK | {"id": request.params.id}},
        queue_push={"task": TASK | {"id": "99"}, "changed": True},
    )


def changes(daemon):
    return [
        (each.params.host, each.params.key) if each.action == "queue_push" else each.params.id
        for each in daemon.requests
        if each.action in ("queue_push", "queue_retry")
    ]


def test_the_table_tells_a_failed_command_from_a_success(tmp_path):
    with daemon_with(tmp_path, FLEET):
        rows = run("queue", "list").stdout.splitlines()
    assert [row.split()[-1] for row in rows] == ["RESULT", "ok", "failed:3", "-", "unknown"]


def test_the_failures_that_still_stand_are_listed(tmp_path):
    with daemon_with(tmp_path, FLEET):
        listed = json.loads(run("queue", "list", "--failed", "-o", "json").stdout)
    assert listed == {"tasks": FLEET[1:4], "cursor": None}


def test_they_run_again_unless_they_may_have_succeeded(tmp_path):
    with daemon_with(tmp_path, FLEET) as daemon:
        counted = run("queue", "retry", "--failed", "--queue=fleet", "--dry-run")
        assert "2 would run again: failed" in counted.stdout
        assert changes(daemon) == []
        result = run("queue", "retry", "--failed", "--queue=fleet")
    assert changes(daemon) == [("failed", "retry-of-2"), "3"]
    assert "may have succeeded: 4." in result.stderr


def test_one_runs_again_by_its_id(tmp_path):
    with daemon_with(tmp_path, FLEET) as daemon:
        assert "has not failed" in run("queue", "retry", "--failed", "1").stderr
        assert run("queue", "retry", "--failed", "4").exit_code == 0
    assert changes(daemon) == [("rebooted", "retry-of-4")]


def test_different_commands_must_be_told_apart(tmp_path):
    tasks = [task(1, "a", exit_code=1, payload="reboot"), task(2, "b", exit_code=1)]
    with daemon_with(tmp_path, tasks) as daemon:
        refused = run("queue", "retry", "--failed", "--queue=fleet")
        assert refused.exit_code != 0
        assert '"reboot"' in refused.stderr
        run("queue", "retry", "--failed", "--queue=fleet", "--payload", '"uptime"')
    assert changes(daemon) == [("b", "retry-of-2")]


@pytest.mark.parametrize(
    "words",
    [
        "retry --failed",
        "retry --failed --queue=",
        "retry --failed --queue=q --host=",
        "retry --failed --queue=q --state=dead",
        "retry --failed 1 --dry-run",
        "retry --payload 1 1",
        "list --failed --state=done",
    ],
)
def test_mistakes_change_nothing(words):
    assert run("queue", *words.split()).exit_code == 2
