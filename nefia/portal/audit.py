"""The read-only pages: the access rules, and who has changed what."""

from __future__ import annotations

from starlette.responses import Response

from nefia.api.audit import PortalAccess, PortalHistory
from nefia.api.values import MAX_EVENTS
from nefia.portal.visit import PAGE_ROWS, Visit


async def access(visit: Visit) -> Response:
    return visit.page("access", access=await visit.site.ask(PortalAccess(visit.secret)))


async def history(visit: Visit) -> Response:
    asked = PortalHistory(visit.secret, visit.search, PAGE_ROWS, visit.query("cursor"))
    page = await visit.site.ask(asked)
    return visit.page(
        "history", events=page.events, pages=visit.pages(page.cursor), kept=MAX_EVENTS
    )
