"""The help desk's daily jobs in Chromium, at desktop and phone width, on three real nodes."""

import csv
import os
import re
import signal
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.lab.tcp import connects
from tests.processes import lives
from tests.trials.portal_browser import VIEWPORTS, Browser, Desk, click, expect, needs_browser
from tests.trials.portal_company import (
    SERVER,
    SSH,
    URL,
    WEB,
    PortalCompany,
    company_at,
    link_in,
    private_key_in,
    watch_portal,
)
from tests.waiting import until

pytestmark = needs_browser

GUEST = "guest@example.com"
OTHER = "somebody.with.a.long.name@example.com"
PASTED = f"Name\tE-mail\tGroup\tRoom\nA Guest\t{GUEST}\tsales\t7\nAnother\t{OTHER}\t\t9\n"
PAYROLL = "10.88.0.20"


class HelpDesk(Desk):
    """Each job builds on the devices and people that the earlier jobs have left."""

    def invite(self) -> str:
        self.follow("Invitations", "Invite many")
        self.submit("Preview", {"People": PASTED.replace("sales", "field sales")})
        self.sees("Line 2 has the group", "paste")
        self.submit("Preview", {"People": PASTED})
        self.sees("Reaches nothing", "preview")
        click(self.page, "Create links")
        self.sees("2 invitations created", "links")
        with self.page.expect_download() as download:
            click(self.page, "Download the links")
        rows = csv.DictReader(download.value.path().read_text("utf-8-sig").splitlines())
        return next(rows)["Link"]

    def download_across_a_failover(self, link: str) -> str:
        company = self.company
        guest, file = self.browser.accept(link)
        guest.context.set_offline(True)
        click(guest, "Download the file")
        expect(guest.get_by_role("alert")).to_contain_text("Keep this page open")
        guest.context.set_offline(False)
        self.follow("Devices", GUEST)
        click(self.page, "Disable")  # So the next leader has no handshake of its own.
        expect(self.page.locator("#state")).to_have_text("Disabled")
        company.fail_over()
        with guest.expect_download() as download:
            click(guest, "Download the file")
        assert download.value.path().read_bytes().strip() == file.encode().strip()
        self.page.reload()
        expect(self.page.locator("main")).not_to_contain_text("Never used")
        click(self.page, "Enable")
        self.reconnect(file)
        return file

    def reconnect(self, file: str) -> None:
        self.company.connect_phone(file)
        until(self.company.phone_reaches, "the phone reaches the server")

    def tidy_devices(self) -> None:
        page = self.page
        self.follow("Rename")
        self.submit("Rename", {"New name": "sales phone"})
        self.sees("sales-phone was renamed", "device")
        assert self.company.phone_reaches()
        self.follow("Devices", "Add device")
        self.submit("Add device", {"Device name": "kiosk"})
        self.sees("Download the file", "handout")
        page.goto(URL)
        expect(page.locator("tbody th a")).to_have_text(["sales-phone", "kiosk"])
        page.get_by_label("Sort").select_option(label="By last seen")
        click(page, "Search")
        expect(page.locator("tbody th a")).to_have_text(["kiosk", "sales-phone"])
        self.sees("Never used", "devices")
        page.get_by_label("Show").select_option(label="Never used")
        click(page, "Search")
        expect(page.locator("tbody th a")).to_have_text(["kiosk"])
        self.follow("kiosk", "Give to a person")
        self.sees("Whose device", "assign")
        click(page, "Give it to A Guest")
        page.get_by_label("End its key").uncheck()  # The guest has had the kiosk all along.
        click(page, "Give it to A Guest")

    def manage_a_person(self, file: str) -> None:
        self.follow("Access")
        self.sees(f"{WEB}/tcp", "access")
        self.submit("Search", {"Search": "example"})
        self.sees("2 devices", "people")
        self.follow("A Guest")
        self.sees("Its group sales is set for the person", "person")
        day = f"{datetime.now(UTC) + timedelta(3):%Y-%m-%d}"
        self.submit("Save", {"Group": "interns", "Access ends": day, "Most devices": "2"})
        self.sees("Its group interns is set for the person, and has no rules", "bound")
        assert not self.company.phone_reaches()
        self.submit("Save", {"Group": "sales"})
        self.reconnect(file)
        self.follow("End all access")
        click(self.page, "End all access")
        self.sees("The person is suspended", "suspended")
        assert not self.company.phone_reaches()
        click(self.page, "Resume")
        self.reconnect(file)
        self.follow("End all access")
        click(self.page, "End all access")
        self.follow("Remove devices")
        click(self.page, "Remove devices")
        self.sees("has no devices left", "removed")
        assert not self.company.peers()
        self.follow("History")
        self.sees("the group is interns", "history")
        expect(self.page.locator("tr", has_text="is renamed")).to_contain_text("helpdesk")

    def link(self) -> str:
        return self.page.locator("#link").inner_text().strip()

    def set_up(self, link: str) -> str:
        """Use a link, without connecting the device, and return its file."""
        page = self.browser.person(viewport=VIEWPORTS[self.width])
        page.goto(link)
        click(page, "Set up this device")
        return page.locator("#file").text_content()

    def invite_a_contractor_with_two_devices(self) -> None:
        day = f"{datetime.now(UTC) + timedelta(30):%Y-%m-%d}"
        self.follow("Devices", "Invite")
        self.sees("Who is it for?", "whom")
        self.submit("Continue", {"Person": "Gina Roe"})
        self.sees("This is a new person", "invite")
        self.submit("Create link", {"Device name": "laptop", "Group": "sales", "Access ends": day})
        self.sees("to Gina Roe", "invited")
        self.set_up(self.link())
        self.follow("Devices", "Invite")
        self.submit("Continue", {"Person": "gina roe"})
        self.sees("1 device", "whom-known")
        self.follow("Invite Gina Roe")
        self.submit("Create link", {"Device name": "phone"})
        self.browser.accept(self.link())
        assert not self.company.phone_reaches(SSH)
        laptop, phone = (self.company.peers()[name] for name in ("laptop", "phone"))
        assert phone["expires_at"][:10] == laptop["expires_at"][:10] == day

    def replace_a_lost_phone(self) -> None:
        self.follow("Devices", "phone", "It is lost")
        self.sees("Its key stops working now", "lost")
        second_tab = self.page.context.new_page()
        second_tab.goto(self.page.url)
        click(self.page, "Revoke key and create link")
        self.sees("The old key is revoked", "lost-link")
        assert not self.company.phone_reaches()
        self.browser.accept(self.link())
        key = self.company.peers()["phone"]["public_key"]
        click(second_tab, "Revoke key and create link")
        expect(second_tab.get_by_role("status")).to_contain_text("out of date")
        assert self.company.peers()["phone"]["public_key"] == key
        second_tab.close()

    def hand_out_a_new_name_server(self) -> None:
        self.follow("Access", "Name servers")
        self.submit("Save", {"Name servers and search domains": SERVER})
        self.sees("which the access rules drop for the group sales", "name-server-dropped")
        ports = ("--port", "53/udp", "--port", "53/tcp")
        self.company.nefia("tunnel", "access", "allow", "sales", SERVER, *ports)
        click(self.page, "Save")
        self.sees("DNS", "outdated")
        click(self.page, "Create 2 links")
        self.sees("Gina Roe", "new-files")
        assert self.company.phone_reaches()
        laptop, phone = self.page.locator("code.link").all_inner_texts()
        assert f"DNS = {SERVER}" in self.set_up(laptop)
        self.company.fail_over()
        file = self.set_up(phone)
        assert not self.company.phone_reaches()
        self.reconnect(file.replace(f"DNS = {SERVER}\n", ""))  # The phone has no resolvconf.
        self.follow("Invitations", "Replace outdated files")
        self.sees("No device has an outdated file", "up-to-date")

    def dismiss_a_leaver_with_an_overlooked_device(self) -> None:
        self.follow("Devices", "Add device")
        self.submit("Add device", {"Device name": "tablet", "Group": "sales"})
        self.sees("Download the file", "handout")
        self.company.nefia("tunnel", "disable", "tablet")
        expect(self.page.locator("#connection")).to_contain_text("disabled")
        self.company.nefia("tunnel", "enable", "tablet")
        expect(self.page.locator("#connection")).to_contain_text("Waiting")
        self.page.goto(URL)
        self.follow("People", "Gina Roe")
        self.follow("End all access")
        click(self.page, "End all access")
        self.sees("is suspended", "suspended")
        assert not self.company.phone_reaches()
        self.follow("People", "Assign devices")
        self.submit("Preview", {"Devices and people": "tablet, Gina Roe"})
        self.page.get_by_label("Who is Gina Roe?").select_option(index=1)
        click(self.page, "Preview")
        self.sees("Becomes disabled", "assignments")
        self.page.get_by_label("Who has had the marked devices").select_option("keep")
        click(self.page, "Assign devices")
        self.sees("3 devices", "assigned")
        assert {each["state"] for each in self.company.peers().values()} == {"disabled"}

    def answer_an_auditor(self) -> None:
        """The leaver's phone has had new keys, and the hub several leaders."""
        today = datetime.now(UTC).date()
        self.follow("People", "Gina Roe", "When this person was connected")
        self.submit("Search", {"From": str(today - timedelta(days=1)), "To": str(today)})
        self.sees("Gina Roe", "connections")
        expect(self.page.locator("tbody")).to_contain_text("phone")
        last_week = str(today - timedelta(days=7))
        self.submit("Search", {"From": last_week, "To": last_week})
        self.sees("No connection matches", "no-connections")

    def change_rules(self, link: str, typed: dict[str, str], effect: str) -> None:
        name = "-".join(link.lower().split()[:2]).rstrip(":")
        self.follow("Access", link)
        self.sees("Show the effect", f"{name}-form")
        self.submit("Show the effect", typed)
        self.sees(effect, f"{name}-effect")
        click(self.page, "Confirm")
        self.sees("The access rules were changed", "rules")

    def keep_staff_from_payroll(self) -> None:
        company = self.company
        company.server.run("ip", "address", "add", f"{PAYROLL}/24", "dev", "eth0")
        self.change_rules("Add rule", {"Group": "staff", "May reach": "10.88.0.0/24"}, "Gains")
        company.nefia("tunnel", "defaults", "--unset", "dns")
        self.browser.accept(
            link_in(
                company.nefia("tunnel", "invite", "Fred", "--owner", "Fred", "--group", "staff")
            )
        )
        until(lambda: connects(company.phone, PAYROLL, WEB), "staff reach payroll")

        self.change_rules("Add name", {"Name": "payroll", "Stands for": PAYROLL}, "Nobody gains")
        self.change_rules("Change staff: 10.88.0.0/24", {"Except": "payroll"}, f"Loses {PAYROLL}")
        assert not connects(company.phone, PAYROLL, WEB)
        until(company.phone_reaches, "staff reach the rest of the office")
        self.change_rules("Include a group", {"Group": "finance", "Includes": "staff"}, "except")
        self.change_rules("Add rule", {"Group": "finance", "May reach": "payroll"}, "Gains")
        self.follow("People", "Fred")
        self.submit("Save", {"Group": "finance"})
        self.sees(f"This opens {PAYROLL} (payroll) to Fred", "asks-first")
        click(self.page, "Confirm")
        self.sees("changed the group of these devices: Fred", "regrouped")
        until(lambda: connects(company.phone, PAYROLL, WEB), "finance reaches payroll")
        self.follow("Access")
        self.submit("Show who", {"Address or name": PAYROLL, "Port": f"{WEB}/tcp"})
        self.sees("Because finance may reach payroll", "who")
        expect(self.page.locator("tbody th")).to_have_text(["Fred"])
        expect(self.page.locator("#kept-out")).to_contain_text("staff")

    def renew_an_expired_device(self) -> None:
        company = self.company
        company.nefia("tunnel", "set", "Fred", "--expires", "1s", "--mtu", "1300")
        until(lambda: company.peers()["Fred"]["state"] == "expired", "the device has expired")
        self.follow("Devices")
        self.sees("Expired", "expired-in-list")
        self.follow("Extend Fred")
        self.sees("Its access ended", "expired")
        click(self.page, "Renew")
        self.sees("Fred was renewed", "renewed")
        self.follow("Devices")
        expect(self.page.get_by_text("Outdated file", exact=True).first).to_be_visible()


