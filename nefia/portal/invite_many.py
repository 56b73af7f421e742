"""The pages that invite a list of people: the list, its preview, and their links."""

from attrs import evolve
from starlette.responses import Response

from nefia.api.hub import guests as api
from nefia.api.hub.portal import Groups, PortalGroups
from nefia.portal import downloads, grants, guest_list, words
from nefia.portal.guest_list import Guest
from nefia.portal.visit import Visit


async def invite_many(visit: Visit) -> Response:
    known = await visit.site.ask(PortalGroups(visit.secret))
    with words.mistakes() as wrong:
        if visit.form["step"]:
            return await _preview_or_invite(visit, known)
    return await visit.page(
        "invite_many",
        wrong=wrong,
        warnings=await visit.warnings(),
        groups=known.groups,
        valid=grants.VALID_DAYS,
        most=api.MAX_GUESTS,
    )


async def _preview_or_invite(visit: Visit, known: Groups) -> Response:
    listed = guest_list.read(visit.form["list"])
    guests = [evolve(each, group=each.group or visit.form["group"]) for each in listed.guests]
    request = api.PortalInviteMany(
        visit.secret,
        tuple([_asked(visit, row, each) for row, each in enumerate(guests)]),
        valid=grants.days(visit, "valid", grants.VALID_DAYS),
        person_expires=visit.expires(),
        confirmed=visit.form["confirmed"],
    )
    answer = await visit.change(request)
    rows = [*zip(guests, answer.results, strict=True)]
    if not answer.changed:
        groups = [guest.group for guest, result in rows if not result.problem]
        return await visit.seeded_page(
            "guests",
            {},
            rows=rows,
            preview=answer,
            listed=listed,
            known=known,
            unknown_groups=words.unknown_groups(groups, known),
        )
    made = [(guest, result) for guest, result in rows if result.url]
    # An address tells its guest apart already.
    namesakes = await visit.namesakes(result.person for guest, result in made if not guest.email)
    table = [
        (namesakes.who(result.person, guest.full_name), guest.email, result.url)
        for guest, result in made
    ]
    return await visit.page(
        "invited_many",
        links=[_link(guest, result) for guest, result in made],
        unknown_groups=words.unknown_groups([guest.group for guest, _ in made], known),
        expires_at=answer.expires_at,
        refused=[_why_no_link(guest, result) for guest, result in rows if not result.url],
        file=downloads.offer_table("invitations.csv", [("Name", "Email", "Link"), *table]),
    )


def _asked(visit: Visit, row: int, guest: Guest) -> api.Guest:
    return api.Guest(
        guest.name,
        guest.label,
        guest.group,
        is_namesake=bool(visit.form[f"namesake_{row}"]),
        new_secret=grants.link_secret(visit, guest.subject) if visit.form["confirmed"] else "",
        subject=guest.subject,
    )


def _link(guest: Guest, result: api.GuestResult) -> grants.Link:
    device = "" if result.device == guest.name else result.device
    return grants.Link(guest.label, result.person, device, result.url, result.replaces_link)


def _why_no_link(guest: Guest, result: api.GuestResult) -> str:
    if result.is_invited:
        return f"{guest.name} was invited, but that link has ended since."
    why = result.problem or f"It may be {', '.join(result.alike)}"
    return f"{guest.name} was not invited. {words.sentence(why)}"
