"""The company of the portal's trials: three hubs, a server behind them, and people outside.

    desk, with the browser  192.0.2.100 ─┐
    phone                   192.0.2.101 ─┼─ hubs 192.0.2.1-3 ── server 10.88.0.100
    OpenID provider         192.0.2.50  ─┘  virtual IP 192.0.2.10

The server has no route into the tunnel, and the phone none to the server but the tunnel.
"""

import json
import os
import re
import signal
from base64 import b64decode
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from nefia.tls.keystore import TlsFiles
from nefia.tls.openssl import rsa, serialization
from tests.lab import faults
from tests.lab.hosts import Host
from tests.lab.laptops import Tunnel
from tests.lab.machines.namespace import NamespaceMachine, namespaces
from tests.lab.network import VIRTUAL_IP, Network
from tests.lab.observer import Check
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.lab.tcp import connects, listen
from tests.opened import Opened
from tests.tls.certificates import Recipe, bake, write
from tests.waiting import at_leisure

INSIDE = Network("10.88.0.")
SERVER = "10.88.0.100"
NAT_SOURCE = "10.88.0.10"
PROVIDER = "192.0.2.50"
ISSUER = f"https://{PROVIDER}"
URL = f"https://{VIRTUAL_IP}"
NAME = "vpn.example.com"
"""The browser resolves this to the virtual IP."""
WEB = 443
SSH = 22
CLIENT_SECRET = "a-client-secret-of-the-trial"
RAFT = {"heartbeat_timeout": "2s", "election_timeout": "2s", "leader_lease": "1s"}
"""A browser that starts beside three nodes must not cost the leader its lease."""


def _certify(directory: Path, address: str) -> TlsFiles:
    return write(directory, bake(Recipe(usages=("serverAuth",), addresses=(address,)), "site"))


class Provider(Opened):
    """npm's oidc-provider. `people` are the claims of each subject."""

    def __init__(self, company: PortalCompany) -> None:
        self._directory = company.directory / "provider"
        self._host = company.site.add_host(50)
        self._callback = f"{company.url}/openid/callback"
        self.log = self._directory / "provider.log"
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
            "client": client | {"redirect_uris": [self._callback]},
            "people": self.people,
            "forged_claims": claims or {},
            "forged_query": query or {},
        }
        (self._directory / "provider.json").write_text(json.dumps(settings))

    def issued(self) -> list[str]:
        """Return all codes and tokens since it started."""
        lines = map(str.split, self.log.read_text().splitlines())
        return [secret for words in lines if words[:1] == ["issued"] for secret in words[1:]]


class PortalCompany:
    """A test may change `services`, `tunnel` and `portal` before it calls `form`.

    `directory` is for files that the nodes do not write, and `host` is that of the portal's URL.
    """

    def __init__(self, site: Site, directory: Path, host: str) -> None:
        self.site = site
        self.cluster = site.cluster
        self.directory = directory
        self.url = f"https://{host}"
        self.desk = site.add_host(100)
        self.phone = site.add_host(101)
        self._phone_file = directory / "phone.conf"
        self.server = self.add_server(SERVER)
        listen(self.server, WEB, SSH)
        self.tls = _certify(site.directory / "tls", host)
        self.provider_tls = _certify(directory / "provider", PROVIDER)
        self.tunnel = Tunnel(site.directory).service(source=VIRTUAL_IP, gateway=True)
        self.portal = self._portal_service()
        self.services = [virtual_ip(), self.tunnel, self.portal]

    def _portal_service(self) -> dict[str, Any]:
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
        settings = {"url": self.url, "user": "nobody", "openid": openid}
        return {"name": "portal", "kind": "portal", **settings, **tls}

    def add_server(self, address: str) -> Host:
        server = self.site.add(Host())
        self.site.machines[0].cables[-1].switch.plug_in(server, f"{address}/24")
        return server

    def send_from_virtual_ip(self) -> None:
        """With this NAT, which a new hub has, open connections outlast a failover."""
        address = virtual_ip(f"{NAT_SOURCE}/24", "office-address") | {"interface": "eth1"}
        self.services.insert(1, address)
        self.tunnel["nat_source"] = NAT_SOURCE

    def form(self) -> None:
        self.site.form(*self.services)
        self.nefia("tunnel", "defaults", "--route", "10.88.0.0/24")
        self.hub().call("tunnel_access_off")  # Its scenes begin without the rules of a new hub.

    def hub(self) -> NamespaceMachine:
        """Wait until a node runs all services and the portal listens, and return that node."""
        found = self.site.serving()
        at_leisure(lambda: connects(self.desk, VIRTUAL_IP, WEB), "the portal listens")
        return found

    def nefia(self, *arguments: str) -> str:
        done = self.hub().cli(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def peers(self) -> dict[str, dict[str, Any]]:
        return {each["name"]: each for each in self.hub().call("tunnel_list")["peers"]}

    def fail_over(self) -> None:
        with faults.kill(self.site.settle()):
            self.hub()
        self.site.settle()

    def connect_phone(self, text: str) -> None:
        """Bring the phone's tunnel up with this file, in place of any earlier one."""
        if self._phone_file.exists():
            self.phone.run("wg-quick", "down", str(self._phone_file))
        self._phone_file.touch(mode=0o600)
        self._phone_file.write_text(text)
        self.phone.run("wg-quick", "up", str(self._phone_file))

    def phone_reaches(self, port: int = WEB) -> bool:
        return connects(self.phone, SERVER, port)

    def assert_nowhere(self, secrets: Sequence[str], keys: Sequence[str]) -> None:
        """Search the nodes' files and logs, for keys in each encoding of nefia or WireGuard."""
        raw = [b64decode(key) for key in keys]
        texts = [*secrets, *keys, *(key.hex() for key in raw)]
        wanted = [each.encode() for each in texts] + raw
        roots = [self.site.directory, *(each.root / "run" for each in self.site.machines)]
        files = [path for root in roots for path in root.rglob("*") if path.is_file()]
        assert any("portal" in each.log_text for each in self.site.machines)
        for path in files:
            content = path.read_bytes()
            assert not any(each in content for each in wanted), f"{path} has a secret"


@contextmanager
def company_at(
    directory: Path, timeouts: dict[str, str], *, host: str = VIRTUAL_IP, release: str | None = None
) -> Iterator[PortalCompany]:
    """Yield a company on a new site. Its cluster is not formed yet."""
    kind = namespaces(raft=RAFT | timeouts, release=release)
    with Site(directory / "nodes", kind, backbone=INSIDE) as site:
        company = PortalCompany(site, directory, host)
        if release is None:  # `Provider` gives no refresh tokens, and 0.3.0 lacks the key.
            company.portal["openid"]["recheck"] = ""
        yield company


def watch_portal(site: Site) -> None:
    """Add a client of the portal, where one more device in the tunnel would spoil the subject."""
    site.observer.waive(Check.WRONG_DOWNTIME, because="a downtime does not count the portal")
    site.add_client(VIRTUAL_IP, WEB)


def link_in(output: str) -> str:
    return re.search(rf"{URL}/\S+", output)[0]


def private_key_in(file: str) -> str:
    return re.search(r"PrivateKey = (\S+)", file)[1]
