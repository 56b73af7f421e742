"""Fetches the data for the HTTP routes through the admin API, within this process."""

from __future__ import annotations

import json
from typing import Any

import trio
from attrs import field, frozen

from nefia.admin.history import describe
from nefia.admin.parameters import json_bytes
from nefia.admin.protocol import AnswerLine
from nefia.admin.why import degradations, explain, services_in
from nefia.base.errors import NefiaError, OutcomeUnknown
from nefia.state.limits import MAX_PAGE_QUEUES

ANSWER_SECONDS = 3.0
"""The timeout of one request. A follower waits up to a second for a silent leader's members."""
CACHE_SECONDS = 0.5
"""How long an overview is reused, so that many viewers cost no more than one."""
SHOWN_EVENTS = 50


@frozen
class Overview:
    """Everything that the status page shows."""

    status: dict[str, Any] | None = None
    """None if even this node does not answer."""
    why: tuple[str, ...] = ()
    """The sentences of `nefia cluster why`."""
    degraded: tuple[str, ...] = ()
    """The findings of `nefia cluster status --check`."""
    queues: dict[str, Any] = field(factory=dict)
    members: tuple[dict[str, Any], ...] = ()
    services: tuple[dict[str, Any], ...] = ()
    services_of: str = ""
    """The node whose `services` these are: the leader, if it answers."""
    events: tuple[dict[str, Any], ...] = ()
    """The newest events of the history, each with a `description`."""
    problems: tuple[str, ...] = ()
    """Why parts of the overview are missing."""


class Source:
    """Sends admin requests through `answer`."""

    def __init__(self, answer: AnswerLine) -> None:
        self._answer = answer
        self._lock = trio.Lock()
        self._overview = Overview()
        self._fetched_at = -CACHE_SECONDS

    async def ask(self, action: str, **params: object) -> dict[str, Any]:
        """Return the result of an admin action. Raises its error, or OutcomeUnknown."""
        with trio.move_on_after(ANSWER_SECONDS):
            answer = json.loads(await self._answer(json_bytes({"action": action} | params)))
            if answer["ok"]:
                result: dict[str, Any] = answer["result"]
                return result
            raise NefiaError.from_json(answer["error"])
        raise OutcomeUnknown(f"no answer within {ANSWER_SECONDS:g} s", changed=False)

    async def status(self) -> dict[str, Any]:
        """Return this node's current status, which needs no other node."""
        return await self.ask("status")

    async def overview(self) -> Overview:
        """Return an overview that is at most `CACHE_SECONDS` old."""
        async with self._lock:
            if trio.current_time() - self._fetched_at >= CACHE_SECONDS:
                self._overview = await self._fetch()
                self._fetched_at = trio.current_time()
            return self._overview

    async def _fetch(self) -> Overview:
        problems: list[str] = []

        async def part(action: str, **params: object) -> dict[str, Any]:
            try:
                return await self.ask(action, **params)
            except NefiaError as error:
                problems.append(f"{action}: {error.code}: {error.message}")
                return {}

        try:
            status = await self.status()
        except NefiaError as error:
            return Overview(problems=(f"{error.code}: {error.message}",))
        local = {"consistency": "local"}
        view = await part("members") if status["state"] != "Uninitialized" else {}
        queues = await part("queue_stats", limit=MAX_PAGE_QUEUES, **local)
        if last := queues.get("cursor"):
            problems.append(f'the queues after "{last}" are not shown')
        history = await part("history", limit=SHOWN_EVENTS, **local)
        leader_services = services_in(view, status)
        return Overview(
            status=status,
            why=tuple(explain(status, leader_services)),
            degraded=tuple(degradations(status, leader_services)),
            queues=queues.get("queues", {}),
            members=tuple(view.get("members", ())),
            services=tuple(view.get("services", status["services"])),
            services_of=view.get("source", status["node_id"]),
            events=tuple(
                each | {"description": describe(each)} for each in history.get("events", ())
            ),
            problems=tuple(problems),
        )
