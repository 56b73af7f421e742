"""The page that says who was connected, when, and from where."""

from datetime import time

from starlette.responses import Response

from nefia.api.hub.connection_log import PortalLog
from nefia.portal.site import Problem
from nefia.portal.visit import PAGE_ROWS, Visit


async def connections(visit: Visit) -> Response:
    first_day = _instant(visit, "from", time.min)
    last_day = _instant(visit, "to", time.max)
    if first_day and last_day and last_day < first_day:
        raise Problem(400, "The last day is before the first", "Go back, and swap the two days.")
    asked = PortalLog(
        visit.secret,
        device=visit.query("device"),
        person=visit.query("person"),
        search=visit.search,
        since=first_day,
        until=last_day,
        limit=PAGE_ROWS,
        cursor=visit.cursor,
    )
    page = await visit.site.ask(asked)
    pages = visit.pages(page.cursor)
    return await visit.page("connections", entries=page.entries, log=page.log, pages=pages)


def _instant(visit: Visit, field: str, time_of_day: time) -> str:
    if not (day := visit.query(field)):
        return ""
    try:
        return visit.times.on_day(day, time_of_day).isoformat()
    except ValueError:
        text = "Go back, and enter a date such as 2030-12-31."
        raise Problem(400, "This is not a date", text) from None
