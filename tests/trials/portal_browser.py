"""Chromium at a company's desk.

Playwright and the reader of QR codes are imported on use, since the landing check collects the
trials without them.
"""

import io
import shlex
import shutil
from base64 import b64encode
from contextlib import ExitStack
from hashlib import sha256
from importlib.util import find_spec
from typing import Any
from urllib.parse import urlsplit

import pytest
lazy from playwright.sync_api import Locator, Page

from nefia.tls.keystore import TlsFiles
from nefia.tls.openssl import serialization, x509
from tests.lab.hosts import needs
from tests.lab.network import VIRTUAL_IP
from tests.lab.tunnels import needs_wireguard
from tests.opened import Opened
from tests.trials.portal_company import ISSUER, NAME, PROVIDER, PortalCompany, link_in
from tests.waiting import LIMIT_SECONDS, until

needs_playwright = pytest.mark.skipif(not find_spec("playwright"), reason="needs playwright")
needs_browser = [needs_wireguard, needs("chromium"), needs_playwright]

PHONE = {"viewport": {"width": 390, "height": 844}, "device_scale_factor": 2}
VIEWPORTS = {"desktop": {"width": 1280, "height": 800}, "phone": PHONE["viewport"]}
QUIET = ("--disable-gpu", "--disable-quic", "--no-proxy-server")
REPORT_VIOLATIONS = """addEventListener("securitypolicyviolation", (event) =>
    console.error(`Content Security Policy: ${event.violatedDirective} ${event.blockedURI}`))"""


def expect(actual: Page | Locator) -> Any:
    from playwright import sync_api

    sync_api.expect.set_options(timeout=LIMIT_SECONDS * 1000)
    return sync_api.expect(actual)


def click(page: Page, name: str, role: str = "button") -> None:
    page.get_by_role(role, name=name, exact=True).first.click()


def scan(page: Page) -> str:
    """Return the file in the page's QR code, read from a screenshot as a camera would."""
    import zxingcpp
    from PIL import Image

    page.get_by_role("img", name="QR code").scroll_into_view_if_needed()
    picture = Image.open(io.BytesIO(page.screenshot()))
    # Other formats are now and then found in the page's text.
    [code] = zxingcpp.read_barcodes(picture, formats=zxingcpp.BarcodeFormat.QRCode)
    return code.text


class Browser(Opened):
    """It trusts only the company's certificates. Closing it fails if a page has misbehaved."""

    def __init__(self, company: PortalCompany) -> None:
        self.company = company
        self.own_hosts = {NAME, VIRTUAL_IP}
        self.complaints: list[str] = []

    def open(self, stack: ExitStack) -> None:
        from playwright.sync_api import sync_playwright

        chromium = shutil.which("chromium")
        assert chromium, "chromium is not on the PATH"
        command = shlex.join((*self.company.desk.prefix, chromium))
        program = self.company.directory / "chromium"
        program.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        program.chmod(0o700)
        pins = ",".join(map(_pin, (self.company.tls, self.company.provider_tls)))
        options = [*QUIET, f"--ignore-certificate-errors-spki-list={pins}"]
        options.append(f"--host-resolver-rules=MAP {NAME} {VIRTUAL_IP}")
        playwright = stack.enter_context(sync_playwright())
        self._browser = playwright.chromium.launch(executable_path=program, args=options)
        stack.callback(self._browser.close)
        stack.callback(self.check)

    def check(self) -> None:
        assert not self.complaints, f"the browser has complained: {self.complaints}"

    def person(self, **options: Any) -> Page:
        """Return a window with cookies of its own."""
        context = self._browser.new_context(**options)
        context.set_default_timeout(LIMIT_SECONDS * 1000)
        context.add_init_script(REPORT_VIOLATIONS)
        context.on("console", self._check_message)
        context.on("weberror", lambda error: self.complaints.append(str(error.error)))
        context.on("request", self._check_request)
        return context.new_page()

    def administrator(self) -> tuple[Page, str]:
        """Return a window that is signed in by a link, and that link."""
        page = self.person()
        link = link_in(self.company.nefia("portal", "login", "helpdesk"))
        page.goto(link)
        click(page, "Sign in")
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()
        return page, link

    def accept(self, link: str) -> tuple[Page, str]:
        """Use an invitation on the phone, until it reaches the server. Return the file too."""
        page = self.person(**PHONE)
        page.goto(link)
        page.get_by_role("button", name="Set up this device").dblclick(delay=40)
        file = scan(page)
        expect(page.locator("#connection")).to_contain_text("Waiting for the device")
        self.company.connect_phone(file)
        until(self.company.phone_reaches, "the phone reaches the server")
        expect(page.locator("#connection")).to_contain_text("Connected")
        return page, file

    def _check_message(self, message: Any) -> None:
        # The trial causes error pages and outages on purpose.
        if message.type == "error" and "Failed to load resource" not in message.text:
            self.complaints.append(message.text)

    def _check_request(self, request: Any) -> None:
        scheme, host, *_ = urlsplit(request.url)
        may_leave = request.is_navigation_request() or request.frame.url.startswith(ISSUER)
        allowed = {*self.own_hosts, PROVIDER} if may_leave else self.own_hosts
        if scheme not in ("data", "blob") and host not in allowed:
            self.complaints.append(f"a request to {request.url}")


def _pin(files: TlsFiles) -> str:
    key = x509.load_pem_x509_certificate(files.cert.read_bytes()).public_key()
    forms = serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    return b64encode(sha256(key.public_bytes(*forms)).digest()).decode()


class Desk:
    """An administrator's window. A picture of each page that it `sees` is left in the directory."""

    def __init__(self, browser: Browser, width: str) -> None:
        self.browser = browser
        self.company = browser.company
        self.width = width
        self.page, _ = browser.administrator()
        self.page.set_viewport_size(VIEWPORTS[width])

    def sees(self, text: str, name: str) -> None:
        expect(self.page.locator("main")).to_contain_text(text)
        picture = self.company.directory / f"{self.width}-{name}.png"
        self.page.screenshot(path=picture, full_page=True)
        assert self.page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
        for tab in self.page.locator("nav [aria-current]").all():
            box = tab.bounding_box()
            assert 0 <= box["x"] <= self.page.viewport_size["width"] - box["width"], name

    def follow(self, *links: str) -> None:
        for each in links:
            click(self.page, each, "link")
            self.page.wait_for_load_state()

    def submit(self, button: str, typed: dict[str, str]) -> None:
        for label, text in typed.items():
            self.page.get_by_label(label, exact=True).fill(text)
        click(self.page, button)
