"""A person whom a real provider blocks loses the tunnel, and its outages remove nobody.

The provider is LemonLDAP::NG, and each hub has nginx with the manual's recipe. The tests share one
company, and each leaves Anna and Bob admitted.
"""

import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
lazy from playwright.sync_api import Page

from nefia.config.schema.portal import PROXY_SOCKET
from tests import ROOT
from tests.lab import faults
from tests.lab.hosts import needs
from tests.trials.lemonldap import PASSWORD, LemonLdap, start_nginx
from tests.trials.portal_browser import Browser, click, expect, needs_browser, scan
from tests.trials.portal_company import (
    CLIENT_SECRET,
    ISSUER,
    SERVER,
    URL,
    PortalCompany,
    company_at,
    private_key_in,
)
from tests.waiting import at_leisure

pytestmark = [*needs_browser, needs("nginx", "plackup")]

RECHECK_SECONDS = 30


def put_behind_nginx(company: PortalCompany) -> None:
    del company.portal["tls_cert_file"], company.portal["tls_key_file"]
    company.portal["listen"] = PROXY_SOCKET
    manual = "".join(page.read_text() for page in (ROOT / "docs").rglob("portal*.md"))
    [recipe] = re.findall(r"^location / \{.*?^\}", manual, re.MULTILINE | re.DOTALL)
    for hub in company.site.machines:
        hub.run("chmod", "0755", "/run")  # As on a real machine. A new tmpfs is open to all.
        start_nginx(hub.host, hub.directory / "nginx", company.tls, recipe)


class Staff:
    """Anna and Bob, with their accounts and the `files` of their devices."""

    def __init__(self, browser: Browser, provider: LemonLdap) -> None:
        self.browser = browser
        self.provider = provider
        self.files = {account: self.hire(account) for account in ("anna", "bob")}

    def sign_in(self, account: str) -> Page:
        page = self.browser.person()
        page.goto(URL)
        click(page, "Sign in with your company account", "link")
        page.locator("input[name=user]").fill(account)
        page.locator("input[name=password]").fill(PASSWORD)
        page.keyboard.press("Enter")
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()
        return page

    def hire(self, account: str) -> str:
        """Make an account, add a device in the browser, and return its file."""
        self.provider.admit(account, "everybody", "interns")
        page = self.sign_in(account)
        click(page, "Add device", "link")
        page.get_by_label("Device name").fill("phone")
        click(page, "Add device")
        file = scan(page)
        page.context.close()
        return file

    @contextmanager
    def blocking(self, account: str) -> Iterator[float]:
        self.provider.block(account)
        try:
            yield time.monotonic()
        finally:
            self.provider.admit(account, "everybody", "interns")
            self.sign_in(account).context.close()


@pytest.fixture(scope="module")
def staff(tmp_path_factory, timeouts):
    with company_at(tmp_path_factory.mktemp("leavers"), timeouts) as company:
        put_behind_nginx(company)
        company.portal["openid"]["recheck"] = f"{RECHECK_SECONDS}s"
        company.form()
        company.nefia("tunnel", "access", "allow", "staff", SERVER)
        with Browser(company) as browser, LemonLdap(company) as provider:
            yield Staff(browser, provider)


@pytest.fixture
def company(staff: Staff):
    """The phone is Anna's."""
    company = staff.browser.company
    company.site.settle()
    company.connect_phone(staff.files["anna"])
    at_leisure(company.phone_reaches, "the phone reaches the server")
    yield company
    keys = [*map(private_key_in, staff.files.values())]
    company.assert_nowhere([CLIENT_SECRET, *staff.provider.issued()], keys)
    staff.browser.check()


def reconfigure(company: PortalCompany, **openid: Any) -> None:
    """Give all hubs the first `openid` settings with these changes."""
    *others, portal = company.services
    for hub in company.site.machines:
        hub.configure(services=[*others, portal | {"openid": portal["openid"] | openid}])
        os.kill(hub.pid, signal.SIGHUP)


def on_follower(company: PortalCompany, *arguments: str) -> str:
    done = company.site.others(company.hub())[0].cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def kept_out(company: PortalCompany) -> set[str]:
    return {each["owner"] for each in company.peers().values() if each["state"] != "active"}


def warnings(company: PortalCompany) -> set[str]:
    """Return the codes of the leader's warnings about the provider."""
    return set(re.findall(r"recheck_\w+", str(company.hub().status())))


def _cuts_off(company: PortalCompany, began: float, is_applied: Callable[[], object]) -> None:
    at_leisure(is_applied, "the change is applied", RECHECK_SECONDS)
    at_leisure(lambda: not company.phone_reaches(), "the phone is cut off")
    seconds = time.monotonic() - began
    assert seconds < RECHECK_SECONDS, seconds
    print(f"cut off after {seconds:.1f} s of {RECHECK_SECONDS} s")


