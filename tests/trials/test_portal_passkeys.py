"""Passkeys in Chromium, with its virtual authenticator, on three real nodes."""

import pytest

from tests.lab import faults
from tests.trials.portal_browser import PHONE, Browser, click, expect, needs_browser
from tests.trials.portal_company import NAME, PortalCompany, company_at, watch_portal

pytestmark = needs_browser

SCREENS = {"desktop": {}, "phone": PHONE}
AUTHENTICATOR = {
    "protocol": "ctap2",
    "transport": "internal",
    "hasResidentKey": True,
    "hasUserVerification": True,
    "isUserVerified": True,
}


@pytest.fixture
def company(tmp_path, timeouts):
    with company_at(tmp_path, timeouts, host=NAME) as opened:
        opened.form()
        watch_portal(opened.site)
        yield opened


@pytest.mark.parametrize("name", SCREENS)
def test_a_passkey_outlasts_a_failover_but_no_revocation_or_suspension(
    company: PortalCompany, name
):
    page = company.site.add(Browser(company)).person(**SCREENS[name])
    devtools = page.context.new_cdp_session(page)
    devtools.send("WebAuthn.enable")
    devtools.send("WebAuthn.addVirtualAuthenticator", {"options": AUTHENTICATOR})

    def see(text: str, step: str) -> None:
        expect(page.get_by_text(text).first).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), step
        page.screenshot(path=company.directory / f"{name}-{step}.png")

    def enrol() -> None:
        page.goto(company.nefia("portal", "login", name, "--passkey").strip())
        see("Create a passkey and sign in", "link")
        click(page, "Create a passkey and sign in")

    enrol()
    click(page, "Sign out")
    see("You are signed out.", "start")
    with faults.kill(company.site.settle()):
        company.hub()
        click(page, "Sign in with a passkey")
        click(page, "Sign-ins", "link")
        click(page, "Passkeys", "link")
        see("(this sign-in)", "list")
    company.site.settle()

    enrol()
    see("This device has a passkey of yours already.", "twice")
    assert company.nefia("portal", "passkeys").count(name) == 1
    page.goto(f"https://{NAME}/passkeys")
    page.get_by_text("Revoke", exact=True).click()
    page.get_by_text("Revoke for good").click()
    click(page, "Sign in with a passkey")
    see("It may have been revoked", "revoked")

    for ending in (("portal", "revoke-passkey"), ("person", "suspend")):
        enrol()
        see("Sign out", "again")
        company.nefia(*ending, name)
        page.reload()
        click(page, "Sign in with a passkey")
        see("It may have been revoked", "ended")
