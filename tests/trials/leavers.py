"""A person whom a real provider blocks loses the tunnel, and its outages remove nobody.

python -m tests.trials.leavers [--recheck 30] [--keep DIRECTORY] [STEP ...]
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from playwright.sync_api import Page, expect

from nefia.config.schema.portal import PROXY_SOCKET
from tests import ROOT
from tests.end_to_end.vpn import Hub
from tests.lab.hosts import Host
from tests.trials.lemonldap import PASSWORD, LemonLdap, start_nginx
from tests.trials.portal import administrator, assert_nowhere, click, private_key_in, scan
from tests.trials.portal_company import CLIENT_SECRET, ISSUER, SERVER, URL, Company
from tests.waiting import at_leisure


class ProxiedCompany(Company):
    """Each hub has nginx with the manual's recipe, and the provider is LemonLDAP::NG."""

    def __init__(self, directory: Path, recheck: int) -> None:
        super().__init__(directory, LemonLdap)
        self.recheck = recheck

    def _services(self) -> list[dict[str, Any]]:
        *others, portal = super()._services()
        del portal["tls_cert_file"], portal["tls_key_file"]
        portal["openid"]["recheck"] = f"{self.recheck}s"
        self._first_services = [*others, portal | {"listen": PROXY_SOCKET}]
        return self._first_services

    def _install(self, hub: Hub, host: Host, stack: ExitStack) -> None:
        super()._install(hub, host, stack)
        host.run("chmod", "0755", "/run")  # As on a real machine. A new tmpfs is open to all.
        manual = "".join(page.read_text() for page in (ROOT / "docs").rglob("portal*.md"))
        [recipe] = re.findall(r"^location / \{.*?^\}", manual, re.MULTILINE | re.DOTALL)
        start_nginx(host, self.nodes / f"{hub.node_id}-nginx", self.tls, recipe)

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

    def reconfigure(self, **openid: Any) -> None:
        """Give all hubs the first `openid` settings with these changes."""
        for hub in self.hubs:
            *others, portal = self._first_services
            hub.configure([*others, portal | {"openid": portal["openid"] | openid}])
            os.kill(hub.pid, signal.SIGHUP)

    def on_follower(self, *arguments: str) -> str:
        leader = self.hub()
        done = next(hub for hub in self.hubs if hub is not leader).cli(*arguments)
        assert done.returncode == 0, done.stderr
        print(done.stdout, end="")
        return done.stdout

    def kept_out(self) -> set[str]:
        return {each["owner"] for each in self.peers().values() if each["state"] != "active"}

    def warnings(self) -> set[str]:
        """Return the codes of the leader's warnings about the provider."""
        return set(re.findall(r"recheck_\w+", str(self.hub().status())))


def _cuts_off(company: ProxiedCompany, began: float, is_applied: Callable[[], object]) -> None:
    at_leisure(is_applied, "the change is applied", company.recheck)
    at_leisure(lambda: not company.phone_reaches(), "the phone is cut off")
    seconds = time.monotonic() - began
    assert seconds < company.recheck, seconds
    print(f"cut off after {seconds:.1f} s of {company.recheck} s")


def _keeps_everybody(company: ProxiedCompany, warning: str) -> None:
    """Watch for longer than the interval, and then under a new leader."""
    end = time.monotonic() + 1.2 * company.recheck
    at_leisure(lambda: company.kept_out() or time.monotonic() > end, "time", 2 * company.recheck)
    assert company.warnings() == {warning}
    company.revive(company.kill_leader())
    at_leisure(lambda: company.warnings() == {warning}, "the next leader warns too")
    at_leisure(company.phone_reaches, "the phone reaches the server")
    assert not company.kept_out()
    print(*re.findall("the provider .*", company.hub().cli("cluster", "status").stderr))


def _recovers(company: ProxiedCompany) -> None:
    at_leisure(lambda: not company.warnings(), "the warnings end", company.recheck)
    assert not company.kept_out()


def blocked(company: ProxiedCompany, files: dict[str, str], *, kills: bool = False) -> None:
    company.cluster.wait_healthy()
    company.provider.block("anna")
    began, killed = time.monotonic(), kills and company.kill_leader()
    _cuts_off(company, began, lambda: company.kept_out() == {"anna"})
    company.connect_phone(files["bob"])
    at_leisure(company.phone_reaches, "a colleague reaches the server")
    company.connect_phone(files["anna"])
    assert not any(company.phone_reaches() for _ in range(4)), "a new handshake fails too"
    if killed:
        company.revive(killed)
    company.provider.admit("anna", "everybody", "interns")
    company.sign_in("anna").context.close()


