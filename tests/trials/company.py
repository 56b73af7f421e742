"""A company's network, with a router to an internet that has only a CA and a laptop.

office    10.99.0.1 to .3, the machines    .100, a web server    .254, the router
internet  203.0.113.1, the router, vpn.example.com    .2, pebble    .50, the laptop
"""

from __future__ import annotations

import os
import shutil
import ssl
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx2
import trio

from tests.lab.hosts import Host, Switch
from tests.lab.machines.nspawn import Machine
from tests.portal.browser import Browser
from tests.portal.pebble import Pebble
from tests.trials.hub import VIRTUAL_IP, Hub

NAME, PUBLIC_IP, GATEWAY, SERVER = "vpn.example.com", "203.0.113.1", "10.99.0.254", "10.99.0.100"
CA_IP, LAPTOP_IP = "203.0.113.2", "203.0.113.50"
FORWARDED = ("51820/udp", "443/tcp", "80/tcp")
GREETING = "This is the office server."
NAT = """table ip nat {
    chain inbound { type nat hook prerouting priority dstnat; }
    chain outbound { type nat hook postrouting priority srcnat; oifname wan masquerade; }
}
"""


class Company(Hub):
    """The server has no route to the tunnel, and the laptop has none to the office."""

    def open(self, stack: ExitStack) -> None:
        # A gateway turns forwarding on, in the network that its machine has to itself.
        os.environ["SYSTEMD_NSPAWN_API_VFS_WRITABLE"] = "network"
        super().open(stack)
        internet = stack.enter_context(Switch())
        self.router = self.add_host(stack, GATEWAY)
        internet.plug_in(self.router, f"{PUBLIC_IP}/24", "wan")
        self.router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        self.router.run("nft", NAT)
        for port, protocol in (each.split("/") for each in FORWARDED):
            rule = f"iifname wan {protocol} dport {port} dnat to {VIRTUAL_IP}"
            self.router.run("nft", f"add rule ip nat inbound {rule}")
        (names := self.directory / "hosts").write_text(f"127.0.0.1 localhost\n{PUBLIC_IP} {NAME}\n")
        ca, self.laptop = stack.enter_context(Host()), stack.enter_context(Host())
        for host, address in ((ca, CA_IP), (self.laptop, LAPTOP_IP)):
            internet.plug_in(host, f"{address}/24")
            host.run("mount", "--bind", str(names), "/etc/hosts")
        self.pebble = stack.enter_context(Pebble(self.directory / "pebble", ca, CA_IP))
        self.ca_options = f"--acme-directory {self.pebble.url} --acme-ca /root/pebble.pem"
        (pages := self.directory / "server").mkdir()
        (pages / "index.html").write_text(GREETING)
        self.remote.keep(sys.executable, "-m", "http.server", "80", "--directory", str(pages))

    def add(self, name: str, address: str = "") -> Machine:
        machine = super().add(name, address)
        machine.host.run("ip", "route", "add", "default", "via", GATEWAY)
        shutil.copy(self.pebble.files.ca, machine.root / "root/pebble.pem")
        return machine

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

        with ThreadPoolExecutor(1, initializer=self.laptop.move_thread_here) as there:
            return there.submit(trio.run, with_browser).result()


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
