"""Who gets a message if a channel refuses a part, and what the test of a channel reports."""

import pytest
import trio

from nefia.alerts.courier import MISSED, REFUSALS, Courier
from nefia.alerts.message import ALERTS_QUEUE, Message
from nefia.api.alerts import AlertsTest, AlertsTestUrl
from nefia.api.remarks.alerts import AlertChannelFails, AlertRefused
from nefia.base.caller import set_caller
from nefia.base.errors import Permission
from nefia.state.records import TaskState
from tests.alerts.simulated import MAIL, Phone
from tests.node.cluster import Cluster

slow = pytest.mark.release


@pytest.fixture
async def phone(nodes: Cluster) -> Phone:
    phone = Phone(nodes)
    phone.inboxes = {"alice": [], "bob": []}
    await nodes.form("n1", "n2", "n3")
    await trio.sleep(1)
    return phone


async def post(nodes: Cluster, phone: Phone, *titles: str) -> None:
    leader = nodes.up[nodes.leader]
    courier = Courier(leader.node, leader.clock, phone.alerts[leader.name].channels)
    for title in titles:
        await courier.post(Message(title, ""), title)


def refusals(nodes: Cluster) -> list[str]:
    return [each.what for each in nodes.up[nodes.leader].node.status().find(AlertRefused)]


async def results(phone: Phone, node: str) -> dict[str, str]:
    set_caller("root")
    tested = await phone.probes[node].alerts_test(AlertsTest(MAIL.name))
    return {each.node_id: each.result for each in tested.results}


@pytest.mark.release
async def test_a_deleted_mailbox_repeats_and_blocks_nothing(nodes: Cluster, phone: Phone) -> None:
    phone.refusing["bob"] = 550
    await post(nodes, phone, "down", "clear")
    await trio.sleep(12)
    assert phone.inboxes == {"alice": ["down", "clear"], "bob": []}
    assert refusals(nodes) == ["bob gets 550"]


@slow
async def test_the_warning_is_told_once_and_lasts_until_a_test(
    nodes: Cluster, phone: Phone
) -> None:
    phone.refusing["bob"] = 550
    phone.broken |= {"n2", "n3"}  # Their errors must not replace the real cause.
    await post(nodes, phone, "down")
    await trio.sleep(60)
    phone.broken.clear()
    await nodes.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(150)
    _, warning = phone.messages()
    assert "bob gets 550" in warning.body
    assert {*(await results(phone, "n3")).values()} == {"failed"}
    assert refusals(nodes)
    phone.refusing.clear()
    await results(phone, "n3")
    assert not refusals(nodes)


@slow
async def test_the_warning_goes_with_its_channel(nodes: Cluster, phone: Phone) -> None:
    phone.refusing["bob"] = 550
    await post(nodes, phone, "down")
    await trio.sleep(8)
    assert refusals(nodes)
    await phone.push()
    await trio.sleep(1)
    assert nodes.up["n1"].machine.service_lease.remembered(REFUSALS) == {}


@slow
async def test_a_greylisted_recipient_gets_the_message_later(nodes: Cluster, phone: Phone) -> None:
    phone.refusing["bob"] = 450
    await post(nodes, phone, "down")
    await trio.sleep(300)
    phone.refusing.clear()
    await trio.sleep(160)
    assert phone.inboxes == {"alice": ["down"], "bob": ["down"]}
    assert not refusals(nodes)


@slow
async def test_no_retry_follows_a_later_message(nodes: Cluster, phone: Phone) -> None:
    phone.refusing["bob"] = 450
    await post(nodes, phone, "down")
    await trio.sleep(30)
    phone.refusing.clear()
    await post(nodes, phone, "clear")
    await trio.sleep(4)
    assert phone.inboxes["alice"] == ["down", "clear"]
    await trio.sleep(60)
    assert phone.inboxes["bob"] == ["clear"]
    assert MISSED in phone.messages()[-1].body


@slow
async def test_a_refused_message_does_not_hold_up_the_next(nodes: Cluster, phone: Phone) -> None:
    phone.is_spam = lambda message: message.title == "spam"
    await post(nodes, phone, "spam", "down")
    await trio.sleep(8)
    assert phone.inboxes["alice"] == ["office: an alert was refused", "down"]


@slow
async def test_a_used_up_quota_loses_no_message(nodes: Cluster, phone: Phone) -> None:
    phone.is_spam = lambda message: True
    await post(nodes, phone, "down", "clear")
    await trio.sleep(100)
    phone.is_spam = lambda message: False
    await trio.sleep(70)
    assert [each for each in phone.inboxes["alice"] if "office" not in each] == ["down", "clear"]


@slow
async def test_a_lost_quorum_is_told_once_beside_a_deleted_mailbox(
    nodes: Cluster, phone: Phone
) -> None:
    phone.refusing["bob"] = 550
    for name in ("n1", "n2"):
        nodes.crash(name)
    await trio.sleep(200)
    assert len(phone.inboxes["alice"]) == 1


@pytest.mark.release
async def test_each_server_sends_the_test(nodes: Cluster, phone: Phone) -> None:
    phone.broken.add("n3")
    assert await results(phone, "n2") == {"n1": "sent", "n2": "sent", "n3": "failed"}
    assert sorted(each.sender for each in phone.sent) == ["n1", "n2"]
    nodes.crash("n3")
    await trio.sleep(1)
    assert await results(phone, "n2") == {"n1": "sent", "n2": "sent", "n3": "untested"}

    set_caller("uid 1000")
    with pytest.raises(Permission):
        await phone.probes["n1"].alerts_test_url(AlertsTestUrl(MAIL.url, "office"))
    with pytest.raises(Permission):
        await phone.probes["n1"].alerts_test(AlertsTest(MAIL.name))


@slow
async def test_a_lost_quorum_reaches_a_greylisted_recipient(nodes: Cluster, phone: Phone) -> None:
    phone.refusing["bob"] = 450
    for name in ("n1", "n2"):
        nodes.crash(name)
    await trio.sleep(120)
    phone.refusing.clear()
    await trio.sleep(60)
    assert len(phone.inboxes["alice"]) == 1
    assert phone.inboxes["bob"] == phone.inboxes["alice"]


@pytest.mark.release
async def test_old_dead_messages_hide_no_new_failure(nodes: Cluster, monkeypatch) -> None:
    monkeypatch.setattr("nefia.alerts.courier.MAX_WAITING", 1)
    monkeypatch.setattr("nefia.alerts.courier.MAX_ATTEMPTS", 3)
    monkeypatch.setattr("nefia.alerts.courier.FAILING_MS", 0)
    phone = Phone(nodes)
    await nodes.form("n1")
    await trio.sleep(1)
    for title, broken in (("old", {"n1"}), ("delivered", set()), ("new", {"n1"})):
        phone.broken = broken
        await post(nodes, phone, title)
        await trio.sleep(15)
    dead, _ = nodes.up["n1"].machine.list_tasks(ALERTS_QUEUE, TaskState.DEAD)
    assert len(dead) == 2
    assert [*nodes.up["n1"].node.status().find(AlertChannelFails)]
