"""The pages that invite a list of people: the list, its preview, and their links."""

from __future__ import annotations

from functools import partial

from attrs import evolve
from starlette.responses import Response

from nefia.api.hub.people import PortalInvitePerson
from nefia.api.hub.portal import PortalGroups
from nefia.portal import downloads, gains, grants, guest_list, words
from nefia.portal.guest_list import Guest
from nefia.portal.visit import Visit


async def invite_many(visit: Visit) -> Response:
    known = await visit.site.ask(PortalGroups(visit.secret))
    with words.mistakes() as wrong:
        if step := visit.form["step"]:
            listed = guest_list.read(visit.form["list"])
            group = visit.form["group"]
            guests = [evolve(each, group=each.group or group) for each in listed.guests]
            visit.expires()  # A wrong day is shown before the preview.
            effects = await gains.of_newcomers(visit, {each.name: each.group for each in guests})
            if step == "invite" and not gains.needs_answer(visit, effects):
                return await _invite(visit, guests)
            return visit.seeded_page(
                "guests",
                {},
                guests=guests,
                listed=listed,
                known=known,
                regroupings=effects,
                digest=gains.digest_of(effects),
            )
    return visit.page(
        "invite_many",
        wrong=wrong,
        warnings=await visit.warnings(),
        groups=known.groups,
        valid=grants.VALID_DAYS,
        most=guest_list.MAX_GUESTS,
    )


async def _invite(visit: Visit, guests: list[Guest]) -> Response:
    links, refused = await grants.make_links(visit, guests, partial(_request, visit))
    rows = [(each.full_name, each.email, made.url) for each, made in links.items()]
    return visit.page(
        "invited_many",
        links=[(each.full_name or each.email, made) for each, made in links.items()],
        refused=[f"{each.name} was not invited. {why}" for each, why in refused.items()],
        file=downloads.offer_table("invitations.csv", [("Name", "Email", "Link"), *rows]),
    )


def _request(visit: Visit, guest: Guest) -> PortalInvitePerson:
    return PortalInvitePerson(
        name=guest.name,
        valid=grants.days(visit, "valid", grants.VALID_DAYS),
        new_person=guest.name,
        person_name=guest.full_name or guest.email,
        person_group=guest.group,
        person_expires=visit.expires(),
        secret=visit.secret,
        new_secret=grants.link_secret(visit, guest.name),
    )
