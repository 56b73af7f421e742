"""Claims that wait for a host's turn, and what status says meanwhile."""

from itertools import count

import trio

from nefia.api.queue import key_of_copy
from nefia.api.remarks.tasks import CommandOverdue, HostHeldUp
from nefia.api.task_facts import NOT_BEGUN

_slots = count()


def claim(cluster, **options):
    slot = f"slot-{next(_slots)}"
    options |= {"slot": slot, "slot_counter": 1, "request_id": slot, "limit": 1, "wait": "60s"}
    return cluster.begin(
        "n1", "queue_exchange", worker="w", queue="fleet", in_order=True, lease="1h", **options
    )


def lease_of(call):
    [task] = call.result["tasks"]
    return {"id": task["id"], "token": task["token"]}


async def test_a_claim_sleeps_behind_a_busy_host_and_wakes_when_it_is_free(alone):
    for version in ("v1", "v2"):
        await alone.push("n1", version, queue="fleet", host="web-1")
    first = claim(alone)
    await trio.sleep(0.1)
    second = claim(alone)
    await trio.sleep(0.1)
    log = alone.up["n1"].raft.log
    proposed = log.last_index
    await trio.sleep(5)
    assert second.result is None
    assert log.last_index <= proposed + 1  # The claim is not proposed again and again.

    error = f"ssh: exit code 255{NOT_BEGUN}"
    await alone.ask("n1", "queue_fail", error=error, retry_after="10s", **lease_of(first))
    [notice] = alone.up["n1"].node.status().find(HostHeldUp)
    assert (notice.task, notice.host, notice.waiting) == (1, "web-1", 1)
    await trio.sleep(10.1)
    assert lease_of(second)["id"] == "1"
    assert not [*alone.up["n1"].node.status().find(HostHeldUp)]

    third = claim(alone)
    await trio.sleep(1)
    await alone.ask("n1", "queue_ack", **lease_of(second))
    await trio.sleep(0.1)
    assert lease_of(third)["id"] == "2"


async def test_an_overdue_command_raises_a_notice_and_its_cancellation_wakes_a_claim(alone):
    def notices():
        return [*alone.up["n1"].node.status().find(CommandOverdue)]

    await alone.push("n1", "upgrade", queue="fleet", host="web-1")
    first = claim(alone, detaches=True)
    await trio.sleep(0.1)
    await alone.ask("n1", "queue_detach", handle="run", expected="20s", **lease_of(first))
    await trio.sleep(15)
    assert not notices()
    await trio.sleep(10)
    [notice] = notices()
    assert (notice.task, notice.host, notice.other_tasks) == (1, "web-1", 0)

    second = claim(alone, detaches=True)
    await trio.sleep(1)
    await alone.ask("n1", "queue_cancel", id="1")
    await trio.sleep(0.1)
    work = (await alone.ask("n1", "queue_get", id="1"))["detached"]
    assert (work["handle"], work["is_cancelled"]) == ("run", True)
    stopped = await alone.ask("n1", "queue_fail", error="stopped", **lease_of(second))
    assert stopped["task"]["state"] == "cancelled"
    assert not notices()


async def test_a_list_names_the_failure_whose_later_success_has_gone(alone):
    for ending in ("failed", "succeeded"):
        await alone.push("n1", "install", queue="fleet", host="web-1")
        call = claim(alone)
        await trio.sleep(0.1)
        await alone.ask("n1", "queue_ack", ending=ending, **lease_of(call))
    assert "redone" not in await alone.ask("n1", "queue_list")
    await alone.ask("n1", "queue_remove", ids=["2"])
    assert (await alone.ask("n1", "queue_list"))["redone"] == ["1"]


async def test_the_retry_that_status_names_resumes_a_host_at_once_and_in_order(alone):
    for version in ("v1", "v2"):
        await alone.push("n1", version, queue="fleet", host="web-1")
    first = claim(alone)
    await trio.sleep(0.1)
    error = f"ssh: exit code 255{NOT_BEGUN}"
    await alone.ask("n1", "queue_fail", error=error, retry_after="5m", **lease_of(first))
    second = claim(alone)
    await trio.sleep(1)
    [notice] = alone.up["n1"].node.status().find(HostHeldUp)

    await alone.ask("n1", "queue_retry", id="1")
    await trio.sleep(0.1)
    assert lease_of(second)["id"] == "1"
    assert "nefia queue retry 1" in notice.first_step()


async def test_a_failed_task_names_its_copy(alone):
    await alone.push("n1", "install", queue="fleet", host="web-1")
    call = claim(alone)
    await trio.sleep(0.1)
    await alone.ask("n1", "queue_ack", ending="failed", **lease_of(call))
    assert "retried_as" not in await alone.ask("n1", "queue_get", id="1")
    await alone.push("n1", "install", queue="fleet", host="web-1", key=key_of_copy("", "1"))
    assert (await alone.ask("n1", "queue_get", id="1"))["retried_as"] == "2"


async def test_a_cancellation_in_bulk_names_the_commands_that_still_run(alone):
    for host in ("web-1", "web-2", "web-3"):
        await alone.push("n1", "upgrade", queue="fleet", host=host)
    calls = [claim(alone, detaches=True, host=host) for host in ("web-1", "web-2", "web-3")]
    await trio.sleep(0.1)
    for call in calls[:2]:
        await alone.ask("n1", "queue_detach", handle="run", **lease_of(call))
    one = await alone.ask("n1", "queue_cancel_all", state="leased", host="web-1")
    assert (one["affected"], one["stopping"]) == (1, ["1"])
    rest = await alone.ask("n1", "queue_cancel_all", state="leased")
    assert (rest["affected"], rest["stopping"]) == (2, ["2"])
