"""The pages that list the groups, show one, and move its people to another."""

from urllib.parse import urlencode

from starlette.responses import Response

from nefia.api.hub import groups as api
from nefia.portal import gains, words
from nefia.portal.visit import PAGE_ROWS, Visit

TICKED = "person_"
"""A person's checkbox has this name, followed by their id."""


async def groups(visit: Visit) -> Response:
    page = await visit.site.ask(api.PortalGroupList(visit.secret, PAGE_ROWS, visit.cursor))
    return await visit.page("groups", groups=page.groups, pages=visit.pages(page.cursor))


async def group(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            return await _move(visit)
    detail = await visit.site.ask(api.PortalGroup(visit.secret, visit.query("name")))
    return await visit.page(
        "group",
        detail=detail,
        own_ids=[each.person.id for each in detail.people if visit.is_me(each.person)],
        groups=await visit.groups(),
        wrong=wrong,
    )


async def _move(visit: Visit) -> Response:
    """Show the effect of the move, and make it once that is confirmed."""
    people = tuple([it.removeprefix(TICKED) for it in visit.form if it.startswith(TICKED)])
    to = visit.form["group"]
    if not people:
        raise words.Invalid("", "Tick the people whom you want to move.")
    if not to:
        raise words.Invalid("group", "Enter the group to move them to.")
    counted = words.count(len(people), "person")
    here = f"/group?{urlencode({'name': visit.query('name')})}"
    detail = await visit.site.ask(api.PortalGroup(visit.secret, visit.query("name")))
    if not {*people} <= {each.person.id for each in detail.people}:
        await visit.refuse_as_stale(here, "somebody whom you have ticked has left this group")
    preview = await visit.site.ask(api.PortalMovePeople(visit.secret, people, to, dry_run=True))
    if not gains.is_confirmed(visit, preview.regroupings) and not await visit.is_repeat():
        return await gains.page(visit, f"Move {counted} to {to}?", preview.regroupings, here)
    moved = await visit.change(api.PortalMovePeople(visit.secret, people, to))
    notice = f"{counted} moved to {to}."
    return visit.done(
        here,
        notice,
        in_effect=moved.in_effect,
        warnings=gains.warnings(moved.regroupings),
    )
