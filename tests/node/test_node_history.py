"""A cluster's event history, its feature level, and the automatic removal of dead members."""

from typing import Any

import pytest
import trio
from attrs import evolve

from nefia.api.history import Unfit
from nefia.api.remarks.causes import ChecksFail, FailedCheck
from nefia.base.caller import set_caller
from nefia.base.errors import (
    InvalidArgument,
    NewerFormat,
    NotMember,
    WouldLoseQuorum,
)
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.node.cluster.member_reconciler import MIN_VOTERS_AFTER_CLEANUP
from nefia.node.conditions.recorder import REPEAT_MS as QUIET_MS
from nefia.state.cluster.events import detail_decoder, shown, what_happened
from nefia.state.codec import FEATURES
from nefia.state.commands import ChangeTogether
from tests.node.cluster import SETTINGS, Cluster
from tests.node.snapshots import FEW, base_index, fill, held

pytestmark = pytest.mark.slow

DEAD_AFTER_SECONDS = 12.0
TOO_NEW = f"the feature level {FEATURES} and this version of nefia knows {OLDEST_LEVEL}"


async def history(cluster: Cluster, name: str = "") -> list[dict[str, Any]]:
    name = name or await cluster.new_leader()
    events: list[dict[str, Any]] = (await cluster.ask(name, "history"))["events"]
    return events


def told(events: list[dict[str, Any]]) -> list[tuple[str, str]]:
    return [(event["kind"], event["node_id"]) for event in events]


def newest(cluster: Cluster, name: str) -> tuple[str, str]:
    (event,) = cluster.up[name].machine.history(1)
    return event.kind, event.node_id


async def test_the_history_records_how_the_cluster_was_formed(cluster: Cluster) -> None:
    events = await history(cluster)
    assert told(events) == [
        ("founded", "n1"),
        ("elected", "n1"),
        ("added", "n2"),
        ("promoted", "n2"),
        ("added", "n3"),
        ("promoted", "n3"),
    ]
    assert events[2]["detail"] == "voters: n1; learners: n2"
    assert [event["number"] for event in events] == list(range(1, 7))


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("how", "why"),
    [
        ("crash", "the process of n1 has ended"),
        ("isolate", "nothing heard from n1 for"),
        ("leave", "n1 transferred the leadership"),
    ],
)
async def test_the_history_records_each_election_and_its_reason(
    cluster: Cluster, how: str, why: str
) -> None:
    if how == "leave":
        await cluster.leave("n1")
    else:
        getattr(cluster, how)("n1")
    successor = await cluster.new_leader("n1")
    await cluster.until(lambda: newest(cluster, successor) == ("elected", successor))
    event = (await history(cluster, successor))[-1]
    assert (event["kind"], event["node_id"]) == ("elected", successor)
    assert event["term"] == cluster.up[successor].raft.term
    assert event["detail"].startswith(why)


@pytest.mark.release
async def test_a_second_round_is_recorded_with_the_reason_of_the_first(cluster: Cluster) -> None:
    """By then no leader is known, which would not be a helpful reason."""
    cluster.crash("n1")
    cluster.isolate("n2")
    await trio.sleep(5)
    cluster.heal()
    leader = await cluster.new_leader("n1")
    await cluster.until(lambda: newest(cluster, leader) == ("elected", leader))
    assert "n1" in (await history(cluster, leader))[-1]["detail"]


async def test_operators_reasons_are_kept(cluster: Cluster) -> None:
    await cluster.ask("n1", "transfer_leader", to="n2", reason="kernel upgrade")
    await cluster.new_leader("n1")
    await cluster.ask("n2", "remove_peer", id="n1", reason="broken fan")
    events = await history(cluster)
    asked, elected, removed = events[-3:]
    assert (asked["kind"], asked["node_id"], asked["reason"]) == (
        "transfer",
        "n2",
        "kernel upgrade",
    )
    assert (elected["node_id"], elected["detail"]) == ("n2", "n1 transferred the leadership")
    assert (removed["kind"], removed["node_id"], removed["reason"]) == (
        "removed",
        "n1",
        "broken fan",
    )
    with pytest.raises(InvalidArgument, match="reason"):
        await cluster.ask("n2", "remove_peer", id="n3", reason="x" * 201)


@pytest.mark.release
async def test_all_nodes_hold_and_keep_the_same_history(cluster: Cluster) -> None:
    before = await history(cluster)
    await cluster.until(cluster.is_calm)
    for name in ("n1", "n2", "n3"):
        local = await cluster.ask(name, "history", consistency="local")
        assert local["events"] == before
    for name in ("n1", "n2", "n3"):
        cluster.crash(name)
    for name in ("n1", "n2", "n3"):
        await cluster.start(name)
    assert (await history(cluster))[: len(before)] == before


