"""The company of the portal's trial: three hubs, a server behind them, and people outside.

    desk, with the browser  192.0.2.100 ─┐
    phone                   192.0.2.101 ─┼─ hubs 192.0.2.1-3 ── server 10.88.0.100
    OpenID provider         192.0.2.50  ─┘  virtual IP 192.0.2.10

The server has no route into the tunnel, and the phone none to the server but the tunnel.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
from base64 import b64encode
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from playwright.sync_api import BrowserContext, Page, expect, sync_playwright

from nefia.tls.keystore import TlsFiles
from nefia.tls.openssl import rsa, serialization, x509
from tests.end_to_end.vpn import Hub, address_service
from tests.lab.cluster import Cluster
from tests.lab.hosts import Host, Switch
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT, new_pair, write_tunnel
from tests.opened import Opened
from tests.tls.certificates import Recipe, bake, write
from tests.waiting import LIMIT_SECONDS, at_leisure

VIRTUAL_IP, PROVIDER, SERVER = "192.0.2.10", "192.0.2.50", "10.88.0.100"
URL, ISSUER = f"https://{VIRTUAL_IP}", f"https://{PROVIDER}"
NAME = "vpn.example.com"
"""The browser resolves this to the virtual IP."""
WEB, SSH = 443, 22
CLIENT_SECRET = "a-client-secret-of-the-trial"
DESK_ADDRESSES = [f"192.0.2.{number}" for number in range(110, 130)]
"""More addresses of the desk, one for each of the people who race for a link."""

RAFT = {"heartbeat_timeout": "2s", "election_timeout": "2s", "leader_lease": "1s"}
"""A browser that starts beside three nodes must not cost the leader its lease."""
QUIET = ("--disable-gpu", "--disable-quic", "--no-proxy-server")
REPORT_VIOLATIONS = """addEventListener("securitypolicyviolation", (event) =>
    console.error(`Content Security Policy: ${event.violatedDirective} ${event.blockedURI}`))"""


def _certify(directory: Path, address: str) -> TlsFiles:
    return write(directory, bake(Recipe(usages=("serverAuth",), addresses=(address,)), "site"))


class Provider(Opened):
    """npm's oidc-provider. `people` are the claims of each subject."""

    def __init__(self, directory: Path, host: Host) -> None:
        self.files, self.log = _certify(directory, PROVIDER), directory / "provider.log"
        self._directory, self._host = directory, host
        self.people: dict[str, dict[str, Any]] = {}

    def open(self, stack: ExitStack) -> None:
        forms = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
        key = rsa.generate_private_key(65537, 2048)
        pem = key.private_bytes(*forms, serialization.NoEncryption())
        (self._directory / "signing.pem").write_bytes(pem)
        self.configure()
        program = Path(__file__).with_name("portal_provider.mjs")
        pid = self._host.keep("node", str(program), str(self._directory), output=self.log)
        stack.callback(os.kill, pid, signal.SIGKILL)
        at_leisure(lambda: connects(self._host, PROVIDER, WEB), "the provider listens")

    def configure(self, claims: dict | None = None, query: dict | None = None) -> None:
        """Publish `people`. From now on, forge these claims and parameters of the callback."""
        client = {"client_id": "nefia", "client_secret": CLIENT_SECRET}
        settings = {
            "issuer": ISSUER,
            "client": client | {"redirect_uris": [f"{URL}/openid/callback"]},
            "people": self.people,
            "forged_claims": claims or {},
            "forged_query": query or {},
        }
        (self._directory / "provider.json").write_text(json.dumps(settings))

    def issued(self) -> list[str]:
        """Return all codes and tokens since it started."""
        lines = map(str.split, self.log.read_text().splitlines())
        return [secret for words in lines if words[:1] == ["issued"] for secret in words[1:]]


class Browser(Opened):
    """Chromium on a host. It trusts only the given certificates, and collects `complaints`."""

    def __init__(self, directory: Path, host: Host, *trusted: TlsFiles) -> None:
        self._program, self._host, self._trusted = directory / "chromium", host, trusted
        self.complaints: list[str] = []

    def open(self, stack: ExitStack) -> None:
        chromium = shutil.which("chromium")
        assert chromium, "chromium is not on the PATH"
        command = shlex.join((*self._host.prefix, chromium))
        self._program.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        self._program.chmod(0o700)
        pins = ",".join(map(_pin, self._trusted))
        options = [*QUIET, f"--ignore-certificate-errors-spki-list={pins}"]
        options.append(f"--host-resolver-rules=MAP {NAME} {VIRTUAL_IP}")
        playwright = stack.enter_context(sync_playwright())
        self._browser = playwright.chromium.launch(executable_path=self._program, args=options)
        stack.callback(self._browser.close)
        expect.set_options(timeout=LIMIT_SECONDS * 1000)

    def person(self, **options: Any) -> Page:
        """Return a window with cookies of its own."""
        context: BrowserContext = self._browser.new_context(**options)
        context.set_default_timeout(LIMIT_SECONDS * 1000)
        context.add_init_script(REPORT_VIOLATIONS)
        context.on("console", self._check_message)
        context.on("weberror", lambda error: self.complaints.append(str(error.error)))
        context.on("request", self._check_request)
        return context.new_page()

    def _check_message(self, message: Any) -> None:
        # The trial causes error pages and outages on purpose.
        if message.type == "error" and "Failed to load resource" not in message.text:
            self.complaints.append(message.text)

    def _check_request(self, request: Any) -> None:
        scheme, host, *_ = urlsplit(request.url)
        may_leave = request.is_navigation_request() or request.frame.url.startswith(ISSUER)
        allowed = (VIRTUAL_IP, PROVIDER) if may_leave else (VIRTUAL_IP,)
        if scheme not in ("data", "blob") and host not in (NAME, *allowed):
            self.complaints.append(f"a request to {request.url}")


