"""An office's name servers, and the ways in which a device asks one."""

import re
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path

from nefia.hub.dns import messages
from nefia.hub.dns.upstreams import OUTSIDE_NAMES
from nefia.tls.tunnel_keys import new_preshared_key
from tests.lab.hosts import Host, needs
from tests.lab.hub import SERVER, Hub, await_endpoints
from tests.lab.machines.base import Machine
from tests.lab.node import Node
from tests.lab.site import Site
from tests.lab.tunnels import FAMILIES, HUB_IN_TUNNEL
from tests.waiting import until

INTRANET = "intranet.example.com"
MOVED = "192.0.2.101"
PUBLIC = "203.0.113.80"
LARGE_RECORDS = 40
needs_dns = needs("dnsmasq", "dig")


class NameServer:
    """A host that knows intranet.example.com, large.example.com and the names by which the hub
    tests it. It denies all others."""

    def __init__(self, site: Site, number: int, intranet: str) -> None:
        self.host = site.add_host(number)
        self.ip = site.network.addresses(number)[0].partition("/")[0]
        self._log = site.directory / f"name-server-{number}" / "log"
        self._log.parent.mkdir()
        self.start(self._log.parent, intranet)

    def start(self, directory: Path, intranet: str) -> None:
        large = [f"--txt-record=large.example.com,{n:0200}" for n in range(LARGE_RECORDS)]
        self.host.keep(
            *("dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--pid-file="),
            *("--no-resolv", "--no-hosts", "--log-queries", "--log-facility=-", "--address=/#/"),
            f"--host-record=intranet.example.com,dc.ad.example.com,{intranet},3600",
            *(f"--host-record={name},{PUBLIC},5" for name in OUTSIDE_NAMES),
            *large,
            output=self._log,
        )
        until(lambda: dig(self.host, "intranet.example.com", at=self.ip), "the name server runs")

    @property
    def queries(self) -> str:
        return self._log.read_text()

    @contextmanager
    def silent(self) -> Iterator[None]:
        dropping = "type filter hook input priority 0; policy drop;"
        self.host.run("nft", f"table inet silent {{ chain in {{ {dropping} }}; }}")
        try:
            yield
        finally:
            self.host.run("nft", "delete table inet silent")


class DnsHub:
    """A hub with a laptop of the group `staff`, and two name servers that disagree."""

    def __init__(self, site: Site) -> None:
        self.site = site
        hub = Hub(site, FAMILIES)
        self.server = hub.server
        self.old = NameServer(site, 53, intranet=SERVER)
        self.new = NameServer(site, 54, intranet=MOVED)
        self.laptop = site.add_host(11)
        leader = site.form(*hub.services())
        leader.call("tunnel_access_off")  # Its scenes begin without the rules of a new hub.
        file = site.directory / "laptop.conf"
        leader.ok(
            "tunnel", "add", "laptop", "--group=staff", f"--route={SERVER}", f"--output={file}"
        )
        self.laptop.run("wg-quick", "up", str(file))
        self.client = site.add_client(SERVER, on=self.laptop)
        await_endpoints(site, [leader.call("tunnel_show", name="laptop")["peer"]["public_key"]])

    def switch_on(self, *upstreams: NameServer) -> Machine:
        leader = self.site.settle()
        leader.call("tunnel_dns_on", upstreams=[each.ip for each in upstreams or [self.old]])
        return leader

    def dig(self, *question: str) -> list[str] | None:
        return dig(self.laptop, *question)

    def await_names(self) -> None:
        seconds_until(self.laptop, "laptop.vpn.internal", ["10.77.0.2"])


def dig(host: Host, *question: str, at: str = HUB_IN_TUNNEL) -> list[str] | None:
    """Return the records of the answer, or None if there is no answer or it is an error."""
    options = "+noall", "+comments", "+answer", "+tries=1", "+time=2"
    said = host.run("dig", *options, f"@{at}", *question, check=False)
    if not re.search("status: (NOERROR|NXDOMAIN)", said):
        return None
    return [line.split()[-1] for line in said.splitlines() if line and line[0] != ";"]


def failed_lookups(host: Host, names: list[str]) -> list[str]:
    """Look the names up at once with the C library's resolver, which retries as it does by default.

    The host's resolv.conf has to name the hub.
    """
    lookups = "".join(f"(getent ahostsv4 {name}. >/dev/null || echo {name}) & " for name in names)
    return host.run("sh", "-c", f"{lookups}wait").split()


def seconds_until(host: Host, name: str, addresses: list[str]) -> float:
    """Wait until the hub gives this answer, and return how long that has taken."""
    began = time.monotonic()
    until(lambda: dig(host, name) == addresses, f"{name} is {addresses}", pause=0.05)
    return time.monotonic() - began


def resolvers_on(host: Host) -> list[int]:
    """Return the processes of dnsmasq that nefia has started there."""
    found = []
    for pid in host.processes():
        with suppress(OSError):
            if b"/run/nefia-dns/" in Path(f"/proc/{pid}/cmdline").read_bytes():
                found.append(pid)
    return found


def add_absent_devices(leader: Node, count: int) -> None:
    """They are called as the portal calls them, from pc-0@abcdefgh on, and begin at 10.77.16.0."""
    first = ip_address("10.77.16.0")
    peers = [
        {
            "name": f"pc-{n}@abcdefgh",
            "public_key": new_preshared_key(),
            "allowed_ips": [str(first + n)],
        }
        for n in range(count)
    ]
    for at in range(0, count, 1000):
        assert not leader.call("tunnel_import", 120, peers=peers[at : at + 1000])["refused"]


@contextmanager
def asking(host: Host, name: str, every: float = 0.01) -> Iterator[list[tuple[float, int]]]:
    """Ask the hub at this pace. The list gets the Unix time and the code of each answer."""
    answers: list[tuple[float, int]] = []
    ended = threading.Event()
    query = messages.Question(name).query()

    def send() -> None:
        while not ended.wait(every):
            sock.sendto(query, (HUB_IN_TUNNEL, messages.DNS_PORT))

    def receive() -> None:
        while not ended.is_set():
            with suppress(TimeoutError):
                answer = messages.parse_answer(sock.recv(512), query, 4)
                answers.append((time.time(), answer.code))

    with host.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(0.2)
        threads = [threading.Thread(target=each) for each in (send, receive)]
        for each in threads:
            each.start()
        try:
            yield answers
        finally:
            ended.set()
            for each in threads:
                each.join()
