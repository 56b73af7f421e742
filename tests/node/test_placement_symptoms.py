"""What a leader notices of its own results: commits, outages and setbacks."""

import math

import pytest
import trio

from nefia.node.placement.results import Symptoms
from nefia.node.placement.survey_messages import Reach
from nefia.raft.progress import Mode
from nefia.state.commands import AcquireTenure, ReleaseTenure
from tests.node.staged import MOMENT, TERM, StagedNode


class Watched(StagedNode):
    async def look(self, at=0):
        """Observe the results at that time, and return what the other members are told."""
        await trio.sleep_until(at)
        self.results.observe(self.leader)
        self.survey.announce(self.results.symptoms)
        return self.findings.own

    def start_nothing(self):
        self.services.is_serving = self.services.has_tenure = False

    async def resume(self, index, awaited=""):
        """Lose the lease, and resume the term at that index a moment later."""
        await trio.sleep(0.25)
        self.leader.lapse = self.raft.new_lapse(awaited=awaited)
        self.leader.began_at = trio.current_time()
        self.leader.term_start = index
        return await self.look()


# Commits.


async def test_a_leader_with_nothing_to_commit_has_no_symptoms():
    node = Watched()
    await node.look()
    assert await node.look(at=60) == Reach()
    assert node.results.symptoms.lagging == frozenset()


@pytest.mark.parametrize("timeout", [1, 2])
async def test_a_change_that_waits_makes_the_leader_stuck_until_something_commits(timeout):
    node = Watched(heartbeat_timeout=timeout)
    node.raft.log.last_index += 2
    await node.look()
    assert await node.look(at=0.9 * timeout - MOMENT) == Reach()
    assert await node.look(at=0.9 * timeout) == Reach(is_stuck=True)
    assert await node.look(at=4 * timeout - MOMENT) == Reach(is_stuck=True)
    assert await node.look(at=4 * timeout) == Reach(is_stuck=True, has_lasted=True)
    node.raft.commit_index += 1
    assert await node.look() == Reach()


async def test_a_follower_lags_if_it_answers_and_stores_nothing_for_a_second():
    node = Watched("abcd")
    for name in "bcd":
        node.progress[name].match_index = 50
    node.silence("d")
    await node.look()
    node.progress["c"].match_index = 51
    await node.look(at=0.9 - MOMENT)
    assert node.results.symptoms.lagging == frozenset()
    await node.look(at=0.9)
    assert node.results.symptoms.lagging == {"b"}


@pytest.mark.parametrize(("mute", "is_stuck"), [("b", False), ("bc", True)])
async def test_voters_that_answer_only_heartbeats_could_store_no_change(mute, is_stuck):
    node = Watched("abc", "d")
    await trio.sleep(1)
    for name in mute:
        node.progress[name].replied_at = 0
    assert (await node.look()).is_stuck == is_stuck
    assert node.results.symptoms.lagging == set(mute)


async def test_silent_voters_are_left_to_the_lease():
    node = Watched()
    node.silence("bc")
    node.progress["b"].replied_at = -5
    assert await node.look() == Reach()
    assert node.results.symptoms.lagging == frozenset()


async def test_a_slow_write_keeps_the_leader_stuck_until_the_next_could_have_shown():
    node = Watched()
    node.raft.writing_since = 0
    assert not (await node.look(at=1 - MOMENT)).is_stuck
    assert (await node.look(at=1)).is_stuck
    node.raft.writing_since = math.inf
    assert (await node.look(at=2.34)).is_stuck
    assert not (await node.look(at=2.36)).is_stuck


async def test_a_leader_behind_a_black_hole_is_stuck_although_no_change_waits():
    node = Watched()
    node.surveyed("a", can_commit=False, black_holes=("b", "c"))
    assert (await node.look()).is_stuck


@pytest.mark.parametrize(("may_lead", "awaited"), [(True, set()), (False, {"b"})])
async def test_only_an_ineligible_leader_waits_for_a_voter_to_store_the_term(may_lead, awaited):
    node = Watched("abcd")
    node.report("a", may_lead=may_lead)
    node.progress["b"].heard_at = node.progress["c"].heard_at = -math.inf
    node.mesh.last_heard["c"] = -math.inf
    await node.look()
    assert node.results.symptoms.lagging == awaited


# Outages.


@pytest.mark.parametrize("timeout", [1, 2])
async def test_a_leader_that_starts_nothing_for_three_timeouts_is_idle(timeout):
    node = Watched(heartbeat_timeout=timeout)
    await node.look(at=10)
    node.start_nothing()
    await node.look()
    assert not (await node.look(at=10 + 3 * timeout - MOMENT)).is_stuck
    assert (await node.look(at=10 + 3 * timeout)).is_stuck
    assert node.results.is_idle
    await node.resume(101)
    assert not node.results.is_idle  # A lapse is a known reason.


