"""An administrator looks after the machines in Chromium, at both widths, on three real nodes.

A real SSH session through the hub must outlast it all. Only the sign-in link and the phone's
invitation come from a shell.
"""

import socket

import pytest

from tests.lab import faults
from tests.lab.hosts import needs
from tests.lab.machines.base import Machine
from tests.lab.ssh import SSH_PROGRAMS, ssh_from, start_sshd
from tests.trials.portal_browser import VIEWPORTS, Browser, Desk, click, expect, needs_browser
from tests.trials.portal_company import SERVER, URL, PortalCompany, company_at, link_in
from tests.waiting import until

pytestmark = [*needs_browser, needs(*SSH_PROGRAMS)]

SSH_SERVER = "10.88.0.101"
MAX_PHONE_HEADER_PIXELS = 135
"""The brand, and two rows of tabs."""
MAX_PHONE_FIRST_DEVICE_PIXELS = 590


def echoes(session: socket.socket) -> bool:
    session.sendall(b"x")
    return session.recv(1) == b"x"


class Caretaker(Desk):
    def eventually_sees(self, text: str, name: str) -> None:
        def is_shown() -> bool:
            self.page.goto(f"{URL}/machines")
            return text in self.page.locator("main").inner_text()

        until(is_shown, f"the page says: {text}", pause=1)
        self.sees(text, name)

    def row(self, node_id: str):
        return self.page.get_by_role("row").filter(has_text=f"{node_id}")

    def check_the_list_of_devices(self) -> None:
        self.follow("Devices")
        self.sees("Survives 1 node failure", "devices")
        if self.width == "phone":
            header = self.page.locator("header").bounding_box()["height"]
            top = self.page.locator("tbody tr").first.bounding_box()["y"]
            print(f"on a phone, the header has {header:.0f} px, and the devices begin at {top:.0f}")
            assert header <= MAX_PHONE_HEADER_PIXELS
            assert top <= MAX_PHONE_FIRST_DEVICE_PIXELS
        self.follow("phone")
        self.sees("Since the hub started", "device")
        assert "zone=" in self.page.evaluate("document.cookie")

    def maintain(self, machine: Machine) -> None:
        company = self.company
        node_id = machine.node_id
        self.follow(f"Maintain {node_id}")
        self.sees("until you end its maintenance", "confirmation")
        click(self.page, "Begin maintenance")
        expect(self.page).to_have_url(f"{URL}/machines")
        expect(self.row(node_id).first).to_contain_text("In maintenance")
        assert company.hub() is not machine
        with faults.stop(machine):
            self.eventually_sees("Off for maintenance", "in-maintenance")
        company.cluster.wait_healthy()
        self.follow(f"End maintenance of {node_id}")
        click(self.page, "End maintenance")
        self.eventually_sees("survives the failure of 1 machine", "machines")

    def find_a_dead_machine(self) -> None:
        company = self.company
        dead = company.site.settle()
        with faults.kill(dead):
            company.hub()
            self.eventually_sees(f"{dead.node_id} is down, or cut off", "down")
            advice = self.page.get_by_text("For whoever runs the machines").first
            expect(advice).to_be_hidden()
            self.page.locator("[data-code=member_unreachable] summary").click()
            expect(advice).to_be_visible()
            expect(self.row(dead.node_id).first).to_contain_text("Unreachable")
            expect(self.page.locator("#failovers")).to_contain_text(f"{dead.node_id} to")
            for other in company.site.others(dead):
                self.follow("Machines", f"Maintain {other}")
                self.sees("The VPN would stop without this machine", "refused")
                expect(self.page.get_by_role("button", name="Begin maintenance")).to_have_count(0)
        company.cluster.wait_healthy()

    def keep_strangers_out(self) -> None:
        stranger = self.browser.person()
        for path in ("/machines", "/machines/hub", "/machine/maintain?id=node-1"):
            assert stranger.goto(URL + path).status == 403
            assert "node-" not in stranger.content()


@pytest.fixture
def company(tmp_path, timeouts):
    with company_at(tmp_path, timeouts) as company:
        company.portal["maintenance"] = True
        company.send_from_virtual_ip()
        company.form()
        company.nefia("tunnel", "access", "allow", "sales", SERVER, "--default", "any")
        company.nefia("tunnel", "log", "keep", "30d")
        start_sshd(company.add_server(SSH_SERVER), company.directory, SSH_SERVER)
        yield company


@pytest.mark.parametrize("width", VIEWPORTS)
def test_ssh_outlasts_the_maintenance_of_each_machine_and_a_dead_one(company: PortalCompany, width):
    browser = company.site.add(Browser(company))
    browser.accept(link_in(company.nefia("tunnel", "invite", "phone", "--owner", "Pat")))
    company.site.add_client(SERVER, on=company.phone)
    with ssh_from(company.phone, company.directory, "cat", address=SSH_SERVER) as session:
        desk = Caretaker(browser, width)
        assert echoes(session)
        desk.eventually_sees("survives the failure of 1 machine", "machines")
        first = company.hub()
        for machine in (first, *company.site.others(first)):
            desk.maintain(machine)
            assert echoes(session), f"after the maintenance of {machine}"
        desk.find_a_dead_machine()
        assert echoes(session)
        desk.eventually_sees("survives the failure of 1 machine", "machines")
        desk.check_the_list_of_devices()  # The last failover takes room there.
        desk.keep_strangers_out()
