"""Passkeys in Chromium, with its virtual authenticator, on three real nodes.

python -m tests.trials.portal_passkeys [--screenshots DIRECTORY]
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from playwright.sync_api import expect

from tests.trials.portal import PHONE, click
from tests.trials.portal_company import NAME, Company

SCREENS = {"desktop": {}, "phone": PHONE}
AUTHENTICATOR = {
    "protocol": "ctap2",
    "transport": "internal",
    "hasResidentKey": True,
    "hasUserVerification": True,
    "isUserVerified": True,
}


class NamedCompany(Company):
    portal_host = NAME


def trial(company: Company, name: str, screenshots: Path) -> None:
    page = company.browser.person(**SCREENS[name])
    devtools = page.context.new_cdp_session(page)
    devtools.send("WebAuthn.enable")
    devtools.send("WebAuthn.addVirtualAuthenticator", {"options": AUTHENTICATOR})

    def see(text: str, step: str) -> None:
        expect(page.get_by_text(text).first).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), step
        page.screenshot(path=screenshots / f"{name}-{step}.png")

    def enrol() -> None:
        page.goto(company.nefia("portal", "login", name, "--passkey").strip())
        see("Create a passkey and sign in", "link")
        click(page, "Create a passkey and sign in")

    enrol()
    click(page, "Sign out")
    see("You are signed out.", "start")
    killed = company.kill_leader()
    successor = company.hub()
    click(page, "Sign in with a passkey")
    click(page, "Sign-ins", "link")
    click(page, "Passkeys", "link")
    see("(this sign-in)", "list")
    print(f"{name}: enrolled at {killed.node_id}, signed in at {successor.node_id}", flush=True)
    company.revive(killed)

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
    print(f"{name}: a revocation and a suspension each end it", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--screenshots", type=Path, help="a directory for a picture of each page")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        NamedCompany(Path(directory)) as company,
    ):
        for name in SCREENS:
            trial(company, name, options.screenshots or Path(directory))
        assert not company.browser.complaints, company.browser.complaints
        assert not [hub.node_id for hub in company.hubs if "Traceback" in hub.log_text]


if __name__ == "__main__":
    main()
