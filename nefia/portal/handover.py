"""The pages that give a device to a person or to nobody: first to whom, and then what it keeps."""

from urllib.parse import urlencode

from msgspec.structs import replace
from starlette.responses import Response

from nefia.api.hub.people import PortalAssign, PortalPeople, PortalPerson
from nefia.api.hub.portal import Device, PortalShow, refusal
from nefia.portal import gains, words
from nefia.portal.visit import PAGE_ROWS, Visit


async def assign(visit: Visit) -> Response:
    if not visit.query("name"):
        raise refusal("no_such_peer")
    device = (await visit.site.ask(PortalShow(visit.secret, visit.query("name")))).device
    with words.mistakes() as wrong:
        if visit.submitted:
            return await _give(visit, device)
    asked = PortalPeople(visit.search, None, PAGE_ROWS, visit.query("cursor"), secret=visit.secret)
    page = await visit.site.ask(asked)
    pages = visit.pages(page.cursor)
    return visit.page("assign", device=device, people=page.people, pages=pages, wrong=wrong)


async def _give(visit: Visit, device: Device) -> Response:
    """Ask first if the device has a person, has expired, or opens a guarded address."""
    request = PortalAssign(visit.secret, visit.query("name"), visit.form["who"], keep_key=True)
    kept = await visit.site.ask(replace(request, dry_run=True))
    assert kept.handover is not None
    dropped = await visit.site.ask(replace(request, drop_group=True, dry_run=True))
    effects = [*kept.regroupings, *dropped.regroupings]
    had_user = device.person or kept.handover.has_former_user
    needs_answer = had_user or visit.form["confirmed"] or any(it.openings for it in effects)
    leavers = gains.leavers_among([kept.handover])
    has_answer = gains.is_confirmed(visit, effects) and visit.form["leavers"] == leavers
    if needs_answer and not has_answer and not await visit.is_repeat():
        person = None
        if request.who:
            person = (await visit.site.ask(PortalPerson(request.who, secret=visit.secret))).person
        return visit.page(
            "handover",
            device=device,
            person=person,
            kept=kept,
            dropped=dropped,
            digest=gains.digest_of(effects),
            leavers=leavers,
        )
    request.drop_group = bool(visit.form["drop_group"])
    request.end_key = bool(visit.form["end_key"])
    # Only a box that was shown ticked, and was then cleared, keeps a former user's key.
    request.keep_key = kept.handover.has_former_user and not request.end_key
    given = await visit.change(request)
    return visit.done(
        f"/device?{urlencode({'name': given.device.peer.name})}",
        f"{given.device.label} now belongs to {given.device.person_name or 'nobody'}.",
        in_effect=given.in_effect,
        warnings=gains.warnings(given.regroupings),
    )
