"""What the help desk sees of an expired device, and how it is renewed."""

import re

import trio

from tests.hub.actions.office import new_key
from tests.portal.web import *  # noqa: F403


async def test_an_administrator_renews_an_expired_device(web):
    admin = await web.admin()
    await web.office.tunnel("add", name="tablet", public_key=new_key(), expires="1s")
    await web.office.label("tablet", "old")
    await web.office.ask("person_add", name="Carl")
    await web.office.ask("person_assign", service="wg0", name="tablet", who="Carl", keep_key=True)
    await trio.sleep(3)
    devices = await admin.open("/?show=expired")
    assert devices.rows == ["tabletCarl"]
    assert (await admin.open("/?search=carl")).rows == ["tabletCarl"]
    assert (await admin.open("/?search=dora")).rows == []
    assert re.search(r"21 Sep 2026 \d\d:\d\d UTC", devices.text)
    page = await admin.follow(devices, "Extend tablet")
    assert re.search(r"ended on 21 Sep 2026, \d\d:\d\d UTC", page.text)
    assert (await admin.press(page, "Renew", days="-1")).status == 400
    assert "tablet was renewed" in (await admin.press(page, "Renew", days="7")).text
    assert (await web.office.peer("tablet"))["expires_at"].startswith("2026-09-28")


async def test_staff_are_led_to_the_sign_in_that_renews_their_device(web):
    web.office.configure(lifetime=1.0)
    await (await web.office.sign_in("anna")).add_device("phone")
    anna = await web.staff("anna")
    await trio.sleep(3)
    page = await anna.follow(await anna.open("/"), "phone")
    [link] = page.named("a", "Sign in again to renew it")
    assert link.attrs["href"] == "/openid/start"
