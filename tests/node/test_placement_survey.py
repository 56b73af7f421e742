"""How a member finds out whether it could be elected and commit (docs/design/leadership.md)."""

import math

import pytest
import trio
from structlog.testing import capture_logs

from nefia.base.errors import PeerUnreachable
from nefia.node.placement.results import Symptoms
from nefia.node.placement.survey_messages import (
    MAX_NAMED,
    NOTES,
    PROBE,
    Ping,
    Pong,
    Probe,
    Reach,
    VoterState,
)
from nefia.raft.entries import RepairState
from nefia.raft.leader_preference import Ability, Eligibility
from tests.node.staged import LOG_END, MOMENT, TERM, StagedNode

FIT = Eligibility().fitness
SOUND = VoterState(log_end=(TERM, LOG_END))
STALLED = VoterState(is_stalled=True, log_end=(TERM, LOG_END))
WITHOUT_LANE = VoterState(counts=False, log_end=(TERM, LOG_END))
AHEAD = VoterState(log_end=(TERM, LOG_END + 1))
REFUSED = PeerUnreachable("connection refused")
LOST = None


class Surveyor(StagedNode):
    """A follower of `b`. `answers` says what becomes of a probe to each member."""

    def __init__(self, nursery, voters="abc", learners="", **answers):
        super().__init__(voters, learners)
        self.follow("b")
        self.answers = answers
        self.probed_at = []
        """When each probe to `b` was sent."""
        self.answer_seconds = 0.0
        self.mesh.calls.members = self._answer
        nursery.start_soon(self.survey.run)

    async def _answer(self, peer, probe):
        assert len(probe.padding) > 9000, "it must fill a jumbo frame"
        if peer == "b":
            self.probed_at.append(round(trio.current_time(), 3))
        answer = self.answers.get(peer, SOUND)
        await trio.sleep(math.inf if answer is LOST else self.answer_seconds)
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def result(self, after=0.3):
        self.survey.on_connect_failed()
        await trio.sleep(after)
        return self.findings.own

    def state_told_to(self, peer):
        return self.mesh.calls.handlers[PROBE](peer, Probe(b""))

    def symptoms(self, lagging="", *, is_stuck=False):
        stuck_since = trio.current_time() if is_stuck else math.inf
        self.survey.announce(Symptoms(stuck_since, lagging=frozenset(lagging)))


# The result.


@pytest.mark.parametrize(
    ("b", "c", "result"),
    [
        (SOUND, SOUND, Reach(offers=FIT)),
        (STALLED, SOUND, Reach(offers=FIT, stalled=("b",))),
        (STALLED, STALLED, Reach(can_commit=False, stalled=("b", "c"))),
        (WITHOUT_LANE, REFUSED, Reach(can_commit=False)),
        (AHEAD, SOUND, Reach(offers=FIT)),
        (AHEAD, AHEAD, Reach()),
        (LOST, SOUND, Reach(offers=FIT)),
    ],
)
async def test_a_majority_must_store_entries_and_vote_and_a_learner_is_no_help(
    nursery, b, c, result
):
    node = Surveyor(nursery, "abc", "d", b=b, c=c)
    assert await node.result() == result


async def test_a_node_whose_own_disk_hangs_could_not_commit(nursery):
    node = Surveyor(nursery)
    node.raft.writing_since = -1
    assert await node.result() == Reach(can_commit=False, stalled=("a",))


async def test_a_node_with_amnesia_offers_nothing(nursery):
    node = Surveyor(nursery)
    node.raft.update_hard_state(repair=RepairState(generation=1))
    assert await node.result() == Reach()


async def test_an_entry_that_arrives_during_the_survey_counts_for_the_election(nursery):
    node = Surveyor(nursery, b=AHEAD, c=AHEAD)
    node.answer_seconds = 0.5
    await node.result()
    node.raft.log.last_index += 1
    await trio.sleep(0.5)
    assert node.findings.own.offers == FIT


async def test_no_answer_is_lost_between_two_surveys(nursery):
    """Each comes just as a survey looks at its answers, and new symptoms begin the next at once."""
    node = Surveyor(nursery)
    node.answer_seconds = node.raft.options.repeat_interval
    for turn in range(200):
        node.symptoms("bc"[turn % 2], is_stuck=True)
        await trio.sleep(node.answer_seconds / 2)
    results = [note for peer, note in node.mesh.notes if peer == "b" and isinstance(note, Reach)]
    assert len(results) > 25
    assert all(each.can_commit for each in results)


