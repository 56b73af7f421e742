"""How a member times its links, and shows that it would have kept a lease."""

import pytest
import trio

from nefia.node.placement.lease_trial import LeaseTrial
from nefia.node.placement.round_trips import RoundTrips
from nefia.node.placement.survey_messages import Ping, Pong
from nefia.state.cluster.placement import Strikes
from tests.node.staged import StagedNode


async def test_only_a_member_that_was_met_gets_pings_and_their_answers():
    node = StagedNode()
    round_trips = RoundTrips(node.mesh, node.clock)
    await trio.sleep(2)
    for name in "bz":
        round_trips.ping(name)
        round_trips.receive(name, Ping(17))
    assert node.mesh.notes == [("b", Ping(2000)), ("b", Pong(17))]


async def test_the_first_answer_to_the_newest_ping_is_the_round_trip():
    node = StagedNode()
    round_trips = RoundTrips(node.mesh, node.clock)
    await trio.sleep(2.25)
    round_trips.receive("b", Pong(2000))
    await trio.sleep(0.25)
    for repeated_older_or_impossible in (2000, 1900, 2501):
        round_trips.receive("b", Pong(repeated_older_or_impossible))
    assert round_trips.seconds_to("b", since=2) == 0.25
    assert round_trips.seconds_to("b", since=2.0015) is None
    assert round_trips.seconds_to("c", since=0) is None
    round_trips.receive("b", Pong(2500))
    assert round_trips.seconds_to("b", since=2) == 0


class Member(StagedNode):
    """A follower whose pings are answered after `round_trip`, or never if that is None."""

    def __init__(self, nursery, *members, round_trip=0.01):
        super().__init__(*members)
        self.results = []
        round_trips = RoundTrips(self.mesh, self.clock)
        self.trial = LeaseTrial(
            self.health,
            self.mesh,
            round_trips,
            self.clock,
            self.findings,
            self.results.append,
        )

        async def answer(peer, ping):
            await trio.sleep(round_trip)
            round_trips.receive(peer, Pong(ping.sent_ms))

        if round_trip is not None:
            self.mesh.on_note = lambda *note: nursery.start_soon(answer, *note)
        nursery.start_soon(self.trial.run)

    @property
    def outlasted(self):
        return [setback for setback in self.results if setback]

    async def hear_of(self, *setbacks, seconds=1.0):
        for setback in setbacks:
            self.surveyed("b", lapse=setback)
            self.trial.begin()
            await trio.sleep(seconds)


async def test_a_member_outlasts_each_setback_after_the_one_that_began_its_trial(nursery):
    member = Member(nursery)
    await member.hear_of(1, 2, 3, 0, 4, 5)
    assert member.outlasted == [2, 3, 5]


async def test_the_voters_are_pinged_with_each_heartbeat_while_there_are_setbacks(nursery):
    member = Member(nursery, "ab", "c")
    await member.hear_of(1, 0, seconds=0.25)
    await trio.sleep(60)
    assert member.mesh.notes == [("b", Ping(0)), ("b", Ping(100)), ("b", Ping(200))]


@pytest.mark.parametrize(
    ("silent", "seconds", "outlasted"),
    [("b", 0.9, [2, 3]), ("bc", 0.34, [2, 3]), ("bc", 0.36, [3])],
)
async def test_a_majority_must_never_be_silent_for_350_ms(nursery, silent, seconds, outlasted):
    member = Member(nursery)
    await member.hear_of(1, seconds=0.95)
    member.mesh.last_heard.update(dict.fromkeys(silent, 1 - seconds))
    await trio.sleep(0.1)
    member.mesh.last_heard.clear()
    await member.hear_of(2, 3)
    assert member.outlasted == outlasted


@pytest.mark.parametrize(
    ("disk", "outlasted"), [({"sync_ms": 2000}, [2]), ({"stalled": ("c",)}, [])]
)
async def test_a_majority_may_need_a_slow_disk_but_not_a_stalled_one(nursery, disk, outlasted):
    member = Member(nursery)
    member.report("c", is_stalled=True)  # A health report does not tell the two apart.
    member.surveyed("c", **disk)
    member.mesh.last_heard.update(b=-5)
    await member.hear_of(1, 2)
    assert member.outlasted == outlasted


async def test_the_silence_before_the_trial_does_not_count(nursery):
    member = Member(nursery)
    member.mesh.last_heard.update(b=-5, c=-5)
    await member.hear_of(1, 2, seconds=0.15)
    assert member.outlasted == [2]


@pytest.mark.parametrize(("round_trip", "outlasted"), [(0.39, [2]), (0.42, []), (None, [])])
async def test_a_majority_must_answer_within_400_ms(nursery, round_trip, outlasted):
    await trio.sleep(10)
    member = Member(nursery, round_trip=round_trip)
    await member.hear_of(1, 2)
    assert member.outlasted == outlasted


async def test_a_member_that_has_stood_still_would_have_lost_its_lease(nursery):
    member = Member(nursery)
    await member.hear_of(1, seconds=1.05)
    trio.lowlevel.current_clock().jump(0.32)
    await member.hear_of(2, 3)
    assert member.outlasted == [3]


async def test_a_result_is_withdrawn_at_the_next_break_and_at_the_end_of_the_trial(nursery):
    member = Member(nursery)
    await member.hear_of(1, 2, seconds=1.05)
    trio.lowlevel.current_clock().jump(0.6)
    await member.hear_of(2, 3, 4, 0)
    assert member.results == [2, 0, 4, 0]


@pytest.mark.parametrize(("seconds_ago", "outlasted"), [(60, [4]), (3600, [2, 3, 4])])
async def test_each_recent_strike_adds_a_setback_to_outlast(nursery, seconds_ago, outlasted):
    member = Member(nursery)
    member.set_strikes("a", Strikes(2, member.now_ms - 1000 * seconds_ago))
    await member.hear_of(1, 2, 3, 4)
    assert member.outlasted == outlasted


@pytest.mark.parametrize(
    ("silent", "outlasted"), [("b", [2]), ("c", [2]), ("cd", []), ("be", [2]), ("ce", [2])]
)
async def test_a_witness_must_hear_a_server_to_pass_the_lead_to(nursery, silent, outlasted):
    member = Member(nursery, "abcde")
    member.report("ae", may_lead=False)
    member.follow("b")
    member.mesh.last_heard.update(dict.fromkeys(silent, -5))
    await member.hear_of(1, 2)
    assert member.outlasted == outlasted


async def test_a_witness_allows_for_the_strikes_of_the_server(nursery):
    member = Member(nursery)
    member.report("a", may_lead=False)
    member.follow("b")
    member.set_strikes("c", Strikes(1, member.now_ms))
    await member.hear_of(1, 2, 3)
    assert member.outlasted == [3]


async def test_a_survey_tells_the_leader_which_setback_the_member_has_outlasted(nursery):
    async def lose(peer, probe):
        await trio.sleep_forever()

    node = StagedNode("ab")
    node.follow("b")
    node.mesh.calls.members = lose
    nursery.start_soon(node.survey.run)
    for setback in (40, 50):
        node.surveyed("b", lapse=setback)
        await trio.sleep(0.15)
    assert node.findings.own.outlasted == 50
    assert ("b", node.findings.own) in node.mesh.notes
