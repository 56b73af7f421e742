"""The page on which administrators see who is about to lose access, and confirm held losses.

If the OpenID provider suddenly refuses many people, it may be broken. So their loss of access is
*held* for a grace period, unless an administrator confirms it here.
"""

from starlette.responses import Response

from nefia.api.hub import rechecks as api
from nefia.base.errors import Conflict
from nefia.portal import words
from nefia.portal.visit import PAGE_ROWS, Visit


async def rechecks(visit: Visit) -> Response:
    if visit.submitted:
        return await _confirm(visit)
    page = await visit.site.ask(api.PortalRechecks(visit.secret, PAGE_ROWS, visit.cursor))
    return await visit.page(
        "rechecks", listed=page, explained=api.explained, pages=visit.pages(page.cursor)
    )


async def _confirm(visit: Visit) -> Response:
    try:
        done = await visit.site.ask(api.PortalConfirmLosses(visit.secret, visit.form["digest"]))
    except Conflict:
        notice = "The list has changed, so nothing was confirmed. Check it again."
        if not (await visit.site.ask(api.PortalRechecks(visit.secret, 1))).held:
            notice = "No change is held any longer. Each was applied, or has been withdrawn."
        return visit.site.redirect("/rechecks", notice, "warn")
    notice = f"Applied {words.count(done.confirmed, 'held change')}."
    return visit.done("/rechecks", notice, in_effect=done.in_effect)
