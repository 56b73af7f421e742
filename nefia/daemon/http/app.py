"""The routes of the HTTP listener. All of them only read."""

import base64
import hashlib
import re
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from importlib.resources import files
from typing import NamedTuple

from msgspec import to_builtins
from prometheus_client import CONTENT_TYPE_LATEST
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp

from nefia.api.cluster import GetMembers, GetStatus
from nefia.api.status import Status
from nefia.base.errors import NefiaError
from nefia.base.fairness import YieldBudget
from nefia.base.text import ip_of
from nefia.daemon.http import probes
from nefia.daemon.http.metrics import Meters
from nefia.daemon.http.source import QUEUES, Source

MISDIRECTED = 421
UNAVAILABLE = 503
UNCACHED = {"Cache-Control": "no-store"}
UNKNOWN_NAME = (
    "This host name is not in http.hosts. Use the node's IP address, or add the name there and "
    "restart nefia.\n"
)

Endpoint = Callable[[Request], Awaitable[Response]]


class Names(NamedTuple):
    """The host names under which the listener shows more than its probes."""

    own: Collection[str] = ()
    listed: Collection[str] = ()
    """The names in `http.hosts`."""


def make_app(source: Source, meters: Meters, names: Names) -> ASGIApp:
    known = {"localhost", *names.own, *names.listed}
    metrics = _metrics(source, meters)
    return Starlette(
        routes=[
            Route("/", _only_for(known, _page())),
            Route("/livez", livez),
            Route("/readyz", _probe(source, probes.not_ready)),
            Route("/leader", _probe(source, probes.not_serving)),
            Route("/leading", _probe(source, probes.not_leading)),
            Route("/replica", _probe(source, probes.not_following)),
            # A scraper knows this node by a name that nefia cannot guess.
            Route("/metrics", _only_for(known, metrics, only_browsers=not names.listed)),
            Route("/api/overview", _only_for(known, _overview(source))),
        ]
    )


def _only_for(
    known: Collection[str], endpoint: Endpoint, *, only_browsers: bool = False
) -> Endpoint:
    """Refuse requests for other names, which a browser sends after DNS rebinding.

    A browser adds Accept-Language to every request, and a page cannot take that header off, as it
    can replace User-Agent. Prometheus and curl do not send it.
    """

    async def checked(request: Request) -> Response:
        name = _name_in(request.headers.get("host", ""))
        is_exempt = only_browsers and "accept-language" not in request.headers
        if name and name not in known and not is_exempt:
            return PlainTextResponse(UNKNOWN_NAME, MISDIRECTED, UNCACHED)
        return await endpoint(request)

    return checked


def _name_in(host: str) -> str:
    """Return the name in a Host header, or "" if it has an IP address or is empty.

    Load balancers send such headers. They are safe, because DNS rebinding needs a name.
    """
    name = re.sub(r":\d*\Z", "", host).lower()
    if ip_of(name.removeprefix("[").removesuffix("]")) is not None:
        return ""
    return re.sub(r"(?<=.)\.\Z", "", name)  # A fully qualified name may end with a dot.


async def livez(_: Request) -> Response:
    """Answer while the event loop runs, so that no node is restarted for the fault of another."""
    return JSONResponse({"ok": True}, headers=UNCACHED)


def _probe(source: Source, check: Callable[[Status], list[str]]) -> Endpoint:
    """Answer 200, or 503 with the reasons. Both name the leader, if one is known."""

    async def probe(_: Request) -> Response:
        known = {}
        try:
            status = await source.ask(GetStatus())
        except NefiaError as error:
            reasons = [f"{error.code}: {error.message}"]
        else:
            reasons = check(status)
            known = {
                "node_id": status.node_id,
                "leader_id": status.leader_id,
                "leader_addr": status.leader_addr,
                "term": status.term,
            }
        shown = {"ok": not reasons, "reasons": reasons, **known}
        return JSONResponse(shown, UNAVAILABLE if reasons else 200, headers=UNCACHED)

    return probe


def _metrics(source: Source, meters: Meters) -> Endpoint:
    scrapes = YieldBudget(0)  # With many queues, one scrape takes tens of milliseconds.

    async def metrics(_: Request) -> Response:
        status = queues = members = None
        with suppress(NefiaError):  # Metrics that are unavailable are left out.
            status = await source.ask(GetStatus())
            queues = await source.ask(QUEUES)
            if status.is_leader:  # A follower would have to ask the leader.
                members = (await source.ask(GetMembers())).members
        await scrapes.renewed()
        text = meters.exposition(status, members or (), queues)
        return Response(text, media_type=CONTENT_TYPE_LATEST, headers=UNCACHED)

    return metrics


def _overview(source: Source) -> Endpoint:
    async def overview(_: Request) -> Response:
        return JSONResponse(to_builtins(await source.overview()), headers=UNCACHED)

    return overview


def _page() -> Endpoint:
    """Serve the page, with a policy that allows only its own script and style.

    It is read at the start, so that no request waits for a disk.
    """
    html = files("nefia.daemon.http").joinpath("page.html").read_text()
    script, style = (_hash_of(html, tag) for tag in ("script", "style"))
    policy = (
        f"default-src 'none'; script-src '{script}'; style-src '{style}'; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    headers = {"Content-Security-Policy": policy, "X-Content-Type-Options": "nosniff"}

    async def page(_: Request) -> Response:
        return Response(html, media_type="text/html", headers=headers)

    return page


def _hash_of(html: str, tag: str) -> str:
    found = re.search(f"<{tag}>(.*?)</{tag}>", html, re.DOTALL)
    assert found is not None, tag
    digest = hashlib.sha256(found[1].encode()).digest()
    return f"sha256-{base64.b64encode(digest).decode()}"
