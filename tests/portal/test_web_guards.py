"""The checks on every request. Each test first shows that the request works without its fault."""

import json
import re
from http.cookies import SimpleCookie
from urllib.parse import urlencode

import pytest
import trio
from attrs import evolve

from nefia.api.hub.portal import PortalMe, PortalSignOut
from nefia.base.errors import NoDaemon, OutcomeUnknown, Overloaded
from nefia.portal import daemon, middleware, site
from nefia.portal.app import ROUTES
from tests.hub.actions.office import PRINTER, new_key
from tests.portal.browser import Page
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow

PRIVATE = [
    (path, methods)
    for path, _, methods in ROUTES
    if not re.match("/download|/(static/|invite/|login/|passkey$)", path)
]
CSP = "content-security-policy"
DISABLE = f"/device/disable?{urlencode({'name': 'printer', 'key': PRINTER})}"


async def signed_in(web):
    admin = await web.admin()
    return admin, (await admin.open("/")).named("button", "Sign out")[0].form.fields


async def test_every_page_needs_a_sign_in(web):
    stranger = web.browser()
    for cookie in ("", "x" * 22, "x" * 500, "%00"):
        for path, methods in PRIVATE:
            stranger.client.cookies.set("__Host-nefia-sign-in", cookie)
            url = f"{path}?name=printer"
            page = await (stranger.open(url) if "GET" in methods else stranger.post(url, {}))
            assert page.status == (200 if path == "/" else 403)
            assert "printer" not in page.text
    assert {each["action"] for each in web.sent} == {"portal_me"}


async def test_every_form_needs_the_token_of_its_sign_in_which_survives_a_failover(web):
    admin, own = await signed_in(web)
    _, foreign = await signed_in(web)
    web.sent.clear()
    for path in (path for path, methods in PRIVATE if "POST" in methods):
        for token in ({}, foreign, {"csrf": "é"}):
            page = await admin.post(f"{path}?name=printer", {"name": "new", **token})
            assert (page.status, web.sent) == (403, [])
    web.restart()
    assert "was disabled" in (await admin.post(DISABLE, own)).text


async def test_a_form_from_another_origin_is_refused(web):
    browser, form = await web.invited()
    for origin in (
        None,
        "null",
        "https://example.com",
        f"{web.url}:8443",
        "http://vpn.example.com",
    ):
        answer = await browser.client.post(form.url, headers={"origin": origin} if origin else {})
        assert answer.status_code == 403
    assert await web.names() == set()
    assert (await browser.press(form, "Set up this device")).private_key


async def test_another_host_is_refused(web):
    browser, form = await web.invited()
    for host in ("vpn.example.com", "VPN.example.com:443"):
        assert (await browser.open(form.url, host=host)).status == 200
    for host in ("", "127.0.0.1", "vpn.example.com:80", "vpn.example.com.example.org"):
        page = await browser.open(form.url, host=host)
        assert page.status == 421
        assert "laptop" not in page.text


async def test_a_form_cannot_redirect_elsewhere(web):
    admin, token = await signed_in(web)
    for target in ("/example.org", "\\example.org", "?a\r\nset-cookie: b=c"):
        page = await admin.post(DISABLE, token | {"list": target})
        assert page.response.url.host == "vpn.example.com"
        assert page.status == 200
        assert "\n" not in page.response.history[0].headers["location"]


