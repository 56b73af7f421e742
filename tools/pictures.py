"""Take the manual's pictures again, of three real nodes after a failover. It needs root.

python -m tools.pictures [DIRECTORY]

Run it on an idle machine, since the pictures show how long the failover took.
"""

import sys
import tempfile
from pathlib import Path

from tests import ROOT
from tests.trials.portal_browser import Browser, expect
from tests.trials.portal_company import SERVER, WEB, PortalCompany, company_at
from tests.waiting import until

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


def add_devices(company: PortalCompany) -> dict[str, str]:
    """Return each device's file by its name."""
    company.nefia("tunnel", "access", "allow", "staff", "10.88.0.0/24")
    company.nefia("tunnel", "access", "allow", "contractors", SERVER, "--port", f"{WEB}/TCP")
    company.nefia("tunnel", "log", "keep", "30d")
    devices = CONNECTED | UNUSED
    files = {name: company.nefia("tunnel", "add", name, *devices[name]) for name in devices}
    company.nefia("tunnel", "disable", "lost-phone")
    return files


def connect(company: PortalCompany, file: str) -> None:
    """One phone plays all devices. Each still counts as connected when the next has its turn."""
    company.connect_phone(file)
    until(company.phone_reaches, "the device reaches the server")


def picture_portal(browser: Browser, picture: Path) -> None:
    page, _ = browser.administrator()
    page.set_viewport_size({"width": WIDTH, "height": 720})
    expect(page.locator("main")).to_contain_text(f"{len(CONNECTED)} of {len(CONNECTED | UNUSED)}")
    page.screenshot(path=picture)


def picture_status(browser: Browser, picture: Path) -> None:
    site = browser.company.site
    follower = site.others(site.serving())[0]
    page = browser.person(viewport={"width": WIDTH, "height": 600})
    browser.own_hosts.add(f"{follower.ip}:{HTTP_PORT}")
    page.goto(f"http://{follower.ip}:{HTTP_PORT}/")
    expect(page.locator("body")).to_contain_text(f"Peers of wg0: {len(CONNECTED)} of")
    peers = page.locator("#tunnels").bounding_box()
    upper_part = {"x": 0, "y": 0, "width": WIDTH, "height": peers["y"] + peers["height"] + 10}
    page.screenshot(path=picture, full_page=True, clip=upper_part)


def main() -> None:
    pictures = Path(sys.argv[1]) if sys.argv[1:] else ROOT / "docs"
    with (
        tempfile.TemporaryDirectory() as temporary,
        company_at(Path(temporary), timeouts={}) as company,
        Browser(company) as browser,
    ):
        company.send_from_virtual_ip()
        company.site.configure(http={"listen": f"0.0.0.0:{HTTP_PORT}"})
        company.form()
        files = add_devices(company)
        company.fail_over()
        for name in CONNECTED:
            connect(company, files[name])
        picture_status(browser, pictures / "live-page.png")
        picture_portal(browser, pictures / "portal.png")


if __name__ == "__main__":
    main()
