"""The page that shows who has changed what."""

from msgspec.structs import replace
from starlette.responses import Response

from nefia.api.history import HistoryEvent, ValueBeforeRestore
from nefia.api.hub.audit import PortalHistory
from nefia.api.setting_words import setting_in_words
from nefia.api.values import MAX_EVENTS
from nefia.portal.visit import PAGE_ROWS, Visit


async def history(visit: Visit) -> Response:
    person = visit.query("person")
    asked = PortalHistory(visit.secret, visit.search, PAGE_ROWS, visit.cursor, person)
    page = await visit.site.ask(asked)
    return await visit.page(
        "history",
        events=[*map(_worded, page.events)],
        pages=visit.pages(page.cursor),
        person=person,
        names=page.names,
        kept=MAX_EVENTS,
    )


def _worded(event: HistoryEvent) -> tuple[HistoryEvent, str]:
    """Return the event, and the changed settings that its sentence leaves out."""
    settings = event.data.get("settings", ())
    if event.code == ValueBeforeRestore.code():
        settings = event.data["values"].split("; ")
        subject = event.data["subject"]
        event = replace(event, detail=f"a restore replaces these settings of {subject}")
    said = map(setting_in_words, settings)
    return event, "; ".join(each for each in said if each not in event.detail)