def _keeps_everybody(company: PortalCompany, warning: str) -> None:
    """Watch for longer than the interval, and then under a new leader."""
    end = time.monotonic() + 1.2 * RECHECK_SECONDS
    at_leisure(lambda: kept_out(company) or time.monotonic() > end, "time", 2 * RECHECK_SECONDS)
    assert warnings(company) == {warning}
    company.fail_over()
    at_leisure(lambda: warnings(company) == {warning}, "the next leader warns too")
    at_leisure(company.phone_reaches, "the phone reaches the server")
    assert not kept_out(company)


def _recovers(company: PortalCompany) -> None:
    at_leisure(lambda: not warnings(company), "the warnings end", RECHECK_SECONDS)
    assert not kept_out(company)


def _only_anna_is_cut_off(company: PortalCompany, staff: Staff, began: float) -> None:
    _cuts_off(company, began, lambda: kept_out(company) == {"anna"})
    company.connect_phone(staff.files["bob"])
    at_leisure(company.phone_reaches, "a colleague reaches the server")
    company.connect_phone(staff.files["anna"])
    assert not any(company.phone_reaches() for _ in range(4)), "a new handshake fails too"


def test_a_blocked_person_is_cut_off_within_the_interval(company: PortalCompany, staff: Staff):
    with staff.blocking("anna") as began:
        _only_anna_is_cut_off(company, staff, began)


def test_a_failover_does_not_delay_the_cut_beyond_the_interval(
    company: PortalCompany, staff: Staff
):
    with staff.blocking("anna") as began, faults.kill(company.hub()):
        _only_anna_is_cut_off(company, staff, began)


def test_a_lost_group_takes_effect_and_can_come_back(company: PortalCompany, staff: Staff):
    def all_of(field: str) -> set[str]:
        return {each[field] for each in company.peers().values()}

    staff.provider.admit("anna", "interns")
    _cuts_off(company, time.monotonic(), lambda: "unmatched" in all_of("group"))
    staff.provider.admit("anna", "everybody", "interns")
    at_leisure(lambda: all_of("group") == {"staff"}, "the group is back", RECHECK_SECONDS)


def test_an_outage_of_the_provider_removes_nobody(company: PortalCompany, staff: Staff):
    staff.provider.stop()
    try:
        _keeps_everybody(company, "recheck_failed")
    finally:
        staff.provider.start()
    _recovers(company)


def test_an_outage_of_its_directory_removes_nobody(company: PortalCompany, staff: Staff):
    staff.provider.set_directory(is_up=False)
    try:
        _keeps_everybody(company, "recheck_grace")
    finally:
        staff.provider.set_directory(is_up=True)
    _recovers(company)


def test_a_mistyped_client_that_is_rolled_back_costs_no_token(company: PortalCompany, staff: Staff):
    reconfigure(company, client_id="nefai")
    at_leisure(lambda: "recheck_sign_in_due" in warnings(company), "status warns")
    assert on_follower(company, "portal", "rechecks").count("unchecked") == len(staff.files)
    reconfigure(company)
    _recovers(company)
    with staff.blocking("anna") as began:
        _only_anna_is_cut_off(company, staff, began)


def test_renamed_groups_cut_nobody_off_until_that_is_confirmed(
    company: PortalCompany, staff: Staff
):
    for account in staff.files:
        staff.provider.admit(account, "/everybody", "/interns")
    at_leisure(lambda: warnings(company) == {"recheck_grace"}, "status warns", 2 * RECHECK_SECONDS)
    assert "/everybody" in on_follower(company, "portal", "rechecks")
    assert company.phone_reaches()
    page, _ = staff.browser.administrator()
    click(page, "See who, and why", "link")
    click(page, "Apply 2 held changes")
    assert kept_out(company) == staff.files.keys()
    assert not company.phone_reaches()
    page.context.close()
    for account in staff.files:
        staff.provider.admit(account, "everybody", "interns")
    at_leisure(lambda: not kept_out(company), "the next round admits them", RECHECK_SECONDS)


def test_a_suspension_follows_to_another_issuer_and_back(company: PortalCompany, staff: Staff):
    on_follower(company, "person", "suspend", "bob")
    for issuers in ((ISSUER, f"{ISSUER}/new"), (f"{ISSUER}/new", ISSUER)):
        on_follower(company, "person", "move", *issuers, "--yes")
        assert kept_out(company) == {"bob"}
        assert company.phone_reaches()
    on_follower(company, "person", "resume", "bob")
    for account in staff.files:
        staff.sign_in(account).context.close()
    _recovers(company)
