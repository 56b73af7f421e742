"""A leaver's laptop goes to an intern, who later moves to finance. In Chromium, on real nodes."""

from __future__ import annotations

from tests.lab.tcp import connects
from tests.trials.portal_browser import Browser, Desk, click, expect, needs_browser
from tests.trials.portal_company import WEB, company_at, watch_portal
from tests.waiting import until

pytestmark = needs_browser

PAYROLL = "10.88.0.20"
POLICY = f"""
default: none
names: {{office: 10.88.0.0/24, payroll: {PAYROLL}}}
includes: {{finance: staff}}
rules:
  - {{group: staff, to: office, except: payroll}}
  - {{group: finance, to: payroll, ports: 443/tcp}}
"""


def test_a_leavers_file_stops_working_when_her_laptop_is_handed_on(tmp_path, timeouts):
    with company_at(tmp_path, timeouts) as company, Browser(company) as browser:
        company.form()
        watch_portal(company.site)
        company.server.run("ip", "address", "add", f"{PAYROLL}/24", "dev", "eth0")
        file = tmp_path / "access.yaml"
        file.write_text(POLICY)
        company.nefia("tunnel", "access", "apply", str(file))
        company.connect_phone(company.nefia("tunnel", "add", "laptop", "--group=finance"))
        for name in ("Lea", "Ivy"):
            company.nefia("person", "add", name)
        company.nefia("person", "set", "Ivy", "--group=staff")
        company.nefia("person", "assign", "Lea", "laptop")
        until(lambda: connects(company.phone, PAYROLL, WEB), "the laptop reaches payroll")
        desk = Desk(browser, "phone")

        desk.follow("People", "Lea")
        desk.follow("End all access")
        click(desk.page, "End all access")
        desk.follow("laptop", "Give to a person")
        click(desk.page, "Give it to Ivy")
        expect(desk.page.get_by_label("Drop its own group finance")).to_be_checked()
        expect(desk.page.get_by_text("If it keeps its key")).to_be_hidden()
        desk.sees("office except payroll", "handover")
        click(desk.page, "Give it to Ivy")
        desk.sees("Needs a new file", "handed-on")
        assert not company.phone_reaches()

        desk.follow("Send a new file")
        click(desk.page, "Create link")
        browser.accept(desk.page.locator("#link").inner_text())
        assert not connects(company.phone, PAYROLL, WEB)

        desk.follow("Groups", "staff")
        click(desk.page, "Tick all")
        desk.submit("Move", {"Move the ticked people to the group": "finance"})
        desk.sees(f"This opens {PAYROLL} (payroll) on 443/tcp to laptop of Ivy", "move")
        assert not connects(company.phone, PAYROLL, WEB)
        click(desk.page, "Confirm")
        until(lambda: connects(company.phone, PAYROLL, WEB), "Ivy reaches payroll")