def _pin(files: TlsFiles) -> str:
    key = x509.load_pem_x509_certificate(files.cert.read_bytes()).public_key()
    forms = serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    return b64encode(sha256(key.public_bytes(*forms)).digest()).decode()


class Company(Opened):
    """What the nodes write is below `nodes`. A trial that needs the provider opens it."""

    portal_host = VIRTUAL_IP
    hub_class = Hub

    def __init__(self, directory: Path, provider: type[Provider] = Provider) -> None:
        self._make_provider = provider
        self.directory, self.nodes = directory, directory / "nodes"
        self._phone_file = directory / "phone.conf"

    def open(self, stack: ExitStack) -> None:
        outside, inside = (stack.enter_context(Switch()) for _ in range(2))
        self.desk, self.phone, provider, server, *hosts = (
            stack.enter_context(Host()) for _ in range(7)
        )
        for host, address in ((self.desk, 100), (self.phone, 101), (provider, 50)):
            outside.plug_in(host, f"192.0.2.{address}/24")
        more = (f"ip address add {each}/24 dev eth0" for each in DESK_ADDRESSES)
        self.desk.run("sh", "-ec", "\n".join(more))
        inside.plug_in(server, f"{SERVER}/24")
        listen(server, WEB, SSH)
        self.server = server
        self.provider = self._make_provider(self.directory / "provider", provider)
        self.tls = _certify(self.nodes / "tls", self.portal_host)
        self._open_browser(stack)
        self.hubs: list[Hub] = []
        services = self._services()
        for number, host in enumerate(hosts, 1):
            outside.plug_in(host, f"192.0.2.{number}/24")
            inside.plug_in(host, f"10.88.0.{number}/24", "eth1")
            hub = self.hub_class(self.nodes, f"node-{number}", f"10.88.0.{number}:9700", raft=RAFT)
            hub.configure(services)
            self._install(hub, host, stack)
            self.hubs.append(hub)
        self.cluster = stack.enter_context(Cluster(self.hubs)).form()
        self.nefia("tunnel", "defaults", "--route", "10.88.0.0/24")

    def _open_browser(self, stack: ExitStack) -> None:
        self.browser = stack.enter_context(
            Browser(self.directory, self.desk, self.tls, self.provider.files)
        )

    def _install(self, hub: Hub, host: Host, stack: ExitStack) -> None:
        hub.install(host, stack)

    def _services(self) -> list[dict[str, Any]]:
        interface = {"PrivateKey": new_pair().private, "ListenPort": str(PORT)}
        file = write_tunnel(self.nodes, interface | {"Address": f"{HUB_IN_TUNNEL}/24"})
        secret = self.directory / "client-secret"
        secret.touch(mode=0o600)
        secret.write_text(CLIENT_SECRET + "\n")
        openid = {
            "issuer": ISSUER,
            "client_id": "nefia",
            "client_secret_file": str(secret),
            "ca_file": str(self.tls.ca),
            "admins": ["it"],
            "staff": ["everybody", "interns"],
            "groups": {"everybody": "staff"},
            "devices": 2,
        }
        tls = {"tls_cert_file": str(self.tls.cert), "tls_key_file": str(self.tls.key)}
        url = f"https://{self.portal_host}"
        tunnel = {"config": str(file), "source": VIRTUAL_IP, "gateway": True}
        return [
            address_service("address", f"{VIRTUAL_IP}/24"),
            {"name": "wg0", "kind": "wireguard", **tunnel},
            {"name": "portal", "kind": "portal", "url": url, "user": "nobody", "openid": openid}
            | tls,
        ]

    def hub(self) -> Hub:
        """Wait until a node runs all services and the portal listens, and return that node."""
        found = at_leisure(
            lambda: next((hub for hub in self.cluster.running if hub.runs_services()), None),
            "a hub runs all services",
        )
        at_leisure(lambda: connects(self.desk, VIRTUAL_IP, WEB), "the portal listens")
        return found

    def nefia(self, *arguments: str) -> str:
        done = self.hub().cli(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def peers(self) -> dict[str, dict[str, Any]]:
        return {each["name"]: each for each in self.hub().call("tunnel_list")["peers"]}

    def kill_leader(self) -> Hub:
        """Return the killed node, which `revive` starts again."""
        self.cluster.wait_healthy()
        hub = self.hub()
        hub.kill()
        return hub

    def revive(self, hub: Hub) -> None:
        hub.start()
        self.cluster.wait_healthy()

    def connect_phone(self, text: str) -> None:
        """Bring the phone's tunnel up with this file, in place of any earlier one."""
        if self._phone_file.exists():
            self.phone.run("wg-quick", "down", str(self._phone_file))
        self._phone_file.touch(mode=0o600)
        self._phone_file.write_text(text)
        self.phone.run("wg-quick", "up", str(self._phone_file))

    def phone_reaches(self, port: int = WEB) -> bool:
        return connects(self.phone, SERVER, port)
