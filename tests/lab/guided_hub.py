"""A hub that `nefia setup` has made, with a chat for its alerts and an administrator's browser."""

import json
import shutil
import ssl

import httpx2
import trio

from tests.alerts.servers import WebServer
from tests.lab.first_hub import preset_timeouts
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import VIRTUAL_IP
from tests.lab.site import Site
from tests.portal.browser import Browser, Page
from tests.services.reactor.certificates import certified

DESK = 100
URL = f"https://{VIRTUAL_IP}"


class GuidedHub:
    """The site is on the network `MANUAL`, and its machines have nefia installed."""

    def __init__(self, site: Site, raft: dict[str, str]) -> None:
        self.site = site
        self.desk = site.add_host(DESK)
        """The host with the chat and the browser."""
        self.chat = self.desk.call(site.add, WebServer(f"10.99.0.{DESK}"))
        self.files = certified(site.directory / "portal", VIRTUAL_IP)
        self._cookies = httpx2.Cookies()
        site.add_router()
        first, *others = (site.add_machine() for _ in range(3))
        made = self._set_up(first, raft)
        for machine in others:
            machine.type(made["join"][machine.node_id])
        site.healthy()
        first.type(f"echo {self.chat.chat_url} | nefia alerts add --cluster office")

    def _set_up(self, machine: NspawnMachine, raft: dict[str, str]) -> dict:
        preset_timeouts(machine, raft)
        (directory := machine.root / "etc/nefia").mkdir(exist_ok=True)
        shutil.copy(self.files.cert, directory / "portal-cert.pem")
        shutil.copy(self.files.key, directory / "portal-key.pem")
        options = f"--virtual-ip {VIRTUAL_IP} --name {VIRTUAL_IP} --route 10.99.0.0/24"
        own = "--cert /etc/nefia/portal-cert.pem --key /etc/nefia/portal-key.pem"
        return json.loads(machine.run("sh", "-c", f"nefia setup {options} {own} -o json").stdout)

    def sign_in_link(self) -> str:
        return self.site.serving().json("portal", "login", "ada")["url"]

    def page(self, path: str) -> Page:
        """Open a page of the portal as an administrator."""
        link = None if self._cookies else self.sign_in_link()

        async def visit() -> Page:
            browser = Browser(None, URL)
            trusted = ssl.create_default_context(cafile=self.files.ca)
            options = {"follow_redirects": True, "trust_env": False, "cookies": self._cookies}
            async with httpx2.AsyncClient(
                verify=trusted, base_url=URL, **options
            ) as browser.client:
                if link:
                    await browser.press(await browser.open(link), "Sign in")
                    self._cookies = browser.client.cookies
                return await browser.open(path)

        return self.desk.call(trio.run, visit)
