"""Finds a way to a better leader that this leader cannot reach itself.

A leader whose cable is pulled may keep its lease through a witness on another link, while the other
server could serve. So the leader asks each voter that it still hears to fetch the health report of
each silent one. That report also proves that the path works now, which an open connection does not.
The leader then transfers to the voter in between, and tells it to whom to pass the leadership on.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from contextlib import suppress
from itertools import product

import trio
from attrs import frozen

from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError
from nefia.net.call import Call
from nefia.net.calls import Calls
from nefia.node.placement.member_health import MAX_REPORT_BYTES, HealthReport, MemberHealth
from nefia.raft.leader_preference import Eligibility

HOP_SECONDS = 1.0
"""The time allowed for each of the two hops of a request, which includes a handshake."""
SEARCH_SECONDS = 1.0
"""The least pause between two searches."""
FIRST_BACK_OFF_SECONDS, MAX_BACK_OFF_SECONDS = 15.0, 600.0
"""The pause after a detour doubles, because each stops the services that still run here."""
FORGET_SECONDS = 3600.0
"""After this long without a detour, the back-off begins again."""


@frozen
class ReportWanted:
    """Asks a member for a new report of `node_id`, which may be that member itself."""

    node_id: str


@frozen
class FetchedReport:
    """The answer. `report` is None if that node has not answered."""

    report: HealthReport | None = None


FETCH_REPORT = Call(29, ReportWanted, FetchedReport, level=4, max_answer_bytes=MAX_REPORT_BYTES)


@frozen
class Detour:
    """A voter through which the leader can reach a silent one, and how well that would lead."""

    via: str
    eligibility: Eligibility


class Detours:
    """One node's side of it, as the leader and as a member that is asked."""

    def __init__(
        self,
        member_health: MemberHealth,
        clock: NodeClock,
        calls: Calls,
    ) -> None:
        self._member_health = member_health
        self._clock = clock
        self._calls = calls
        self._next_search_at = -math.inf
        self._taken_at = -math.inf
        self._back_off_seconds = 0.0
        calls.serve(FETCH_REPORT, self._answer)

    async def search(self, heard: Collection[str], silent: Collection[str]) -> dict[str, Detour]:
        """Return a detour to each of `silent` that one of `heard` reaches, if a search is due."""
        found: dict[str, Detour] = {}
        health = self._member_health
        able = [each for each in health.connected(FETCH_REPORT.level) if each in heard]
        if not (able and silent) or self._clock.now() < self._next_search_at:
            return found

        async def try_path(via: str, node_id: str) -> None:
            report = await self._fetch(via, node_id, 2 * HOP_SECONDS)
            if report is not None and report.is_examined:
                found.setdefault(node_id, Detour(via, health.eligibility_with(node_id, report)))

        async with trio.open_nursery() as nursery:
            for via, node_id in product(able, sorted(silent)):
                nursery.start_soon(try_path, via, node_id)
        self._next_search_at = self._clock.now() + SEARCH_SECONDS
        return found

    def note_taken(self) -> None:
        """Postpone the next search. It happens only if the leadership returns, or never leaves."""
        now = self._clock.now()
        doubled = 2 * self._back_off_seconds if now < self._taken_at + FORGET_SECONDS else 0.0
        self._back_off_seconds = min(max(doubled, FIRST_BACK_OFF_SECONDS), MAX_BACK_OFF_SECONDS)
        self._taken_at, self._next_search_at = now, now + self._back_off_seconds

    async def _answer(self, peer: str, request: ReportWanted) -> FetchedReport:
        """A request is passed only to the node it names, so it cannot loop."""
        node_id, health = request.node_id, self._member_health
        report = health.own if node_id == health.node_id else None
        if node_id in health.connected(FETCH_REPORT.level):
            report = await self._fetch(node_id, node_id, HOP_SECONDS)
        return FetchedReport(report)

    async def _fetch(self, peer: str, node_id: str, seconds: float) -> HealthReport | None:
        request = ReportWanted(node_id)
        deadline = self._clock.now() + seconds
        with self._clock.deadline_scope(deadline), suppress(NefiaError):
            return (await self._calls.ask(peer, FETCH_REPORT, request, seconds)).report
        return None
