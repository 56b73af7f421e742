"""An administrator looks after the machines in Chromium, at both widths, on three real nodes.

    python -m tests.trials.portal_machines [--screenshots DIRECTORY]

A real SSH session through the hub must outlast it all. Only the sign-in link and the phone's
invitation come from a shell.
"""

from __future__ import annotations

import argparse
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import expect

from tests.end_to_end.vpn import address_service
from tests.lab.ssh import OPTIONS, SSHD, SSHD_PROGRAM
from tests.trials.portal import accept, click, link_in
from tests.trials.portal_company import SERVER, URL, Company
from tests.trials.portal_help_desk import VIEWPORTS, Desk
from tests.waiting import LIMIT_SECONDS, at_leisure, until

NAT_SOURCE = "10.88.0.10"
SSH_PORT = 2222
MAX_PHONE_HEADER_PIXELS = 110
"""The brand, and one row of tabs."""
MAX_PHONE_FIRST_DEVICE_PIXELS = 560


class MaintainedCompany(Company):
    def _services(self):
        address, tunnel, portal = super()._services()
        inside = address_service("inside", f"{NAT_SOURCE}/24") | {"interface": "eth1"}
        return [
            address,
            inside,
            tunnel | {"nat_source": NAT_SOURCE},
            portal | {"maintenance": True},
        ]


@contextmanager
def ssh_session(company: Company) -> Iterator[socket.socket]:
    key, settings = company.directory / "ssh-key", company.directory / "sshd_config"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    settings.write_text(SSHD.format(server=f"{SERVER}:{SSH_PORT}", key=key))
    company.server.run("mkdir", "-p", "/run/sshd")
    company.server.keep(SSHD_PROGRAM, "-D", "-f", str(settings))
    until(lambda: company.server.run("ss", "-Hltn", f"sport = :{SSH_PORT}"), "sshd listens")
    keyboard, terminal = socket.socketpair()
    options = ["-q", "-F", "none", "-i", str(key), f"-p{SSH_PORT}", *(f"-o{it}" for it in OPTIONS)]
    argv = [*company.phone.prefix, "ssh", *options, SERVER, "cat"]
    with keyboard, terminal, subprocess.Popen(argv, stdin=terminal, stdout=terminal) as client:
        keyboard.settimeout(LIMIT_SECONDS)
        try:
            yield keyboard
        finally:
            client.kill()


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

    def maintain(self, node_id: str) -> None:
        company = self.company
        [machine] = [each for each in company.hubs if each.node_id == node_id]
        self.follow(f"Maintain {node_id}")
        self.sees("until you end its maintenance", "confirmation")
        click(self.page, "Begin maintenance")
        expect(self.page).to_have_url(f"{URL}/machines")
        expect(self.row(node_id).first).to_contain_text("In maintenance")
        assert company.hub() is not machine
        machine.stop()
        self.eventually_sees("Off for maintenance", "in-maintenance")
        company.revive(machine)
        self.follow(f"End maintenance of {node_id}")
        click(self.page, "End maintenance")
        self.eventually_sees("survives the failure of 1 machine", "machines")

    def find_a_dead_machine(self) -> None:
        company = self.company
        dead = company.kill_leader()
        at_leisure(lambda: company.hub() is not dead, "the hub has moved")
        self.eventually_sees("What to do", "down")
        expect(self.row(dead.node_id).first).to_contain_text("Down")
        expect(self.page.locator("#failovers")).to_contain_text(f"{dead.node_id} to")
        for other in {each.node_id for each in company.hubs} - {dead.node_id}:
            self.follow("Machines", f"Maintain {other}")
            self.sees("The VPN would stop without this machine", "refused")
            expect(self.page.get_by_role("button", name="Begin maintenance")).to_have_count(0)
        company.revive(dead)

    def keep_strangers_out(self) -> None:
        stranger = self.company.browser.person()
        for path in ("/machines", "/machines/hub", "/machine/maintain?id=node-1"):
            assert stranger.goto(URL + path).status == 403
            assert "node-" not in stranger.content()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--screenshots", type=Path, help="a directory in which to leave them")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, MaintainedCompany(Path(directory)) as company:
        accept(company, link_in(company.nefia("tunnel", "invite", "phone")))
        company.nefia("tunnel", "access", "default", "any")
        with ssh_session(company) as session:
            for width in VIEWPORTS:
                desk = Caretaker(company, width, options.screenshots or Path(directory))
                assert echoes(session)
                desk.eventually_sees("survives the failure of 1 machine", "machines")
                desk.check_the_list_of_devices()
                desk.follow("Machines")
                first = company.hub()
                for hub in (first, *(each for each in company.hubs if each is not first)):
                    desk.maintain(hub.node_id)
                    assert echoes(session)
                desk.find_a_dead_machine()
                assert echoes(session)
                desk.keep_strangers_out()
                print(f"all three machines are maintained at {width} width, and ssh goes on")
        assert not company.browser.complaints, company.browser.complaints
        assert not [hub.node_id for hub in company.hubs if "Traceback" in hub.log_text]


if __name__ == "__main__":
    main()