async def test_a_moved_member_is_recorded(nodes: Cluster) -> None:
    await nodes.form("n1", "n2")
    nodes.crash("n2")
    nodes.disks["n2"].release()
    await nodes.start("n2", address="n2:9800")
    await nodes.ask("n1", "add_peer", id="n2", addr="n2:9800", reason="new rack")
    event = (await history(nodes))[-1]
    assert (event["kind"], event["node_id"]) == ("moved", "n2")
    assert (event["detail"], event["reason"]) == ("now at n2:9800", "new rack")


@pytest.mark.release
async def test_an_older_node_gets_no_vote_in_a_newer_cluster(nodes: Cluster) -> None:
    """It could not read the existing log."""
    await nodes.form("n1")
    nodes.settings = evolve(SETTINGS, features=OLDEST_LEVEL)
    await nodes.start("n2")
    await nodes.ask("n1", "add_peer", id="n2", addr="n2:9700", preflight=False, wait=False)
    await nodes.until(lambda: TOO_NEW in refused_by(nodes, "n2"))
    await trio.sleep(5)
    assert nodes.members() == {"n1": True, "n2": False}
    assert not nodes.failures
    assert nodes.up["n2"].raft.log.last_index == 0
    await nodes.ask("n1", "remove_peer", id="n2")
    nodes.crash("n2")
    del nodes.disks["n2"]
    await nodes.start("n2")
    with pytest.raises(NewerFormat) as refused:
        await nodes.ask("n1", "add_peer", id="n2", addr="n2:9700")
    assert refused.value.hint == "upgrade n2 first"
    assert nodes.members() == {"n1": True}


@pytest.mark.release
async def test_the_level_rises_once_the_last_voter_is_upgraded(nodes, monkeypatch) -> None:
    """Until then, no leader proposes an entry that an older node cannot read."""
    monkeypatch.setattr(ChangeTogether, "level", FEATURES)
    nodes.settings = evolve(SETTINGS, features=OLDEST_LEVEL)
    await nodes.form("n1", "n2")
    nodes.settings = SETTINGS
    await nodes.restart("n2")
    leader = await nodes.new_leader()
    await nodes.until(lambda: _features(nodes, leader, "n2") == FEATURES)
    assert nodes.up[leader].raft.log.configuration.features == OLDEST_LEVEL
    with pytest.raises(NewerFormat, match="does not know"):
        await nodes.up[leader].node.replica.change(ChangeTogether(()))
    await nodes.restart("n1")
    leader = await nodes.new_leader()
    await nodes.until(lambda: nodes.up[leader].raft.log.configuration.features == FEATURES)


@pytest.mark.release
async def test_a_downgrade_counts_until_the_last_voter_is_upgraded(nodes: Cluster) -> None:
    """Otherwise the level would rise while the downgraded voter cannot follow."""
    older = evolve(SETTINGS, features=OLDEST_LEVEL)
    nodes.settings = older
    await nodes.form("n1", "n2", "n3")
    for settings in (SETTINGS, older):
        nodes.settings = settings
        await nodes.restart("n3")
        await _met_with(nodes, "n3", settings.features)
    nodes.settings = SETTINGS
    for name in ("n2", "n1"):
        await nodes.restart(name)
        await _met_with(nodes, name, FEATURES)
    await trio.sleep(5)
    leader = await nodes.new_leader()
    assert nodes.up[leader].raft.log.configuration.features == OLDEST_LEVEL
    assert not nodes.failures
    await nodes.restart("n3")
    leader = await nodes.new_leader()
    await nodes.until(lambda: nodes.up[leader].raft.log.configuration.features == FEATURES)


async def test_an_older_node_does_not_start_on_newer_data(nodes: Cluster) -> None:
    await nodes.form("n1", "n2")
    nodes.crash("n2")
    nodes.settings = evolve(SETTINGS, features=OLDEST_LEVEL)
    with pytest.raises(NewerFormat, match=TOO_NEW):
        await nodes.restart("n2")
    nodes.settings = SETTINGS
    await nodes.restart("n2")
    await nodes.until(nodes.is_calm)


async def test_an_older_node_does_not_start_on_a_newer_snapshot(nodes: Cluster) -> None:
    """The snapshot is ahead of the log, as when a node dies while it installs one."""
    nodes.settings = evolve(SETTINGS, snapshots=FEW)
    await nodes.form("n1")
    await fill(nodes, 2 * FEW.threshold)
    await nodes.until(lambda: held(nodes, "n1"))
    await nodes.start("n2")
    nodes.crash("n2")
    snapshots = nodes.disks["n2"].snapshot_area.snapshots
    snapshots.update(nodes.disks["n1"].snapshot_area.snapshots)
    nodes.settings = evolve(SETTINGS, features=OLDEST_LEVEL)
    with pytest.raises(NewerFormat):
        await nodes.restart("n2")


