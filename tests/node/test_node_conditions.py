"""Conditions on real nodes: from a source to the history, across failovers and upgrades."""

import re
from collections import Counter

import pytest
import trio
from attrs import evolve

from nefia.api.history import ConditionBegan, ConditionEnded, ServiceRuns
from nefia.api.public import public
from nefia.api.remarks import Remark
from nefia.api.remarks.causes import ChecksFail, FailedCheck
from nefia.api.remarks.daemon import ReloadFailed
from nefia.api.remarks.data import DataElsewhere
from nefia.api.remarks.faults import NodeUnfit, ServiceDown
from nefia.api.remarks.fencing import FencingFailed
from nefia.api.remarks.rechecks import RecheckOverdue
from nefia.api.remarks.tasks import JobNotRun, QueueNotServed, TasksDead
from nefia.diagnosis.why import degradations
from nefia.node.conditions import recorder
from nefia.node.conditions.present import fitted, located
from nefia.services.reactor.cluster_events import event_of, is_news
from nefia.state.cluster.events import decode_detail, encode_detail
from nefia.state.limits import MAX_EVENTS
from nefia.storage.interface import DiskSpace
from tests.node.cluster import SETTINGS, Cluster
from tests.node.conditions import (
    ALERTING,
    DECLARED,
    NOT_REPORTED,
    WITHOUT_ALL_CLEAR,
    changes,
    example,
    reporting,
    rounds,
    told,
)

pytestmark = pytest.mark.slow

OF_NODE = ReloadFailed(["a mistake"])
OF_CLUSTER = RecheckOverdue("2h")
LASTED = 18
"""By then a condition has been recorded as begun, or as ended."""
FULL, ROOMY = DiskSpace(1, 2**30), DiskSpace(2**30, 2**30)


async def listed(cluster: Cluster, name: str) -> list[tuple[str, str, str]]:
    answer = await cluster.ask(name, "conditions", consistency="local")
    return [(each["node_id"], each["level"], each["code"]) for each in answer["conditions"]]


def heard_by_reactor(cluster: Cluster, after: int = 0) -> list[str]:
    lines = cluster.up[cluster.leader].machine.history_after(after)
    return [event_of(line, "c").type.removeprefix("nefia.") for line in lines if is_news(line)]


def newest(cluster: Cluster) -> int:
    return cluster.up[cluster.leader].machine.history_after(0)[-1].number


# The declarations.


def test_a_declaration_names_only_what_exists() -> None:
    for code, kind in ALERTING.items():
        assert {*kind.follows_from} <= ALERTING.keys() - {code}, code
    for code, kind in DECLARED.items():
        if kind.subject_fields != Remark.subject_fields:
            assert {*kind.subject_fields} <= {*kind.__struct_fields__}, code


def test_a_condition_about_another_member_is_the_same_whoever_reports_it() -> None:
    naming = {code for code, kind in ALERTING.items() if "node" in kind.__struct_fields__}
    about_itself = {
        "disk_hangs",
        "cpu_scarce",
        "not_a_voter",
        "certificate_needs_operator",
        "hook_link_missing",
        "tunnel_dns_dropped",
        "tunnel_dns_port_closed",
    }
    assert {code for code in naming if ALERTING[code].scope == "node"} == about_itself


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("text", ["x" * 5000, "\x01" * 5000, "\udcff\n"], ids=len)
def test_any_condition_fits_an_event_and_can_be_worded_from_it(text: str) -> None:
    for code, kind in ALERTING.items():
        found = located(example(kind, text).coded(), "n1", is_lasting=True)
        began = fitted(ConditionBegan(found.condition, found.subject, True, found.event))
        read = decode_detail(began.stored_kind, found.node_id, encode_detail(began, 7))
        assert isinstance(read, ConditionBegan), code
        assert read.key == found.key, code
        assert found.node_id.isprintable(), code
        assert public(read.condition).code == code


def test_a_long_cause_is_cut_but_stays_readable() -> None:
    cause = ChecksFail("é" * 300, (FailedCheck("c" * 32, "s" * 32),) * 8)
    began = fitted(ConditionBegan(NodeUnfit("n1", cause.coded()).coded(), ("n1",)))
    assert public(began.condition).message.startswith("n1 is not eligible to lead: its checks")


