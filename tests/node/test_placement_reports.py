"""How members exchange their health reports, and what a report may contain."""

import pytest
import trio
from attrs import fields_dict
from structlog.testing import capture_logs
from trio.testing import wait_all_tasks_blocked

from nefia.api.remarks.causes import FailedCheck
from nefia.base.errors import PeerUnreachable
from nefia.node.placement.member_health import (
    MAX_FAILING,
    MAX_NAME_CHARACTERS,
    MAX_NETWORKS,
    MAX_PROBLEMS,
    MAX_REASON_CHARACTERS,
    MAX_SERVICES,
    RETRY_SECONDS,
    Attachment,
    HealthReport,
)
from nefia.node.placement.survey_messages import Reach
from nefia.state.cluster.placement import DRAINED, YES
from nefia.state.commands import Remember
from tests.node.staged import MOMENT, StagedNode


async def exchanging(nursery, voters="ab", seconds=0.0):
    """Return a node that runs the exchange. Each answer takes `seconds`, and has priority 70."""
    node = StagedNode(voters)

    async def answer(peer, report):
        await trio.sleep(seconds)
        return type(report)(priority=70)

    node.mesh.calls.members = answer
    nursery.start_soon(node.health.run)
    return node


async def sent(node):
    """Return what the node has sent since the last call."""
    await wait_all_tasks_blocked()
    requests = sorted(node.mesh.calls.asked, key=lambda request: request[0])
    node.mesh.calls.asked.clear()
    return requests


def test_the_fields_keep_the_order_in_which_0_9_0_reads_them():
    assert " ".join(fields_dict(HealthReport)).startswith(
        "reason is_examined priority may_lead services problems settings serving_term failed "
        "weight lowered_by unreached attachments is_stalled latest turns rechecked failing drift "
        "clock_ahead_s not_storing is_not_applying"
    )
    assert " ".join(fields_dict(Reach)).startswith(
        "is_stuck has_lasted can_commit black_holes stalled offers presumed lapse outlasted sync_ms"
    )


async def test_a_report_is_sent_again_only_after_a_change_or_on_a_new_connection(nursery):
    node = await exchanging(nursery)
    assert await sent(node) == [("b", HealthReport())]
    node.report("b", priority=90)
    await trio.sleep(60)
    assert await sent(node) == []
    node.report("a", priority=80)
    assert await sent(node) == [("b", HealthReport(priority=80))]
    node.health.peer_connected("b")
    assert await sent(node) == [("b", HealthReport(priority=80))]


async def test_a_member_that_connects_is_no_longer_reported_as_unreached():
    node = StagedNode()
    node.report("a", unreached=("b", "c"))
    node.health.peer_connected("b")
    assert node.health.own.unreached == ("c",)


async def test_changes_during_a_request_are_sent_as_one_after_it(nursery):
    node = await exchanging(nursery, seconds=1)
    await sent(node)
    for priority in (60, 80):
        node.report("a", priority=priority)
        assert await sent(node) == []
    await trio.sleep(1)
    assert await sent(node) == [("b", HealthReport(priority=80))]


async def test_a_late_answer_does_not_replace_a_report_that_has_overtaken_it(nursery):
    node = await exchanging(nursery, seconds=1)
    await sent(node)
    node.report("b", priority=90)
    await trio.sleep(2)
    assert node.health.report_of("b").priority == 90


async def test_a_member_that_has_seen_a_passing_report_gets_the_lasting_one_again(nursery):
    node = await exchanging(nursery, seconds=1)
    await sent(node)
    node.report("a", priority=80)
    node.report("b")  # Its answer has the priority 80.
    node.report("a", priority=50)
    await trio.sleep(1)
    assert await sent(node) == [("b", HealthReport())]


async def test_a_report_that_does_not_arrive_is_repeated_after_a_pause(nursery):
    async def refuse(peer, report):
        raise PeerUnreachable("no route")

    node = await exchanging(nursery)
    node.mesh.calls.members = refuse
    with capture_logs() as logs:
        await trio.sleep(RETRY_SECONDS - MOMENT)
    assert len(await sent(node)) == 1
    assert [(it["event"], it["peer"], it["reason"]) for it in logs] == [
        ("fitness_not_told", "b", "no route")
    ]
    await trio.sleep(MOMENT)
    assert len(await sent(node)) == 1


