"""The pages that list, add and change devices.

A handler serves both a form and its submission. `words.mistakes` catches a refused submission, and
the handler then goes on to show the form again, with the errors in `wrong`. A form that makes a key
is a *seeded* page (see `handout`).
"""

from contextlib import suppress
from typing import Any
from urllib.parse import urlencode

from msgspec.structs import replace
from starlette.responses import JSONResponse, Response

from nefia.api.hub import portal as api
from nefia.api.hub.access_answers import Advice
from nefia.api.hub.people import LOST, Person
from nefia.api.values import Duration
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, NotFound
from nefia.base.text import MAX_PEER_NAME_CHARACTERS
from nefia.portal import gains, handout, words
from nefia.portal.site import Stale
from nefia.portal.visit import PAGE_ROWS, Handler, Visit

RENEWAL_DAYS = ("1", "7", "30", "90", "365")
FILTERS: dict[str, dict[str, Any]] = {
    "connected": {"connected": True},
    "never_used": {"never_used": True},
    "disabled": {"state": "disabled"},
    "expired": {"state": "expired"},
    "outdated": {"outdated": True},
}


async def home(visit: Visit) -> Response:
    if not visit.me.is_admin:
        return await mine(visit)
    order: Any = visit.query("order") or None  # The daemon checks it.
    filters = {**FILTERS.get(visit.query("show"), {}), "order": order}
    group = visit.query("group")
    listing = api.PortalList(visit.secret, PAGE_ROWS, visit.cursor, visit.search, group, **filters)
    page = await visit.site.ask(listing)
    return await visit.page(
        "devices",
        overview=await visit.site.ask(api.PortalOverview(visit.secret)),
        devices=page.devices,
        reach=page.reach,
        pages=visit.pages(page.cursor),
        groups=await visit.groups(),
        query=urlencode(visit.request.query_params),
    )


async def mine(visit: Visit) -> Response:
    return await visit.page("mine", own=await visit.site.ask(api.PortalDevices(visit.secret)))


# New keys.