def freeze(company: PortalCompany) -> None:
    hub = company.hub()
    listener = hub.host.run("ss", "-Hltnp", "sport = :443")
    pid = int(re.search(r"pid=(\d+)", listener)[1])
    assert str(company.directory) in Path(f"/proc/{pid}/cmdline").read_text()
    os.kill(pid, signal.SIGSTOP)
    until(lambda: "portal_silent" in str(hub.status()), "status warns")
    until(lambda: not lives(pid), "the frozen portal is ended")
    assert company.hub() is hub
    assert "portal_silent" not in str(hub.status())


@pytest.mark.parametrize("width", VIEWPORTS)
def test_the_daily_jobs_take_effect_on_a_real_client(tmp_path, timeouts, width):
    with company_at(tmp_path, timeouts) as company, Browser(company) as browser:
        company.portal["edit_access"] = True
        company.form()
        watch_portal(company.site)
        company.nefia("tunnel", "access", "allow", "sales", SERVER, "--port", f"{WEB}/TCP")
        company.nefia("tunnel", "log", "keep", "30d")
        desk = HelpDesk(browser, width)
        file = desk.download_across_a_failover(desk.invite())
        desk.tidy_devices()
        desk.manage_a_person(file)
        desk.invite_a_contractor_with_two_devices()
        desk.replace_a_lost_phone()
        desk.hand_out_a_new_name_server()
        desk.dismiss_a_leaver_with_an_overlooked_device()
        desk.answer_an_auditor()
        desk.keep_staff_from_payroll()
        desk.renew_an_expired_device()
        freeze(company)
        company.assert_nowhere([], [private_key_in(file)])


