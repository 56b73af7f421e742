"""What a person is told about a cluster of real nodes, and how often."""

from contextlib import suppress

import pytest
import trio
from attrs import evolve

from nefia.alerts import courier, wording
from nefia.alerts.message import ALERTS_QUEUE, Message
from nefia.alerts.reporter import MEMORY
from nefia.alerts.situation import is_serving
from nefia.api.remarks.alerts import AlertChannelFails
from nefia.api.remarks.answers import DevicesSilent, HandshakesUnanswered, NetworkSilent
from nefia.api.remarks.forwarding import ForwardingOff
from nefia.api.remarks.node import LowDisk
from nefia.api.remarks.ports import PortDiverted
from nefia.base.errors import NefiaError
from nefia.raft.timing import Options
from nefia.state.records import TaskState
from tests.alerts.simulated import CHAT, MAIL, MONITOR, Phone
from tests.node.cluster import SETTINGS, Cluster
from tests.node.conditions import ALERTING, WITHOUT_ALL_CLEAR, reporting, rounds
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow

slow = pytest.mark.release


async def formed(nodes: Cluster, *channels) -> Phone:
    ServiceCluster(nodes, nodes.nursery, ("vpn",))
    phone = Phone(nodes, *channels)
    await nodes.form("n1", "n2", "n3")
    await trio.sleep(2)
    return phone


@pytest.fixture
async def phone(nodes: Cluster) -> Phone:
    return await formed(nodes)


def cut_power(nodes: Cluster, name: str) -> None:
    nodes.isolate(name)
    nodes.crash(name)


async def switch_on(nodes: Cluster, *names: str) -> None:
    nodes.heal()
    for name in names:
        await nodes.restart(name)


def fill_disk(nodes: Cluster, name: str) -> list:
    """Return the node's warnings. Clearing the list frees the disk."""
    return reporting(nodes.up[name], LowDisk(1 << 20, 1 << 34))


async def test_a_dead_leader_is_one_message_and_one_all_clear(nodes: Cluster, phone: Phone) -> None:
    cut_power(nodes, "n1")
    assert await phone.first_message() < 20
    [message] = phone.messages()
    assert message.title == "office: n1 is down"
    assert message.body.startswith(f"Clients are served by {nodes.leader}. The services moved from")
    assert "If another machine fails, the cluster stops." in message.body
    assert "power and network" in message.body
    await switch_on(nodes, "n1")
    await trio.sleep(12)
    assert phone.titles() == ["n1 is down", "all clear"]


@slow
async def test_a_dead_standby_stays_one_message(nodes: Cluster, phone: Phone) -> None:
    cut_power(nodes, "n3")
    await trio.sleep(200)
    await switch_on(nodes, "n3")
    await trio.sleep(100)
    assert phone.titles() == ["n3 is down", "all clear"]


@slow
async def test_a_crash_with_a_quick_restart_is_a_failover(nodes: Cluster, phone: Phone) -> None:
    nodes.crash("n1")
    leader = await nodes.new_leader("n1")
    await nodes.restart("n1")
    await trio.sleep(40)
    assert phone.titles() == [f"failover to {leader}"]


@slow
async def test_planned_moves_tell_nobody_and_idling_writes_nothing(
    nodes: Cluster, phone: Phone
) -> None:
    await nodes.ask("n1", "transfer_leader", to="n2")
    for name in ("n1", "n2", "n3"):
        await trio.sleep(10)
        await nodes.leave(name)
        await trio.sleep(20)
        await nodes.restart(name)
    await trio.sleep(70)
    index = nodes.up["n1"].raft.commit_index
    await trio.sleep(70)
    assert phone.sent == []
    assert nodes.up["n1"].raft.commit_index == index