async def walk(cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for kind in ALERTING.values():
        monkeypatch.setattr(kind, "lasts_seconds", min(kind.lasts_seconds, 10.0))
    monkeypatch.setattr(recorder, "REPEAT_MS", 0)
    held, start = reporting(cluster.up[name]), newest(cluster)
    for group in rounds():
        held[:] = group
        await trio.sleep(LASTED)
        held.clear()
        await trio.sleep(recorder.AFTERMATH_SECONDS + 4)
    expected = ALERTING.keys() - {*NOT_REPORTED}
    counts = Counter(each.split()[0] for each in told(cluster))
    assert {code for code in expected if counts[f"+{code}"] != 1} == set()
    assert {code for code in expected if counts[f"-{code}"] != 1} == WITHOUT_ALL_CLEAR
    assert await listed(cluster, name) == []
    # A failed service and a repair have events from elsewhere.
    beginnings = [each for each in heard_by_reactor(cluster, start) if each != "condition_ended"]
    assert len(beginnings) == len(expected - {"service_down", "log_in_repair"})


@pytest.mark.release
async def test_every_condition_of_a_leader_begins_and_ends_once(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await walk(alone, "n1", monkeypatch)


@pytest.mark.release
async def test_every_condition_of_a_follower_is_recorded(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for kind in ALERTING.values():
        monkeypatch.setattr(kind, "lasts_seconds", 0.0)
    held = reporting(cluster.up["n2"])
    await trio.sleep(recorder.AFTERMATH_SECONDS)  # A member that joins is silent at first.
    for group in rounds():
        held[:] = group
        await trio.sleep(6)
        held.clear()
        await trio.sleep(recorder.AFTERMATH_SECONDS + 4)
    begun = {each.split()[0][1:] for each in told(cluster) if each.startswith("+")}
    replicated = {code for code, kind in ALERTING.items() if kind.is_replicated}
    assert begun == ALERTING.keys() - {*NOT_REPORTED} - replicated


# One node.


async def test_a_brief_warning_is_shown_but_not_recorded(alone: Cluster) -> None:
    held = reporting(alone.up["n1"], OF_NODE)
    assert degradations(alone.up["n1"].node.status()) == [str(OF_NODE)]
    await trio.sleep(8)
    held.clear()
    await trio.sleep(LASTED)
    assert changes(alone) == []


@pytest.mark.release
async def test_a_lasting_warning_is_written_once(alone: Cluster) -> None:
    reporting(alone.up["n1"], OF_NODE)
    await trio.sleep(LASTED)
    index = alone.up["n1"].machine.applied_index
    await trio.sleep(200)
    assert alone.up["n1"].machine.applied_index == index
    [shown] = (await alone.ask("n1", "conditions"))["conditions"]
    assert (shown["message"], shown["remedy"]) == (str(OF_NODE), OF_NODE.remedy())


async def test_an_ignored_warning_alerts_nobody_until_it_is_no_longer_ignored(
    alone: Cluster,
) -> None:
    node, start = alone.up["n1"].node, newest(alone)
    node.conditions.ignored = ("reload_failed",)
    reporting(alone.up["n1"], OF_NODE)
    await trio.sleep(LASTED)
    assert await listed(alone, "n1") == [("n1", "ignored", "reload_failed")]
    assert told(alone) == heard_by_reactor(alone, start) == degradations(node.status()) == []
    node.conditions.ignored = ()
    await trio.sleep(5)
    assert told(alone) == ["+reload_failed n1"]
    assert await listed(alone, "n1") == [("n1", "warning", "reload_failed")]


async def test_a_warning_that_is_ignored_later_sends_no_all_clear(alone: Cluster) -> None:
    held = reporting(alone.up["n1"], OF_NODE)
    await trio.sleep(LASTED)
    alone.up["n1"].node.conditions.ignored = ("reload_failed",)
    await trio.sleep(5)
    assert await listed(alone, "n1") == [("n1", "ignored", "reload_failed")]
    held.clear()
    await trio.sleep(LASTED)
    assert (told(alone), await listed(alone, "n1")) == (["+reload_failed n1"], [])


async def test_a_low_disk_is_one_event_under_its_released_name(alone: Cluster) -> None:
    start = newest(alone)
    alone.disks["n1"].space = FULL
    await trio.sleep(LASTED)
    [event] = (await alone.ask("n1", "history", limit=1))["events"]
    assert (event["code"], event["data"]) == ("disk_low", {"free_bytes": 0, "size_bytes": 2**30})
    alone.disks["n1"].space = ROOMY
    await trio.sleep(LASTED)
    assert heard_by_reactor(alone, start) == ["disk_low", "condition_ended"]
    assert told(alone) == ["+low_disk n1", "-low_disk n1"]


async def test_a_source_that_raises_is_a_warning_and_hides_no_other(alone: Cluster) -> None:
    alone.up["n1"].node.conditions.add_source(lambda: [1 / 0])
    reporting(alone.up["n1"], OF_NODE)
    await trio.sleep(LASTED)
    assert told(alone) == ["+conditions_unknown n1", "+reload_failed n1"]


@pytest.mark.release
async def test_a_flapping_warning_is_bounded(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "QUIET_SECONDS", (0.0, 60.0, 300.0))
    held = reporting(alone.up["n1"])
    for _ in range(30):
        held.append(OF_NODE)
        await trio.sleep(LASTED)
        held.clear()
        await trio.sleep(LASTED)
    assert 8 <= len(changes(alone)) <= 10  # Without the bound there would be 60.
    await trio.sleep(300)
    assert told(alone)[-1] == "-reload_failed n1"


@pytest.mark.release
async def test_an_open_condition_outlives_a_full_history(alone: Cluster) -> None:
    reporting(alone.up["n1"], OF_NODE)
    await trio.sleep(LASTED)
    before = (await alone.ask("n1", "conditions"))["conditions"]
    for _ in range(MAX_EVENTS + 10):
        await alone.up["n1"].node.history.record(ServiceRuns("a"))
    await trio.sleep(3)
    assert (await alone.ask("n1", "conditions"))["conditions"] == before
    assert told(alone) == []  # The first beginning is gone, and its repetition alerts nobody.
    await alone.restart("n1")
    await trio.sleep(200)
    assert told(alone) == ["-reload_failed n1"]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(("error", "seconds"), [("it has failed", 20), ("", 125)])
async def test_a_service_without_an_error_gets_time_to_start(
    alone: Cluster, error: str, seconds: int
) -> None:
    reporting(alone.up["n1"], ServiceDown("portal", "starting", "n1", error))
    await trio.sleep(seconds - 10)
    assert told(alone) == []
    await trio.sleep(10)
    assert told(alone) == ["+service_down"]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("kind", [JobNotRun, QueueNotServed])
async def test_a_service_that_is_down_hides_only_its_own_queues(alone: Cluster, kind) -> None:
    down = ServiceDown("mailer", "waiting", "n1", "it has failed", queues=("mails",))
    reporting(alone.up["n1"], down, example(kind, "mails"), example(kind, "dump"))
    await trio.sleep(25)
    assert {it.subject for _, it in changes(alone) if it.alerts} == {("mailer",), ("dump",)}


async def test_absent_data_hides_only_the_fault_of_its_own_service(alone: Cluster) -> None:
    down = [ServiceDown(name, "waiting", "n1", "it has failed") for name in ("db", "portal")]
    reporting(alone.up["n1"], DataElsewhere("db", holder="n2"), *down)
    await trio.sleep(25)
    recorded = {it.key for _, it in changes(alone) if it.alerts}
    assert recorded == {("data_elsewhere", "db"), ("service_down", "portal")}


@pytest.mark.release
async def test_a_long_wait_for_another_service_does_not_make_a_start_slow(alone: Cluster) -> None:
    waiting = ServiceDown("shop", "waiting", "n1", "it waits for db", held_up_by="db")
    held = reporting(alone.up["n1"], waiting)
    await trio.sleep(130)
    held[:] = [ServiceDown("shop", "starting", "n1")]
    await trio.sleep(110)
    assert told(alone) == []
    await trio.sleep(20)
    assert told(alone) == ["+service_down"]


# Dead tasks.


async def run_task(
    cluster: Cluster, *, succeeds: bool, host: str = "web", result: object = None, **more: object
) -> str:
    await cluster.push(
        "n1", more.pop("payload", "job"), queue="nightly", host=host, max_attempts=1, **more
    )
    claim = await cluster.ask("n1", "queue_claim", queue="nightly", host=host, worker="w")
    lease = {"id": claim["task"]["id"], "token": claim["task"]["token"]}
    if succeeds:
        await cluster.ask("n1", "queue_ack", result=result, **lease)
    else:
        await cluster.ask("n1", "queue_fail", **lease)
    return lease["id"]


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("how", ["retried", "removed", "later success"])
async def test_a_dead_task_alerts_until_it_is(alone: Cluster, how: str) -> None:
    task = await run_task(alone, succeeds=False)
    await run_task(alone, succeeds=True, host="other")
    await trio.sleep(LASTED)
    status = alone.up["n1"].node.status()
    assert degradations(status) == []
    assert re.search(f"web in the queue nightly .* nefia queue show {task},", status.notices[0])
    assert told(alone) == ["+tasks_dead"]
    if how == "retried":
        await alone.ask("n1", "queue_retry", id=task)
    elif how == "removed":
        await alone.ask("n1", "queue_remove", ids=[task])
    else:
        await run_task(alone, succeeds=True)
    await trio.sleep(LASTED)
    assert told(alone) == ["+tasks_dead", "-tasks_dead"]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    "success", [{"exit_code": 0}, "any other result"], ids=["command", "other"]
)
async def test_a_later_command_that_fails_excuses_nothing(alone: Cluster, success: object) -> None:
    await run_task(alone, succeeds=False)
    await run_task(alone, succeeds=True, result={"exit_code": 3, "output": "", "omitted_bytes": 0})
    await trio.sleep(LASTED)
    assert told(alone) == ["+tasks_dead"]
    await run_task(alone, succeeds=True, result=success)
    await trio.sleep(LASTED)
    assert told(alone) == ["+tasks_dead", "-tasks_dead"]


async def test_an_earlier_success_excuses_nothing_and_many_hosts_alert_once(alone: Cluster) -> None:
    await run_task(alone, succeeds=True)
    for host in ("web", "db", "mail"):
        await run_task(alone, succeeds=False, host=host)
    await trio.sleep(5)
    assert told(alone) == ["+tasks_dead"]
    assert "for mail in" in (notice := alone.up["n1"].node.status().notices[0])
    assert "for 2 other hosts" in notice


@pytest.mark.release
async def test_another_hosts_dead_task_alerts_again_but_not_at_once(
    alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "SPREAD_MS", 60_000)
    await run_task(alone, succeeds=False)
    await trio.sleep(LASTED)
    await run_task(alone, succeeds=False, host="db")
    await trio.sleep(LASTED)
    assert told(alone) == ["+tasks_dead"]
    await trio.sleep(60)
    assert told(alone) == ["+tasks_dead", "+tasks_dead"]
    assert " for db in " in changes(alone)[-1][1].condition.message


@pytest.mark.parametrize(
    ("before", "now", "has_spread"),
    [
        ((1, "a", 0), (2, "a", 0), False),
        ((1, "a", 0), (2, "b", 0), True),
        ((2, "a", 0), (2, "a", 1), True),
        ((2, "a", 1), (2, "a", 1), False),
        ((2, "a", 1), (2, "a", 0), False),
        ((2, "a", 1), (4, "a", 1), True),  # One host may have recovered, and another failed.
    ],
)
def test_a_new_dead_task_alerts_again_unless_only_the_same_job_fails(before, now, has_spread):
    former = TasksDead("q", *before, None, schedule="nightly@")
    assert TasksDead("q", *now, None, schedule="nightly@").has_spread(former) == has_spread
    assert TasksDead("q", *now, None).has_spread(former) == (has_spread or now[0] > before[0])


async def with_retention(nursery: trio.Nursery, seconds: int, *others: str, **more) -> Cluster:
    retention = type(SETTINGS.retention)(seconds * 1000, 60_000)
    nodes = Cluster(nursery, settings=evolve(SETTINGS, retention=retention, **more))
    await nodes.form("n1", *others)
    return nodes


@pytest.fixture
def level_10(monkeypatch):
    for module in ("nefia.net.dialer", "nefia.node.replication.replica"):
        monkeypatch.setattr(f"{module}.OLDEST_LEVEL", 10)


@pytest.mark.release
async def test_an_expiry_below_level_11_sends_no_all_clear(nursery, level_10) -> None:
    alone = await with_retention(nursery, 60, features=10)
    await run_task(alone, succeeds=False)
    await trio.sleep(150)
    assert isinstance(changes(alone)[-1][1], ConditionEnded)
    assert told(alone) == ["+tasks_dead"]


@pytest.mark.release
async def test_a_followers_late_report_makes_no_all_clear_of_an_expiry(nursery, level_10) -> None:
    nodes = await with_retention(nursery, 60, "n2", "n3", features=10)
    reporting(nodes.up["n2"], example(ALERTING["tasks_dead"]))  # It lags, and still has the task.
    await run_task(nodes, succeeds=False)
    await trio.sleep(150)
    assert isinstance(changes(nodes)[-1][1], ConditionEnded)
    assert told(nodes) == ["+tasks_dead"]


@pytest.mark.release
async def test_a_dead_task_outlasts_other_successes_and_a_restart(nursery: trio.Nursery) -> None:
    alone = await with_retention(nursery, 60)
    task = await run_task(alone, succeeds=False, payload="invoice 1")
    await run_task(alone, succeeds=True, payload="invoice 2")
    await trio.sleep(150)
    await alone.restart("n1")
    await alone.new_leader()
    assert (await alone.ask("n1", "queue_get", id=task))["task"]["state"] == "dead"
    assert f"nefia queue show {task}," in alone.up["n1"].node.status().notices[0]
    assert told(alone) == ["+tasks_dead"]


@pytest.mark.release
async def test_a_success_that_expires_first_revives_no_dead_task(nursery: trio.Nursery) -> None:
    alone = await with_retention(nursery, 60)
    await run_task(alone, succeeds=False, key="kept for a day")
    await run_task(alone, succeeds=True)
    await trio.sleep(150)
    assert alone.up["n1"].machine.queue_stats("nightly")["nightly"].done == 0
    assert told(alone) == []


# Several nodes.


@pytest.mark.release
async def test_any_node_lists_what_a_follower_reports(cluster: Cluster) -> None:
    reporting(cluster.up["n2"], OF_NODE)
    await trio.sleep(LASTED)
    assert await listed(cluster, "n3") == [("n2", "warning", "reload_failed")]
    assert degradations(cluster.up["n3"].node.status()) == []  # `--check` is about this node.


@pytest.mark.release
async def test_a_switchover_repeats_nothing_and_ends_nothing_early(cluster: Cluster) -> None:
    reporting(cluster.up["n3"], OF_NODE)
    on_first = reporting(cluster.up["n1"], OF_CLUSTER)
    await trio.sleep(LASTED)
    begun = told(cluster)
    assert sorted(begun) == ["+recheck_overdue", "+reload_failed n3"]
    await cluster.ask("n1", "transfer_leader", to="n2")
    on_first.clear()
    await trio.sleep(40)  # The new leader's detector needs a while.
    on_second = reporting(cluster.up["n2"], OF_CLUSTER)
    await trio.sleep(40)
    assert told(cluster) == begun
    on_second.clear()
    await trio.sleep(LASTED)
    assert told(cluster) == [*begun, "-recheck_overdue"]


@pytest.mark.release
@pytest.mark.parametrize("dead", ["n1", "n3"])
async def test_a_dead_machine_is_one_condition_and_clears_none_of_its_own(
    cluster: Cluster, dead: str
) -> None:
    cluster.disks[dead].space = FULL
    await trio.sleep(5)
    cluster.crash(dead)
    await trio.sleep(10)
    assert told(cluster) == [f"+low_disk {dead}", f"+member_unreachable {dead}"]
    await trio.sleep(100)
    await cluster.restart(dead)
    await trio.sleep(80)
    assert told(cluster)[2:] == [f"-member_unreachable {dead}"]


@pytest.mark.release
async def test_a_stopped_daemon_alerts_only_if_it_stays_away(cluster: Cluster) -> None:
    start = newest(cluster)
    await cluster.leave("n3")
    await trio.sleep(60)
    await cluster.restart("n3")
    await trio.sleep(30)
    assert told(cluster) == []
    await cluster.leave("n2")
    await trio.sleep(190)
    assert told(cluster) == ["+member_unreachable n2"]
    heard = heard_by_reactor(cluster, start)
    assert heard == ["member_unreachable", "member_returned", "member_unreachable"]


@pytest.mark.release
async def test_a_stalled_disk_is_told_once(cluster: Cluster) -> None:
    start = newest(cluster)
    cluster.disks["n2"].stall()
    await cluster.push("n1", "work")
    await trio.sleep(45)
    assert told(cluster) == ["+node_unfit n2"]
    assert heard_by_reactor(cluster, start) == ["node_unfit"]


@pytest.mark.release
async def test_a_removal_closes_a_members_conditions_without_an_all_clear(cluster: Cluster) -> None:
    reporting(cluster.up["n3"], OF_NODE)
    await trio.sleep(LASTED)
    cluster.crash("n3")
    await trio.sleep(10)
    await cluster.ask("n1", "remove_peer", id="n3", force=True)
    await trio.sleep(70)
    assert await listed(cluster, "n1") == []
    assert told(cluster) == ["+reload_failed n3", "+member_unreachable n3"]


@pytest.mark.release
async def test_failed_fencing_warns_on_all_nodes_and_is_told_once(cluster: Cluster) -> None:
    start = newest(cluster)
    held = reporting(cluster.up["n2"], FencingFailed(["vpn"], "it is stuck"))
    await trio.sleep(30)
    assert [each.code for each in cluster.up["n3"].node.status().remarks] == ["member_not_fenced"]
    held.clear()
    await trio.sleep(40)
    assert told(cluster) == ["+fencing_failed n2", "-fencing_failed n2"]
    assert heard_by_reactor(cluster, start) == ["fencing_failed", "condition_ended"]