@pytest.mark.release
async def test_an_older_node_takes_no_newer_snapshot(nodes: Cluster) -> None:
    """It would mistake the records that it cannot read for corruption."""
    nodes.settings = evolve(SETTINGS, snapshots=FEW)
    await nodes.form("n1")
    await nodes.ask("n1", "add_peer", id="n2", addr="n2:9700", preflight=False, wait=False)
    added = nodes.up["n1"].raft.log.configuration_index
    await fill(nodes, 2 * FEW.threshold)
    await nodes.until(lambda: base_index(nodes, "n1") > added)
    nodes.settings = evolve(SETTINGS, features=OLDEST_LEVEL)
    await nodes.start("n2")
    await nodes.until(lambda: TOO_NEW in refused_by(nodes, "n2"))
    assert "offers a snapshot" in refused_by(nodes, "n2")
    assert held(nodes, "n2") == []
    assert not nodes.failures


def refused_by(nodes: Cluster, name: str) -> str:
    """Return the reason for which that node last closed a connection."""
    last: str = nodes.up[name].node.status().garbage.last
    return last


async def _met_with(nodes: Cluster, name: str, level: int) -> None:
    leader = await nodes.new_leader()
    await nodes.until(lambda: _features(nodes, leader, name) == level)


def _features(cluster: Cluster, leader: str, name: str) -> int:
    member = cluster.up[leader].raft.log.configuration.get(name)
    return member.features if member else -1


@pytest.mark.release
async def test_a_dry_run_shows_the_quorum_and_changes_nothing(cluster: Cluster) -> None:
    await cluster.start("n4")
    before = cluster.up["n1"].raft.log.last_index
    added = await cluster.ask("n1", "add_peer", id="n4", addr="n4:9700", dry_run=True)
    assert added == {
        "changed": False,
        "before": {
            "voters": ["n1", "n2", "n3"],
            "learners": [],
            "quorum": 2,
            "answering": ["n1", "n2", "n3"],
            "failure_tolerance": 1,
        },
        "after": {
            "voters": ["n1", "n2", "n3", "n4"],
            "learners": [],
            "quorum": 3,
            "answering": ["n1", "n2", "n3", "n4"],
            "failure_tolerance": 1,
        },
    }
    removed = await cluster.ask("n1", "remove_peer", id="n3", dry_run=True)
    assert (removed["after"]["quorum"], removed["after"]["failure_tolerance"]) == (2, 0)
    cluster.crash("n3")
    await trio.sleep(2)
    with pytest.raises(WouldLoseQuorum):
        await cluster.ask("n1", "remove_peer", id="n2", dry_run=True)
    with pytest.raises(NotMember):
        await cluster.ask("n1", "remove_peer", id="n9", dry_run=True)
    assert cluster.up["n1"].raft.log.last_index == before


@pytest.mark.release
async def test_members_show_a_learners_progress(nodes: Cluster) -> None:
    await nodes.form("n1")
    for _ in range(120):
        await nodes.push("n1", "x" * 250_000)
    await nodes.start("n2")
    nodes.disks["n2"].write_latency = lambda: 2.0
    await nodes.ask("n1", "add_peer", id="n2", addr="n2:9700", wait=False)
    shown: list[dict[str, Any]] = []
    while not nodes.members()["n2"]:
        shown.append((await nodes.ask("n1", "members"))["members"][1])
        await trio.sleep(0.5)
    assert {each["state"] for each in shown} >= {"Learner"}
    assert max(each["lag"] for each in shown) > 64
    assert any(each["estimate_ms"] for each in shown)
    leader, follower = (await nodes.ask("n1", "members"))["members"]
    assert leader["lag"] == 0
    assert "estimate_ms" not in follower


async def with_cleanup(nodes: Cluster, *names: str) -> None:
    nodes.settings = evolve(SETTINGS, dead_peer_cleanup=DEAD_AFTER_SECONDS)
    await nodes.form(*names)


@pytest.mark.release
async def test_a_dead_peer_is_removed_when_its_time_is_up(nodes: Cluster) -> None:
    await with_cleanup(nodes, "n1", "n2", "n3", "n4")
    nodes.crash("n4")
    await trio.sleep(DEAD_AFTER_SECONDS - 5)
    assert len(nodes.members()) == 4
    await trio.sleep(10)
    assert nodes.members() == {"n1": True, "n2": True, "n3": True}
    event = (await history(nodes))[-1]
    assert (event["kind"], event["node_id"]) == ("removed", "n4")
    assert event["reason"] == "silent for 12s (dead_peer_cleanup)"


