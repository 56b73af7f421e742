"""Makes a site a hub between its clients and an office.

    ann 192.0.2.101 ┬─ eth0  node-1..3  eth1 ─ the office 198.51.100.0/24
    bob 192.0.2.102 ┘  192.0.2.1-3      198.51.100.1-3      .50 and .51  TCP at port 80
                       virtual IP .10                       .53          the name server
                       eth2 10.231.7.1-3 is for Raft. A chat at .200 gets the alerts

The tunnel is `wg0` at UDP port 51820. In it, the hub is 10.77.0.1/24, ann is .2 and bob is .3. Both
are given the office's network and its name server. Once a second, each connects to both servers
and asks for a name. The hub is a gateway with NAT, and the office has no route into the tunnel.
With `nat=False` the nodes only forward, and the office has a route through the first leader.
"""

import os
import re
import signal
import sys
import time
from pathlib import Path

from nefia.config import alert_channels
from tests.alerts.servers import WebServer
from tests.lab.hosts import Host
from tests.lab.laptops import Tunnel
from tests.lab.network import VIRTUAL_IP, Network
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.waiting import at_leisure

TUNNEL = "10.77.0.0/24"
INNER = Network("198.51.100.")
OFFICE = "198.51.100.0/24"
NAME_SERVER = "198.51.100.53"
SERVERS = ("198.51.100.50", "198.51.100.51")
CHAT = "10.231.7.200"
PROGRAM = (sys.executable, "-I", "-S", str(Path(__file__).with_name("programs.py")))

NETWORK_SILENT = "tunnel_network_silent"
NAMES_SILENT = "tunnel_name_server_silent"
HANDSHAKES_FAIL = "tunnel_handshakes_fail"
DEVICES_SILENT = "tunnel_devices_silent"


class Asker:
    """A device that keeps asking the office's servers."""

    def __init__(self, name: str, host: Host, directory: Path) -> None:
        self.name = name
        self.host = host
        self.file = directory / name / "wg0.conf"
        self.log = directory / f"{name}.log"
        self._pid = 0

    def connect(self, text: str) -> None:
        """The file's name server is asked directly, since the hosts share /etc/resolv.conf."""
        self.file.parent.mkdir(exist_ok=True)
        if self.file.exists():
            self.host.shell(f"wg-quick down {self.file}")
        self.file.touch(mode=0o600)
        self.file.write_text(re.sub(r"(?m)^DNS *=.*\n", "", text))
        self.host.shell(f"wg-quick up {self.file}")
        [name_server] = re.findall(r"(?m)^DNS *= *(\S+)", text)
        self.ask(*(f"tcp:{each}:80" for each in SERVERS), f"dns:{name_server}")

    def ask(self, *targets: str) -> None:
        """Ask these from now on, each `tcp:ADDRESS:PORT` or `dns:ADDRESS`, and no others."""
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
        self.targets = targets
        self._pid = self.host.keep(*PROGRAM, "ask", *targets, output=self.log) if targets else 0

    def results(self, since: float) -> dict[str, bool]:
        """Return by target whether the last question since that time has had an answer."""
        lines = (line.split() for line in self.log.read_text().splitlines())
        return {target: got == "True" for at, target, got in lines if float(at) >= since}


class Gateway:
    """Forms the cluster, and waits until both clients get through and no node warns."""

    def __init__(self, site: Site, *, nat: bool = True) -> None:
        self.site = site
        self._add_office()
        self.chat = self._start_chat()
        tunnel = Tunnel(site.directory).service(source=VIRTUAL_IP, gateway=nat)
        self.leader = site.form(virtual_ip(), tunnel)
        """The node that led at first."""
        self.standbys = site.others(self.leader)
        if not nat:
            self.servers.shell(f"ip route add {TUNNEL} via {self.leader.cables[1].ip}")
        self.nefia("tunnel access off --yes")  # Its scenes begin without the rules of a new hub.
        self.nefia(f"tunnel defaults --route {OFFICE} --dns {NAME_SERVER}")
        self.clients: list[Asker] = []
        self.ann = self.add_device("ann")
        self.bob = self.add_device("bob")
        self.await_health()
        self.first_term = self.leader.status()["term"]

    def _add_office(self) -> None:
        self.inside = self.site.machines[0].cables[1].switch
        self.site.at_boot(lambda machine: machine.host.shell("sysctl -qw net.ipv4.ip_forward=1"))
        self.servers = self.site.add(Host())
        """The one host that has all addresses of the office."""
        self.inside.plug_in(self.servers, f"{NAME_SERVER}/24")
        for address in SERVERS:
            self.servers.shell(f"ip address add {address}/24 dev eth0")
        self.servers.keep(*PROGRAM, "serve", *SERVERS)
        self.start_name_server()

    def _start_chat(self) -> WebServer:
        """Without TLS, `nefia alerts add` could not push its file."""
        host = self.site.add(Host())
        self.site.machines[0].cables[-1].switch.plug_in(host, f"{CHAT}/24")
        chat = host.call(self.site.add, WebServer(CHAT))
        channel = alert_channels.Channel("chat", "Mattermost", chat.chat_url)
        channels = alert_channels.Channels(cluster="office", channels=(channel,))
        for machine in self.site.machines:
            file = machine.config.with_name(alert_channels.FILE_NAME)
            file.touch(mode=alert_channels.MODE)
            file.write_bytes(channels.encode())
        return chat

    def nefia(self, words: str) -> str:
        """Run a command that must succeed, and return its standard output."""
        done = self.site.serving().cli(*words.split())
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start_name_server(self) -> None:
        self._name_server = self.servers.keep(*PROGRAM, "names", NAME_SERVER)

    def stop_name_server(self) -> None:
        os.kill(self._name_server, signal.SIGKILL)

    def add_device(self, name: str, options: str = "") -> Asker:
        """Connect a device with the file that `nefia tunnel add` prints, and start its traffic."""
        client = Asker(name, self.site.add_host(101 + len(self.clients)), self.site.directory)
        self.clients.append(client)
        client.connect(self.nefia(f"tunnel add {name} {options}"))
        return client

    def give_name_server(self, address: str) -> None:
        """Change the tunnel's default, and give each client a new file."""
        self.nefia(f"tunnel defaults --dns {address}")
        for client in self.clients:
            client.connect(self.nefia(f"tunnel rotate {client.name}"))

    def gets_through(self, since: float) -> bool:
        """Tell whether each client has had answers from all its targets since that time."""
        return all(
            each.results(since) == dict.fromkeys(each.targets, True) for each in self.clients
        )

    def warnings(self) -> dict[str, str]:
        """Return the sentences of the warnings in any node's status, by code."""
        remarks = []
        for machine in self.site.machines:
            status = machine.ask("status") or {}
            remarks += status.get("remarks", ())
            for service in status.get("services", ()):
                remarks += (service.get("detail") or {}).get("remarks", ())
        return {each["code"]: each["message"] for each in remarks if each["level"] == "warning"}

    def alerted(self) -> set[str]:
        """Return the codes of the conditions whose beginning the chat was told."""
        lines = (line for post in self.chat.posts for line in post.splitlines())
        begun = (each for each in lines if not each.startswith("No longer true"))
        return {found[1] for each in begun if (found := re.search(r"\[(\w+)\]$", each))}

    def await_health(self) -> None:
        since = time.monotonic()
        at_leisure(lambda: self.gets_through(since), "the clients get through")
        try:
            at_leisure(lambda: not self.warnings(), "no node warns", max_pause=0.5)
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.warnings()}") from None
