"""The pages on which administrators see people, set what binds them, and end their access."""

import re
from typing import Any
from urllib.parse import urlencode

from msgspec.structs import replace
from starlette.responses import Response

from nefia.api.hub import people as api
from nefia.api.hub.audit import PortalAccess
from nefia.api.hub.portal import PortalGroups, refusal
from nefia.base.errors import NotFound
from nefia.base.text import listed
from nefia.portal import gains, words
from nefia.portal.visit import PAGE_ROWS, Visit, fact_of

SUSPENDED = ("suspended", "deleted")


async def people(visit: Visit) -> Response:
    state: Any = visit.query("show") or None
    asked = api.PortalPeople(visit.search, state, PAGE_ROWS, visit.cursor, secret=visit.secret)
    page = await visit.site.ask(asked)
    return await visit.page("people", people=page.people, pages=visit.pages(page.cursor))


async def add(visit: Visit) -> Response:
    if not visit.me.is_admin:
        raise refusal("not_allowed")
    with words.mistakes() as wrong:
        if visit.submitted:
            asked = api.PortalAddPerson(visit.secret, _name(visit), bool(visit.form["namesake"]))
            added = await visit.change(asked)
            done = "exists already, so nobody was added" if added.existed else "was added"
            return await _done(visit, added, done)
    return await visit.page("add_person", wrong=wrong)


