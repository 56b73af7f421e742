"""What becomes of a leaver and their laptop, in Chromium at a phone's width, on real nodes."""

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
        company.nefia("person", "assign", "Lea", "laptop", "--keep-key")
        until(lambda: connects(company.phone, PAYROLL, WEB), "the laptop reaches payroll")
        desk = Desk(browser, "phone")

        desk.follow("People", "Lea")
        desk.follow("End all access")
        click(desk.page, "End all access")
        desk.follow("laptop", "Give to a person")
        click(desk.page, "Give it to Ivy")
        expect(desk.page.get_by_text("loses its key")).to_be_visible()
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


def test_the_right_laptop_and_a_suspended_persons_router_pass_nothing(tmp_path, timeouts):
    with company_at(tmp_path, timeouts) as company, Browser(company) as browser:
        company.form()
        watch_portal(company.site)
        file = tmp_path / "access.yaml"
        file.write_text(POLICY)
        company.nefia("tunnel", "access", "apply", str(file))
        company.nefia("tunnel", "add", "laptop", "--owner=Lea", "--group=staff", "--expires=1s")
        until(lambda: company.peers()["laptop"]["state"] == "expired", "Lea's laptop has expired")
        company.connect_phone(
            company.nefia("tunnel", "add", "laptop", "--owner=Ivy", "--group=staff")
        )
        until(company.phone_reaches, "Ivy's laptop reaches the server")
        desk = Desk(browser, "phone")

        desk.sees("Expired", "namesakes")
        expect(desk.page.get_by_text("office except payroll").first).to_be_visible()
        desk.page.locator("tr", has_text="Lea").get_by_role(
            "link", name="laptop", exact=True
        ).click()
        desk.follow("Remove")
        desk.sees("It belongs to Lea", "remove")
        click(desk.page, "Remove device")
        desk.sees("laptop was removed", "removed")
        assert company.phone_reaches()
        desk.follow("laptop", "It is lost")
        desk.sees("It belongs to Ivy", "lost")
        click(desk.page, "Revoke key and create link")
        desk.sees("The old key is revoked", "revoked")
        assert not company.phone_reaches()

        routed = "--allowed-ips=10.77.0.50/32,192.168.9.0/24"
        router = company.nefia("tunnel", "add", "router", "--person=Ivy", routed)
        company.connect_phone(router)
        until(company.phone_reaches, "the router reaches the server")
        company.nefia("person", "suspend", "Ivy")
        desk.follow("Devices", "router", "Disable")
        click(desk.page, "Disable device")
        desk.sees("Also disabled", "router")
        company.nefia("person", "resume", "Ivy")
        company.connect_phone(router)
        assert not company.phone_reaches()
        company.nefia("tunnel", "enable", "router")
        company.connect_phone(router)
        until(company.phone_reaches, "only an operator lets the router back in")


LEAVER = "Maximiliane Oberhuber-Schmidt"
LEAVERS_DEVICE = "maximiliane.oberhuber@example.com"
CUT_SHORT = """[...document.querySelectorAll("main *, .person span")]
    .filter((it) => getComputedStyle(it).textOverflow == "ellipsis")
    .filter((it) => it.scrollWidth > it.clientWidth)
    .map((it) => it.textContent)"""


def test_a_leaver_stays_out_of_a_list_that_outlasts_a_failover(tmp_path, timeouts):
    with company_at(tmp_path, timeouts) as company, Browser(company) as browser:
        company.form()
        watch_portal(company.site)
        file = tmp_path / "access.yaml"
        file.write_text(POLICY)
        company.nefia("tunnel", "access", "apply", str(file))
        company.nefia("tunnel", "add", LEAVERS_DEVICE, "--group=external-consultants-munich")
        company.nefia("tunnel", "add", "spare")
        company.nefia("person", "unassign", "spare", "--drop-group")
        company.nefia("person", "add", LEAVER)
        company.nefia("person", "assign", LEAVER, LEAVERS_DEVICE, "--keep-key")
        desk = Desk(browser, "phone")

        desk.follow("People", LEAVER, "End all access")
        desk.sees("These devices stop working at once", "end-all-access")
        click(desk.page, "End all access")
        desk.sees("is suspended", "suspended")
        desk.follow("Devices")
        desk.sees("Person suspended", "devices")
        assert desk.page.evaluate(CUT_SHORT) == []

        company.nefia("person", "remove", LEAVER)
        desk.follow("People", LEAVER, "Rename")
        desk.sees("former name", "rename")
        desk.submit("Rename", {"New name": "Left in May"})
        desk.follow("Delete")
        desk.sees("They stay refused", "delete")
        click(desk.page, "Delete")
        desk.sees("Left in May was deleted", "deleted")
        desk.follow("Add person")
        desk.submit("Add person", {"Name": "Oberhuber-Schmidt, Maximiliane"})
        desk.sees("This is somebody else", "namesake")

        desk.follow("Invitations", "Invite many")
        rows = f"Name,Email\n{LEAVER},\n{LEAVER},max@example.com\nZoe,\nYan,"
        desk.submit("Preview", {"People": rows, "Group": "finance"})
        desk.sees("Create 2 invitations, or up to 3?", "preview")
        click(desk.page, "Create links")
        desk.sees("2 invitations created", "links")
        links = desk.page.locator("code.link").all_inner_texts()
        company.fail_over()
        desk.page.reload()
        expect(desk.page.locator("code.link")).to_have_text(links)
        desk.follow("History")
        desk.sees("to the invited Zoe, the invited Yan", "history")