def failover(company: ProxiedCompany, files: dict[str, str]) -> None:
    blocked(company, files, kills=True)


def group(company: ProxiedCompany, _: dict[str, str]) -> None:
    def all_of(field: str) -> set[str]:
        return {each[field] for each in company.peers().values()}

    company.provider.admit("anna", "interns")
    _cuts_off(company, time.monotonic(), lambda: "unmatched" in all_of("group"))
    company.provider.admit("anna", "everybody", "interns")
    at_leisure(lambda: all_of("group") == {"staff"}, "the group is back", company.recheck)


def outage(company: ProxiedCompany, _: dict[str, str]) -> None:
    company.provider.stop()
    _keeps_everybody(company, "recheck_failed")
    company.provider.start()
    _recovers(company)


def directory(company: ProxiedCompany, _: dict[str, str]) -> None:
    company.provider.set_directory(is_up=False)
    _keeps_everybody(company, "recheck_grace")
    company.provider.set_directory(is_up=True)
    _recovers(company)


def client(company: ProxiedCompany, files: dict[str, str]) -> None:
    """A mistyped client that is rolled back costs no token."""
    company.reconfigure(client_id="nefai")
    at_leisure(lambda: "recheck_sign_in_due" in company.warnings(), "status warns")
    assert company.on_follower("portal", "rechecks").count("unchecked") == len(files)
    company.reconfigure()
    _recovers(company)
    blocked(company, files)


def claims(company: ProxiedCompany, files: dict[str, str]) -> None:
    """Renamed groups cut nobody off until an administrator confirms it, in the portal."""
    for account in files:
        company.provider.admit(account, "/everybody", "/interns")
    at_leisure(lambda: company.warnings() == {"recheck_grace"}, "status warns", 2 * company.recheck)
    assert "/everybody" in company.on_follower("portal", "rechecks")
    assert company.phone_reaches()
    page, _ = administrator(company)
    click(page, "See who, and why", "link")
    click(page, "Apply 2 held changes")
    assert company.kept_out() == files.keys()
    assert not company.phone_reaches()
    page.context.close()
    for account in files:
        company.provider.admit(account, "everybody", "interns")
    at_leisure(lambda: not company.kept_out(), "the next round admits them", company.recheck)


def move(company: ProxiedCompany, files: dict[str, str]) -> None:
    """A suspension follows to another issuer and back, and the others' devices keep working."""
    company.on_follower("person", "suspend", "bob")
    for issuers in ((ISSUER, f"{ISSUER}/new"), (f"{ISSUER}/new", ISSUER)):
        company.on_follower("person", "move", *issuers, "--yes")
        assert company.kept_out() == {"bob"}
        assert company.phone_reaches()
    company.on_follower("person", "resume", "bob")
    for account in files:
        company.sign_in(account).context.close()
    _recovers(company)


STEPS = {
    each.__name__: each
    for each in (blocked, group, failover, outage, directory, client, claims, move)
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", metavar="STEP", nargs="*", default=STEPS, help=", ".join(STEPS))
    parser.add_argument("--recheck", type=int, default=30, help="the interval, in seconds")
    parser.add_argument("--keep", type=Path, help="a new directory for the files and logs")
    options = parser.parse_args()
    with ExitStack() as stack:
        root = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        root.mkdir(parents=True, exist_ok=not options.keep)
        company = stack.enter_context(ProxiedCompany(root.absolute(), options.recheck))
        company.nefia("tunnel", "access", "allow", "staff", SERVER)
        stack.enter_context(company.provider)
        files = {account: company.hire(account) for account in ("anna", "bob")}
        for name in options.names:
            company.connect_phone(files["anna"])
            at_leisure(company.phone_reaches, "the phone reaches the server")
            print(f"{name}:", flush=True)
            STEPS[name](company, files)
        keys = [*map(private_key_in, files.values())]
        assert_nowhere(company, [CLIENT_SECRET, *company.provider.issued()], keys)
        assert not company.browser.complaints, company.browser.complaints
        assert not [hub.node_id for hub in company.hubs if "Traceback" in hub.log_text]


if __name__ == "__main__":
    main()
