"""Fetches the data for the HTTP routes through the admin API, within this process."""

import json
from contextlib import suppress

import trio
from msgspec import Struct
from msgspec.structs import asdict

from nefia.admin.protocol import AnswerLine
from nefia.admin.redaction import redacted
from nefia.api.action import Read, Request
from nefia.api.cluster import GetHistory, GetMembers, GetStatus
from nefia.api.conditions import Condition, GetConditions
from nefia.api.history import HistoryEvent
from nefia.api.members import Member
from nefia.api.parameters import json_bytes
from nefia.api.queue import MAX_PAGE_QUEUES, QueueCounts, QueueStats
from nefia.api.services import ServiceStatus
from nefia.api.status import Status
from nefia.base.errors import NefiaError, OutcomeUnknown
from nefia.diagnosis.verdict import LEADER_SECONDS, Verdict, consistencies_to_try, verdict_of
from nefia.diagnosis.why import LeaderServices, Sentence, degradations, services_in

ANSWER_SECONDS = 3.0
"""The timeout of one request. A follower waits up to a second for a silent leader's members."""
CACHE_SECONDS = 0.5
"""How long an overview is reused, so that many viewers cost no more than one."""
SHOWN_EVENTS = 50
QUEUES = QueueStats(limit=MAX_PAGE_QUEUES)


class DescribedEvent(HistoryEvent, kw_only=True):
    description: str


class Overview(Struct):
    """Everything that the status page shows."""

    status: Status | None = None
    """None if even this node does not answer."""
    verdict: Verdict | None = None
    why: list[str] = []
    """The sentences of the verdict."""
    explanation: list[Sentence] = []
    """The same, with their levels and codes."""
    degraded: list[str] = []
    """The findings of `nefia cluster status --check`."""
    queues: dict[str, QueueCounts] = {}
    members: list[Member] = []
    services: list[ServiceStatus] = []
    services_of: str = ""
    """The node whose `services` these are: the leader, if it answers."""
    events: list[DescribedEvent] = []
    """The newest events of the history."""
    problems: list[str] = []
    """Why parts of the overview are missing."""


class Source:
    """Sends admin requests through `answer`."""

    def __init__(self, answer: AnswerLine) -> None:
        self._answer = answer
        self._lock = trio.Lock()
        self._overview = Overview()
        self._fetched_at = -CACHE_SECONDS

    async def ask[R](self, request: Request[R], consistency: str = "local") -> R:
        """Return the result, redacted. `consistency` is for a read. Raises NefiaError."""
        options: dict[str, object] = {}
        if isinstance(request, Read):
            options = {"consistency": consistency, "forward": consistency != "local"}
        line = json_bytes({"action": request.action} | request.params() | options)
        with trio.move_on_after(ANSWER_SECONDS):
            answer = json.loads(await self._answer(line))
            if answer["ok"]:
                return redacted(request.result_of(answer["result"]))
            raise NefiaError.from_json(answer["error"])
        raise OutcomeUnknown(f"no answer within {ANSWER_SECONDS:g} s", changed=False)

    async def overview(self) -> Overview:
        """Return an overview that is at most `CACHE_SECONDS` old."""
        async with self._lock:
            if trio.current_time() - self._fetched_at >= CACHE_SECONDS:
                self._overview = await self._fetch()
                self._fetched_at = trio.current_time()
            return self._overview

    async def _fetch(self) -> Overview:
        problems: list[str] = []

        async def part[R](request: Request[R]) -> R | None:
            try:
                return await self.ask(request)
            except NefiaError as error:
                problems.append(f"{request.action}: {error.code}: {error.message}")
                return None

        try:
            status = await self.ask(GetStatus())
        except NefiaError as error:
            return Overview(problems=[f"{error.code}: {error.message}"])
        view = await part(GetMembers()) if status.state != "Uninitialized" else None
        page = await part(QUEUES)
        if page and page.cursor:
            problems.append(f'the queues after "{page.cursor}" are not shown')
        history = await part(GetHistory(limit=SHOWN_EVENTS))
        leader_services = services_in(view, status)
        verdict = verdict_of(status, leader_services, await self._recorded(leader_services))
        return Overview(
            status=status,
            verdict=verdict,
            why=[each.text for each in verdict.explanation],
            explanation=verdict.explanation,
            degraded=degradations(status, leader_services),
            queues=page.queues if page else {},
            members=view.members if view else [],
            services=view.services if view else status.services,
            services_of=view.source if view else status.node_id,
            events=[
                DescribedEvent(**asdict(each), description=each.sentence)
                for each in (history.events if history else ())
            ],
            problems=problems,
        )

    async def _recorded(self, leader_services: LeaderServices) -> list[Condition]:
        for consistency in consistencies_to_try(leader_services):
            with suppress(NefiaError), trio.move_on_after(LEADER_SECONDS):
                return (await self.ask(GetConditions(), consistency)).conditions
        return []
