"""The pages that make links for new files: for one device, or for all whose file is outdated.

With such a one-time link, a device's owner gets a new key and a new WireGuard file. A file is
*outdated* if a setting in it, such as the name server, has changed since it was handed out.
"""

from collections.abc import Iterable

from msgspec.structs import replace
from starlette.responses import Response

from nefia.api.hub import portal as api
from nefia.api.hub.grants import Invited
from nefia.base.errors import NefiaError
from nefia.portal import devices, downloads, grants, words
from nefia.portal.visit import Visit

MAX_AT_ONCE = 100
PAGE_RECORDS = 200
MAX_PAGES = 25
"""The most pages of devices that one request goes through."""
HAS_LINK = "It has an open link already."


@devices.by_key
async def reissue(visit: Visit) -> Response:
    if not visit.me.is_admin:
        raise api.refusal("not_allowed")
    shown = await devices.as_seen(visit)
    device = shown.device
    lost = bool(visit.query("lost"))
    link = "open" if shown.link_expires_at else ""
    with words.mistakes() as wrong:
        if visit.submitted:
            if not lost:  # No colleague's link may keep a lost key working.
                await visit.require_as_seen(devices.url(device), link=link)
            request = _request(visit, visit.form["key"], lost=lost)
            invited = await visit.change(replace(request, name=device.peer.public_key))
            return await visit.page(
                "invited", invited=invited, lost=lost or device.is_lost or device.needs_file
            )
    form = visit.editor(link=link)
    valid = grants.VALID_DAYS
    return await visit.seeded_page(
        "reissue", wrong, form=form, device=device, lost=lost, valid=valid
    )


def _request(visit: Visit, key: str, *, lost: bool = False) -> api.PortalReissue:
    valid = grants.days(visit, "valid", grants.VALID_DAYS)
    # With the secret of an ordinary link, the daemon would take it for a retry, and revoke nothing.
    secret = grants.link_secret(visit, f"lost {key}" if lost else key)
    return api.PortalReissue(visit.secret, key, valid, lost, secret)


async def outdated(visit: Visit) -> Response:
    with words.mistakes() as wrong:
        if visit.submitted:
            return await _reissue_all(visit)
    linked = await _linked_keys(visit)
    due: list[api.Device] = []
    skipped: list[tuple[api.Device, str]] = []
    for device in await _outdated_devices(visit):
        if why := _why_skipped(device, linked):
            skipped.append((device, why))
        else:
            due.append(device)
    return await visit.seeded_page(
        "outdated",
        wrong,
        devices=due[:MAX_AT_ONCE],
        more=len(due[MAX_AT_ONCE:]),
        skipped=skipped[:MAX_AT_ONCE],
        warnings=await visit.warnings(),
        valid=grants.VALID_DAYS,
    )


def _why_skipped(device: api.Device, linked: set[str | None]) -> str:
    if device.peer.public_key in linked:
        return HAS_LINK
    if device.locked:
        return words.refusal(device.locked)
    if device.peer.state in ("disabled", "expired"):
        return f"It is {device.peer.state}."
    return ""


async def _outdated_devices(visit: Visit) -> list[api.Device]:
    found = []
    cursor = ""
    for _ in range(MAX_PAGES):
        asked = api.PortalList(visit.secret, PAGE_RECORDS, cursor, order="name", outdated=True)
        page = await visit.site.ask(asked)
        found += page.devices
        if page.cursor is None:
            break
        cursor = page.cursor
    return found


async def _linked_keys(visit: Visit) -> set[str | None]:
    return {each.replaces for each in await grants.open_invitations(visit)}


async def _reissue_all(visit: Visit) -> Response:
    """The form names the devices, so that a retry does not skip those that have got a link."""
    if not visit.me.is_admin:
        raise api.refusal("not_allowed")
    pairs = (each.partition(":") for each in visit.form["devices"].split()[:MAX_AT_ONCE])
    names = {key: name for key, _, name in pairs}
    links, refused = await _make_links(visit, names, await _linked_keys(visit))
    namesakes = await visit.namesakes(made.invitation.person for made in links)
    rows = [
        (_device(made), namesakes.who(made.invitation.person, _whose(made)), made.url)
        for made in links
    ]
    return await visit.page(
        "invited_many",
        unknown_groups="",
        links=[*map(_link, links)],
        expires_at=min((made.invitation.expires_at for made in links), default=None),
        refused=[f"{names[key]} got no link. {why}" for key, why in refused.items()],
        file=downloads.offer_table("new-files.csv", [("Device", "Person", "Link"), *rows]),
    )


async def _make_links(
    visit: Visit, keys: Iterable[str], linked: set[str | None]
) -> tuple[list[Invited], dict[str, str]]:
    """Return the links, and why the other keys have none. Raises Invalid.

    A refusal concerns one device. After any other error, a retry makes the same links again.
    """
    links: list[Invited] = []
    refused = {}
    for key in keys:
        request = _request(visit, key)
        try:
            with words.mistakes() as wrong:
                if key in linked and not await visit.is_repeat(part=key):
                    raise words.Invalid("", HAS_LINK)
                links.append(await visit.change(request, part=key))
        except NefiaError as error:
            if (reason := words.reason_of(error)) in ("no_such_peer", "not_allowed", "bad_link"):
                refused[key] = words.refusal(reason)
                continue
            if links:
                error.changed = "unknown"
            raise
        if wrong:
            refused[key] = " ".join(wrong.values())
    return links, refused


def _link(made: Invited) -> grants.Link:
    device = _device(made)
    person = _whose(made) or device
    shown_device = "" if person == device else device
    return grants.Link(person, made.invitation.person, shown_device, made.url, made.replaced)


def _device(made: Invited) -> str:
    return made.invitation.device or made.invitation.name


def _whose(made: Invited) -> str:
    return made.invitation.person_name or made.invitation.owner or ""
