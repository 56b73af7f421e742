"""The pages of a sign-in by OpenID Connect. tests/hub/actions/ has what the daemon makes of it."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlencode

import httpx2
import pytest
from structlog.testing import capture_logs

from nefia.api.hub.portal import PortalSignIn, SignedIn, refusal
from nefia.config.loader import load
from nefia.portal.app import create_app
from nefia.portal.settings import OpenIdSettings, Settings
from nefia.tls.tunnel_keys import new_private_key
from tests.lab.tunnels import write_tunnel
from tests.manual.pages import blocks
from tests.portal.browser import Browser
from tests.portal.provider import CLIENT, SECRET, FakeProvider

URL = "https://vpn.example.com"


class Visit:
    """Each request meets a new portal, as after a failover. It also stands in for the daemon."""

    def __init__(self, fake: FakeProvider) -> None:
        self.fake, self.browser = fake, Browser(self, URL)
        self.asserted: list[PortalSignIn] = []
        self.admins_claim = ""

    async def __call__(self, scope, receive, send) -> None:
        openid = OpenIdSettings(
            issuer=self.fake.issuer,
            client_id=CLIENT,
            client_secret=SECRET,
            admins_claim=self.admins_claim,
        )
        app = create_app(Settings(url=URL, socket=Path("unused"), openid=openid), self)
        await app(scope, receive, send)

    async def ask(self, request: Any) -> SignedIn:
        self.asserted.append(request)
        if "staff" not in request.claims:
            raise refusal("not_admitted")
        return SignedIn("the-secret-of-a-new-sign-in", 3600, SimpleNamespace(is_admin=False))

    async def get(self, path: str) -> httpx2.Response:
        return await self.browser.client.get(path, follow_redirects=False)

    async def callback(self) -> str:
        at_provider = (await self.get("/openid/start")).headers["location"]
        return f"/openid/callback?{urlencode(self.fake.authorize(at_provider))}"


@pytest.fixture
def visit(monkeypatch: pytest.MonkeyPatch) -> Iterator[Visit]:
    monkeypatch.setenv("SSL_CERT_FILE", "/dev/null")  # The system's CAs are slow to load.
    with FakeProvider() as fake:
        yield Visit(fake)


async def test_the_daemon_is_told_who_signed_in_and_the_browser_gets_its_cookie(visit):
    response = await visit.get(await visit.callback())
    assert (response.status_code, response.headers["location"]) == (303, "/")
    assert visit.asserted == [PortalSignIn(visit.fake.issuer, "subject-1", "anna", ("staff",))]
    cookies = dict(visit.browser.client.cookies)
    assert cookies == {"__Host-nefia-sign-in": "the-secret-of-a-new-sign-in"}


async def test_a_callback_signs_nobody_in_in_another_browser(visit):
    callback = await visit.callback()
    with capture_logs() as logged:
        page = await Browser(visit, URL).open(callback)
    assert (page.status, visit.asserted) == (400, [])
    assert "The sign-in failed" in page.text
    [line] = logged
    assert (line["event"], "began no sign-in" in line["cause"]) == ("openid_refused", True)
    assert visit.fake.issued[0] not in repr(line)


@pytest.mark.release
async def test_a_person_who_is_not_admitted_is_told_and_logged(visit):
    visit.fake.claims = {"name": "<b>Eve</b>", "groups": ["visitors"]}
    with capture_logs() as logged:
        page = await visit.browser.open(await visit.callback())
    assert page.status == 403
    assert "signed in as <b>Eve</b>" in page.text
    assert [(each["event"], each["values"]) for each in logged] == [
        ("openid_not_admitted", "visitors")
    ]
    assert "__Host-nefia-sign-in" not in visit.browser.client.cookies


async def test_the_log_names_the_scope_that_a_missing_claim_may_need(visit):
    visit.fake.claims = {"name": "Eve"}
    with capture_logs() as logged:
        await visit.browser.open(await visit.callback())
    assert "scopes: [groups]" in logged[0]["cause"]


@pytest.mark.parametrize(
    ("admins_claim", "claims", "cause"),
    [
        ("email", {"email": "anna@example.com"}, "email_verified: true"),
        ("email", {"email": "anna@example.com", "email_verified": "true"}, "email_verified: true"),
        ("email", {"email": "anna@example.com", "email_verified": True}, "no value is in admins"),
        ("roles", {}, "sent no value of roles"),
        ("", {}, "no value is in admins"),
    ],
)
async def test_the_log_says_why_somebody_is_only_staff(visit, admins_claim, claims, cause):
    visit.admins_claim = admins_claim
    visit.fake.claims |= claims
    with capture_logs() as logged:
        await visit.get(await visit.callback())
    [line] = logged
    assert (line["event"], line["claim"]) == ("openid_not_admin", admins_claim or "groups")
    assert cause in line["cause"]


async def test_an_outage_gets_a_page_that_keeps_its_cause_in_the_log(visit):
    callback = await visit.callback()
    visit.fake.stop()
    for path in ("/openid/start", callback):
        with capture_logs() as logged:
            page = await visit.browser.open(path)
        assert page.status == 503
        assert "You cannot sign in right now" in page.text
        assert "127.0.0.1" not in page.response.text
        assert [each["event"] for each in logged] == ["openid_unavailable"]
    assert visit.asserted == []


def test_the_example_of_the_manual_is_valid(tmp_path):
    [example] = blocks("docs/guides/portal-openid.md")
    interface = {"PrivateKey": new_private_key(), "Address": "10.77.0.1/24", "ListenPort": "51820"}
    hub = write_tunnel(tmp_path, interface)
    tunnel = f"  - {{name: wg0, kind: wireguard, config: {hub}}}\n"
    secret = tmp_path / "portal-secret"
    secret.touch(mode=0o600)
    secret.write_text(SECRET)
    file = tmp_path / "nefia.yaml"
    file.write_text(example.text.replace("/etc/nefia", str(tmp_path)) + tunnel)
    portal = load(file, state_dir=str(tmp_path), environ={}, is_root=True).services[0]
    assert portal.openid.groups[0] == ("freelancers", "contractors")
