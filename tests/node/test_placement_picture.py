"""The picture that a leader draws of each voter, for the rule to decide from."""

import math

import pytest
import trio

from nefia.api.remarks import causes
from nefia.node.placement.evidence import Evidence
from nefia.node.placement.picture import Picture, Voter
from nefia.node.placement.results import Symptoms
from nefia.raft.leader_preference import Eligibility, FailedChecks
from nefia.state.cluster.placement import PASSED_OVER, YES, Strikes
from nefia.state.commands import Remember
from tests.node.staged import LOG_END, MOMENT, START_MS, StagedNode

FIT = Eligibility()


class Observer(StagedNode):
    def __init__(self, *members):
        super().__init__(*members)
        self.evidence = Evidence(self.records, self.results, self.findings, self.clock)

    def lag(self, names):
        self.results.symptoms = Symptoms(lagging=frozenset(names))

    async def picture(self, at=0):
        await trio.sleep_until(at)
        return self.evidence.picture(self.leader)

    async def b(self, at=0):
        return (await self.picture(at)).others[0]


async def test_the_picture_of_a_healthy_cluster_has_its_voters_and_no_learner():
    node = Observer("abc", "d")
    leader = Voter("a", FIT, is_heard=False, is_caught_up=False)
    others = tuple(Voter(name, FIT, match_index=LOG_END) for name in "bc")
    assert await node.picture(at=1) == Picture(leader, others, START_MS + 1000)


async def test_the_picture_has_what_the_cluster_remembers():
    node = Observer()
    strikes = Strikes(2, START_MS)
    node.set_strikes("b", strikes)
    node.gave_up("ab", "db")
    node.remember(Remember(PASSED_OVER, "b", YES))
    node.report("b", latest=FailedChecks(can_run=1))
    node.records.overtakers.add("b")
    node.records.to_move.add("db")
    node.records.has_yielded = True
    picture = await node.picture()
    assert (picture.to_move, picture.has_yielded) == ({"db"}, True)
    assert picture.leader.eligibility == FIT  # Its services work again.
    assert picture.others[0] == Voter(
        "b",
        node.raft.eligibility["b"],
        match_index=LOG_END,
        strikes=strikes,
        is_passed_over=True,
        has_overtaken=True,
        given_up=frozenset({"db"}),
        latest=FailedChecks(can_run=1),
    )


FLAWS = {
    "no connection": (lambda node: node.mesh.levels.pop("b"), False),
    "no answer": (lambda node: setattr(node.progress["b"], "heard_at", -math.inf), False),
    "black hole": (lambda node: node.surveyed("a", black_holes=("b",)), False),
    "three late answers": (lambda node: node.progress["b"].answer_seconds.extend([1] * 3), False),
    "two late answers": (lambda node: node.progress["b"].answer_seconds.extend([1] * 2), True),
    "short log": (lambda node: setattr(node.progress["b"], "match_index", 1), True),
    "stores nothing": (lambda node: node.lag("b"), True),
    "unchecked": (lambda node: node.report("b", is_examined=False), True),
    "cannot commit": (lambda node: node.surveyed("b", can_commit=False), True),
}


@pytest.mark.parametrize(("add_flaw", "is_heard"), FLAWS.values(), ids=FLAWS)
async def test_a_voter_with_a_flaw_is_neither_ready_nor_steady(add_flaw, is_heard):
    node = Observer()
    await node.picture()
    add_flaw(node)
    b, c = (await node.picture(at=1)).others
    assert (b.is_heard, b.is_caught_up, b.steady_seconds) == (is_heard, False, 0)
    assert (c.is_heard, c.is_caught_up, c.steady_seconds) == (True, True, 1)


async def test_a_failed_survey_is_an_obstacle():
    node = Observer()
    node.surveyed("b", can_commit=False)
    assert (await node.b()).obstacle == causes.NoWorkingMajority("b")


async def test_a_new_leader_waits_a_lease_for_the_first_answer():
    node = Observer()
    node.progress["b"].heard_at = -math.inf
    assert (await node.b(at=0.5 - MOMENT)).is_heard
    assert not (await node.b(at=0.5)).is_heard


async def test_a_witness_waits_for_a_slow_disk_but_not_for_a_stalled_one():
    node = Observer()
    node.report("a", may_lead=False)
    node.progress["b"].heard_at = -math.inf
    assert [it.is_heard for it in (await node.picture(at=1)).others] == [True, True]
    node.surveyed("a", stalled=("b",))
    assert not (await node.b()).is_heard


async def test_the_picture_of_a_slow_leader_has_the_offers_even_from_behind_a_black_hole():
    node = Observer()
    node.raft.writing_since = -1
    node.raft.commit_index += 1
    node.surveyed("a", sync_ms=2000, black_holes=("b",))
    node.results.symptoms = Symptoms(stuck_since=0)
    for at in (0, 1):
        await trio.sleep_until(at)
        node.surveyed("bc", offers=FIT.fitness)
        picture = await node.picture()
    assert (picture.failure, picture.is_only_slow) == (causes.WriteStalled(), True)
    assert [(it.is_heard, it.offers) for it in picture.others] == [(True, FIT.fitness)] * 2
    node.evidence.forget()
    assert (await node.picture()).failure is None


async def test_a_cut_between_two_pictures_or_a_new_term_restarts_the_steady_time():
    node = Observer()
    await node.picture()
    node.progress["b"].heard_since = 9
    assert [it.steady_seconds for it in (await node.picture(at=10)).others] == [0, 10]
    node.evidence.forget()
    await node.picture(at=11)
    assert [it.steady_seconds for it in (await node.picture(at=12)).others] == [1, 1]


@pytest.mark.parametrize(
    ("report", "seconds"),
    [
        ({"priority": 10}, 5),
        ({"clock_ahead_s": -90}, 0),
        ({"priority": 50, "failed": FailedChecks(weight=1)}, 0),
        ({"priority": 51, "failed": FailedChecks(weight=1)}, 5),
    ],
)
async def test_a_voter_is_steady_only_while_no_check_puts_it_behind_the_leader(report, seconds):
    node = Observer()
    node.report("b", **report)
    await node.picture()
    assert (await node.b(at=5)).steady_seconds == seconds


async def test_the_leader_waits_five_seconds_for_each_recheck():
    node = Observer()
    node.report("abc", latest=FailedChecks())
    assert not (await node.b()).is_rechecking
    await trio.sleep(10)
    node.report("b", turns=1)
    assert (await node.b()).is_rechecking
    assert (await node.b(at=15 - MOMENT)).is_rechecking
    assert not (await node.b(at=15)).is_rechecking
    node.report("a", reason="no router")
    assert (await node.b()).is_rechecking


async def test_the_target_of_a_detour_has_five_seconds_to_catch_up():
    node = Observer()
    await node.picture()
    node.records.onward = "c"
    assert (await node.picture(at=1)).onward == "c"
    assert (await node.picture(at=6 - MOMENT)).onward == "c"
    assert (await node.picture(at=6)).onward == ""


async def test_a_strike_counts_before_slow_disks_have_committed_it():
    node = Observer()
    node.replica.commit_seconds = 2
    await node.records.note_strike("b", is_suspect=False)
    assert node.placement.strikes == {}
    assert (await node.b()).strikes.count == 1
