"""Crash loops, and scheduled jobs that fail or never run. They alert, and pass `--check`."""

import pytest
import trio

from nefia.api import history
from nefia.api.remarks.crashes import ServiceKeepsFailing
from nefia.api.remarks.tasks import JobFailed, JobNotRun, QueueNotServed
from nefia.diagnosis.why import degradations
from nefia.node.monitors import crash_loops, scheduled_jobs, unserved_queues
from tests.node.cluster import Cluster
from tests.node.conditions import told

pytestmark = pytest.mark.slow

LASTED = 18
"""By then a condition has been recorded as begun, or as ended."""
OVERDUE = 60


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduled_jobs, "OVERDUE_MS", OVERDUE * 1000)
    monkeypatch.setattr(crash_loops, "MIN_CALM_MS", 30_000)
    monkeypatch.setattr(crash_loops, "WITHIN_MS", 90_000)


def shown(cluster: Cluster, kind: type) -> list:
    status = cluster.up["n1"].node.status()
    assert degradations(status) == []
    return [*status.find(kind)]


async def crash(cluster: Cluster, *, after: float | None) -> None:
    """Record a failure of a service. If `after` is None, it has not even started."""
    node = cluster.up["n1"].node
    node.member_health.update(services=("app",))
    record = node.history.record
    if after is not None:
        await record(history.ServiceRuns("app"))
        await trio.sleep(after)
    await record(history.ServiceFailure("app", "exit code 1"))


async def test_a_crash_loop_alerts_once_until_the_service_is_calm(alone: Cluster) -> None:
    for count in range(1, 6):
        await crash(alone, after=32)
        assert bool(shown(alone, ServiceKeepsFailing)) == (count >= 3)
    await alone.restart("n1")
    alone.up["n1"].node.member_health.update(services=("app",))
    await alone.new_leader(seconds=200)
    assert shown(alone, ServiceKeepsFailing)
    await trio.sleep(64 + LASTED)
    assert told(alone) == ["+service_keeps_failing", "-service_keeps_failing"]


async def test_the_notice_says_when_the_service_runs_again(alone: Cluster) -> None:
    for _ in range(3):
        await crash(alone, after=5)
    assert "runs again" not in str(*shown(alone, ServiceKeepsFailing))
    await alone.up["n1"].node.history.record(history.ServiceRuns("app"))
    said = str(*shown(alone, ServiceKeepsFailing))
    assert said.startswith("service app runs again, and this notice ends once it has run for 30s")
    [notice] = shown(alone, ServiceKeepsFailing)
    assert "keeps failing" not in f"{said} {notice.title()}"
    assert notice.first_step().startswith("Unless the cause is repaired")
    await crash(alone, after=None)
    assert "runs again" not in str(*shown(alone, ServiceKeepsFailing))


async def test_the_notice_goes_with_its_service(alone: Cluster) -> None:
    for _ in range(3):
        await crash(alone, after=5)
    assert shown(alone, ServiceKeepsFailing)
    alone.up["n1"].node.member_health.update(services=())
    await trio.sleep(5)
    assert not shown(alone, ServiceKeepsFailing)


@pytest.mark.parametrize("after", [None, 50])
async def test_failed_starts_and_rare_crashes_are_no_loop(alone: Cluster, after) -> None:
    for _ in range(3):
        await crash(alone, after=after)
    assert not shown(alone, ServiceKeepsFailing)


async def test_a_notice_that_alerts_can_be_ignored(alone: Cluster) -> None:
    alone.up["n1"].node.conditions.ignored = ["service_keeps_failing"]
    for _ in range(4):
        await crash(alone, after=5)
    assert shown(alone, ServiceKeepsFailing)
    assert told(alone) == []


async def push(cluster: Cluster, day: int, *, only_newest: bool = False, host: str = "") -> None:
    more = {"period": {"schedule": "report", "ends_in": "1h", "only_newest": only_newest}}
    key = f"report@2030-01-{day:02}/{host}".removesuffix("/")
    await cluster.push("n1", {}, queue="report", key=key, host=host, **more)