async def test_a_witness_offers_the_best_server_that_it_reaches_besides_the_leader(nursery):
    node = Surveyor(nursery, "abcd", d=STALLED)
    node.report("a", may_lead=False)
    node.report("c", clock_ahead_s=-90)
    assert (await node.result()).offers == Eligibility(Ability.SUSPECT).fitness


async def test_a_result_names_few_members_so_that_it_passes_a_black_hole(nursery):
    others = "bcdefghij"
    node = Surveyor(nursery, "a" + others, **dict.fromkeys(others, STALLED))
    assert (await node.result()).stalled == tuple(others[:MAX_NAMED])


def test_the_longest_result_is_smaller_than_an_ethernet_packet():
    names = ("n" * 63,) * MAX_NAMED
    lists = {"black_holes": names, "stalled": names, "presumed": names, "offers": FIT}
    assert len(NOTES.encode(Reach(**lists, lapse=2**52, outlasted=2**52, sync_ms=10**6))) < 1500


# Black holes.


async def test_two_lost_probes_show_a_black_hole_and_one_answer_ends_it(nursery):
    node = Surveyor(nursery, c=LOST)
    with capture_logs() as logs:
        assert (await node.result(after=3.24)).black_holes == ()
        await trio.sleep(0.06)
        assert node.findings.own.black_holes == ("c",)
        await trio.sleep(10)
    assert [(it["event"], it["peer"]) for it in logs] == [("large_messages_lost", "c")]
    assert node.raft.eligibility["a"].ability is Ability.FIT  # It still reaches a majority.
    node.answers.clear()
    await trio.sleep(5)
    assert node.findings.own == Reach(offers=FIT)


async def test_a_node_behind_a_black_hole_becomes_suspect(nursery):
    node = Surveyor(nursery, b=LOST, c=LOST)
    assert await node.result(after=3.4) == Reach(can_commit=False, black_holes=("b", "c"))
    assert node.raft.eligibility["a"].ability is Ability.SUSPECT


async def test_one_lost_probe_is_enough_if_entries_are_lost_too(nursery):
    node = Surveyor(nursery, c=LOST)
    node.symptoms(lagging="c")
    await trio.sleep(1.8)
    assert node.findings.own.black_holes == ("c",)


@pytest.mark.parametrize(("answer", "last_heard"), [(REFUSED, math.inf), (LOST, 0.25)])
async def test_a_refusal_or_a_dead_link_is_no_black_hole(nursery, answer, last_heard):
    node = Surveyor(nursery, c=answer)
    node.mesh.last_heard["c"] = last_heard
    node.symptoms(lagging="c")
    for _ in range(10):
        await trio.sleep(0.5)
        assert node.findings.own.black_holes == ()


async def test_a_black_hole_is_forgotten_when_the_member_disconnects(nursery):
    node = Surveyor(nursery, c=LOST)
    await node.result(after=4)
    del node.mesh.levels["c"]
    await trio.sleep(10)
    assert node.findings.own.black_holes == ()


@pytest.mark.parametrize(
    ("round_trip", "sync_ms", "allowed"), [(0, 0, 1.5), (0.25, 0, 2.5), (1.25, 0, 5.5), (0, 500, 2)]
)
async def test_a_probe_gets_more_time_on_a_slow_link_or_disk(nursery, round_trip, sync_ms, allowed):
    node = Surveyor(nursery, b=LOST)
    node.surveyed("c", sync_ms=sync_ms)
    await node.result(after=0.25 + round_trip)
    node.survey.receive("b", NOTES.encode(Pong(250)))
    await trio.sleep(6)
    assert node.probed_at[:2] == [0.25, 0.25 + allowed]


async def test_a_probe_comes_with_a_ping_that_measures_the_link(nursery):
    node = Surveyor(nursery, "ab")
    await node.result()
    assert node.mesh.notes[0] == ("b", Ping(250))


# When surveys are made.


async def test_a_healthy_cluster_makes_no_survey_and_a_failed_connection_causes_one(nursery):
    node = Surveyor(nursery)
    await trio.sleep(60)
    await node.result(after=60)
    assert node.probed_at == [60.25]


