"""The page that shows who has changed what."""

from __future__ import annotations

from starlette.responses import Response

from nefia.api.hub.audit import PortalHistory
from nefia.api.values import MAX_EVENTS
from nefia.portal.visit import PAGE_ROWS, Visit


async def history(visit: Visit) -> Response:
    asked = PortalHistory(visit.secret, visit.search, PAGE_ROWS, visit.query("cursor"))
    page = await visit.site.ask(asked)
    return visit.page(
        "history", events=page.events, pages=visit.pages(page.cursor), kept=MAX_EVENTS
    )