async def person(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            return await _save(visit)
    detail = await _detail(visit)
    it = detail.person
    known = await visit.site.ask(PortalGroups(visit.secret))
    return await visit.page(
        "person",
        detail=detail,
        is_me=visit.is_me(it),
        default=(await visit.site.ask(PortalAccess(visit.secret))).default,
        form=visit.editor(**_settings(visit, it), **_standing(detail)),
        groups=known.groups,
        with_access=known.with_access,
        wrong=wrong,
    )


def _settings(visit: Visit, person: api.Person) -> dict[str, str | None]:
    return {
        "group": person.group,
        "expires": visit.times.for_input(person.expires_at),
        "device_limit": "" if person.device_limit is None else str(person.device_limit),
    }


def _standing(detail: api.PersonDetail) -> dict[str, str]:
    """Return the facts on which one decides to bring a person's devices back, or to end them."""
    keys = [each.public_key for each in detail.devices]
    return {"state": detail.person.state, "devices": fact_of(keys)}


async def _save(visit: Visit) -> Response:
    given, unset = visit.edits("group", "expires", "device_limit")
    person = (await _detail(visit)).person
    settings = _settings(visit, person)
    await visit.require_as_seen(_url(person), **{name: settings[name] for name in given})
    limit = given["device_limit"]
    if limit and not re.fullmatch("[0-9]{1,2}|100", limit):
        raise words.Invalid("device_limit", "Enter a number from 0 to 100.")
    request = api.PortalSetPerson(
        who=_who(visit),
        group=given["group"],
        expires=visit.expires() if given["expires"] else None,
        device_limit=int(limit) if limit else None,
        unset=unset,
        secret=visit.secret,
    )
    if request.group or "group" in unset:
        preview = await visit.site.ask(replace(request, dry_run=True))
        if question := await gains.question(visit, preview.regroupings, back=_url(preview.person)):
            return question
    return await _done(visit, await visit.change(request), "was saved")


async def suspend(visit: Visit) -> Response:
    """It is never stale. Whatever a leaver has got since the question must end too."""
    if not visit.submitted:
        return await _question(visit, "suspend_person", await _detail(visit))
    person = (await _detail(visit)).person
    detail = await visit.change(api.PortalSuspendPerson(person.id, secret=visit.secret))
    return await _shut_out(visit, detail, "is suspended")


async def resume(visit: Visit) -> Response:
    detail = await _detail(visit)
    await visit.require_as_seen(_url(detail.person), **_standing(detail))
    detail = await visit.change(api.PortalResumePerson(_who(visit), secret=visit.secret))
    if detail.person.state in SUSPENDED:
        return visit.site.redirect(_url(detail.person), words.UNDONE, "bad")
    return await _done(visit, detail, "is no longer suspended")


async def remove(visit: Visit) -> Response:
    detail = await _detail(visit)
    if not visit.submitted:
        return await _question(
            visit, "remove_person", detail, form=visit.editor(**_standing(detail))
        )
    await visit.require_as_seen(_url(detail.person), **_standing(detail))
    detail = await visit.change(api.PortalRemovePerson(_who(visit), secret=visit.secret))
    return await _shut_out(visit, detail, "is suspended, and has no devices left")


async def rename(visit: Visit) -> Response:
    person = (await _detail(visit)).person
    with words.mistakes() as wrong:
        if visit.submitted:
            await visit.require_as_seen(_url(person), name=person.name)
            is_namesake = bool(visit.form["namesake"])
            keep_key = bool(visit.form["keep_key"])
            asked = api.PortalRenamePerson(
                _who(visit), _name(visit), is_namesake, keep_key, secret=visit.secret
            )
            return await _done(visit, await visit.change(asked), "was renamed")
    return await visit.page(
        "rename_person", person=person, form=visit.editor(name=person.name), wrong=wrong
    )


async def delete(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            try:
                detail = await _detail(visit)
                await visit.require_as_seen(_url(detail.person), **_what_ends(detail))
            except NotFound:
                if not await visit.is_repeat():  # A repeat does not find whom it has deleted.
                    raise
            namesakes = await visit.namesakes([_who(visit)])  # The deletion may forget them.
            detail = await visit.change(api.PortalDeletePerson(_who(visit), secret=visit.secret))
            notice = f"{namesakes.who(detail.person.id, detail.person.name)} was deleted."
            ended = words.ended(detail.ended_invitations)
            return visit.done("/people", notice, in_effect=True, warnings=ended)
    detail = await _detail(visit)
    form = visit.editor(**_what_ends(detail))
    return await _question(visit, "delete_person", detail, form=form, wrong=wrong)


def _what_ends(detail: api.PersonDetail) -> dict[str, str]:
    """The state decides whether a deleted guest is forgotten, or stays refused."""
    return {"state": detail.person.state, "invitations": fact_of(detail.invitations)}


async def _question(visit: Visit, template: str, detail: api.PersonDetail, **more: Any) -> Response:
    return await visit.page(template, person=detail.person, detail=detail, **more)


def _name(visit: Visit) -> str:
    name = " ".join(visit.form["name"].split())
    if not name or not name.isprintable():
        raise words.Invalid("name", "Enter a name in ordinary text.")
    return name


def _who(visit: Visit) -> str:
    if not visit.query("id"):
        raise refusal("no_such_person")
    return visit.query("id")


async def _detail(visit: Visit) -> api.PersonDetail:
    return await visit.person(_who(visit))


def _url(person: api.Person) -> str:
    return f"/person?{urlencode({'id': person.id})}"


async def _shut_out(visit: Visit, leaver: api.PersonDetail, done: str) -> Response:
    """Report no success while a device that may be the leaver's works. Their page lists those."""
    if leaver.person.state not in SUSPENDED:
        return visit.site.redirect(_url(leaver.person), words.UNDONE, "bad")
    if not (leaver.left_open or leaver.is_left_open_elsewhere):
        return await _done(visit, leaver, done)
    who = await visit.who(leaver.person)
    notice = f"{who} is suspended, but may still have a device, as is said below."
    ended = words.ended(leaver.ended_invitations)
    return visit.done(
        _url(leaver.person), notice, in_effect=leaver.in_effect, warnings=ended, is_whole=False
    )


async def _done(visit: Visit, detail: api.PersonDetail, done: str) -> Response:
    notice = f"{await visit.who(detail.person)} {done}."
    if detail.regrouped:
        notice += f" This has changed the group of these devices: {listed(detail.regrouped)}."
    ended = words.ended(detail.ended_invitations)
    warnings = [*ended, *gains.warnings(detail.regroupings), *detail.warnings]
    return visit.done(_url(detail.person), notice, in_effect=detail.in_effect, warnings=warnings)