@pytest.mark.parametrize(
    "fault", [{"can_commit": False}, {"black_holes": ("c",)}, {"lapse": LOG_END}]
)
async def test_surveys_repeat_until_the_report_of_a_fault_has_expired(nursery, fault):
    node = Surveyor(nursery)
    await trio.sleep(1)
    node.surveyed("b", **fault)
    await trio.sleep(1)
    node.surveyed("c")
    node.survey.on_connect_failed()  # Neither of these shortens the pause.
    await trio.sleep(60)
    assert node.probed_at == [1.25, 3.5, 5.75, 8]


async def test_a_suspicion_ends_when_the_result_behind_it_expires(nursery):
    node = Surveyor(nursery)
    node.surveyed("c", can_commit=False, black_holes=("b",))
    await trio.sleep(12)
    assert node.raft.eligibility["c"].ability is Ability.FIT


async def test_a_stuck_leader_makes_the_members_survey_at_once_and_twice_a_second(nursery):
    node = Surveyor(nursery)
    node.surveyed("b", can_commit=False)
    await trio.sleep(1)
    node.surveyed("b", is_stuck=True)
    await trio.sleep(1.25)
    assert node.probed_at == [0.25, 1, 1.5, 2]


@pytest.mark.parametrize(("symptom", "at"), [({"lagging": "c"}, 1.25), ({"is_stuck": True}, 1)])
async def test_the_leaders_own_symptoms_begin_a_survey(nursery, symptom, at):
    node = Surveyor(nursery)
    await trio.sleep(1)
    node.symptoms(**symptom)
    await trio.sleep(0.3)
    assert node.probed_at == [at]
    assert node.findings.began_at == at


@pytest.mark.parametrize(("is_stuck", "notes"), [(True, 5), (False, 0)])
async def test_a_stuck_leader_repeats_its_note_with_each_heartbeat(nursery, is_stuck, notes):
    node = Surveyor(nursery, "ab", b=LOST)
    node.symptoms(lagging="b", is_stuck=is_stuck)
    await trio.sleep(0.46)
    assert node.mesh.notes.count(("b", Reach(is_stuck=is_stuck))) == notes


# The answer to a probe.


async def test_a_member_counts_for_the_asker_only_with_a_lane_and_a_log(nursery):
    node = Surveyor(nursery)
    node.mesh.last_heard.update(b=-1.5 + MOMENT, c=-1.5)
    assert node.state_told_to("b") == SOUND
    assert node.state_told_to("c") == WITHOUT_LANE
    node.raft.halted = True
    assert not node.state_told_to("b").counts


@pytest.mark.parametrize(("sync_ms", "limit"), [(0, 0.5), (1, 0.503), (2500, 8), (2501, 0.5)])
async def test_a_test_write_may_take_three_syncs_of_the_slowest_disk_that_works(
    nursery, sync_ms, limit
):
    node = Surveyor(nursery)
    node.surveyed("c", sync_ms=sync_ms)
    node.sync_seconds = math.inf
    node.state_told_to("b")
    await trio.sleep(limit - MOMENT)
    assert node.state_told_to("b") == SOUND
    await trio.sleep_until(limit)
    assert node.state_told_to("b") == STALLED


async def test_a_write_to_the_log_gets_twice_the_time_of_a_test_write():
    node = StagedNode()
    node.raft.writing_since = -1 + MOMENT
    assert not node.findings.is_disk_stalled
    node.raft.writing_since = -1
    assert node.findings.is_disk_stalled


async def test_a_disk_is_tested_once_for_each_probe(nursery):
    node = Surveyor(nursery)
    await trio.sleep(1)
    node.sync_seconds = 2
    node.state_told_to("b")
    await trio.sleep(1)
    node.sync_seconds = 0.1
    await trio.sleep(60)
    assert node.findings.own.sync_ms == 2000
    assert node.state_told_to("b") == SOUND


@pytest.mark.parametrize(("pause", "sync_ms"), [(8, 2000), (9, 750)])
async def test_an_old_sync_time_gives_way_to_that_of_the_last_write(nursery, pause, sync_ms):
    node = Surveyor(nursery)
    node.sync_seconds = 2
    await node.result(after=pause)
    node.raft.durability.last_write_seconds = 0.75
    assert (await node.result()).sync_ms == sync_ms
