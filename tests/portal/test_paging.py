"""Each order and each filter of each list pages through all of its rows, once."""

import sys
from itertools import product
from urllib.parse import urlencode

import pytest

from nefia.portal import visit
from nefia.portal.app import ROUTES
from tests.hub.actions.staff import staffed
from tests.portal.rows import add_device, add_guest
from tests.portal.visits import _without_nftables, hear  # noqa: F401
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow

LISTS = {
    "/": {},
    "/people": {},
    "/groups": {},
    "/invitations": {},
    "/invitations/new": {},
    "/device/assign": {"name": "pc-0"},
    "/sign-ins": {},
    "/history": {},
    "/connections": {},
    "/rechecks": {},
    "/access/who": {"to": "10.9.0.1"},
}
"""Each with the query that it needs."""
MOST_PAGES = 200


def set_page_rows(monkeypatch, rows: int) -> None:
    for name, module in [*sys.modules.items()]:
        if name.startswith("nefia.portal.") and hasattr(module, "PAGE_ROWS"):
            monkeypatch.setattr(module, "PAGE_ROWS", rows)


async def all_rows(admin, url):
    page = await admin.open(url)
    rows = []
    for _ in range(MOST_PAGES):
        assert page.status == 200, page.url
        rows += page.rows
        if not page.named("a", "Next page"):
            return rows
        page = await admin.follow(page, "Next page")
    raise AssertionError(f"{url} has no last page")


async def assert_pages_through(admin, url, monkeypatch) -> int:
    set_page_rows(monkeypatch, 200)
    whole = (await admin.open(url)).rows
    set_page_rows(monkeypatch, 2)
    assert await all_rows(admin, url) == whole, url
    return len(whole)


async def add_devices(web):
    for number, group in enumerate(["", "", "", "", "staff", "Staff", "staff", "a"]):
        await add_device(web, f"pc-{number}", group=group, has_expired=number in (1, 2, 4))


async def test_sorted_by_group_the_list_has_the_devices_without_one(web, monkeypatch):
    await add_devices(web)
    assert await assert_pages_through(await web.admin(), "/?order=group", monkeypatch) == 10


def test_every_page_with_paging_has_a_case():
    def has_paging(module) -> bool:
        return hasattr(sys.modules[module], "PAGE_ROWS") and module != visit.__name__

    modules = {
        name for name in sys.modules if name.startswith("nefia.portal.") and has_paging(name)
    }
    assert len(modules) == len(LISTS) - 1  # One module has both the invitations and the sign-ins.
    assert LISTS.keys() <= {path for path, _, _ in ROUTES}


@pytest.mark.release
@pytest.mark.parametrize("path", LISTS)
async def test_each_order_and_filter_pages_through_all_rows(web, path, monkeypatch):
    office = web.office
    await office.ask("tunnel_log_keep", retention="720h")
    await add_devices(web)
    for number in range(5):
        guest = await add_guest(web, "Tom", group=f"team-{number % 3}")
        await office.invite(f"phone-{number}", person=guest)
        await web.admin(f"desk {number}")
        key = (await office.peer(f"pc-{number}"))["public_key"]
        await hear(office, key, f"192.0.2.{number + 1}:1", 1_790_000_000 + number % 2)
        if number % 2:
            office.connect(key)
    if path == "/rechecks":
        directory = await staffed(office)
        directory.claims |= dict.fromkeys(directory.claims, ())
        await directory.round()
    admin = await web.admin()
    first = await admin.open(f"{path}?{urlencode(LISTS[path])}")
    choices = {
        select.attrs["name"]: [
            it.attrs["value"] for it in first.all("option") if it.within is select
        ]
        for select in first.all("select")
        if select.form.attrs.get("role") == "search"
    }

    counts = []
    for values in product(*choices.values()):
        query = urlencode(LISTS[path] | dict(zip(choices, values, strict=True)))
        counts.append(await assert_pages_through(admin, f"{path}?{query}", monkeypatch))

    assert max(counts) > 2