@slow
async def test_every_condition_reaches_a_channel(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One node with slow heartbeats makes the long wait cheap. Other tests have `NOT_REPORTED`."""
    options = Options(heartbeat_timeout=60.0, election_timeout=60.0, leader_lease=30.0)
    nodes = Cluster(nursery, settings=evolve(SETTINGS, options=options))
    phone = Phone(nodes)
    await nodes.form("n1")
    for kind in ALERTING.values():
        monkeypatch.setattr(kind, "lasts_seconds", 0.0)
    held = reporting(nodes.up["n1"])
    for group in rounds():
        for condition in group:
            phone.sent.clear()
            held.append(condition)
            await phone.first_message()
            assert f"[{condition.code()}]" in phone.messages()[0].body
            held.clear()
            await trio.sleep(22)
            ends = [each.partition(":")[0] for each in phone.titles()[1:]]
            end = "no longer seen" if condition.needs_traffic else "all clear"
            has_end = condition.code() not in WITHOUT_ALL_CLEAR
            assert ends == [end] * has_end, condition.code()


@slow
async def test_a_mistake_in_the_wording_ends_no_leader(
    nodes: Cluster, phone: Phone, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wording, "report", lambda *_: 1 / 0)
    fill_disk(nodes, "n3")
    await phone.first_message()
    assert (phone.titles(), nodes.leader) == (["something has happened"], "n1")


@slow
async def test_a_standby_sends_for_a_leader_that_reaches_no_channel(
    nodes: Cluster, phone: Phone
) -> None:
    phone.broken.add("n1")
    fill_disk(nodes, "n1")
    assert await phone.first_message() < 20
    await trio.sleep(3)
    [sent] = phone.sent
    assert (nodes.leader, sent.sender) == ("n1", "n3")
    assert "[low_disk]" in sent.message.body


@slow
async def test_a_warning_of_a_standby_begins_and_ends(nodes: Cluster, phone: Phone) -> None:
    warnings = fill_disk(nodes, "n3")
    await phone.first_message()
    warnings.clear()
    await trio.sleep(40)
    began, ended = phone.messages()
    assert began.title.startswith("office: n3: the disk with the data directory")
    assert "[low_disk]" in began.body
    assert (ended.title, ended.tone) == ("office: all clear", "success")


@slow
@pytest.mark.parametrize("seconds", [1, 3, 5, 6, 7, 8, 9])
async def test_no_failover_loses_a_message(nodes: Cluster, phone: Phone, seconds: float) -> None:
    """The leader dies before a message is queued, while it is sent, or afterwards."""
    fill_disk(nodes, "n3")
    await trio.sleep(seconds)
    cut_power(nodes, "n1")
    await trio.sleep(25)
    assert any("[low_disk]" in each.body for each in phone.messages())
    assert any("n1 is down" in each.title for each in phone.messages())


@slow
async def test_a_failing_channel_warns_the_others_and_keeps_its_order(nodes: Cluster) -> None:
    phone = await formed(nodes, CHAT, MAIL)
    phone.broken.add(CHAT.name)
    cut_power(nodes, "n3")
    await trio.sleep(40)
    await switch_on(nodes, "n3")
    await trio.sleep(140)
    [warning] = nodes.up["n1"].node.status().find(AlertChannelFails)
    assert (warning.target, warning.what) == ("chat", "the server does not answer")
    await nodes.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(30)
    assert phone.titles()[:2] == ["n3 is down", "all clear"]
    [told] = phone.titles()[2:]
    assert told.startswith("the alert channel chat keeps failing")
    phone.broken.clear()
    await trio.sleep(120)
    assert phone.titles(CHAT.name) == phone.titles() == [*phone.titles()[:3], "all clear"]


@slow
async def test_the_backlog_is_bounded_and_goes_with_its_channel(
    nodes: Cluster, phone: Phone
) -> None:
    phone.broken.add(MAIL.name)
    leader = nodes.up["n1"]
    posting = courier.Courier(leader.node, leader.clock, phone.alerts["n1"].channels)
    for number in range(2 * courier.MAX_WAITING):
        await posting.post(Message(str(number), ""), str(number))
    waiting, _ = leader.machine.list_tasks(ALERTS_QUEUE, TaskState.PENDING)
    assert len(waiting) == courier.MAX_WAITING
    assert waiting[-1].key.startswith(f"{number}:")
    await phone.push()
    await trio.sleep(120)
    assert {each.state for each in leader.machine.list_tasks(ALERTS_QUEUE)[0]} == {
        TaskState.CANCELLED
    }
    assert leader.machine.service_lease.remembered(MEMORY) == {}


@slow
async def test_a_new_channel_hears_nothing_of_the_past(nodes: Cluster, phone: Phone) -> None:
    await phone.push()
    nodes.crash("n1")
    await nodes.new_leader("n1")
    await nodes.restart("n1")
    await trio.sleep(20)
    await phone.push(MAIL)
    await trio.sleep(30)
    assert phone.sent == []


@slow
async def test_news_waits_until_the_leader_can_read_its_channels(
    nodes: Cluster, phone: Phone
) -> None:
    phone.is_file_readable = False
    for name in ("n3", "n2", "n1"):
        await nodes.restart(name)
    fill_disk(nodes, "n3")
    await trio.sleep(25)
    assert phone.sent == []
    phone.is_file_readable = True
    await phone.first_message()
    assert "[low_disk]" in phone.messages()[0].body


# A lost quorum.


@slow
async def test_the_last_server_sends_once_by_itself(nodes: Cluster, phone: Phone) -> None:
    for name in ("n1", "n2"):
        cut_power(nodes, name)
    assert 60 <= await phone.first_message() <= 75
    await trio.sleep(150)
    [message] = phone.messages()
    assert message.title == "office: n3 has no leader, clients may not be served"
    assert "unless other machines work on without n3" in message.body
    assert "It does not reach n1, n2" in message.body
    await switch_on(nodes, "n1", "n2")
    await trio.sleep(60)
    assert phone.titles()[-1] == "all clear"
    assert len(phone.titles()) <= 3, "the leader reports the failover"


@slow
async def test_a_survivor_that_leads_afterwards_ends_with_the_all_clear(
    nodes: Cluster, phone: Phone
) -> None:
    for name in ("n2", "n3"):
        await nodes.ask("n1", "drain", id=name)
    for name in ("n2", "n3"):
        cut_power(nodes, name)
    await phone.first_message()
    await switch_on(nodes, "n2", "n3")
    await trio.sleep(45)
    assert nodes.leader == "n1"
    assert phone.titles() == ["n1 has no leader, clients may not be served", "all clear"]


@slow
async def test_a_short_loss_is_left_to_the_leader(nodes: Cluster, phone: Phone) -> None:
    for name in ("n1", "n2"):
        cut_power(nodes, name)
    await trio.sleep(45)
    await switch_on(nodes, "n1", "n2")
    await trio.sleep(80)
    [message] = phone.messages()
    assert "they paused for" in message.body


@slow
async def test_a_retry_reports_no_loss_that_is_over(nodes: Cluster, phone: Phone) -> None:
    phone.broken.add(MAIL.name)
    for name in ("n1", "n2"):
        cut_power(nodes, name)
    await trio.sleep(82)  # The first attempt has failed, and the second is due in about 15 s.
    await switch_on(nodes, "n1", "n2")
    phone.broken.clear()
    await trio.sleep(60)
    [message] = phone.messages()
    assert "they paused for" in message.body


async def stall(nodes: Cluster, *names: str) -> None:
    for name in names:
        nodes.disks[name].stall()
    with suppress(NefiaError):
        await nodes.push("n1", "stalled")


@slow
@pytest.mark.parametrize("mute", ["", "n1"])
async def test_stalled_disks_are_one_message(nodes: Cluster, phone: Phone, mute: str) -> None:
    """If the first server reaches no channel, the next one takes its turn."""
    phone.broken.add(mute)
    await stall(nodes, *nodes.disks)
    await trio.sleep(110)  # All three servers have had their turns.
    [sent] = phone.sent
    assert sent.sender == ("n2" if mute else "n1")
    assert sent.message.title == "office: the cluster can store no changes"
    assert "The disk has stalled on n1" in sent.message.body
    assert ("cannot tell" if mute else "Clients are still served by n1") in sent.message.body
    phone.broken.clear()
    for disk in nodes.disks.values():
        disk.release()
    await trio.sleep(45)
    assert phone.titles()[1:] == ["all clear"]


@slow
async def test_one_stalled_disk_is_no_lost_quorum(nodes: Cluster, phone: Phone) -> None:
    await stall(nodes, "n3")
    await trio.sleep(150)
    assert [each.sender for each in phone.sent] == ["n1"]


# The heartbeat.


@slow
async def test_only_a_leader_that_serves_calls_the_monitor(nodes: Cluster) -> None:
    phone = await formed(nodes, MONITOR)
    await trio.sleep(150)
    cut_power(nodes, "n1")
    leader = await nodes.new_leader("n1")
    await trio.sleep(70)
    assert [each.sender for each in phone.sent] == ["n1"] * 3 + [leader] * 2
    assert max(b.at - a.at for a, b in zip(phone.sent, phone.sent[1:], strict=False)) < 61
    assert not any(each.message for each in phone.sent)
    await nodes.ask(leader, "service_stop", name="vpn")
    await trio.sleep(130)
    await nodes.ask(leader, "service_start", name="vpn")
    cut_power(nodes, next(name for name in nodes.up if name != leader))
    await trio.sleep(130)
    assert len(phone.sent) == 5


@slow
async def test_a_failing_heartbeat_is_a_warning(nodes: Cluster) -> None:
    phone = await formed(nodes, MAIL, MONITOR)
    phone.broken.add(MONITOR.name)
    await trio.sleep(220)
    phone.broken.clear()
    await trio.sleep(100)
    assert phone.titles() == [
        "the alert channel monitor keeps failing",
        "all clear",
    ]


async def test_only_a_certain_outage_of_all_clients_stops_the_heartbeat(alone: Cluster) -> None:
    node = alone.up["n1"].node
    held = reporting(alone.up["n1"])
    for warning, goes_on in (
        (DevicesSilent("wg0", "n1", devices=3, after_move=False), True),
        (NetworkSilent("wg0", "10.1.0.0/24", why=""), True),
        (ForwardingOff("wg0", ["net.ipv6.conf.all.forwarding"]), True),
        (ForwardingOff("wg0", ["net.ipv4.ip_forward"]), False),
        (PortDiverted("portal", "TCP", 443, "172.17.0.2"), True),
        (PortDiverted("wg0", "UDP", 51820, "172.17.0.2"), False),
        (HandshakesUnanswered("wg0", 51820, why=""), False),
    ):
        held[:] = [warning]
        assert is_serving(node) == goes_on, warning
    node.conditions.ignored = [HandshakesUnanswered.code()]
    assert is_serving(node)