async def test_all_pages_have_the_headers_and_need_nothing_that_they_forbid(web):
    web.office.portal = evolve(web.office.portal, edit_access=True)
    await web.office.tunnel("add", name="tablet", public_key=new_key())
    admin, _ = await signed_in(web)
    browser, form = await web.invited()
    pages = [form, await browser.press(form, "Set up this device"), await browser.open("/nothing")]
    pages += [await browser.open("/"), await browser.open("/", host="other")]
    readable = [path for path, methods in PRIVATE if "GET" in methods and "connection" not in path]
    pages += [await admin.open(f"{path}?name=tablet") for path in readable]
    web.refuses["portal_me"] = RuntimeError("a bug")
    admin.transport.raise_app_exceptions = False
    pages.append(await admin.open("/"))
    assert {page.status for page in pages} == {200, 404, 421, 500}

    for page in pages:
        headers = page.response.headers
        assert re.match("default-src 'none';.*frame-ancestors 'none'", headers[CSP])
        assert "unsafe" not in headers[CSP]
        assert (headers["cache-control"], headers["referrer-policy"]) == (
            "no-store",
            "strict-origin",
        )
        assert not page.all("style")
        for each in page.elements:
            assert not [name for name in each.attrs if name == "style" or name.startswith("on")]
            if each.tag in ("script", "link", "img"):
                assert (each.attrs.get("src") or each.attrs["href"]).startswith("/static/")
            if each.tag in ("input", "select") and each.attrs.get("type") != "hidden":
                assert "aria-label" in each.attrs or page.one("label", **{"for": each.attrs["id"]})


async def test_only_the_static_files_are_served(web):
    browser = web.browser()
    page = await browser.open("/")
    for each in (*page.all("link"), *page.all("script")):
        answer = await browser.client.get(each.attrs.get("src") or each.attrs["href"])
        assert re.match("text/css|text/javascript|image/svg", answer.headers["content-type"])
    assert (await browser.open("/static/app.py")).status == 404


@pytest.mark.parametrize(
    ("url", "prefix", "secure"),
    [("https://vpn.example.com", "__Host-nefia-", True), ("http://127.0.0.1:8080", "nefia-", "")],
)
async def test_the_cookies_are_as_strict_as_the_url_allows(web, url, prefix, secure):
    web.restart(url)
    browser = web.browser()
    form = await browser.open(f"/login/{(await web.office.link()).secret}")
    home = await browser.press(form, "Sign in")
    assert home.named("button", "Sign out")
    for answer in (form.response, home.response.history[0]):
        [(name, cookie)] = SimpleCookie(answer.headers["set-cookie"]).items()
        assert name.startswith(prefix)
        flags = [cookie[each] for each in ("secure", "httponly", "samesite", "path", "domain")]
        assert flags == [secure, True, "lax", "/", ""]


async def test_a_cookie_whose_name_a_sibling_domain_may_set_is_ignored(web):
    cookie = f"__Host-nefia-sign-in={(await web.office.admin()).secret}"
    for before, status in (
        ("", 200),
        ("a=b; ", 200),
        ("\xa0", 403),
        ("a=b; \x85", 403),
        ("a=", 403),
    ):
        headers = [(b"cookie", (before + cookie).encode("latin-1"))]
        assert (await web.browser().client.get("/add", headers=headers)).status_code == status


async def test_large_slow_and_broken_requests_are_refused(web, monkeypatch):
    monkeypatch.setattr(site, "FORM_TIMEOUT_SECONDS", 0.05)
    browser, form = await web.invited()
    headers = browser.client.build_request("POST", form.url, headers={"origin": web.url}).headers
    scope = {"type": "http", "method": "POST", "path": form.response.url.path, "query_string": b""}
    scope["headers"] = [(name.lower(), value) for name, value in headers.raw]

    async def status_of(body: bytes, *, is_whole: bool = True) -> int:
        parts, sent = [{"type": "http.request", "body": body, "more_body": not is_whole}], []

        async def receive():
            return parts.pop() if parts else await trio.sleep_forever()

        async def send(message):
            sent.append(message)

        await web(dict(scope), receive, send)
        return sent[0]["status"]

    assert await status_of(b"x" * (site.MAX_FORM_BYTES + 1), is_whole=False) == 413
    assert await status_of(b"a=", is_whole=False) == 400
    assert [await status_of(each) for each in (b"\xff", b"a=%ff", b"a=1&" * 500)] == [400] * 3
    assert await web.names() == set()
    whole = f"seed_digest={form.one(name='seed_digest').attrs['value']}&".encode()
    assert await status_of(whole.ljust(site.MAX_FORM_BYTES, b"x")) == 200
    assert (await browser.open("/?code=" + "x" * 4_096)).status == 200
    assert (await browser.open("/?code=" + "x" * 9_000)).status == 414


