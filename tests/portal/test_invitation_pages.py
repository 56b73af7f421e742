"""What an invited person sees."""

import re

import pytest
import segno
import trio

from nefia.base.errors import InvalidConfiguration, NoDaemon, NoLeader
from nefia.portal.handout import file_name
from nefia.tls.tunnel_keys import public_key_of
from tests.hub.actions.office import PRINTER, new_key
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow

SET_UP = "Set up this device"


async def test_one_button_gives_a_code_and_a_file_for_the_new_peer(web):
    browser, form = await web.invited("Zoë.laptop")
    page = await browser.press(form, SET_UP)

    peer = await web.office.peer("Zoë.laptop")
    assert public_key_of(page.private_key) == peer["public_key"]
    assert f"Address = {peer['allowed_ips'][0]}\n" in page.file
    assert page.one(name="file_name").attrs["value"] == "Zoe-laptop.conf"
    assert segno.make_qr(page.file, error="L").svg_inline(omitsize=True) in page.response.text
    assert page.private_key not in repr(web.sent) + repr(page.response.headers.raw)

    assert not await browser.is_connected(page)
    web.office.connect(peer["public_key"])
    assert await browser.is_connected(page)
    assert "has connected" in (await browser.open(form.url)).text


async def test_the_key_is_shown_once(web):
    browser, form = await web.invited()
    key = (await browser.press(form, SET_UP)).private_key
    for page in (await browser.press(form, SET_UP), await browser.open(form.url)):
        assert page.status == 410
        assert key not in page.response.text
        assert not page.all("button")
    assert not browser.client.cookies


async def test_a_preview_does_not_use_the_link(web):
    browser, form = await web.invited()
    preview = web.browser()
    assert (await preview.client.head(form.url)).status_code == 200
    assert (await preview.open(form.url)).status == 200
    assert await web.names() == set()
    assert (await browser.press(form, SET_UP)).private_key


async def test_a_double_click_leaves_only_the_key_of_the_last_page(web):
    browser, form = await web.invited()
    keys = []

    async def click():
        keys.append((await browser.press(form, SET_UP)).private_key)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(click)
        nursery.start_soon(click)
    records = web.office.tunnels.table.records
    assert [records["wg0", public_key_of(each)].is_removed for each in keys] == [True, False]


async def test_a_logged_request_does_not_yield_the_key(web):
    browser, form = await web.invited()
    logged = dict(browser.client.cookies)

    async def send():
        browser.client.cookies.clear()
        browser.client.cookies.update(logged)
        return await browser.press(form, SET_UP)

    first, second = await send(), await send()
    assert first.private_key != second.private_key
    assert not await browser.is_connected(second)
    web.office.connect(public_key_of(second.private_key))
    assert await browser.is_connected(second)
    assert (await send()).status == 410


async def test_an_answer_that_a_failover_has_lost_comes_from_the_next_portal(web):
    browser, form = await web.invited()
    web.loses.add("portal_use_invitation")
    failed = await browser.press(form, SET_UP)
    assert failed.status == 503
    assert "may or may not have been made" in failed.text

    web.restart()
    page = await browser.press(failed, "Try again")
    assert public_key_of(page.private_key) == (await web.office.peer("laptop"))["public_key"]


async def test_only_the_same_browser_continues_after_a_lost_answer(web):
    browser, form = await web.invited()
    other = web.browser()
    others_form = await other.open(form.url)
    web.loses.add("portal_use_invitation")
    assert (await browser.press(form, SET_UP)).status == 503

    for page in (await other.press(others_form, SET_UP), await web.browser().open(form.url)):
        assert page.status == 410
        assert "used already" in page.text
        assert not page.all("button")

    reopened = await browser.open(form.url)
    assert "set-cookie" not in reopened.response.headers, "the time for this is not extended"
    page = await browser.press(reopened, "Continue the setup")
    assert public_key_of(page.private_key) == (await web.office.peer("laptop"))["public_key"]


async def test_without_the_cookie_the_link_stays_unused(web):
    browser, form = await web.invited()
    browser.client.cookies.clear()
    again = await browser.press(form, SET_UP)
    assert "press the button once more" in again.text
    assert await web.names() == set()

    assert (await browser.press(again, SET_UP)).private_key


@pytest.mark.parametrize("planted", ["", "x", "0" * 64])
async def test_a_seed_that_the_form_has_not_brought_makes_no_key(web, planted):
    browser, form = await web.invited()
    [seed] = browser.client.cookies
    browser.client.cookies.set(seed, planted, "vpn.example.com")
    assert "out of date" in (await browser.post(form.url, {})).text
    browser.client.cookies.set(seed, planted, "vpn.example.com")
    assert "out of date" in (await browser.press(form, SET_UP)).text
    assert browser.client.cookies[seed] != planted
    assert await web.names() == set()


async def test_an_own_key(web):
    browser, form = await web.invited()
    for typed, says in (
        ("<b>short", "44 characters"),
        ("A" * 43 + "=", "not a WireGuard key"),
        (PRINTER, "is or was in use"),
    ):
        form = await browser.press(form, SET_UP, public_key=typed)
        assert says in form.wrong["public_key"]
        assert form.one(id="public_key").attrs["value"] == typed
        assert "open" in form.one("details").attrs

    page = await browser.press(form, SET_UP, public_key=f" {(key := new_key())}\n")
    assert (await web.office.peer("laptop"))["public_key"] == key
    assert page.private_key == "<its own>"
    assert not page.all(id="qr")


async def test_a_link_that_does_not_work_says_what_to_do(web):
    browser, expired = await web.invited("expired", valid="1s")
    await trio.sleep(3)
    _, revoked = await web.invited("revoked")
    await web.office.tunnel("uninvite", name="revoked")
    for url in (expired.url, revoked.url, revoked.url[:-3], revoked.url + "x" * 200):
        for page in (await browser.open(url), await browser.post(url, {})):
            assert page.status == 410
            assert "ask the person who sent it for a new one" in page.text


async def test_a_file_that_is_too_large_for_a_code_says_so(web):
    routes = [f"172.16.{number}.0/24" for number in range(200)]
    await web.office.tunnel("defaults", client={"routes": routes})
    browser, form = await web.invited()
    page = await browser.press(form, SET_UP)
    assert "too large for a QR code" in page.text
    assert not page.all(id="qr")
    assert routes[-1] in page.file


@pytest.mark.parametrize(
    ("error", "says"),
    [
        (NoDaemon("secret path"), "is not answering"),
        (NoLeader("secret path"), "is not answering"),
        (InvalidConfiguration("secret path"), "Tell your administrator"),
    ],
)
async def test_a_daemon_that_fails_leaves_a_way_to_try_again(web, error, says):
    browser, form = await web.invited()
    web.refuses["portal_use_invitation"] = error
    failed = await browser.press(form, SET_UP, public_key=(key := new_key()))
    assert failed.status == 503
    assert says in failed.text
    assert "has changed nothing" in failed.text
    assert "secret path" not in failed.text
    await browser.press(failed, "Try again")
    assert (await web.office.peer("laptop"))["public_key"] == key


@pytest.mark.parametrize(
    ("name", "stem"),
    [
        ("work-laptop", "work-laptop"),
        ("a-name-that-is-far-too-long", "a-name-that-is"),
        ("me@example.com", "me-example-com"),
        ("東京", "vpn"),
        ("COM1", "vpn"),
    ],
)
def test_the_file_is_named_like_an_interface(name, stem):
    assert file_name(name) == f"{stem}.conf"
    assert re.fullmatch(r"[a-zA-Z0-9_=+.-]{1,15}", stem)
