"""The pages that list, add and change devices."""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from urllib.parse import urlencode

from msgspec.structs import replace
from starlette.responses import JSONResponse, Response

from nefia.api import portal as api
from nefia.api.access import described
from nefia.base.errors import NefiaError, NotFound
from nefia.base.text import MAX_PEER_NAME_CHARACTERS
from nefia.portal import handout, words
from nefia.portal.site import Form
from nefia.portal.visit import PAGE_ROWS, Visit

MAX_SEARCH_CHARACTERS = 255
FILTERS: dict[str, dict[str, Any]] = {
    "connected": {"connected": True},
    "disabled": {"state": "disabled"},
    "expired": {"state": "expired"},
}
SETTINGS = ("owner", "group", "expires")


async def home(visit: Visit) -> Response:
    if not visit.me.is_admin:
        return await mine(visit)
    search, show = visit.query("search")[:MAX_SEARCH_CHARACTERS], visit.query("show")
    listing = api.PortalList(
        visit.secret, PAGE_ROWS, visit.query("cursor"), search, **FILTERS.get(show, {})
    )
    page = await visit.site.ask(listing)
    return visit.page(
        "devices",
        overview=await visit.site.ask(api.PortalOverview(visit.secret)),
        devices=page.devices,
        pages=visit.pages(page.cursor),
        search=search,
        show=show,
        query=urlencode(visit.request.query_params),
    )


async def mine(visit: Visit) -> Response:
    return visit.page("mine", own=await visit.site.ask(api.PortalDevices(visit.secret)))


# New keys.


async def add(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            name = visit.name(MAX_PEER_NAME_CHARACTERS)
            keys = _keys(visit, name)
            settings = visit.expires(), visit.owner(), visit.form["group"]
            request = api.PortalAdd(visit.secret, name, keys.public, *settings, keys.retry_secret)
            return await _hand_out(visit, request, keys)
    return visit.seeded_page(
        "add", wrong, warnings=await visit.warnings(), groups=await visit.groups()
    )


async def add_mine(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            name = visit.name(api.MAX_DEVICE_NAME_CHARACTERS)
            keys = _keys(visit, name)
            request = api.PortalAddDevice(visit.secret, name, keys.public, keys.retry_secret)
            return await _hand_out(visit, request, keys)
    return visit.seeded_page("add_mine", wrong)


async def rotate(visit: Visit) -> Response:
    device = (await _shown(visit)).device
    name = device.peer.name
    with words.mistakes() as wrong:
        if visit.submitted:
            keys = _keys(visit, name)
            return await _hand_out(visit, api.PortalRotate(visit.secret, name, keys.public), keys)
    return visit.seeded_page("rotate", wrong, device=device)


def _keys(visit: Visit, name: str) -> handout.Keys:
    try:
        return handout.Keys.of(visit.site, visit.request, visit.form, name)
    except words.Invalid:  # A reload of the key's page ends here.
        raise words.Invalid("", words.KEY_SEED_GONE) from None


async def _hand_out(
    visit: Visit, request: api.PortalRequest[api.Handout], keys: handout.Keys
) -> Response:
    made = await visit.site.ask(request)
    reaches_nothing = False
    with suppress(NefiaError):  # The change is made, so a failure here must not cost the key.
        shown = await visit.site.ask(api.PortalShow(visit.secret, made.public_key))
        reaches_nothing = shown.may_reach == ()
    made = replace(made, name=made.name.removesuffix(f"@{visit.me.person}"))
    poll = f"/device/connection?{urlencode({'name': made.public_key})}"
    return handout.page(
        visit.site, visit.request, made, keys, poll, reaches_nothing=reaches_nothing
    )


async def connection(visit: Visit) -> Response:
    return JSONResponse({"connected": (await _shown(visit)).device.connected})


# One device.


def _name(visit: Visit) -> str:
    if not visit.query("name"):
        raise api.refusal("no_such_peer")
    return visit.query("name")


def _url(device: api.Device) -> str:
    return f"/device?{urlencode({'name': device.peer.name})}"


async def _shown(visit: Visit) -> api.DeviceFile:
    return await visit.site.ask(api.PortalShow(visit.secret, _name(visit)))


async def device(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            return await _save(visit)
    shown = await _shown(visit)
    peer = shown.device.peer
    values = (peer.owner or "", peer.group or "", (peer.expires_at or "")[:10])
    now = dict(zip(SETTINGS, values, strict=True))
    form = visit.form or Form(now | {f"old_{name}": value for name, value in now.items()})
    groups = await visit.groups() if visit.me.is_admin else []
    return visit.page(
        "device",
        device=shown.device,
        text=shown.config,
        may_reach=None if shown.may_reach is None else described(shown.may_reach),
        reaches_nothing=shown.may_reach == (),
        form=form,
        wrong=wrong,
        groups=groups,
    )


async def _save(visit: Visit) -> Response:
    """Send only the edited fields, so that an open form does not undo somebody else's change."""
    form = visit.form
    edited: list[Any] = [name for name in SETTINGS if form[name] != form[f"old_{name}"]]
    request = api.PortalSet(
        visit.secret,
        _name(visit),
        expires=visit.expires() if "expires" in edited else None,
        owner=visit.owner() if "owner" in edited else "",
        group=form["group"] if "group" in edited else "",
        unset=tuple(name for name in edited if not form[name]),
    )
    return _done(visit, await visit.site.ask(request), "saved")


async def disable(visit: Visit) -> Response:
    changed = await visit.site.ask(api.PortalDisable(visit.secret, _name(visit)))
    return _done(visit, changed, "disabled")


async def enable(visit: Visit) -> Response:
    changed = await visit.site.ask(api.PortalEnable(visit.secret, _name(visit)))
    return _done(visit, changed, "enabled")


async def remove(visit: Visit) -> Response:
    if not visit.submitted:
        return visit.page("remove", device=(await _shown(visit)).device)
    try:
        # The key names the device that the question was about, even if its name has a new holder.
        removed = await visit.site.ask(api.PortalRemove(visit.secret, visit.form["key"]))
    except NotFound:
        notice = "The device was removed already, or has got a new key since you were asked."
        return visit.site.redirect("/", notice, "warn")
    return _done(visit, removed, "removed")


def _done(visit: Visit, changed: api.Changed, done: str) -> Response:
    """Return to the list or the device that the change was made from, and say what it did."""
    to = _url(changed.device)
    if done == "removed" or visit.form["list"].startswith("?"):
        to = "/" if done == "removed" else "/" + visit.form["list"]
    notice = f"{changed.device.label} was {done}."
    if changed.in_effect:
        return visit.site.redirect(to, notice)
    return visit.site.redirect(to, f"{notice} {words.NOT_IN_EFFECT}", "warn")
