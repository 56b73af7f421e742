"""What a node concludes from the results of the members' surveys."""

import math

import pytest
import trio

from nefia.api.remarks.causes import EntriesNotStored, NoWorkingMajority
from nefia.api.remarks.node import LargeMessagesLost, LeaderStuck
from nefia.node.placement.findings import Heard
from nefia.node.placement.results import Symptoms
from nefia.node.placement.survey_messages import NOTES, Ping, Pong, Reach
from nefia.raft.leader_preference import Ability, Eligibility
from tests.node.staged import MOMENT, StagedNode, configuration_of

FIT = Eligibility().fitness


@pytest.mark.parametrize(("timeout", "seconds"), [(0.75, 8.75), (1, 8.75), (4, 20)])
async def test_a_result_is_ignored_once_the_next_two_are_overdue(timeout, seconds):
    node = StagedNode(heartbeat_timeout=timeout)
    node.survey.receive("b", NOTES.encode(Reach(stalled=("c",))))
    await trio.sleep(seconds)
    assert node.findings.heard == {"b": Heard(Reach(stalled=("c",)), 0, math.inf)}
    await trio.sleep(MOMENT)
    assert node.findings.heard == {}


async def test_only_members_are_heard_and_answered():
    node = StagedNode()
    node.surveyed("bcd")
    node.raft.log.configuration = configuration_of("abd")
    assert list(node.findings.heard) == ["b"]
    for name in "bc":
        node.survey.receive(name, NOTES.encode(Ping(5)))
    assert node.mesh.notes == [("b", Pong(5))]


async def test_an_offer_stands_until_a_result_has_none_or_comes_late():
    node = StagedNode()

    async def since(at, offers=FIT):
        await trio.sleep_until(at)
        node.surveyed("b", offers=offers)
        return node.findings.heard["b"].offers_since

    assert await since(1) == 1
    assert await since(2.5) == 1
    assert await since(4.25) == 4.25
    assert await since(4.5, offers=()) == math.inf
    assert await since(5) == 5
    node.survey.receive("b", NOTES.encode(Pong(4750)))  # A slow link may pause for 1 s more.
    assert await since(7.5) == 5
    assert await since(10.25) == 10.25


async def test_new_symptoms_are_told_once():
    node = StagedNode("ab")
    for is_new in (True, False):
        changed = node.health.changed
        node.survey.announce(Symptoms(0, has_lasted=True, lagging=frozenset("b"), setback=9))
        assert changed.is_set() == is_new
    assert node.mesh.notes == [("b", Reach(is_stuck=True, has_lasted=True, lapse=9))]


async def test_the_reason_why_a_member_could_not_commit_names_only_members():
    node = StagedNode()
    node.surveyed("b", can_commit=False, black_holes=("x", "c", "a"), stalled=("c", "y"))
    node.surveyed("c", black_holes=("b",))
    assert node.findings.why_no_commit("b") == NoWorkingMajority("b", ("a", "c"), ("c",))
    assert node.findings.why_no_commit("c") is None


async def test_stalled_disks_make_nobody_suspect_since_they_hinder_all():
    node = StagedNode()
    node.surveyed("b", can_commit=False, stalled=("a", "c"))
    assert node.raft.eligibility["b"].ability is Ability.FIT


@pytest.mark.parametrize(
    ("result", "cause"),
    [
        ({"is_stuck": True}, None),
        ({"can_commit": False}, None),
        ({"is_stuck": True, "has_lasted": True}, EntriesNotStored("b")),
        ({"is_stuck": True, "can_commit": False}, NoWorkingMajority("b")),
        ({"is_stuck": True, "has_lasted": True, "can_commit": False}, NoWorkingMajority("b")),
    ],
)
async def test_a_follower_warns_of_a_stuck_leader_with_its_cause(result, cause):
    node = StagedNode()
    node.follow("b")
    node.surveyed("b", **result)
    assert node.findings.why_stuck() == cause
    assert list(node.findings.warnings(node.health.stalled)) == (
        [LeaderStuck("b", cause)] if cause else []
    )


@pytest.mark.parametrize(("stalled", "warns"), [("cd", True), ("b", False), ("cde", False)])
async def test_a_stuck_leader_gets_no_warning_if_stalled_disks_explain_it(stalled, warns):
    node = StagedNode("abcde")
    node.follow("b")
    node.surveyed("b", is_stuck=True, can_commit=False)
    node.report(stalled, is_stalled=True)
    assert bool(list(node.findings.warnings(node.health.stalled))) == warns


async def test_each_link_with_a_black_hole_is_named_once():
    node = StagedNode()
    node.surveyed("a", black_holes=("c",))
    node.surveyed("c", black_holes=("a", "b", "removed"))
    assert list(node.findings.warnings(node.health.stalled)) == [
        LargeMessagesLost([["a", "c"], ["b", "c"]])
    ]


async def test_an_election_may_wait_for_its_winner_and_any_other_working_disk():
    node = StagedNode("abcd", "e")
    assert node.findings.slowest_sync_to_elect("b") == 0
    for name, sync_ms in {"a": 2400, "b": 10, "c": 2000, "d": 3000, "e": 2400}.items():
        node.surveyed(name, sync_ms=sync_ms)
    assert node.findings.slowest_sync_to_elect("b") == 2
    assert node.findings.slowest_sync_to_elect("d") == 3


@pytest.mark.parametrize(("sync_ms", "seconds"), [(2500, 2.5), (2501, 0)])
async def test_no_time_is_allowed_if_the_others_cannot_elect_anybody(sync_ms, seconds):
    node = StagedNode()
    node.surveyed("b", sync_ms=1000)
    node.surveyed("c", sync_ms=sync_ms)
    assert node.findings.slowest_sync_to_elect_another() == seconds