@pytest.mark.parametrize(
    "explain",
    [
        pytest.param(lambda node: node.report("a", reason="down"), id="ineligible"),
        pytest.param(lambda node: setattr(node.leader, "transferring", True), id="transfer"),
        pytest.param(
            lambda node: setattr(node.progress["b"], "mode", Mode.SNAPSHOT), id="snapshot"
        ),
    ],
)
async def test_an_outage_with_a_known_reason_is_not_idleness(explain):
    node = Watched()
    node.start_nothing()
    explain(node)
    await node.look()
    assert await node.look(at=60) == Reach()


@pytest.mark.parametrize(
    ("log", "idle_at"),
    [
        ([AcquireTenure(TERM - 1)], 33),
        ([AcquireTenure(TERM - 1), ReleaseTenure(TERM - 1)], 3),
        ([AcquireTenure(TERM)], 3),
    ],
)
async def test_the_wait_for_a_predecessor_counts_only_if_that_tenure_is_over(log, idle_at):
    node = Watched()
    node.start_nothing()
    node.remember(*log)
    node.leader.predecessors_end_at = 30
    for second in range(idle_at):
        assert not (await node.look(at=second)).is_stuck
    assert (await node.look(at=idle_at)).is_stuck


async def test_idle_terms_are_counted_until_the_leader_gets_to_work():
    node = Watched()
    node.start_nothing()
    for idle_terms in (1, 2):
        await node.look()
        assert not node.results.is_idle
        await node.look(at=3 * idle_terms)
        node.results.forget()
        node.results.forget()
        assert node.results.idle_terms == idle_terms
    node.services.has_tenure = True
    await node.look()
    assert node.results.idle_terms == 0


async def test_the_symptoms_end_with_the_term():
    node = Watched()
    node.raft.log.last_index += 1
    await node.look()
    await node.resume(101)
    await node.resume(102)
    node.start_nothing()
    assert await node.look(at=4) == Reach(is_stuck=True, has_lasted=True, lapse=102)
    node.results.forget()
    assert node.results.symptoms == Symptoms()
    assert await node.look() == Reach()


# Setbacks.


async def test_the_second_setback_is_announced_and_the_third_is_too_many():
    node = Watched()
    node.replica.lease_monitor.note_interruption(0, 90)
    assert (await node.look()).lapse == 0
    assert (await node.resume(101)).lapse == 101
    await node.look()
    assert node.results.setbacks_too_many() == []
    await node.resume(102)
    assert (await node.resume(103)).lapse == 103
    assert node.results.setbacks_too_many() == [102, 103]


async def test_the_lapse_that_begins_an_outage_is_not_a_setback_by_itself():
    node = Watched()
    await node.look(at=1)
    await node.resume(101)
    await node.look()
    assert (await node.resume(102)).lapse == 0
    assert (await node.resume(103)).lapse == 103


async def twice_set_back(node):
    await node.look()
    await node.resume(101)
    assert (await node.resume(102)).lapse == 102


async def test_lapses_count_until_a_lease_has_lasted_with_a_tenure():
    node = Watched()
    await twice_set_back(node)
    assert (await node.look(at=1 - MOMENT)).lapse == 102
    assert (await node.look(at=1)).lapse == 0


@pytest.mark.parametrize(
    ("is_serving", "serving_term", "lapse"), [(True, TERM, 0), (True, 0, 102), (False, TERM, 102)]
)
async def test_a_leader_whose_services_all_run_is_at_work_at_once(is_serving, serving_term, lapse):
    node = Watched()
    await twice_set_back(node)
    node.services.is_serving = is_serving
    node.report("a", serving_term=serving_term)
    assert (await node.look()).lapse == lapse


@pytest.mark.parametrize(("unfit", "lapse"), [("ab", 102), ("abc", 0)])
async def test_the_work_of_an_unfit_leader_is_to_make_way_if_a_voter_is_eligible(unfit, lapse):
    node = Watched("abc", "d")
    node.report(unfit, reason="down")
    await twice_set_back(node)
    assert (await node.look(at=60)).lapse == lapse


async def test_lapses_do_not_count_while_any_leader_would_have_to_wait():
    node = Watched()
    await twice_set_back(node)
    node.remember(AcquireTenure(TERM - 1))
    node.leader.predecessors_end_at = 30
    assert (await node.look()).lapse == 0


@pytest.mark.parametrize(("answers_pings", "setback"), [(True, 0), (False, 103)])
async def test_lapses_do_not_count_while_a_live_voter_stores_the_term(answers_pings, setback):
    node = Watched()
    node.start_nothing()
    node.progress["c"].heard_at = -math.inf
    if not answers_pings:
        node.silence("c")
    await node.look()
    for index in (101, 102):
        await node.resume(index, awaited="c")
    assert (await node.resume(103, awaited="c")).lapse == setback


async def test_the_leader_is_stuck_from_the_first_look_that_found_it_so():
    node = Watched()
    for at, is_stuck, since in [(1, True, 1), (2, True, 1), (3, False, math.inf), (4, True, 4)]:
        node.surveyed("a", can_commit=not is_stuck, black_holes=("b", "c"))
        await node.look(at)
        assert node.results.symptoms.stuck_since == since
