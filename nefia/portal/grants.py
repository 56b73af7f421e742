"""The pages on which administrators make and revoke invitations, and end sign-ins."""

from __future__ import annotations

from starlette.responses import Response

from nefia.api import portal as api
from nefia.api.people import PortalPerson
from nefia.api.values import Duration
from nefia.base.text import MAX_PEER_NAME_CHARACTERS
from nefia.portal import words
from nefia.portal.site import SEED, SIGN_IN, token
from nefia.portal.visit import PAGE_ROWS, Visit

VALID_DAYS = ("1", "3", "7", "30")
ACCESS_DAYS = ("1", "7", "30", "90", "180", "365")


def _days(visit: Visit, field: str, choices: tuple[str, ...]) -> Duration | None:
    days = visit.form[field]
    if days and days not in choices:
        raise words.Invalid(field, "Choose from the list.")
    return Duration(f"{int(days) * 24}h") if days else None


def invitation(visit: Visit, name: str, owner: str, group: str) -> api.PortalInvite:
    """Return the request with the form's durations. Raises Invalid."""
    return api.PortalInvite(
        name=name,
        valid=_days(visit, "valid", VALID_DAYS),
        expires=_days(visit, "lasts", ACCESS_DAYS),
        owner=owner,
        group=group,
        person=visit.query("person"),
        secret=visit.secret,
        new_secret=token(visit.site.new_secret(visit.request, visit.form, name)),
    )


async def invite(visit: Visit) -> Response:
    person = None
    if who := visit.query("person"):
        person = (await visit.site.ask(PortalPerson(who, secret=visit.secret))).person
    with words.mistakes() as wrong:
        if visit.submitted:
            name = visit.name(MAX_PEER_NAME_CHARACTERS)
            request = invitation(visit, name, visit.owner(), visit.form["group"])
            with_access = (await visit.site.ask(api.PortalGroups(visit.secret))).with_access
            invited = await visit.site.ask(request)
            group = invited.invitation.group or ""
            if person:
                group = person.group or group or person.claimed_group or ""
            reaches_nothing = with_access is not None and group not in with_access
            return visit.page("invited", invited=invited, reaches_nothing=reaches_nothing)
    groups = await visit.groups()
    return visit.seeded_page(
        "invite",
        wrong,
        warnings=await visit.warnings(),
        person=person,
        groups=groups,
        valid=VALID_DAYS,
        lasts=ACCESS_DAYS,
    )


async def invitations(visit: Visit) -> Response:
    page = await visit.site.ask(
        api.PortalInvitations(visit.secret, PAGE_ROWS, visit.query("cursor"))
    )
    return visit.page("invitations", invitations=page.invitations, pages=visit.pages(page.cursor))


async def revoke(visit: Visit) -> Response:
    name = visit.query("name")
    if not visit.submitted:
        return visit.page("revoke", name=name)
    if (await visit.site.ask(api.PortalUninvite(visit.secret, name))).revoked:
        return visit.site.redirect("/invitations", f"The link for {name} no longer works.")
    notice = "This invitation was no longer open. If it was used, disable or remove its device."
    return visit.site.redirect("/invitations", notice, "warn")


async def sign_ins(visit: Visit) -> Response:
    if who := visit.form["id"]:
        await visit.site.ask(api.PortalEndSignIns(visit.secret, who))
        return visit.site.redirect("/sign-ins", "The sign-in has ended.")
    page = await visit.site.ask(api.PortalSignIns(visit.secret, PAGE_ROWS, visit.query("cursor")))
    return visit.page("sign_ins", sign_ins=page.sign_ins, pages=visit.pages(page.cursor))


async def sign_out(visit: Visit) -> Response:
    await visit.site.ask(api.PortalSignOut(visit.secret))
    response = visit.site.redirect("/", "You are signed out.")
    visit.site.delete_cookie(response, SIGN_IN)
    visit.site.delete_cookie(response, SEED)
    return response
