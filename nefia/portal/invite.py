"""The pages that invite somebody: first who it is, and then their device."""

from urllib.parse import urlencode

from starlette.responses import RedirectResponse, Response

from nefia.api.hub import people as api
from nefia.api.hub.access_answers import Regrouping
from nefia.api.hub.guests import is_whole_address
from nefia.api.hub.subjects import as_typed
from nefia.base.text import MAX_PEER_NAME_CHARACTERS
from nefia.portal import gains, grants, words
from nefia.portal.visit import PAGE_ROWS, Visit, fact_of

MAX_NAME_CHARACTERS = 100


async def invite(visit: Visit) -> Response:
    if who := visit.query("person"):
        return await _device(visit, await visit.person(who))
    if visit.query("new"):
        if not visit.submitted and (guest := await _guest_with_address(visit)):
            return RedirectResponse(f"/invitations/new?{urlencode({'person': guest.id})}", 303)
        return await _device(visit, None)
    return await _choose_person(visit)


def _typed_name(text: str) -> str:
    return " ".join(text.split())[:MAX_NAME_CHARACTERS]


async def _guest_with_address(visit: Visit) -> api.Person | None:
    """Return the active guest whose whole email address was typed as that of a new person."""
    typed = _typed_name(visit.query("new"))
    if not is_whole_address(typed):
        return None
    page = await visit.site.ask(api.PortalPeople(typed, "active", PAGE_ROWS, secret=visit.secret))
    guests = (each for each in page.people if each.issuer is None)
    return next((it for it in guests if as_typed(it.subject).casefold() == typed.casefold()), None)


async def _choose_person(visit: Visit) -> Response:
    """Offer the people whose name has the typed text. If there are none, it is a new person."""
    name = _typed_name(visit.search)
    asked = api.PortalPeople(name, None, PAGE_ROWS, visit.cursor, secret=visit.secret)
    page = await visit.site.ask(asked)
    new_url = f"/invitations/new?{urlencode({'new': name})}"
    if name and not page.people:
        return RedirectResponse(new_url, 303)
    return await visit.page(
        "invite_whom",
        people=page.people,
        pages=visit.pages(page.cursor),
        new_person=name,
        new_url=new_url,
    )


async def _device(visit: Visit, detail: api.PersonDetail | None) -> Response:
    """`detail` is None for a new person."""
    person = detail.person if detail else None
    devices = detail.devices if detail else []
    is_me = person is not None and visit.is_me(person)
    back = f"/invitations/new?{urlencode(visit.request.query_params)}"
    facts = await _facts(visit, person)
    with words.mistakes() as wrong:
        if visit.submitted:
            if not is_me:
                await visit.require_as_seen(back if person else _search_url(visit), **facts)
            asked = _request(visit, person)
            effects = await _effects(visit, asked, detail)
            if question := await gains.question(visit, effects, back):
                return question
            invited = await visit.change(asked)
            changes_person = asked.person_group or asked.person_expires or asked.person_unset
            affected = [each.name for each in devices] if changes_person else []
            return await visit.page("invited", invited=invited, affected=affected)
    form = visit.editor(**facts)
    if detail and not (visit.form or is_me):
        form["group"] = form["group"] or _shared_group(detail)
    return await visit.seeded_page(
        "invite",
        wrong,
        form=form,
        warnings=await visit.warnings(),
        person=person,
        devices=devices,
        new_person=_typed_name(visit.query("new")),
        is_me=is_me,
        groups=await visit.groups(),
        valid=grants.VALID_DAYS,
        lasts=grants.ACCESS_DAYS,
    )


def _search_url(visit: Visit) -> str:
    return f"/invitations/new?{urlencode({'search': _typed_name(visit.query('new'))})}"


async def _facts(visit: Visit, person: api.Person | None) -> dict[str, str | None]:
    """Return what binds the invited device. A new person must not turn out to be a colleague's."""
    if person:
        return {"group": person.group, "expires": visit.times.for_input(person.expires_at)}
    name = _typed_name(visit.query("new"))
    page = await visit.site.ask(api.PortalPeople(name, None, PAGE_ROWS, secret=visit.secret))
    namesakes = (it.id for it in page.people if name in (it.name, as_typed(it.subject)))
    return {"namesakes": fact_of(namesakes)}


async def _effects(
    visit: Visit, asked: api.PortalInvitePerson, detail: api.PersonDetail | None
) -> list[Regrouping]:
    """Return what the person would gain, with their present devices and with the invited one."""
    if detail is None:
        return [*await gains.of_newcomers(visit, {asked.name: asked.person_group})]
    if asked.person_group or "group" in asked.person_unset:
        change = api.PortalSetPerson(
            detail.person.id,
            group=asked.person_group,
            unset=() if asked.person_group else ("group",),
            dry_run=True,
            secret=visit.secret,
        )
        detail = await visit.site.ask(change)
    person = detail.person
    group = person.group or person.claimed_group or ""
    known_groups = {each.group or "" for each in detail.devices}
    known_groups.update(each.group or "" for each in detail.regroupings)
    if group in known_groups:
        return [*detail.regroupings]
    return [*detail.regroupings, *await gains.of_newcomers(visit, {asked.name: group})]


def _shared_group(detail: api.PersonDetail) -> str:
    """Return the group that each device of a guest has for itself, to propose it for the person."""
    groups = {each.own_group or "" for each in detail.devices}
    return groups.pop() if len(groups) == 1 and detail.person.issuer is None else ""


def _request(visit: Visit, person: api.Person | None) -> api.PortalInvitePerson:
    """Raises Invalid."""
    name = visit.name(MAX_PEER_NAME_CHARACTERS)
    new_person = "" if person else _typed_name(visit.query("new"))
    if not new_person.isprintable():
        raise words.Invalid("", "The person's name has a hidden character. Go back, and type it.")
    given, unset = visit.edits("group", "expires")
    return api.PortalInvitePerson(
        name=name,
        valid=grants.days(visit, "valid", grants.VALID_DAYS),
        expires=grants.days(visit, "lasts", grants.ACCESS_DAYS),
        person=person.id if person else "",
        new_person=new_person,
        person_group=given["group"],
        person_expires=visit.expires() if given["expires"] else None,
        person_unset=unset,
        is_namesake=bool(visit.form["namesake"]),
        secret=visit.secret,
        new_secret=grants.link_secret(visit, name),
    )
