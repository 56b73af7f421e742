"""`--failed` of `nefia queue list` and `nefia queue retry`."""

import json
from datetime import UTC, datetime

import pytest

from nefia.api.task_facts import DROPPED, OUTCOME_UNKNOWN, lease_expiry
from nefia.base.errors import Conflict
from tests.cli.fake_daemon import TASK, FakeDaemon, run


def task(number, host, state="done", exit_code=0, payload="uptime", **result):
    result = {"exit_code": exit_code, "output": "", "omitted_bytes": 0} | result
    fields = {"id": str(number), "queue": "fleet", "host": host, "payload": payload, "state": state}
    return TASK | fields | {"result": result if state == "done" else None}


FLEET = [
    task(1, "fine"),
    task(2, "failed", exit_code=3),
    task(3, "unreachable", "dead"),
    task(4, "rebooted", exit_code=255, output=OUTCOME_UNKNOWN),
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


def test_a_retry_in_bulk_names_what_is_overtaken_and_keeps_the_places_of_the_rest(tmp_path):
    tasks = [task(1, "a", "dead"), task(2, "b", "dead"), task(3, "c", exit_code=1)]
    overtaken_by = {"1": "8", "2": None, "3": "9"}

    def get(request):
        order = {"waits_for": None, "overtaken_by": overtaken_by[request.params.id]}
        return {"task": tasks[int(request.params.id) - 1], "order": order}

    listing = {"tasks": tasks, "cursor": None}
    retried = {"task": TASK | {"id": "2"}}
    with FakeDaemon(tmp_path, queue_list=listing, queue_get=get, queue_retry=retried) as daemon:
        bulk = run("queue", "retry", "--failed", "--queue=fleet")
        run("queue", "retry", "--failed", "1")
    assert "1, 3" in bulk.stderr
    assert "`nefia queue retry --failed ID`" in bulk.stderr
    retries = [each.params for each in daemon.requests if each.action == "queue_retry"]
    assert [(each.id, each.in_place) for each in retries] == [("2", True), ("1", False)]


def test_the_table_tells_a_failed_command_from_a_success(tmp_path):
    with daemon_with(tmp_path, FLEET):
        rows = run("queue", "list").stdout.splitlines()
    assert [row.split()[-1] for row in rows] == ["RESULT", "ok", "failed:3", "-", "unknown"]


def test_a_success_whose_background_work_was_killed_is_marked(tmp_path):
    with daemon_with(tmp_path, [task(1, "a", killed=["cleanup (pid 7)"])]):
        assert run("queue", "list").stdout.split()[-1] == "ok:killed"


def test_the_failures_that_still_stand_are_listed(tmp_path):
    with daemon_with(tmp_path, FLEET):
        listed = json.loads(run("queue", "list", "--failed", "-o", "json").stdout)
    endings = zip(FLEET[1:4], ("failed", "failed", "unknown"), strict=True)
    tasks = [each | {"schedule": "", "ending": ending} for each, ending in endings]
    assert listed == {"tasks": tasks, "cursor": None}


def test_a_failure_whose_later_success_has_gone_does_not_run_again(tmp_path):
    tasks = [task(1, "a", "dead"), task(2, "a", exit_code=1), task(3, "b", exit_code=1)]
    with FakeDaemon(tmp_path, queue_list={"tasks": tasks, "cursor": None, "redone": ["2"]}):
        listed = json.loads(run("queue", "list", "--failed", "-o", "json").stdout)
    assert listed["tasks"] == [tasks[2] | {"schedule": "", "ending": "failed"}]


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


@pytest.mark.parametrize(("task_id", "has_failed"), [("2", True), ("1", False), ("8", False)])
def test_a_plain_retry_of_a_failed_command_names_the_option(tmp_path, task_id, has_failed):
    with daemon_with(tmp_path, FLEET) as daemon:
        daemon.answers["queue_retry"] = Conflict("It is not dead or cancelled.")
        refused = run("queue", "retry", task_id)
    assert "not dead or cancelled" in refused.stderr
    assert (f"`nefia queue retry --failed {task_id}`" in refused.stderr) == has_failed


@pytest.mark.parametrize(
    "unknown",
    [
        task(1, "a", "dead") | {"error": lease_expiry("node-1:7")},
        task(1, "a") | {"result": DROPPED},
    ],
)
def test_a_crash_or_a_dropped_result_repeats_no_reboot(tmp_path, unknown):
    with daemon_with(tmp_path, [unknown]) as daemon:
        assert run("queue", "list", "--failed").stdout.split()[-1] == "unknown"
        assert "may have succeeded" in run("queue", "retry", "--failed", "--queue=fleet").stderr
    assert changes(daemon) == []


def test_another_schedule_settles_nothing_and_a_copy_keeps_its_period(tmp_path):
    tasks = [
        task(1, "", exit_code=1) | {"key": "backup@2026-03"},
        task(2, "") | {"key": "poll@2026-03"},
    ]
    with daemon_with(tmp_path, tasks) as daemon:
        run("queue", "retry", "--failed", "--queue=fleet")
    assert changes(daemon) == [("", "backup@2026-03/retry-of-1")]


@pytest.mark.parametrize(
    ("key", "hours"),
    [
        ("backup@2026-03", 7 * 24 + 12),
        ("backup@2026-W13/host/retry-of-7", 5 * 24 + 12),
        ("backup@2027-01", 32 * 24),
        ("backup@2026-02", None),
        ("backup@2026-03-25", None),
        ("backup@2026-W99", None),
        ("backup@9999-12", None),
    ],
)
def test_a_copy_stays_until_its_week_or_month_has_ended(tmp_path, monkeypatch, key, hours):
    """If the failed task outlasted its copy, it would be listed and run again."""
    wednesday = datetime(2026, 3, 25, tzinfo=UTC)
    monkeypatch.setattr("time.time", wednesday.timestamp)
    with daemon_with(tmp_path, [task(1, "", exit_code=1) | {"key": key}]) as daemon:
        assert run("queue", "retry", "--failed", "1").exit_code == 0
    period = daemon.requests[-1].params.period
    assert (period and period.ends_in.ms / 3_600_000) == hours


@pytest.mark.parametrize(("state", "said"), [("cancelled", "1 retried"), ("done", "0 retried")])
def test_an_earlier_copy_is_requeued_or_named(tmp_path, state, said):
    with daemon_with(tmp_path, FLEET) as daemon:
        daemon.answers["queue_push"] = {"task": task(99, "failed", state), "changed": False}
        assert said in run("queue", "retry", "--failed", "2").stdout
    assert ("99" in changes(daemon)) == (state == "cancelled")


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