async def test_the_exchange_follows_the_replicated_state(nursery):
    node = await exchanging(nursery)
    await sent(node)
    node.replica.apply(Remember(DRAINED, "b", YES))
    for observer in node.replica.observers:
        observer()
    assert node.placement.drained == {"b"}


async def test_the_log_says_when_the_node_stops_and_begins_to_be_eligible():
    node = StagedNode()
    with capture_logs() as logs:
        node.report("a", reason="eth0 is down")
        node.report("a", priority=80)
        node.report("a", reason="")
    assert [(it["event"], it["reason"]) for it in logs] == [
        ("fitness_changed", "eth0 is down"),
        ("fitness_changed", "this node is eligible to lead"),
    ]


async def test_a_node_with_too_many_failing_checks_reports_the_first():
    node = StagedNode()
    failing = tuple(FailedCheck("can_run", f"s{n}") for n in range(MAX_FAILING + 1))
    node.report("a", failing=failing)
    assert node.health.own.failing == failing[:-1]


def attachment(**fields):
    return Attachment(**{"service": "vip", "address": "192.0.2.1/24"} | fields)


TEXTS = {
    "reason": (lambda text: HealthReport(reason=text), MAX_REASON_CHARACTERS),
    "problem": (lambda text: HealthReport(problems={text: ""}), MAX_REASON_CHARACTERS),
    "detail": (lambda text: HealthReport(problems={"disk": text}), MAX_REASON_CHARACTERS),
    "lowered_by": (lambda text: HealthReport(lowered_by=text), MAX_REASON_CHARACTERS),
    "drift": (lambda text: HealthReport(drift=text), MAX_REASON_CHARACTERS),
    "service": (lambda text: HealthReport(services=("db", text)), MAX_NAME_CHARACTERS),
    "check": (lambda text: HealthReport(failing=(FailedCheck(text),)), MAX_NAME_CHARACTERS),
    "checked": (lambda text: HealthReport(failing=(FailedCheck("", text),)), MAX_NAME_CHARACTERS),
    "attached": (lambda text: attachment(service=text), MAX_REASON_CHARACTERS),
    "address": (lambda text: attachment(address=text), MAX_REASON_CHARACTERS),
    "no interface": (lambda text: attachment(problem=text), MAX_REASON_CHARACTERS),
    "network": (lambda text: attachment(networks=(text,)), MAX_REASON_CHARACTERS),
}


@pytest.mark.parametrize(("make", "limit"), TEXTS.values(), ids=TEXTS)
def test_a_text_that_status_would_print_is_short_and_printable(make, limit):
    make("x" * limit)
    with pytest.raises(ValueError, match=r"too long|too large|must be <="):
        make("x" * (limit + 1))
    with pytest.raises(ValueError, match="not printable"):
        make("two\nlines")


LISTS = {
    "services": (lambda n: HealthReport(services=("db",) * n), MAX_SERVICES),
    "problems": (lambda n: HealthReport(problems={str(i): "" for i in range(n)}), MAX_PROBLEMS),
    "failing": (lambda n: HealthReport(failing=(FailedCheck("link"),) * n), MAX_FAILING),
    "attachments": (lambda n: HealthReport(attachments=(attachment(),) * n), MAX_SERVICES),
    "networks": (lambda n: attachment(networks=("192.0.2.0/24",) * n), MAX_NETWORKS),
    "settings": (lambda n: HealthReport(settings="x" * n), MAX_REASON_CHARACTERS),
}


@pytest.mark.parametrize(("make", "limit"), LISTS.values(), ids=LISTS)
def test_a_report_has_a_limited_size(make, limit):
    make(limit)
    with pytest.raises(ValueError, match=r"too large|must be <="):
        make(limit + 1)


@pytest.mark.parametrize("sign", [1, -1])
def test_a_clock_cannot_be_further_off_than_two_valid_times_are_apart(sign):
    widest_seconds = 2 * 2**53 // 1000
    HealthReport(clock_ahead_s=sign * widest_seconds)
    with pytest.raises(ValueError, match="out of bounds"):
        HealthReport(clock_ahead_s=sign * (widest_seconds + 1))
