"""Makes a site a company's office, with a router to an internet that has only a CA and a laptop.

office    10.99.0.1 to .3, the machines    .100, a web server    .254, the router
internet  203.0.113.1, the router, vpn.example.com    .2, pebble    .50, the laptop
"""

import shutil
import ssl
import sys
from collections.abc import Awaitable, Callable

import httpx2
import trio

from tests.lab.hosts import Host, Switch
from tests.lab.machines.base import Machine
from tests.lab.procedures import VIRTUAL_IP
from tests.lab.site import Site
from tests.portal.browser import Browser
from tests.portal.pebble import Pebble
from tests.waiting import at_leisure

NAME = "vpn.example.com"
GATEWAY = "10.99.0.254"
SERVER = "10.99.0.100"
PUBLIC_IP = "203.0.113.1"
CA_IP = "203.0.113.2"
LAPTOP_IP = "203.0.113.50"
FORWARDED = ("51820/udp", "443/tcp", "80/tcp")
GREETING = "This is the office server."
NAT = """table ip nat {
    chain inbound { type nat hook prerouting priority dstnat; }
    chain outbound { type nat hook postrouting priority srcnat; oifname wan masquerade; }
}
"""


class Company:
    """The server has no route to the tunnel, and the laptop has none to the office.

    The site is on the network `MANUAL`, and its machines may be of any kind.
    """

    def __init__(self, site: Site) -> None:
        self.site = site
        self.internet = site.add(Switch())
        self.router = self._add_router()
        self.server = self._add_server()
        self.laptop = self.add_outside(LAPTOP_IP)
        self.pebble = site.add(Pebble(site.directory / "pebble", self.add_outside(CA_IP), CA_IP))
        self.ca_options = f"--acme-directory {self.pebble.url} --acme-ca /root/pebble.pem"

    def _add_router(self) -> Host:
        router = self.site.add_router()
        self.internet.plug_in(router, f"{PUBLIC_IP}/24", "wan")
        router.run("nft", NAT)
        for port, protocol in (each.split("/") for each in FORWARDED):
            rule = f"iifname wan {protocol} dport {port} dnat to {VIRTUAL_IP}"
            router.run("nft", f"add rule ip nat inbound {rule}")
        return router

    def _add_server(self) -> Host:
        server = self.site.add_host(100)
        (pages := self.site.directory / "server").mkdir()
        (pages / "index.html").write_text(GREETING)
        server.keep(sys.executable, "-m", "http.server", "80", "--directory", str(pages))
        return server

    def add_outside(self, ip: str) -> Host:
        """Plug a host into the internet. It knows the company's public name."""
        host = self.site.add(Host())
        self.internet.plug_in(host, f"{ip}/24")
        names = self.site.directory / "hosts"
        names.write_text(f"127.0.0.1 localhost\n{PUBLIC_IP} {NAME}\n")
        host.run("mount", "--bind", str(names), "/etc/hosts")
        return host

    def trust_pebble(self, machine: Machine) -> None:
        """Give the file that `ca_options` names to a machine with a file system of its own."""
        shutil.copy(self.pebble.files.ca, machine.root / "root/pebble.pem")

    def connect(self, file: str, command: str = "wg-quick up ./laptop.conf") -> None:
        """Bring the laptop's tunnel up from this text. The laptop then is the site's `client`."""
        (path := self.site.directory / "laptop.conf").touch(0o600)
        path.write_text(file)
        assert not self.answers(), "the laptop reaches the server without a tunnel"
        self.laptop.shell(f"cd {path.parent}", command)
        at_leisure(self.answers, "the laptop reaches the server")
        self.client = self.site.add_client(SERVER, 80, on=self.laptop)

    def answers(self) -> bool:
        """Tell whether the laptop reaches the office's server."""
        ask = ("curl", "--silent", "--noproxy", "*", "--max-time", "2", f"http://{SERVER}/")
        return self.laptop.run(*ask, check=False) == GREETING

    def browse(self, visit: Callable[[Browser], Awaitable[str]]) -> str:
        """Run `visit` with a new browser on the laptop, which trusts only pebble's root."""

        async def with_browser() -> str:
            browser = Browser(None, f"https://{NAME}")
            transport = _ToRouter(verify=ssl.create_default_context(cadata=self.pebble.root))
            options = {"follow_redirects": True, "trust_env": False, "timeout": 60}
            async with httpx2.AsyncClient(transport=transport, **options) as browser.client:
                return await visit(browser)

        return self.laptop.call(trio.run, with_browser)


class _ToRouter(httpx2.AsyncHTTPTransport):
    """A thread has the laptop's network, but not its /etc/hosts."""

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        assert (request.url.scheme, request.url.host) == ("https", NAME)
        resolved = httpx2.Request(
            request.method,
            request.url.copy_with(host=PUBLIC_IP),
            headers=request.headers,
            stream=request.stream,
            extensions=request.extensions | {"sni_hostname": NAME},
        )
        return await super().handle_async_request(resolved)