async def test_a_mistake_in_an_address_is_no_fault(web):
    admin = await web.admin()
    for url, status in [("/device", 404), ("/device?name=%00%ff", 404), ("/device/enable", 405)]:
        assert (await admin.open(url)).status == status
    for url in ("/?cursor=%00", "/?show=other", "/invitations?cursor=x", "/sign-ins?cursor=x"):
        assert (await admin.open(url)).status in (200, 400)


async def test_a_flood_from_one_address_locks_out_only_that_one_for_a_while(web, monkeypatch):
    monkeypatch.setattr(middleware, "MAX_TOKENS", 25)
    flooder, neighbour = web.browser("2001:db8::1"), web.browser("2001:db8::2")
    statuses = [(await flooder.post("/sign-out", {})).status for _ in range(3)]
    assert statuses == [403, 403, 429]
    refused = Page(await neighbour.client.get("/openid/start"))
    assert (refused.status, refused.response.headers["retry-after"]) == (429, "60")
    assert (await web.browser("2001:db8:0:1::1").post("/sign-out", {})).status == 403
    await trio.sleep(1)
    assert (await flooder.post("/sign-out", {})).status == 403


async def test_a_hundred_people_behind_one_address_set_up_their_devices(autojump_clock):
    limit = middleware.RateLimit()
    for price in (1, 1, 1, 1, middleware.CHANGE_TOKENS):
        assert all(limit.allows("office", price) for _ in range(100))
    for _ in range(200):
        await trio.sleep(3)
        assert all(limit.allows("office", 1) for _ in range(100)), "their pages poll"


async def test_the_limit_forgets_all_but_the_latest_addresses(autojump_clock):
    limit = middleware.RateLimit()
    assert limit.allows("first", middleware.MAX_TOKENS)
    assert not limit.allows("first", 1)
    for number in range(middleware.MAX_ADDRESSES):
        limit.allows(str(number), 1)
    assert limit.allows("first", middleware.MAX_TOKENS)


async def test_the_client_tells_an_unsent_request_from_an_unanswered_one(tmp_path, nursery):
    async def serve(stream):
        request = json.loads(await stream.receive_some())
        await stream.send_all(b'{"ok": true, "resu')
        if request["secret"] == "whole":
            await stream.send_all(b'lt": {}}\n')
            await stream.receive_some()

    client = daemon.Daemon(daemon.over_socket(tmp_path / "s"))
    with pytest.raises(NoDaemon):
        await client.ask(PortalSignOut("whole"))
    with trio.socket.socket(trio.socket.AF_UNIX) as listening:
        await listening.bind(str(tmp_path / "s"))
        listening.listen()
        await nursery.start(trio.serve_listeners, serve, [trio.SocketListener(listening)])
        await client.ask(PortalSignOut("whole"))
        for request, changed in ((PortalSignOut("cut"), "unknown"), (PortalMe("cut"), False)):
            with pytest.raises(OutcomeUnknown) as raised:
                await client.ask(request)
            assert raised.value.changed == changed
        nursery.cancel_scope.cancel()


async def test_a_silent_daemon_gets_few_requests_and_keeps_nobody_waiting(autojump_clock):
    async def silent(_):
        await trio.sleep_forever()

    client, errors = daemon.Daemon(silent), []

    async def ask():
        with pytest.raises((OutcomeUnknown, Overloaded)) as raised:
            await client.ask(PortalSignOut("secret"))
        errors.append(raised.value.changed)

    async with trio.open_nursery() as nursery:
        for _ in range(daemon.MAX_CALLS + 3):
            nursery.start_soon(ask)
    assert errors == [False] * 3 + ["unknown"] * daemon.MAX_CALLS
