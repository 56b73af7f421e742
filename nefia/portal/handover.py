"""The pages that give a device to a person or to nobody: first to whom, and then its effect."""

from msgspec.structs import replace
from starlette.responses import Response

from nefia.api.hub.people import PortalAssign, PortalPeople
from nefia.api.hub.portal import Device
from nefia.base.errors import Conflict
from nefia.portal import devices, gains, words
from nefia.portal.visit import PAGE_ROWS, Visit


@devices.by_key
async def assign(visit: Visit) -> Response:
    device = (await devices.as_seen(visit)).device
    with words.mistakes() as wrong:
        if visit.submitted:
            return await _give(visit, device)
    asked = PortalPeople(visit.search, None, PAGE_ROWS, visit.cursor, secret=visit.secret)
    page = await visit.site.ask(asked)
    pages = visit.pages(page.cursor)
    return await visit.page("assign", device=device, people=page.people, pages=pages, wrong=wrong)


async def _give(visit: Visit, device: Device) -> Response:
    """First show what the device will reach, and what becomes of its key."""
    person = (await visit.person(visit.form["who"])).person if visit.form["who"] else None
    request = PortalAssign(visit.secret, device.peer.public_key, visit.form["who"], end_key=True)
    try:
        preview = await visit.site.ask(replace(request, dry_run=True))
    except Conflict as error:
        if words.reason_of(error) != "bound" or not device.own_group:
            raise
        request.drop_group = True  # The machine's group is not its new person's.
        preview = await visit.site.ask(replace(request, dry_run=True))
    handover = preview.handover
    assert handover is not None
    leavers = gains.leavers_among([handover], [preview.device.peer.group])
    has_answer = gains.is_confirmed(visit, preview.regroupings) and visit.form["leavers"] == leavers
    if not has_answer and not await visit.is_repeat():
        return await visit.page(
            "handover",
            device=device,
            person=person,
            preview=preview,
            digest=gains.digest_of(preview.regroupings),
            leavers=leavers,
        )
    if handover.former_person is None:
        request.end_key = bool(visit.form["end_key"])
        request.keep_key = not request.end_key
    given = await visit.change(request)
    namesakes = await visit.namesakes([given.device.person])
    whose = namesakes.who(given.device.person, given.device.person_name or "nobody")
    return visit.done(
        devices.url(given.device),
        f"{given.device.label} now belongs to {whose}.",
        in_effect=given.in_effect,
        warnings=gains.warnings(given.regroupings),
    )
