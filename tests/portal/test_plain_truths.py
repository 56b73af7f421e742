"""What a new administrator would otherwise have to guess: losses, names, times and shared files."""

from datetime import UTC, datetime, timedelta

import pytest

from nefia.hub.link.device import PeerStatus
from nefia.hub.link.shared_files import SharedFiles
from nefia.portal.times import Times
from tests.hub.actions.office import PRINTER
from tests.portal.visits import (
    _without_nftables,  # noqa: F401
    add,
    hear,
    in_days,
    invite,
    use,
)
from tests.portal.web import *  # noqa: F403

HOME, OFFICE = "203.0.113.9:1", "198.51.100.7:1"


async def test_a_lost_device_says_so_until_it_is_replaced(web):
    admin, _ = await web.admin(), await add(web)
    form = await admin.follow(await admin.open("/device?name=tablet"), "It is lost")
    await admin.press(form, "Revoke key and create link")
    page = await admin.open("/device?name=tablet")
    assert page.one(id="state").text == "Lost"
    assert "takes its place is unused, and works for" in page.text
    assert "Never used" not in page.text
    assert "tablet" not in (await admin.open("/?show=never_used")).rows

    await web.office.tunnel("uninvite", name="tablet")
    page = await admin.open("/device?name=tablet")
    assert "reported lost, and its old key is revoked. There is no open link" in page.text

    link = await admin.press(await admin.follow(page, "Send a new file"), "Create link")
    await use(web, link)
    assert "reported lost" not in (await admin.open("/device?name=tablet")).text


@pytest.mark.release
async def test_a_second_persons_phone_leaves_the_first_link_alone(web):
    admin = await web.admin()
    first = await invite(admin, "search=Gina", name="phone")
    refused = await invite(admin, "search=Tom", name="phone")
    assert "open invitation has this name. Choose another, such as phone-Tom." in refused.text
    assert (await use(web, first)).private_key
    assert "such as phone-Tom" in (await invite(admin, "search=Tom", name="phone")).text
    assert (await use(web, await invite(admin, "search=Tom", name="phone-Tom"))).private_key


async def last_moment(web):
    return datetime.fromisoformat((await web.office.peer("tablet"))["expires_at"])


async def test_times_and_days_are_the_browsers(web):
    admin, _ = await web.admin(), await add(web)
    await web.office.ask("tunnel_log_keep", retention="720h")
    await hear(web.office, PRINTER, HOME, int(datetime(2026, 3, 3, 20, tzinfo=UTC).timestamp()))
    tuesday, wednesday = (f"/connections?from=2026-03-0{day}&to=2026-03-0{day}" for day in (3, 4))
    assert "3 Mar 2026, 20:00 UTC" in (await admin.open(tuesday)).text

    admin.client.cookies.set("__Host-nefia-zone", "Asia/Tokyo|540")
    assert not (await admin.open(tuesday)).rows
    assert "4 Mar 2026, 05:00 JST" in (await admin.open(wednesday)).text
    page = await admin.press(await admin.open("/device?name=tablet"), "Save", expires=in_days(9))
    in_tokyo = await last_moment(web)
    admin.client.cookies.set("__Host-nefia-zone", "UTC|0")
    page = await admin.open("/device?name=tablet")
    page = await admin.press(page, "Save", expires=in_days(10))
    assert abs(await last_moment(web) - in_tokyo - timedelta(days=1, hours=9)) < timedelta(
        minutes=9
    )
    assert "too far away" in (await admin.press(page, "Save", expires=in_days(4000))).text


@pytest.mark.parametrize(
    ("cookie", "shown"),
    [
        ("Europe/Berlin|60", "1 Jul 2026, 14:00 CEST"),
        ("Asia/Nowhere|330", "1 Jul 2026, 17:30 UTC+05:30"),
        ("/etc/passwd|-60", "1 Jul 2026, 11:00 UTC-01:00"),
        ("Europe|0", "1 Jul 2026, 12:00 UTC"),
        ("undefined", "1 Jul 2026, 12:00 UTC"),
    ],
)
def test_any_cookie_gives_a_time_with_its_zone(cookie, shown):
    assert Times.from_cookie(cookie).minute("2026-07-01T12:00:00Z") == shown


def watch(shared, endpoints, *, seconds, received=1):
    before = {}
    for number, endpoint in enumerate(endpoints):
        traffic = {"received_bytes": number * received, "sent_bytes": 0}
        peer = PeerStatus(public_key=PRINTER, endpoint=endpoint, latest_handshake=1, **traffic)
        shared.update(before, {PRINTER: peer}, number * seconds)
        before = {PRINTER: peer}
    return shared.endpoints(PRINTER, len(endpoints) * seconds)


def test_two_devices_with_one_file_are_told_from_one_that_roams():
    shared = SharedFiles()
    assert watch(shared, [HOME, OFFICE] * 4, seconds=25) == (OFFICE, HOME)
    assert shared.endpoints(PRINTER, 1000) == ()
    assert watch(SharedFiles(), [HOME, OFFICE] * 9, seconds=120) == ()
    assert watch(SharedFiles(), [f"203.0.113.9:{port}" for port in range(20)], seconds=3) == ()
    assert watch(SharedFiles(), [HOME, OFFICE] * 4, seconds=3, received=0) == ()


async def test_the_page_names_a_shared_file_and_the_start_of_the_traffic(web, monkeypatch):
    admin = await web.admin()
    monkeypatch.setattr(SharedFiles, "endpoints", lambda *_: (OFFICE, HOME))
    page = await admin.open("/device?name=printer")
    assert f"keeps changing between {OFFICE} and {HOME}" in page.text
    assert "Since the hub started," in page.text


async def test_a_loss_ends_the_entry_of_the_log_and_the_replacement_begins_another(web):
    office, now = web.office, int(datetime.now(UTC).timestamp())
    await add(web)
    await office.ask("tunnel_log_keep", retention="720h")

    async def entries():
        found = (await office.tunnel("log"))["entries"]
        return [(each["endpoint"], each["is_ongoing"]) for each in found]

    await hear(office, (await office.peer("tablet"))["public_key"], HOME, now - 20)
    assert await entries() == [(HOME, True)]
    link = await office.tunnel("reissue", name="tablet", lost=True)
    assert await entries() == [(HOME, False)]

    assert "The old file no longer works" in (await web.browser().open(link["url"])).text
    await use(web, link["url"])
    assert await entries() == [(HOME, False)]
    await hear(office, (await office.peer("tablet"))["public_key"], f"{HOME}2", now)
    assert await entries() == [(f"{HOME}2", True), (HOME, False)]
