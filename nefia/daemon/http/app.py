"""The paths of the listener, what they judge, and where they ask. All of them only read."""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache
from importlib.resources import files
from typing import Any

import trio
from attrs import asdict, field, frozen
from prometheus_client import CONTENT_TYPE_LATEST
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from nefia.admin.parameters import json_bytes
from nefia.admin.why import Status, degradations, explain, services_down
from nefia.base.errors import NefiaError, OutcomeUnknown
from nefia.base.fairness import YieldBudget
from nefia.daemon.http.metrics import Meters
from nefia.state.limits import MAX_PAGE_QUEUES

UNAVAILABLE = 503
UNCACHED = {"Cache-Control": "no-store"}

ANSWER_SECONDS = 3.0
"""A follower asks the leader for the members, which takes a second at most if it is silent."""
FRESH_SECONDS = 0.5
"""For so long an overview is shown to all who ask, so that many of them cost no more than one."""
SHOWN_EVENTS = 50

AnswerLine = Callable[[bytes], Awaitable[bytes]]
"""A line of the admin protocol to the line that answers it."""
Endpoint = Callable[[Request], Awaitable[Response]]


def make_app(source: Source, meters: Meters) -> Starlette:
    return Starlette(
        routes=[
            Route("/", page),
            Route("/livez", livez),
            Route("/readyz", _judged(source, not_ready)),
            Route("/leader", _judged(source, not_serving)),
            Route("/leading", _judged(source, not_leading)),
            Route("/replica", _judged(source, not_following)),
            Route("/metrics", _metrics(source, meters)),
            Route("/api/overview", _overview(source)),
        ]
    )


async def livez(_: Request) -> Response:
    """The process goes round. It depends on nobody else, so that nobody is restarted for others."""
    return JSONResponse({"ok": True}, headers=UNCACHED)


def _judged(source: Source, judge: Callable[[dict[str, Any]], list[str]]) -> Endpoint:
    """200, or 503 with the reasons; with the leader either way, where it is known."""

    async def judged(_: Request) -> Response:
        try:
            status = await source.status()
        except NefiaError as error:
            shown: dict[str, Any] = {"ok": False, "reasons": [f"{error.code}: {error.message}"]}
        else:
            reasons = judge(status)
            shown = {"ok": not reasons, "reasons": reasons}
            shown |= {key: status[key] for key in ("node_id", "leader_id", "leader_addr", "term")}
        return JSONResponse(shown, 200 if shown["ok"] else UNAVAILABLE, headers=UNCACHED)

    return judged


def _metrics(source: Source, meters: Meters) -> Endpoint:
    scrapes = YieldBudget(0)  # with a page of queues, one takes tens of milliseconds

    async def metrics(_: Request) -> Response:
        status, members = None, ()
        stats: dict[str, Any] = {"queues": {}, "cursor": None}
        with suppress(NefiaError):  # what is not known now is not shown
            status = await source.status()
            stats = await source.ask("queue_stats", consistency="local", limit=MAX_PAGE_QUEUES)
            if status["is_leader"]:  # else it would ask another node
                members = (await source.ask("members"))["members"]
        await scrapes.renewed()
        text = meters.exposition(status, members, stats["queues"], stats["cursor"])
        return Response(text, media_type=CONTENT_TYPE_LATEST, headers=UNCACHED)

    return metrics


def _overview(source: Source) -> Endpoint:
    async def overview(_: Request) -> Response:
        return JSONResponse(asdict(await source.overview()), headers=UNCACHED)

    return overview


async def page(_: Request) -> Response:
    html, policy = _page()
    headers = {"Content-Security-Policy": policy, "X-Content-Type-Options": "nosniff"}
    return Response(html, media_type="text/html", headers=headers)