OFFICE_POLICY = f"""
default: none
names: {{office: 10.88.0.0/24, payroll: {PAYROLL}, dc: [10.89.0.10, 10.89.0.11]}}
includes: {{finance: staff}}
rules:
  - {{group: staff, to: office, except: payroll}}
  - {{group: staff, to: 10.77.0.1, ports: [53/udp, 53/tcp]}}
  - group: staff
    to: dc
    ports: [88/tcp, 88/udp, 135/tcp, 389/tcp, 445/tcp, 464/tcp, 636/tcp]
    comment: Signing in to Windows
  - {{group: finance, to: payroll, ports: 443/tcp}}
  - {{group: guests, to: internet}}
  - {{group: ops, to: [office, dc], except: payroll, ports: [22/tcp, icmp]}}
"""


def test_a_new_group_never_gets_payroll_unannounced(tmp_path, timeouts):
    with company_at(tmp_path, timeouts) as company, Browser(company) as browser:
        company.portal["edit_access"] = True
        company.form()
        watch_portal(company.site)
        company.server.run("ip", "address", "add", f"{PAYROLL}/24", "dev", "eth0")
        file = tmp_path / "access.yaml"
        file.write_text(OFFICE_POLICY)
        company.nefia("tunnel", "access", "apply", str(file))
        company.nefia("tunnel", "defaults", "--dns", "10.77.0.1")
        company.connect_phone(company.nefia("tunnel", "add", "ida", "--group=interns", "--dns="))
        company.nefia("tunnel", "set", "ida", "--unset", "dns")
        desk = HelpDesk(browser, "phone")
        desk.follow("Access")
        desk.sees("Signing in to Windows", "six-rules")
        expect(desk.page.locator("#rules").get_by_role("link", name="Change")).to_have_count(8)

        desk.follow("Add rule")
        desk.submit("Show the effect", {"Group": "interns", "May reach": "office"})
        desk.sees(f"This opens {PAYROLL} (payroll)", "opens-payroll")
        file.write_text(OFFICE_POLICY + "expectations: [{only: finance, reaches: payroll}]")
        company.nefia("tunnel", "access", "apply", str(file))
        click(desk.page, "Confirm")
        desk.sees("only finance may reach payroll", "refused")
        desk.submit("Show the effect", {"Except": "payroll", "Comment": "Until September"})
        desk.sees("drop for the group interns", "missing-rule")
        click(desk.page, "Let interns ask 10.77.0.1")
        desk.sees("Gains 10.77.0.1 on 53/tcp, 53/udp", "with-missing-rule")
        click(desk.page, "Confirm")
        desk.sees("The access rules were changed", "eight-rules")

        until(company.phone_reaches, "the intern reaches the office")
        assert not connects(company.phone, PAYROLL, WEB)
        assert "comment: Until September" in company.nefia("tunnel", "access", "export").replace(
            '"', ""
        )
