"""The pages on which administrators list and revoke invitations, and end sign-ins."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

from starlette.responses import Response

from nefia.api.hub import portal as api
from nefia.api.hub.grants import Invited
from nefia.api.values import Duration
from nefia.base.errors import NefiaError
from nefia.portal import words
from nefia.portal.site import SEED, SIGN_IN, token
from nefia.portal.visit import PAGE_ROWS, Visit

VALID_DAYS = ("1", "3", "7", "30")
ACCESS_DAYS = ("1", "7", "30", "90", "180", "365")

T = TypeVar("T")


def days(visit: Visit, field: str, choices: tuple[str, ...]) -> Duration | None:
    """Return the duration that is chosen in a list of days. Raises Invalid."""
    chosen = visit.form[field]
    if chosen and chosen not in choices:
        raise words.Invalid(field, "Choose from the list.")
    return Duration(f"{int(chosen) * 24}h") if chosen else None


def link_secret(visit: Visit, device: str) -> str:
    """Return the secret for a device's link. A repeated form gives the same. Raises Invalid."""
    return token(visit.site.new_secret(visit.request, visit.form, device))


async def make_links(
    visit: Visit, items: Iterable[T], request_for: Callable[[T], api.PortalRequest[Invited]]
) -> tuple[dict[T, Invited], dict[T, str]]:
    """Return the links, and why the other items have none. Raises Invalid.

    A refusal concerns one item. After any other error, a retry makes the same links again.
    """
    links: dict[T, Invited] = {}
    refused = {}
    for each in items:
        request = request_for(each)
        try:
            with words.mistakes() as wrong:
                links[each] = await visit.site.ask(request)
        except NefiaError as error:
            if (reason := words.reason_of(error)) in ("no_such_peer", "not_allowed"):
                refused[each] = words.refusal(reason)
                continue
            if links:
                error.changed = "unknown"
            raise
        if wrong:
            refused[each] = " ".join(wrong.values())
    return links, refused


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
