"""How a leader looks for a voter behind another one, and how that one answers."""

import math

import pytest
import trio

from nefia.base.errors import PeerUnreachable
from nefia.node.placement.detours import FETCH_REPORT, Detours, FetchedReport, ReportWanted
from nefia.node.placement.member_health import HealthReport
from nefia.node.placement.picture import Voter
from nefia.raft.leader_preference import Ability, Eligibility
from nefia.state.cluster.placement import DRAINED, YES
from nefia.state.codec import FEATURES
from nefia.state.commands import Remember
from tests.node.staged import MOMENT, StagedNode

REPORT = HealthReport(priority=80)
NEAR = Voter("b", Eligibility())
SILENT = Voter("c", Eligibility(Ability.UNFIT), is_heard=False, is_caught_up=False)
FOUND = {"c": Voter("c", Eligibility(priority=80), via="b", is_caught_up=False)}


class Searcher(StagedNode):
    """Its requests are answered with `report`, after each of `seconds` in turn and then at once."""

    def __init__(self, *seconds, report=REPORT):
        super().__init__()
        self.detours = Detours(self.health, self.clock, self.mesh.calls, self.raft.options)
        delays = iter(seconds)

        async def answer(peer, request):
            await trio.sleep(next(delays, 0))
            if isinstance(report, Exception):
                raise report
            return FetchedReport(report)

        self.mesh.calls.members = answer

    async def search(self, at=0):
        await trio.sleep_until(at)
        return await self.detours.search([NEAR, SILENT])

    async def fetch(self, name):
        return (await self.mesh.calls.handlers[FETCH_REPORT]("b", ReportWanted(name))).report


async def test_a_silent_voter_is_seen_as_the_voter_in_between_finds_it():
    node = Searcher(2 - MOMENT)
    assert await node.search() == FOUND
    assert node.mesh.calls.asked == [("b", ReportWanted("c"))]


async def test_a_drain_holds_for_a_voter_that_is_found():
    node = Searcher()
    node.remember(Remember(DRAINED, "c", YES))
    assert (await node.search())["c"].eligibility.ability is Ability.DRAINED


@pytest.mark.parametrize(
    ("seconds", "report"),
    [
        (2 + MOMENT, REPORT),
        (0, None),
        (0, HealthReport(is_examined=False)),
        (0, PeerUnreachable("no route")),
    ],
)
async def test_nothing_is_found_without_a_timely_report_of_finished_checks(seconds, report):
    assert await Searcher(seconds, report=report).search() == {}


async def test_no_search_is_spent_without_a_silent_voter_and_a_way_to_it():
    node = Searcher()
    lagging = Voter("b", Eligibility(), is_caught_up=False)
    assert await node.detours.search([NEAR]) == {}
    assert await node.detours.search([lagging, SILENT]) == {}
    del node.mesh.levels["b"]
    assert await node.search() == {}
    node.mesh.levels["b"] = FEATURES
    assert await node.search() == FOUND


async def test_searches_are_a_second_apart():
    node = Searcher(0.5)
    await node.search()
    assert await node.search(at=1.5 - MOMENT) == {}
    assert await node.search(at=1.5) == FOUND


async def test_each_detour_doubles_the_pause_before_the_next():
    node = Searcher()
    await trio.sleep(100)
    for next_at in (115, 145):
        node.detours.back_off()
        assert await node.search(at=next_at - MOMENT) == {}
        assert await node.search(at=next_at) == FOUND


async def test_a_member_answers_for_itself_and_passes_nothing_to_a_node_that_cannot():
    node = Searcher()
    node.report("a", priority=60)
    del node.mesh.levels["c"]
    assert await node.fetch("a") == HealthReport(priority=60)
    assert await node.fetch("c") is None
    assert node.mesh.calls.asked == []


@pytest.mark.parametrize(
    ("seconds", "report"), [((0.99, 0.39), REPORT), ((0, 0.41), None), ((math.inf, 0), None)]
)
async def test_a_member_vouches_only_for_a_link_that_could_keep_up_a_lease(seconds, report):
    node = Searcher(*seconds)
    assert await node.fetch("c") == report
    assert set(node.mesh.calls.asked) == {("c", ReportWanted("c"))}