@cache
def _page() -> tuple[str, str]:
    """The page, and the policy that lets it run its own script and style and load nothing else."""
    html = files("nefia.daemon.http").joinpath("page.html").read_text()
    script, style = (_hash_of(html, tag) for tag in ("script", "style"))
    policy = (
        f"default-src 'none'; script-src '{script}'; style-src '{style}'; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    return html, policy


def _hash_of(html: str, tag: str) -> str:
    found = re.search(f"<{tag}>(.*?)</{tag}>", html, re.DOTALL)
    assert found is not None, tag
    digest = hashlib.sha256(found[1].encode()).digest()
    return f"sha256-{base64.b64encode(digest).decode()}"


# What load balancers and probes ask, answered from a status: why not, a clause each; an empty list
# means yes.


def not_ready(status: Status) -> list[str]:
    """Ready: a member that knows a leader, leading with a lease or following."""
    state = status["state"]
    if state in ("Uninitialized", "Removed"):
        return [f"this node is no member: its state is {state}"]
    if status["leader_id"] is None:
        return ["no leader is known"]
    return not_leading(status) if state == "Leader" else not_following(status)


def not_leading(status: Status) -> list[str]:
    """Leading: with a lease that still holds now, since a deposed leader must get no traffic."""
    if status["state"] != "Leader":
        return [f"this node does not lead: its state is {status['state']}"]
    left_ms = status["evidence"]["lease_left_ms"]
    return [] if left_ms is not None and left_ms > 0 else ["the lease has run out"]


def not_serving(status: Status) -> list[str]:
    """Serving: leading, and every service runs that no operator has stopped."""
    if reasons := not_leading(status):
        return reasons
    fitness = status["evidence"]["fitness"]
    if fitness["fitness"] in ("witness", "drained"):
        return [f"it runs no services: {fitness['unfit_because']}"]
    if left_out := status.get("services_left_out"):
        return [f"its services: leave out {', '.join(left_out)}"]
    return services_down(status)


def not_following(status: Status) -> list[str]:
    """Following: heard the leader within `heartbeat_timeout`, so that what it shows is fresh."""
    if status["state"] not in ("Follower", "Learner"):
        return [f"this node does not follow: its state is {status['state']}"]
    if status["leader_id"] is None:
        return ["no leader is known"]
    heard_ms, limit_ms = status["last_contact_ms"], status["evidence"]["heartbeat_timeout_ms"]
    if heard_ms is None or heard_ms >= limit_ms:
        return [f"the leader was not heard within {limit_ms} ms"]
    return []


# Where it all comes from.


class Source:
    """Asks through `answer`, which never raises."""

    def __init__(self, answer: AnswerLine) -> None:
        self._answer = answer
        self._lock = trio.Lock()
        self._overview = Overview()
        self._taken_at = -FRESH_SECONDS

    async def ask(self, action: str, **params: object) -> dict[str, Any]:
        """The result of one admin action. Raises what it was refused with, or OutcomeUnknown."""
        with trio.move_on_after(ANSWER_SECONDS):
            answer = json.loads(await self._answer(json_bytes({"action": action} | params)))
            if answer["ok"]:
                result: dict[str, Any] = answer["result"]
                return result
            raise NefiaError.from_json(answer["error"])
        raise OutcomeUnknown(f"no answer within {ANSWER_SECONDS:g} s", changed=False)

    async def status(self) -> dict[str, Any]:
        """Of this node, now, without asking anybody else."""
        return await self.ask("status")

    async def overview(self) -> Overview:
        """Everything that the page shows, at most `FRESH_SECONDS` old."""
        async with self._lock:
            if trio.current_time() - self._taken_at >= FRESH_SECONDS:
                self._overview = await self._look()
                self._taken_at = trio.current_time()
            return self._overview

    async def _look(self) -> Overview:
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
            problems.append(f'there are more queues than are shown here, behind "{last}"')
        history = await part("history", limit=SHOWN_EVENTS, **local)
        return Overview(
            status=status,
            why=tuple(explain(status)),
            degraded=tuple(degradations(status)),
            queues=queues.get("queues", {}),
            members=tuple(view.get("members", ())),
            services=tuple(view.get("services", status["services"])),
            services_of=view.get("source", status["node_id"]),
            events=tuple(history.get("events", ())),
            problems=tuple(problems),
        )


@frozen
class Overview:
    """`status` is None where even this node does not answer; `problems` say what is missing.

    `services` are those of the node `services_of`: the leader, if one is known.
    """

    status: dict[str, Any] | None = None
    why: tuple[str, ...] = ()
    degraded: tuple[str, ...] = ()
    queues: dict[str, Any] = field(factory=dict)
    members: tuple[dict[str, Any], ...] = ()
    services: tuple[dict[str, Any], ...] = ()
    services_of: str = ""
    events: tuple[dict[str, Any], ...] = ()
    problems: tuple[str, ...] = ()