async def add(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            name = visit.name(MAX_PEER_NAME_CHARACTERS)
            keys = _keys(visit, name)
            settings = visit.expires(), visit.form["group"]
            effects = await gains.of_newcomers(visit, {name: visit.form["group"]})
            if question := await gains.question(visit, effects, back="/add"):
                return question
            request = api.PortalAdd(visit.secret, name, keys.public, *settings, keys.retry_secret)
            return await _hand_out(visit, request, keys)
    return await visit.seeded_page(
        "add", wrong, warnings=await visit.warnings(), groups=await visit.groups()
    )


async def add_mine(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            name = visit.name(api.MAX_DEVICE_NAME_CHARACTERS)
            keys = _keys(visit, name)
            request = api.PortalAddDevice(visit.secret, name, keys.public, keys.retry_secret)
            return await _hand_out(visit, request, keys)
    return await visit.seeded_page("add_mine", wrong)


async def rotate(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            key = _seen_key(visit)
            keys = _keys(visit, key)
            request = api.PortalRotate(visit.secret, key, keys.public, keys.retry_secret)
            try:
                return await _hand_out(visit, request, keys)
            except NotFound:
                raise Stale(_list_of_namesakes(visit), words.OTHER_KEY) from None
    return await visit.seeded_page("rotate", wrong, device=(await as_seen(visit)).device)


def _keys(visit: Visit, name: str) -> handout.Keys:
    try:
        return handout.Keys.of(visit.site, visit.request, visit.form, name)
    except words.Invalid:  # A reload of the key's page ends here.
        raise words.Invalid("", words.KEY_SEED_GONE) from None


async def _hand_out(
    visit: Visit, request: api.PortalRequest[api.Handout], keys: handout.Keys
) -> Response:
    made = await visit.site.ask(request)
    advice: tuple[Advice, ...] = ()
    with suppress(NefiaError):  # The change is made, so a failure here must not cost the key.
        advice = (await visit.site.ask(api.PortalShow(visit.secret, made.public_key))).advice
    made = replace(made, name=made.name.removesuffix(f"@{visit.me.person}"))
    poll = f"/device/connection?{urlencode({'key': made.public_key})}"
    return handout.page(visit.site, visit.request, made, keys, poll, advice=advice)


async def connection(visit: Visit) -> Response:
    try:
        shown = await visit.site.ask(api.PortalShow(visit.secret, visit.query("key")))
    except NotFound:
        return JSONResponse(handout.progress(visit.request, "removed", is_connected=False), 404)
    is_connected = shown.device.connected
    return JSONResponse(handout.progress(visit.request, shown.obstacle, is_connected=is_connected))


# One device.


def url(device: api.Device) -> str:
    return f"/device?{urlencode({'name': device.peer.name, 'key': device.peer.public_key})}"


def _list_of_namesakes(visit: Visit) -> str:
    """Return where to go on without a key. A device that has the name now may be anybody's."""
    return f"/?{urlencode({'search': visit.query('name')})}"


def _seen_key(visit: Visit) -> str:
    """Return the device's key on the page that had this form or link. A typed address has none."""
    key = visit.form["key"] or visit.query("key")
    if visit.submitted and not key:
        raise Stale(_list_of_namesakes(visit), "its form has changed")
    return key


async def as_seen(visit: Visit) -> api.DeviceFile:
    """Return the device that the visitor has seen. Raises Stale if its key has ended since.

    An expired device may share its name with another, and a name may pass to a replacement. So a
    name selects a device only in a typed address, and only if no other device has it. A change goes
    by the returned key, so that the state refuses it if that key ends first.
    """
    if key := _seen_key(visit):
        try:
            return await visit.site.ask(api.PortalShow(visit.secret, key))
        except NotFound:
            await visit.refuse_as_stale(_list_of_namesakes(visit), words.OTHER_KEY)
        # This form has ended the key itself, and its repeat finds the device by that key.
        return await visit.site.ask(api.PortalShow(visit.secret, key, follows_key=True))
    if not visit.query("name"):
        raise api.refusal("no_such_peer")
    return await visit.site.ask(api.PortalShow(visit.secret, visit.query("name")))


def by_key(handler: Handler) -> Handler:
    """Decorate a handler that changes a device `as_seen`, whose key may end between the two.

    The daemon has then changed nothing. A second pass finds out why, as it would a moment later:
    the other half of a double click has ended the key, or a colleague has.
    """

    async def handle(visit: Visit) -> Response:
        try:
            return await handler(visit)
        except NotFound as error:
            if not visit.submitted or words.reason_of(error) != "no_such_peer":
                raise
        return await handler(visit)

    return handle


def _settings(visit: Visit, device: api.Device) -> dict[str, str | None]:
    """The form shows what is set for the device, and not what it has from its person."""
    return {"group": device.own_group, "expires": visit.times.for_input(device.own_expires_at)}


@by_key
async def device(visit: Visit) -> Response:
    shown = await as_seen(visit)
    with words.mistakes() as wrong:
        if visit.submitted:
            return await _save(visit, shown.device)
    peer = shown.device.peer
    form = visit.editor(**_settings(visit, shown.device))
    person = await _person_of(visit, shown.device) if visit.me.is_admin else None
    known = api.Groups([])
    if visit.me.is_admin:
        known = await visit.site.ask(api.PortalGroups(visit.secret))
    return await visit.page(
        "device",
        device=shown.device,
        text=shown.config,
        link_expires_at=shown.link_expires_at,
        traffic_since=shown.traffic_since,
        may_reach=None if shown.may_reach is None else words.reach(shown.may_reach),
        reaches_nothing=shown.may_reach == (),
        all_advice=shown.advice,
        has_lost_group=peer.group == LOST,
        person=person,
        form=form,
        wrong=wrong,
        groups=known.groups,
        misspelling=words.similar_group(peer.group, known.with_access),
        renewals=RENEWAL_DAYS,
    )


async def _person_of(visit: Visit, device: api.Device) -> Person | None:
    if device.person is None:
        return None
    return (await visit.person(device.person)).person


async def _save(visit: Visit, device: api.Device) -> Response:
    given, unset = visit.edits("group", "expires")
    settings = _settings(visit, device)
    await visit.require_as_seen(url(device), **{name: settings[name] for name in given})
    if visit.form["unpin"]:
        await visit.require_as_seen(url(device), group=device.own_group)
        unset = (*unset, "group")
    if visit.form["clear_label"]:
        unset = (*unset, "owner")
    # Without a last day of its own, the device of somebody at the provider follows their sign-ins.
    renews = "expires" in unset and device.signs_in
    request = api.PortalSet(
        visit.secret,
        device.peer.public_key,
        expires=visit.expires() if given["expires"] else None,
        group=given["group"],
        unset=tuple([each for each in unset if each != "expires" or not renews]),
        renews=renews,
    )
    if request.group or "group" in unset:
        preview = await visit.site.ask(replace(request, dry_run=True))
        if question := await gains.question(visit, preview.regroupings, back=url(preview.device)):
            return question
    return await _set(visit, device, request, "saved")


async def _set(visit: Visit, device: api.Device, request: api.PortalSet, done: str) -> Response:
    try:
        return _done(visit, await visit.change(request), done)
    except Conflict as error:
        if words.reason_of(error) != "name_taken":
            raise
    return visit.site.redirect(url(device), words.NAME_PASSED_ON, "bad")


@by_key
async def renew(visit: Visit) -> Response:
    if visit.form["days"] not in RENEWAL_DAYS:
        raise InvalidArgument("the form offers no such number of days")
    device = (await as_seen(visit)).device
    if device.peer.state != "expired":  # A day from now may be less than a colleague has given.
        await visit.refuse_as_stale(url(device), words.CHANGES["state"])
    expires = Duration(f"{24 * int(visit.form['days'])}h")
    request = api.PortalSet(visit.secret, device.peer.public_key, expires=expires)
    return await _set(visit, device, request, "renewed")


@by_key
async def rename(visit: Visit) -> Response:
    device = (await as_seen(visit)).device
    with words.mistakes() as wrong:
        if visit.submitted:
            await visit.require_as_seen(url(device), name=device.label)
            name = visit.name(MAX_PEER_NAME_CHARACTERS)
            request = api.PortalRename(visit.secret, device.peer.public_key, name)
            return _done(visit, await visit.change(request), "renamed")
    return await visit.page(
        "rename", device=device, form=visit.editor(name=device.label), wrong=wrong
    )


@by_key
async def disable(visit: Visit) -> Response:
    """Only a router gets a question first, since the portal cannot enable it again."""
    device = (await as_seen(visit)).device
    is_router = device.locked == "routed"
    if not visit.submitted:
        if visit.me.is_admin and is_router:
            return await visit.page("disable", device=device)
        return visit.site.redirect(url(device))
    if is_router and not visit.form["is_router"]:
        await visit.refuse_as_stale(url(device), "the device has become a router")
    changed = await visit.change(api.PortalDisable(visit.secret, device.peer.public_key))
    if not changed.device.is_disabled:
        return visit.site.redirect(url(device), words.UNDONE, "bad")
    return _done(visit, changed, "disabled")


@by_key
async def enable(visit: Visit) -> Response:
    device = (await as_seen(visit)).device
    changed = await visit.change(api.PortalEnable(visit.secret, device.peer.public_key))
    if changed.device.is_disabled:
        return visit.site.redirect(url(device), words.UNDONE, "bad")
    return _done(visit, changed, "enabled")


async def remove(visit: Visit) -> Response:
    if not visit.submitted:
        shown = await as_seen(visit)
        form = visit.editor(cannot_add=shown.cannot_add_again)
        return await visit.page("remove", device=shown.device, shown=shown, form=form)
    key = _seen_key(visit)
    try:
        shown = await visit.site.ask(api.PortalShow(visit.secret, key))
        if shown.cannot_add_again and not shown.cannot_remove:
            await visit.require_as_seen(url(shown.device), cannot_add=shown.cannot_add_again)
        removed = await visit.site.ask(api.PortalRemove(visit.secret, key))
    except NotFound:
        notice = "The device was removed already, or has got a new key since you were asked."
        return visit.site.redirect("/", notice, "warn")
    return _done(visit, removed, "removed")


def _done(visit: Visit, changed: api.Changed, done: str) -> Response:
    """Return to the list or the device that the change was made from, and say what it did."""
    if done == "removed":
        to = "/"
    elif visit.form["list"].startswith("?"):
        to = "/" + visit.form["list"]
    else:
        to = url(changed.device)
    notice = f"{changed.device.label} was {done}."
    warnings = [*gains.warnings(changed.regroupings), *changed.warnings]
    if done in ("enabled", "renewed", "saved"):
        warnings = [*_obstacles(changed.device), *warnings]
    return visit.done(to, notice, in_effect=changed.in_effect, warnings=warnings)


def _obstacles(device: api.Device) -> list[str]:
    """Return a sentence if a device that was meant to work does not."""
    if device.peer.state == "disabled":
        return [words.OBSTACLES["disabled"]]
    if device.peer.state == "expired":
        return [words.OBSTACLES["expired"]]
    return [words.REACHES_NOTHING] if device.reaches_nothing else []
