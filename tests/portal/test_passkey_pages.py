"""The pages of passkeys. tests/trials/test_portal_passkeys.py runs their script in Chromium."""

import trio

from tests.hub.actions.authenticator import Authenticator
from tests.portal.web import *  # noqa: F403


async def press(browser, page, device):
    """Do what the page's script does."""
    link = page.one(id="passkey").attrs["data-link"]
    asked = await browser.post("/passkey", {"link": link})
    if asked.status != 200:
        return asked.response.json()
    fields = {"link": link, "answer": device.answer(asked.response.text)}
    return (await browser.post("/passkey", fields)).response.json()


async def test_a_passkey_is_enrolled_used_and_revoked(web):
    first, second, device = web.browser(), web.browser(), Authenticator()
    link = await web.office.link("ada", passkey=True)
    assert await press(first, await first.open(f"/login/{link.secret}"), device) == {}
    await trio.sleep(1)
    assert await press(second, await second.open("/"), device) == {}
    page = await second.follow(await second.open("/sign-ins"), "Passkeys")
    assert page.rows == ["ada (this sign-in)"]
    assert (await (await web.staff("bob")).open("/passkeys")).status == 403
    page = await second.press(page, f"Revoke for good: {page.one(name='id').attrs['value']}")
    assert "The passkey no longer works." in page.text
    assert "revoked" in (await press(first, await first.open("/"), device))["refused"]


async def test_the_link_also_signs_in_without_a_passkey(web):
    browser, link = web.browser(), await web.office.link("ada", passkey=True)
    await browser.press(await browser.open(f"/login/{link.secret}"), "Sign in without a passkey")
    assert "Nobody has one." in (await browser.open("/passkeys")).text


async def test_no_button_is_offered_that_cannot_work(web):
    link = await web.office.link("ada")
    assert not (await web.browser().open(f"/login/{link.secret}")).all(id="passkey")
    web.restart("https://192.0.2.10")
    assert not (await web.browser().open("/")).all(id="passkey")
