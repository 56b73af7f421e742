"""The pages that give a list of devices to people: the list, and its preview."""

from __future__ import annotations

from starlette.responses import Response

from nefia.api.hub import assignments as api
from nefia.base.errors import Conflict, InvalidArgument
from nefia.config.tunnel import assignment_list
from nefia.portal import words
from nefia.portal.site import Form
from nefia.portal.visit import Visit


async def assign_many(visit: Visit) -> Response:
    waiting = await visit.site.ask(api.PortalUnassigned(visit.secret))
    with words.mistakes() as wrong:
        if step := visit.form["step"]:
            return await _take(visit, is_confirmed=step == "assign")
    form = visit.form or Form(list=assignment_list.write(waiting.suggestions))
    most = api.MAX_ASSIGNMENTS
    return visit.page("assign_many", form=form, wrong=wrong, waiting=waiting.count, most=most)


async def _take(visit: Visit, *, is_confirmed: bool) -> Response:
    try:
        listed = assignment_list.read(visit.form["list"])
    except InvalidArgument as error:
        raise words.Invalid("list", error.message) from None
    if is_confirmed:
        try:
            done = await visit.site.ask(api.PortalAssignMany(visit.secret, listed))
        except Conflict as error:
            if error.changed:
                raise
            # Something has changed since the preview, which a new one shows.
        else:
            notice = f"The list of {words.count(len(listed), 'device')} is assigned."
            return visit.done("/people", notice, in_effect=done.in_effect)
    preview = await visit.site.ask(api.PortalAssignMany(visit.secret, listed, dry_run=True))
    return visit.page("assignments", results=preview.results)