@pytest.mark.release
async def test_cleanup_leaves_enough_voters_and_takes_learners(nodes: Cluster) -> None:
    await with_cleanup(nodes, "n1", "n2", "n3")
    await nodes.ask("n1", "add_peer", id="n4", addr="n4:9700", preflight=False, wait=False)
    nodes.crash("n3")
    await trio.sleep(3 * DEAD_AFTER_SECONDS)
    assert nodes.members() == {"n1": True, "n2": True, "n3": True}
    assert len(nodes.members()) == MIN_VOTERS_AFTER_CLEANUP


@pytest.mark.release
async def test_a_new_leader_counts_again(nodes: Cluster) -> None:
    """It cannot know how long a member was silent before."""
    await with_cleanup(nodes, "n1", "n2", "n3", "n4", "n5")
    nodes.crash("n4")
    await trio.sleep(DEAD_AFTER_SECONDS - 5)
    await nodes.leave("n1")
    await nodes.new_leader("n1")
    await trio.sleep(10)
    assert "n4" in nodes.members()
    await nodes.restart("n1")
    await trio.sleep(DEAD_AFTER_SECONDS)
    assert set(nodes.members()) == {"n1", "n2", "n3", "n5"}


@pytest.mark.release
async def test_without_the_setting_nobody_is_removed(cluster: Cluster) -> None:
    await cluster.start("n4")
    await cluster.ask("n1", "add_peer", id="n4", addr="n4:9700")
    cluster.crash("n4")
    await trio.sleep(40)
    assert len(cluster.members()) == 4


@pytest.mark.release
async def test_the_history_records_the_calling_user_and_member(cluster: Cluster) -> None:
    """That includes forwarded requests. Changes that nefia makes itself have no caller."""
    set_caller("uid 7")
    await cluster.ask("n1", "remove_peer", id="n3")
    done = await cluster.ask("n2", "transfer_leader", to="n2", forward=True)
    assert done["leader_id"] == "n2", "the old leader is let say so"
    set_caller("")
    await trio.sleep(1.0)  # Wait until the new leader has recorded its election.
    events = await history(cluster)
    by = {(event["kind"], event["node_id"]): event["asked_by"] for event in events}
    assert by["removed", "n3"] == "uid 7 on n1"
    assert by["transfer", "n2"] == "uid 7 on n2"
    assert by["elected", "n2"] == by["elected", "n1"] == by["founded", "n1"] == ""


def said_about(cluster, node_id, *kinds):
    events = cluster.up[cluster.leader].machine.history_after(0)
    return [each.kind for each in events if each.node_id == node_id and each.kind in kinds]


async def test_only_the_first_election_says_that_it_is_the_first(nodes):
    await nodes.form("n1")
    await nodes.restart("n1")
    await trio.sleep(2)
    events = map(shown, nodes.up["n1"].machine.history_after(0))
    assert [each.sentence for each in events if each.kind == "elected"] == [
        "n1 was elected leader (it is the first leader)",
        "n1 was elected leader (no leader is known)",
    ]


@pytest.mark.release
async def test_a_return_is_recorded_by_any_leader_and_never_outlasts_the_member(cluster):
    kinds = "unreachable", "returned"
    cluster.crash("n3")
    await trio.sleep(8)
    await cluster.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(3)
    assert said_about(cluster, "n3", *kinds) == ["unreachable"]
    await cluster.start("n3")
    await trio.sleep(4)
    assert said_about(cluster, "n3", *kinds) == [*kinds]
    cluster.crash("n3")
    await trio.sleep(8)
    await cluster.start("n3")
    await trio.sleep(4)
    assert said_about(cluster, "n3", *kinds) == [*kinds, "unreachable"], "it flaps"
    await trio.sleep(QUIET_MS / 1000)
    assert said_about(cluster, "n3", *kinds) == [*kinds, *kinds]


@pytest.mark.release
async def test_an_unfit_member_has_a_cause_and_its_recovery_is_recorded(cluster):
    health, failing = cluster.up["n3"].node.member_health, (FailedCheck("can_run", "a"),)
    health.update(reason="a cannot run", failing=failing)
    await trio.sleep(1)
    last = cluster.up["n1"].machine.history_after(0)[-1]
    assert what_happened(last) == Unfit(ChecksFail("a cannot run", failing))
    member = (await cluster.ask("n2", "members"))["members"][-1]
    assert (member["unfit_because"], member["cause"]["code"]) == ("a cannot run", "checks_fail")
    health.update(reason="", failing=())
    await trio.sleep(3)
    assert said_about(cluster, "n3", "unfit", "fit") == ["unfit", "fit"]


async def test_a_node_builds_the_slow_decoder_before_it_leads(nodes: Cluster) -> None:
    detail_decoder.cache_clear()
    await nodes.start("n1")
    assert detail_decoder.cache_info().currsize == 1
