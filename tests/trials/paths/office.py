"""A hub of real daemons between its clients and an office.

    ann 192.0.2.101 ┬─ eth0  node-1..3  eth1 ─ the office 198.51.100.0/24
    bob 192.0.2.102 ┘  192.0.2.1-3      198.51.100.1-3      .50 and .51  TCP at port 80
                       virtual IP .10                       .53          the name server
                       eth2 10.231.7.1-3 is for Raft. A chat at .200 gets the alerts

The tunnel is `wg0` at UDP port 51820. In it, the hub is 10.77.0.1/24, ann is .2 and bob is .3. Both
are given the office's network and its name server. Once a second, each connects to both servers
and asks for a name. The hub is a gateway with NAT, and the office has no route into the tunnel.
With `gateway=False` the nodes only forward, and the office has a route through the first leader.
"""

from __future__ import annotations

import json
import os
import re
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from nefia.config import alert_channels
from tests.alerts.servers import WebServer
from tests.lab.cluster import Cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.hosts import Host, Switch
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT, new_pair, write_tunnel
from tests.opened import Opened
from tests.waiting import at_leisure

VIRTUAL_IP, TUNNEL = "192.0.2.10", "10.77.0.0/24"
OFFICE, NAME_SERVER = "198.51.100.0/24", "198.51.100.53"
SERVERS = ("198.51.100.50", "198.51.100.51")
CHAT = "10.231.7.200"
PROGRAM = (sys.executable, "-I", "-S", str(Path(__file__).with_name("programs.py")))


class Machine(Host):
    def sh(self, script: str) -> str:
        """Run shell commands here as root, which must succeed."""
        return self.run("sh", "-ec", script)

    def occupy(self, port: int) -> int:
        """Start a program that has this UDP port, and return its pid."""
        holder = f"import socket, time; s = socket.socket(type=2); s.bind(('', {port}))"
        pid = self.keep(sys.executable, "-S", "-c", f"{holder}; time.sleep(3600)")
        at_leisure(lambda: f"pid={pid}," in self.sh("ss -uanp"), "the port is taken")
        return pid


class Node(Machine):
    daemon: Daemon
    outside_port: str
    """The port of the switch `outside` that leads to its eth0."""

    def nefia(self, words: str) -> str:
        """Run a command of nefia, which must succeed."""
        return self.run(*self.daemon.argv(*words.split()))

    def warnings(self) -> dict[str, str]:
        """Return the sentences of the warnings in this node's status, by code."""
        status = self.daemon.ask("status") or {}
        remarks = [*status.get("remarks", ())]
        for service in status.get("services", ()):
            remarks += (service.get("detail") or {}).get("remarks", ())
        return {each["code"]: each["message"] for each in remarks if each["level"] == "warning"}


class Client(Machine):
    name: str
    log: Path
    asking = 0
    """The pid of the program that makes its traffic."""

    def ask(self, *targets: str) -> None:
        """Ask these from now on, each `tcp:ADDRESS:PORT` or `dns:ADDRESS`, and no others."""
        if self.asking:
            os.kill(self.asking, signal.SIGKILL)
        self.targets = targets
        self.asking = self.keep(*PROGRAM, "ask", *targets, output=self.log) if targets else 0

    def results(self, since: float) -> dict[str, bool]:
        """Return by target whether the last question since that time has had an answer."""
        lines = (line.split() for line in self.log.read_text().splitlines())
        return {target: got == "True" for at, target, got in lines if float(at) >= since}


