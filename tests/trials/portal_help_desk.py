"""The help desk's daily jobs in Chromium, at desktop and phone width, on three real nodes.

python -m tests.trials.portal_help_desk [--screenshots DIRECTORY]
"""

from __future__ import annotations

import argparse
import csv
import os
import re
import signal
import tempfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from playwright.sync_api import expect

from tests.processes import lives
from tests.trials.portal import (
    PHONE,
    accept,
    administrator,
    assert_nowhere,
    click,
    private_key_in,
)
from tests.trials.portal_company import SERVER, URL, WEB, Company
from tests.waiting import until

VIEWPORTS = {"desktop": {"width": 1280, "height": 800}, "phone": PHONE["viewport"]}
GUEST, OTHER = "guest@example.com", "somebody.with.a.long.name@example.com"
PASTED = f"Name\tE-mail\tGroup\tRoom\nA Guest\t{GUEST}\tsales\t7\nAnother\t{OTHER}\t\t9\n"


class Desk:
    """Only the rules and the first sign-in link come from a shell."""

    def __init__(self, company: Company, width: str, screenshots: Path) -> None:
        self.company, self.width, self.screenshots = company, width, screenshots
        company.nefia("tunnel", "access", "allow", "sales", SERVER, "--port", f"{WEB}/TCP")
        self.page, _ = administrator(company)
        self.page.set_viewport_size(VIEWPORTS[width])

    def sees(self, text: str, name: str) -> None:
        expect(self.page.locator("main")).to_contain_text(text)
        self.page.screenshot(path=self.screenshots / f"{self.width}-{name}.png", full_page=True)
        assert self.page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name

    def follow(self, *links: str) -> None:
        for each in links:
            click(self.page, each, "link")
            self.page.wait_for_load_state()

    def submit(self, button: str, typed: dict[str, str]) -> None:
        for label, text in typed.items():
            self.page.get_by_label(label, exact=True).fill(text)
        click(self.page, button)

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
        guest, file = accept(company, link)
        guest.context.set_offline(True)
        click(guest, "Download the file")
        expect(guest.get_by_role("alert")).to_contain_text("Keep this page open")
        guest.context.set_offline(False)
        self.follow("Devices", GUEST)
        click(self.page, "Disable")  # So the next leader has no handshake of its own.
        expect(self.page.locator("#state")).to_have_text("Disabled")
        company.revive(company.kill_leader())
        company.hub()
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
        click(page, f"Give it to {GUEST}")

    def manage_a_person(self, file: str) -> None:
        self.follow("Access")
        self.sees(f"{WEB}/tcp", "access")
        self.submit("Search", {"Search": "example"})
        self.sees("2 devices", "people")
        self.follow(GUEST)
        self.sees("Its group sales is set for the device", "person")
        day = f"{datetime.now(UTC) + timedelta(3):%Y-%m-%d}"
        self.submit("Save", {"Group": "interns", "Access ends": day, "Most devices": "2"})
        self.sees("Its group interns is set for the person, and has no rules", "bound")
        assert not self.company.phone_reaches()
        self.submit("Save", {"Group": ""})
        self.reconnect(file)
        click(self.page, "End all access")
        self.sees("The person is suspended", "suspended")
        assert not self.company.phone_reaches()
        click(self.page, "Resume")
        self.reconnect(file)
        click(self.page, "End all access")
        self.follow("Remove devices")
        click(self.page, "Remove devices")
        self.sees("has no devices left", "removed")
        assert not self.company.peers()
        self.follow("History")
        self.sees("group: interns", "history")
        expect(self.page.locator("tr", has_text="is renamed")).to_contain_text("helpdesk")


def freeze(company: Company) -> None:
    hub = company.hub()
    listener = hub.host.run("ss", "-Hltnp", "sport = :443")
    pid, began = int(re.search(r"pid=(\d+)", listener)[1]), time.monotonic()
    assert str(company.directory) in Path(f"/proc/{pid}/cmdline").read_text()
    os.kill(pid, signal.SIGSTOP)
    until(lambda: "portal_silent" in str(hub.status()), "status warns")
    print(f"status warns of a frozen portal after {time.monotonic() - began:.1f} s")
    until(lambda: not lives(pid), "the frozen portal is ended")
    assert company.hub() is hub
    assert "portal_silent" not in str(hub.status())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--screenshots", type=Path, help="a directory in which to leave them")
    options = parser.parse_args()
    for width in VIEWPORTS:
        with tempfile.TemporaryDirectory() as directory, Company(Path(directory)) as company:
            desk = Desk(company, width, options.screenshots or Path(directory))
            file = desk.download_across_a_failover(desk.invite())
            desk.tidy_devices()
            desk.manage_a_person(file)
            freeze(company)
            assert_nowhere(company, [], [private_key_in(file)])
            assert not company.browser.complaints, company.browser.complaints
            assert not [hub.node_id for hub in company.hubs if "Traceback" in hub.log_text]
            print(f"all daily jobs are done at {width} width")


if __name__ == "__main__":
    main()
