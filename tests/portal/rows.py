"""Finds the rows of the portal's lists, and tells which records an action has changed."""

from urllib.parse import urljoin

import trio

from nefia.state.records import GrantKind
from tests.hub.actions.office import new_key
from tests.portal.browser import Element, Page


def row_with(page: Page, text: str) -> list[Element]:
    """Return the elements of the row that has this word."""
    [row] = {
        id(it.row): it.row for it in page.elements if it.row and text in it.text.split()
    }.values()
    return [each for each in page.elements if each.row is row]


async def open_row(admin, page: Page, text: str) -> Page:
    """Follow the first link of the row that has this word."""
    link = next(each for each in row_with(page, text) if each.tag == "a")
    return await admin.open(urljoin(page.url, link.attrs["href"]))


def records(web) -> dict[str, object]:
    """Return all that is stored: a device by its address, and a person or a link by its id.

    A device keeps its address when it gets another key, name or person.
    """
    tunnels = web.office.tunnels
    found: dict[str, object] = {person.id: person for person in tunnels.people.records.values()}
    for place, peer in tunnels.table.records.items():
        if not peer.is_removed:
            is_disabled = peer.public_key in tunnels.disabled.records
            found[address_of(peer)] = peer, tunnels.profiles.of(*place), is_disabled
    for grant in tunnels.grants.table.records.values():
        if grant.kind is GrantKind.INVITATION:
            found[grant.id] = grant
    return found


def address_of(peer) -> str:
    return peer.allowed_ips[0].removesuffix("/32")


def changed(before: dict[str, object], after: dict[str, object]) -> set[str]:
    """Return the records that were changed or deleted. New records do not count."""
    return {name for name, record in before.items() if after.get(name) != record}


async def add_guest(web, name: str, **settings) -> str:
    added = await web.office.ask("person_add", name=name, is_namesake=True)
    if settings:
        await web.office.ask("person_set", who=added["person"]["id"], **settings)
    return added["person"]["id"]


async def add_device(web, name: str, *, has_expired: bool = False, **settings) -> str:
    """Return its address."""
    expires = "1s" if has_expired else "9000h"
    added = await web.office.tunnel(
        "add", name=name, public_key=new_key(), expires=expires, **settings
    )
    if has_expired:
        await trio.sleep(2)
    return added["peer"]["allowed_ips"][0].removesuffix("/32")
