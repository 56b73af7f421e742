"""Take the manual's pictures again, of three real nodes after a failover. It needs root.

python -m tests.trials.pictures [DIRECTORY]

Run it on an idle machine, since the pictures show how long the failover took.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import expect

from tests import ROOT
from tests.end_to_end.vpn import Hub, address_service
from tests.lab.hosts import Host
from tests.trials.portal import administrator
from tests.trials.portal_company import SERVER, WEB, Company
from tests.waiting import until

OFFICE_IP = "10.88.0.10"
HTTP_PORT = 9780
WIDTH = 1120

CONNECTED = {
    "design-laptop": ("--owner", "Design team", "--group", "staff"),
    "sales-phone": ("--owner", "Sales team", "--group", "staff"),
    "auditor-laptop": ("--owner", "Auditors", "--group", "contractors", "--expires", "30d"),
}
UNUSED = {
    "reception-tablet": ("--owner", "Reception", "--group", "staff"),
    "lost-phone": ("--owner", "Warehouse", "--group", "staff"),
}


class CompanyWithStatusPage(Company):
    def _services(self) -> list[dict]:
        """The gateway sends from a virtual IP, as that of a new hub does."""
        address, tunnel, portal = super()._services()
        office = address_service("office-address", f"{OFFICE_IP}/24") | {"interface": "eth1"}
        return [address, office, tunnel | {"nat_source": OFFICE_IP}, portal]

    def _install(self, hub: Hub, host: Host, stack: ExitStack) -> None:
        values = json.loads(hub.config.read_text())
        values["http"] = {"listen": f"0.0.0.0:{HTTP_PORT}"}
        hub.config.write_text(json.dumps(values))
        super()._install(hub, host, stack)


def add_devices(company: Company) -> dict[str, str]:
    """Return each device's file by its name."""
    company.nefia("tunnel", "access", "allow", "staff", "10.88.0.0/24")
    company.nefia("tunnel", "access", "allow", "contractors", SERVER, "--port", f"{WEB}/TCP")
    company.nefia("tunnel", "log", "keep", "30d")
    devices = CONNECTED | UNUSED
    files = {name: company.nefia("tunnel", "add", name, *devices[name]) for name in devices}
    company.nefia("tunnel", "disable", "lost-phone")
    return files


def connect(company: Company, file: str) -> None:
    """One phone plays all devices. Each still counts as connected when the next has its turn."""
    company.connect_phone(file)
    until(company.phone_reaches, "the device reaches the server")


def picture_portal(company: Company, picture: Path) -> None:
    page, _ = administrator(company)
    page.set_viewport_size({"width": WIDTH, "height": 720})
    expect(page.locator("main")).to_contain_text(f"{len(CONNECTED)} of {len(CONNECTED | UNUSED)}")
    page.screenshot(path=picture)


def picture_status(company: Company, picture: Path) -> None:
    follower = next(hub for hub in company.hubs if hub is not company.hub())
    number = company.hubs.index(follower) + 1
    page = company.browser.person(viewport={"width": WIDTH, "height": 600})
    page.goto(f"http://192.0.2.{number}:{HTTP_PORT}/")
    expect(page.locator("body")).to_contain_text(f"Peers of wg0: {len(CONNECTED)} of")
    peers = page.locator("#tunnels").bounding_box()
    upper_part = {"x": 0, "y": 0, "width": WIDTH, "height": peers["y"] + peers["height"] + 10}
    page.screenshot(path=picture, full_page=True, clip=upper_part)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", nargs="?", type=Path, default=ROOT / "docs")
    pictures = parser.parse_args().directory
    with (
        tempfile.TemporaryDirectory() as temporary,
        CompanyWithStatusPage(Path(temporary)) as company,
    ):
        files = add_devices(company)
        company.revive(company.kill_leader())
        for name in CONNECTED:
            connect(company, files[name])
        picture_status(company, pictures / "live-page.png")
        picture_portal(company, pictures / "portal.png")


if __name__ == "__main__":
    main()
