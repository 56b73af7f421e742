"""Finds a way to a better leader that this leader cannot reach itself.

A leader whose cable is pulled may keep its lease through a witness on another link, while the other
server could serve. So the leader asks each voter that it still hears to fetch the health report of
each silent one. That report also proves that the path works now, which an open connection does not.
The leader then transfers to the voter in between, and tells it to whom to pass the leadership on.
"""

import math
from collections.abc import Collection
from contextlib import suppress
from itertools import product

import trio
from attrs import evolve, frozen

from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError
from nefia.net.call import Call
from nefia.net.calls import Calls
from nefia.node.placement.member_health import MAX_REPORT_BYTES, HealthReport, MemberHealth
from nefia.node.placement.picture import Voter
from nefia.raft.timing import Options
from nefia.state.cluster.placement import Strikes

HOP_SECONDS = 1.0
"""The time allowed for each of the two hops of a request, which includes a handshake."""
SEARCH_SECONDS = 1.0
"""The least pause between two searches."""


@frozen
class ReportWanted:
    """Asks a member for a new report of `node_id`, which may be that member itself."""

    node_id: str


@frozen
class FetchedReport:
    """The answer. `report` is None if that node has not answered."""

    report: HealthReport | None = None


FETCH_REPORT = Call(29, ReportWanted, FetchedReport, max_answer_bytes=MAX_REPORT_BYTES)


class Detours:
    """Searches for detours while this node leads, and answers the searches of other leaders."""

    def __init__(
        self, member_health: MemberHealth, clock: NodeClock, calls: Calls, options: Options
    ) -> None:
        self._member_health = member_health
        self._options = options
        self._clock = clock
        self._calls = calls
        self._next_search_at = -math.inf
        self._taken = Strikes()
        calls.serve(FETCH_REPORT, self._answer)

    async def search(self, voters: Collection[Voter]) -> dict[str, Voter]:
        """Return each silent voter that another one reaches, as seen there, if a search is due."""
        health = self._member_health
        found: dict[str, Voter] = {}
        connected = health.connected()
        vias = [it.node_id for it in voters if it.is_caught_up and it.node_id in connected]
        silent = [it for it in voters if not it.is_heard]
        if not (vias and silent) or self._clock.now() < self._next_search_at:
            return found

        async def try_path(via: str, voter: Voter) -> None:
            report = await self._fetch(via, voter.node_id, 2 * HOP_SECONDS)
            if report is not None and report.is_examined:
                found[voter.node_id] = evolve(
                    voter,
                    eligibility=health.eligibility_with(voter.node_id, report),
                    cannot_run=report.cannot_run,
                    is_heard=True,
                    via=via,
                )

        async with trio.open_nursery() as nursery:
            for via, voter in product(vias, silent):
                nursery.start_soon(try_path, via, voter)
        self._next_search_at = self._clock.now() + SEARCH_SECONDS
        return found

    def postpone(self) -> None:
        """Let the next search begin at once, because the detour that was found has to wait."""
        self._next_search_at = -math.inf

    def back_off(self) -> None:
        """Delay the next search, in case the lead returns: each detour stops the services.

        The delay grows like the suspicion after strikes, but only this node knows of it.
        """
        self._taken = self._taken.with_another(round(self._clock.now() * 1000), is_suspect=True)
        self._next_search_at = self._taken.suspect_until_ms / 1000

    async def _answer(self, peer: str, request: ReportWanted) -> FetchedReport:
        """A request is passed only to the node it names, so it cannot loop."""
        node_id = request.node_id
        health = self._member_health
        if node_id == health.node_id:
            return FetchedReport(health.own)
        if node_id not in health.connected():
            return FetchedReport()
        if await self._fetch(node_id, node_id, HOP_SECONDS) is None:
            return FetchedReport()
        # The second request needs no handshake, so it shows whether the link could keep up a lease.
        return FetchedReport(await self._fetch(node_id, node_id, self._options.round_trip_limit))

    async def _fetch(self, peer: str, node_id: str, seconds: float) -> HealthReport | None:
        request = ReportWanted(node_id)
        deadline = self._clock.now() + seconds
        with self._clock.deadline_scope(deadline), suppress(NefiaError):
            return (await self._calls.ask(peer, FETCH_REPORT, request, seconds)).report
        return None