async def claim(cluster: Cluster, host: str = "") -> dict:
    asked = await cluster.ask(
        "n1", "queue_claim", queue="report", host=host, worker="w", lease="1h"
    )
    return {"id": asked["task"]["id"], "token": asked["task"]["token"]}


async def run(cluster: Cluster, exit_code: int) -> str:
    lease = await claim(cluster)
    result = {"exit_code": exit_code, "output": "", "omitted_bytes": 0}
    await cluster.ask("n1", "queue_ack", result=result, **lease)
    return lease["id"]


@pytest.mark.parametrize("only_newest", [False, True])
async def test_three_periods_without_a_worker_alert(alone: Cluster, only_newest: bool) -> None:
    for day in range(1, 5):
        await push(alone, day, only_newest=only_newest)
        await trio.sleep(10)
    assert told(alone) == ["+job_not_run"]
    await claim(alone)
    await trio.sleep(LASTED)
    assert told(alone) == ["+job_not_run", "-job_not_run"]


async def test_only_a_scheduled_task_becomes_overdue(alone: Cluster) -> None:
    await alone.push("n1", {}, queue="mail", key="ann@example.com")
    await push(alone, 1)
    await trio.sleep(OVERDUE - 1)
    assert not shown(alone, JobNotRun)
    await trio.sleep(2)
    assert [each.queue for each in shown(alone, JobNotRun)] == ["report"]
    await alone.ask("n1", "queue_remove", ids=["2"])
    assert alone.up["n1"].machine.scheduled_jobs() == []


async def test_a_queue_that_no_worker_serves_alerts(alone: Cluster, monkeypatch) -> None:
    monkeypatch.setattr(unserved_queues, "UNSERVED_MS", OVERDUE * 1000)
    for _ in range(2):
        await alone.push("n1", {}, queue="report")
    await trio.sleep(OVERDUE - 1)
    assert not shown(alone, QueueNotServed)
    await trio.sleep(LASTED)
    [notice] = shown(alone, QueueNotServed)
    assert (notice.queue, notice.task, notice.ready) == ("report", 1, 2)
    await claim(alone)
    await trio.sleep(LASTED)
    assert told(alone) == ["+queue_not_served", "-queue_not_served"]


async def test_periods_may_wait_behind_a_long_run(alone: Cluster) -> None:
    for day in range(1, 5):
        await push(alone, day)
    lease = await claim(alone)
    await trio.sleep(OVERDUE + 1)
    assert not shown(alone, JobNotRun)
    await alone.ask("n1", "queue_ack", **lease)
    assert not shown(alone, JobNotRun)


async def test_a_host_may_wait_its_turn_but_not_be_passed_over(alone: Cluster) -> None:
    for host in ("db", "mail", "web"):
        await push(alone, 1, host=host)
    await claim(alone, "mail")
    await trio.sleep(OVERDUE + 1)
    assert [(each.host, each.other_hosts) for each in shown(alone, JobNotRun)] == [("db", 0)]


async def test_a_scheduled_run_that_is_done_with_an_error_alerts(alone: Cluster) -> None:
    for day in (1, 2):
        await push(alone, day)
        task = await run(alone, exit_code=3)
        await trio.sleep(5)
    assert (await alone.ask("n1", "queue_get", id=task))["task"]["state"] == "done"
    assert [(each.task, each.exit_code) for each in shown(alone, JobFailed)] == [(int(task), 3)]
    await alone.push("n1", {}, queue="report")  # An attempt by hand fails too.
    await run(alone, exit_code=3)
    await alone.restart("n1")
    await alone.new_leader(seconds=200)
    assert shown(alone, JobFailed)
    await trio.sleep(LASTED)
    await push(alone, 3)
    success = await run(alone, exit_code=0)
    await trio.sleep(LASTED)
    assert told(alone) == ["+job_failed", "-job_failed"]
    await alone.ask("n1", "queue_remove", ids=[success])
    await alone.restart("n1")
    await alone.new_leader(seconds=200)
    assert not shown(alone, JobFailed)


async def test_the_exit_code_of_another_task_is_only_its_result(alone: Cluster) -> None:
    await push(alone, 1)
    await run(alone, exit_code=0)
    await alone.push("n1", {}, queue="report")
    await run(alone, exit_code=3)
    assert not shown(alone, JobFailed)
