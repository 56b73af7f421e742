"""Hosts that take virtual IPs without a daemon, and what their neighbour knows of them."""

import json

from tests.guard.plan_runner import Runner
from tests.lab.hosts import Host, Switch

V4, V6 = "192.0.2.10", "2001:db8::10"
BOTH = [f"{V4}/24", f"{V6}/64"]


class Neighbours:
    """A node and a neighbour, both with addresses of their own."""

    def __init__(self, stack):
        self._stack = stack
        self.switch, self.node, self.neighbour = (
            stack.enter_context(kind()) for kind in (Switch, Host, Host)
        )
        for number, host in enumerate((self.node, self.neighbour), 1):
            self.switch.plug_in(host, f"192.0.2.{number}/24")
            host.run("ip", "address", "add", f"2001:db8::{number}/64", "dev", "eth0", "nodad")

    def ip(self, words):
        return self.node.run("ip", *words.split())

    def start(self, lease="0.9", **values):
        values = {"addresses": BOTH, "interface": "eth0"} | values
        run = self._stack.enter_context(Runner(self.node, kind="address", **values))
        run("leftovers")
        run("lease", lease)
        run("start")
        return run

    def addresses(self):
        """Return the node's global addresses, with their interfaces."""
        return [
            (link["ifname"], each["local"])
            for link in json.loads(self.ip("-json address"))
            for each in link["addr_info"]
            if each["scope"] == "global"
        ]

    def has(self, ip):
        return any(ip == each for _, each in self.addresses())

    def state(self):
        routes = self.ip("-4 route show table all") + self.ip("-6 route show table all")
        lasting = sorted(line for line in routes.splitlines() if "fe80" not in line)
        return sorted(self.addresses()), lasting, self.node.run("nft", "list", "ruleset")

    def answers(self, ip):
        """Return whether the neighbour learns the node's MAC for `ip`, and whether a ping is
        answered."""
        self.neighbour.run("ip", "neighbour", "flush", "all", "nud", "all")
        self.neighbour.run("ping", "-c1", "-W0.1", ip, check=False)
        mac = mac_of(self.node)
        resolves = known_mac(self.neighbour, ip) == mac
        self.neighbour.run("ip", "neighbour", "replace", ip, "lladdr", mac, "dev", "eth0")
        return resolves, " 0% packet" in self.neighbour.run("ping", "-c1", "-W0.1", ip, check=False)


def mac_of(host: Host) -> str:
    return host.run("ip", "-brief", "link", "show", "eth0").split()[2]


def known_mac(neighbour: Host, ip: str) -> str:
    words = neighbour.run("ip", "neighbour", "show", ip).split()
    return words[words.index("lladdr") + 1] if "lladdr" in words else ""