class Office(Opened):
    """Entering it waits until both clients get through, and no node warns."""

    def __init__(self, directory: Path, *, gateway=True, nodes=3, raft=PATIENT) -> None:
        self._directory = directory
        self._gateway = gateway
        self._count = nodes
        self._raft = raft

    def open(self, stack: ExitStack) -> None:
        # `stack` is emptied once this returns, and would never close a client that is added later.
        stack = stack.enter_context(ExitStack())
        self._stack = stack
        self.outside, self.inside, private = (stack.enter_context(Switch()) for _ in range(3))
        self.servers = stack.enter_context(Machine())
        """The one machine that has all addresses of the office, at its eth0."""
        self.inside.plug_in(self.servers, f"{NAME_SERVER}/24")
        for address in SERVERS:
            self.servers.sh(f"ip address add {address}/24 dev eth0")
        self.servers.keep(*PROGRAM, "serve", *SERVERS)
        self.start_name_server()
        own = {"PrivateKey": new_pair().private, "ListenPort": str(PORT)}
        self.file = write_tunnel(self._directory, own | {"Address": f"{HUB_IN_TUNNEL}/24"})
        self.chat = self._start_chat(private)
        self.nodes = [self._node(number, private) for number in range(1, self._count + 1)]
        self.cluster = stack.enter_context(Cluster([each.daemon for each in self.nodes])).form()
        self.leader = self.serving()
        """The node that led at first."""
        self.standbys = [each for each in self.nodes if each is not self.leader]
        if not self._gateway:
            self.servers.sh(f"ip route add {TUNNEL} via 198.51.100.{self.number(self.leader)}")
        self.leader.nefia(f"tunnel defaults --route {OFFICE} --dns {NAME_SERVER}")
        self.clients: list[Client] = []
        self.ann, self.bob = self.add_client("ann"), self.add_client("bob")
        self.await_health()

    def _start_chat(self, switch: Switch) -> WebServer:
        """The nodes share the file that `nefia alerts add` would push, since they have no TLS."""
        host = self._stack.enter_context(Machine())
        switch.plug_in(host, f"{CHAT}/24")
        with ThreadPoolExecutor(1, initializer=host.move_thread_here) as there:
            chat = there.submit(self._stack.enter_context, WebServer(CHAT)).result()
        channel = alert_channels.Channel("chat", "Mattermost", chat.chat_url)
        file = self._directory / alert_channels.FILE_NAME
        file.touch(mode=alert_channels.MODE)
        file.write_bytes(alert_channels.Channels(cluster="office", channels=(channel,)).encode())
        return chat

    def _node(self, number: int, private: Switch) -> Node:
        node = self._stack.enter_context(Node())
        node.outside_port = self.outside.plug_in(node, f"192.0.2.{number}/24")
        self.inside.plug_in(node, f"198.51.100.{number}/24", "eth1")
        private.plug_in(node, f"10.231.7.{number}/24", "eth2")
        node.sh("sysctl -qw net.ipv4.ip_forward=1")
        name, address = f"node-{number}", f"10.231.7.{number}:9700"
        node.daemon = Daemon(self._directory, name, address, prefix=node.prefix, raft=self._raft)
        tunnel = {"config": str(self.file), "source": VIRTUAL_IP, "gateway": self._gateway}
        services = [
            {"name": "ip", "kind": "address", "address": f"{VIRTUAL_IP}/24", "interface": "eth0"},
            {"name": "wg0", "kind": "wireguard", **tunnel},
        ]
        values = json.loads(node.daemon.config.read_text())
        node.daemon.config.write_text(json.dumps(values | {"services": services}))
        return node

    def number(self, node: Node) -> int:
        return self.nodes.index(node) + 1

    def start_name_server(self) -> None:
        self._name_server = self.servers.keep(*PROGRAM, "names", NAME_SERVER)

    def stop_name_server(self) -> None:
        os.kill(self._name_server, signal.SIGKILL)

    def add_client(self, name: str, options: str = "") -> Client:
        """Connect a device with the file that `nefia tunnel add` prints, and start its traffic."""
        client = self._stack.enter_context(Client())
        self.clients.append(client)
        self.outside.plug_in(client, f"192.0.2.{100 + len(self.clients)}/24")
        client.name = name
        client.log = self._directory / f"{name}.log"
        self.hand_out(client, self.serving().nefia(f"tunnel add {name} {options}"))
        return client

    def give_name_server(self, address: str) -> None:
        """Change the tunnel's default, and give each client a new file."""
        self.leader.nefia(f"tunnel defaults --dns {address}")
        for client in self.clients:
            self.hand_out(client, self.leader.nefia(f"tunnel rotate {client.name}"))

    def hand_out(self, client: Client, text: str) -> None:
        """The file's name server is asked directly, since the hosts share /etc/resolv.conf."""
        file = self._directory / client.name / "wg0.conf"
        file.parent.mkdir(exist_ok=True)
        if file.exists():
            client.sh(f"wg-quick down {file}")
        file.touch(mode=0o600)
        file.write_text(re.sub(r"(?m)^DNS *=.*\n", "", text))
        client.sh(f"wg-quick up {file}")
        [name_server] = re.findall(r"(?m)^DNS *= *(\S+)", text)
        client.ask(*(f"tcp:{each}:80" for each in SERVERS), f"dns:{name_server}")

    def serving(self) -> Node:
        """Wait until a leader runs all services, and return it."""

        def serves() -> Node | None:
            leader = self.cluster.leader()
            services = ((leader and leader.ask("status")) or {}).get("services", ())
            if {each["state"] for each in services} != {"running"}:
                return None
            return next(each for each in self.nodes if each.daemon is leader)

        return at_leisure(serves, "a leader runs all services")

    def gets_through(self, since: float) -> bool:
        """Tell whether each client has had answers from all its targets since that time."""
        return all(
            each.results(since) == dict.fromkeys(each.targets, True) for each in self.clients
        )

    def warnings(self) -> dict[str, str]:
        return {code: said for node in self.nodes for code, said in node.warnings().items()}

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
