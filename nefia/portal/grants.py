"""The pages on which administrators list and revoke invitations, and end sign-ins."""

from typing import NamedTuple

from starlette.responses import Response

from nefia.api.hub import portal as api
from nefia.api.hub.grants import Invitation
from nefia.api.values import Duration
from nefia.portal import words
from nefia.portal.site import SIGN_IN, token
from nefia.portal.visit import PAGE_ROWS, Visit

VALID_DAYS = ("1", "3", "7", "30")
ACCESS_DAYS = ("1", "7", "30", "90", "180", "365")
PAGE_RECORDS = 200
MAX_PAGES = 5
"""The cluster stores no more open invitations than fit these pages."""


class Link(NamedTuple):
    """A row of the page with many links."""

    person: str
    person_id: str | None
    device: str
    """The device's name, if it is worth showing beside the person's."""
    url: str
    has_ended_another: bool


def days(visit: Visit, field: str, choices: tuple[str, ...]) -> Duration | None:
    """Return the duration that is chosen in a list of days. Raises Invalid."""
    chosen = visit.form[field]
    if chosen and chosen not in choices:
        raise words.Invalid(field, "Choose from the list.")
    return Duration(f"{int(chosen) * 24}h") if chosen else None


def link_secret(visit: Visit, device: str) -> str:
    """Return the secret for a device's link. A repeated form gives the same. Raises Invalid."""
    return token(visit.site.new_secret(visit.request, visit.form, device))


async def invitations(visit: Visit) -> Response:
    page = await visit.site.ask(api.PortalInvitations(visit.secret, PAGE_ROWS, visit.cursor))
    return await visit.page(
        "invitations", invitations=page.invitations, pages=visit.pages(page.cursor)
    )


async def open_invitations(visit: Visit) -> list[Invitation]:
    found = []
    cursor = ""
    for _ in range(MAX_PAGES):
        page = await visit.site.ask(api.PortalInvitations(visit.secret, PAGE_RECORDS, cursor))
        found += page.invitations
        if page.cursor is None:
            break
        cursor = page.cursor
    return found


async def revoke(visit: Visit) -> Response:
    """It goes by the `id`, since a later invitation may have the same name."""
    name = visit.query("name")
    seen = visit.form["id"] or visit.query("id")
    link = next((it for it in await open_invitations(visit) if it.name == name), None)
    if link and link.id != seen and (seen or visit.submitted):
        await visit.refuse_as_stale("/invitations", "another link has taken the place of that one")
    if link and not visit.submitted:
        return await visit.page("revoke", link=link)
    if link or await visit.is_repeat():
        answer = await visit.change(api.PortalUninvite(visit.secret, name, seen))
        if answer.revoked:
            device = link.device if link else name
            return visit.site.redirect("/invitations", f"The link for {device} no longer works.")
    notice = "This invitation was no longer open. If it was used, disable or remove its device."
    return visit.site.redirect("/invitations", notice, "warn")


async def sign_ins(visit: Visit) -> Response:
    if who := visit.form["id"]:
        await visit.site.ask(api.PortalEndSignIns(visit.secret, who))
        return visit.site.redirect("/sign-ins", "The sign-in has ended.")
    page = await visit.site.ask(api.PortalSignIns(visit.secret, PAGE_ROWS, visit.cursor))
    return await visit.page("sign_ins", sign_ins=page.sign_ins, pages=visit.pages(page.cursor))


async def sign_out(visit: Visit) -> Response:
    await visit.site.ask(api.PortalSignOut(visit.secret))
    response = visit.site.redirect("/", "You are signed out.")
    visit.site.delete_cookie(response, SIGN_IN)
    for name in visit.site.seed_cookies(visit.request):
        visit.site.delete_cookie(response, name)
    return response
