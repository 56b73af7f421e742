"""The pages that invite a list of people: the list, its preview, and their links."""

from __future__ import annotations

import csv
import io

from attrs import evolve
from starlette.responses import Response

from nefia.api.portal import PortalGroups
from nefia.base.errors import NefiaError
from nefia.portal import downloads, grants, guest_list, words
from nefia.portal.guest_list import Guest
from nefia.portal.visit import Visit


async def invite_many(visit: Visit) -> Response:
    known = await visit.site.ask(PortalGroups(visit.secret))
    with words.mistakes() as wrong:
        if step := visit.form["step"]:
            guests, ignored = guest_list.read(visit.form["list"])
            guests = [evolve(each, group=each.group or visit.form["group"]) for each in guests]
            if step == "invite":
                return await _invite(visit, guests)
            return visit.seeded_page("guests", {}, guests=guests, ignored=ignored, known=known)
    return visit.page(
        "invite_many",
        wrong=wrong,
        warnings=await visit.warnings(),
        groups=known.groups,
        valid=grants.VALID_DAYS,
        lasts=grants.ACCESS_DAYS,
        most=guest_list.MAX_GUESTS,
    )


async def _invite(visit: Visit, guests: list[Guest]) -> Response:
    """A refusal concerns one guest. After any other error, a retry makes the same links again."""
    links, refused = {}, {}
    for each in guests:
        request = grants.invitation(visit, each.name, each.full_name or each.email, each.group)
        try:
            with words.mistakes() as wrong:
                links[each] = await visit.site.ask(request)
        except NefiaError as error:
            if links:
                error.changed = "unknown"
            raise
        if wrong:
            refused[each] = " ".join(wrong.values())
    rows = [(each.full_name, each.email, made.url) for each, made in links.items()]
    file = downloads.offer("invitations.csv", _csv([("Name", "Email", "Link"), *rows]))
    return visit.page("invited_many", links=links, refused=refused, file=file)


def _csv(rows: list[tuple[str, str, str]]) -> str:
    """Excel needs the byte order mark, and would run a cell that begins like a formula."""
    text, formula = io.StringIO(), ("=", "+", "-", "@")
    csv.writer(text).writerows(["'" * it.startswith(formula) + it for it in row] for row in rows)
    return "\ufeff" + text.getvalue()
