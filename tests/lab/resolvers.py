"""Real Unbound and BIND, with an internet that ends inside the site."""

from pathlib import Path

from nefia.hub.dns.upstreams import OUTSIDE_NAMES
from tests.lab.dns import INTRANET, PUBLIC, NameServer, dig
from tests.lab.hosts import Host
from tests.lab.hub import SERVER
from tests.lab.packages import command_of
from tests.lab.site import Site
from tests.waiting import until

PUBLIC_IPV6 = "2001:db8::80"
ROOT_ZONE = f"""
$TTL 86400
. SOA a.root.test. admin.root.test. 1 3600 600 86400 3600
. NS a.root.test.
a.root.test. A 192.0.2.4
wiki.example.com. A {PUBLIC}
wiki.example.com. AAAA {PUBLIC_IPV6}
docs.example.com. CNAME wiki.example.com.
trap.example.com. CNAME laptop.vpn.internal.
old.wiki.example.com. A {PUBLIC}
*.example.org. A {PUBLIC}
nas.office.example.org. A {PUBLIC}
shop.example.org. A 203.0.113.81
_dns.resolver.arpa. SVCB 1 dns.example.com. alpn=dot
""" + "".join(f"{name}. 20 A {PUBLIC}\n" for name in OUTSIDE_NAMES)


def start_bind(host: Host, directory: Path, options: str, zones: str = "") -> int:
    """It does not recurse, and so asks nobody. Return its process."""
    directory.mkdir(exist_ok=True)
    own = f'directory "{directory}"; pid-file none; session-keyfile none; dnssec-validation no;'
    file = directory / "named.conf"
    file.write_text(
        f"options {{ {own} recursion no; notify no; {options} }};\ncontrols {{ }};\n{zones}\n"
    )
    log = directory / "log"
    pid = host.keep(*command_of("bind9", "named"), "-g", "-n1", "-c", str(file), output=log)
    until(lambda: " running\n" in log.read_text(), "BIND runs")
    return pid


class Internet(NameServer):
    """BIND, as the authority for every name in the world."""

    def start(self, directory: Path, intranet: str) -> None:
        zone = directory / "root.zone"
        zone.write_text(ROOT_ZONE)
        start_bind(self.host, directory, "", f'zone "." {{ type primary; file "{zone}"; }};')


class Unbound(NameServer):
    """An office's resolver, which knows the intranet and forwards all other names."""

    def __init__(
        self, site: Site, number: int, forwarder: str, clients: str = "allow", more: str = ""
    ) -> None:
        """`more` are further clauses of its file."""
        self._more = more
        self._forwarder = forwarder
        self._clients = clients
        super().__init__(site, number, SERVER)

    def start(self, directory: Path, intranet: str) -> None:
        file = directory / "unbound.conf"
        file.write_text(
            f"""server:
                interface: {self.ip}
                access-control: 0.0.0.0/0 {self._clients}
                access-control: {self.ip} allow
                username: ""
                chroot: ""
                pidfile: ""
                directory: "{directory}"
                module-config: iterator
                use-syslog: no
                local-data: "{INTRANET} A {intranet}"
            forward-zone:
                name: .
                forward-addr: {self._forwarder}
            {self._more}
            """
        )
        command = *command_of("unbound", "unbound"), "-d", "-c", str(file)
        self.host.keep(*command, output=directory / "log")
        until(lambda: dig(self.host, INTRANET, at=self.ip), "Unbound runs")
