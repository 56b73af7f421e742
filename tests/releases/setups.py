"""Hubs as people set them up for each release, and what they rely on.

The trial of upgrades first runs each under its release, which proves that it worked.
"""

import json
import re

from attrs import frozen

from tests.lab.site import Site
from tests.lab.tunnels import new_pair

SERVICES = """
services:
  - {{name: wg0, kind: wireguard, config: {directory}/wg0.conf}}
  - name: reactor
    kind: reactor
    listen: 127.0.0.1:9500
    token_file: {directory}/tokens
    rules: [{{name: night, match: {{data: {{hour: 03}}}}, do: [{{action: enqueue, queue: night}}]}}]
"""
FILE = """
[Interface]
PrivateKey = {hub.private}
Address = 10.77.0.1/24
ListenPort = 51820
{hooks}

[Peer]
PublicKey = {branch.public}
AllowedIPs = 10.77.0.2/32, 192.168.7.0/24

# Office laptop
[Peer]
PublicKey = {first.public}
AllowedIPs = 10.77.0.102/32

# Office laptop
[Peer]
PublicKey = {second.public}
AllowedIPs = 10.77.0.103/32

# Tom Phone
[Peer]
PublicKey = {third.public}
AllowedIPs = 10.77.0.104/32

# Name: Tom Tablet
[Peer]
PublicKey = {fourth.public}
AllowedIPs = 10.77.0.105/32
"""
ROUTE_SCRIPT = '#!/bin/sh\nip route add 192.168.7.0/24 dev "$1" mtu 1300\n'


@frozen
class Setup:
    hooks: str
    """They give the branch's route an MTU of 1300, and add a route to 192.168.8.0/24."""
    forwards: bool
    hour: object
    """A value that `hour: 03` matches."""
    names: dict[str, str]
    """Two names that `tunnel remove` accepts, each with its peer's address."""


SETUPS = {
    "c22b662": Setup(
        hooks="PreUp = ip link del %i || true\n"
        "PostUp = add_route 192.168.8.0/24\n"
        "PostUp = {directory}/route.sh %i",
        forwards=False,
        hour=3,
        names={"peer-10.77.0.102": "10.77.0.102", "peer-10.77.0.104": "10.77.0.104"},
    ),
    "6a9db37": Setup(
        hooks="PreUp = wg set %i fwmark 7\n"
        "PostUp = ip route add 192.168.8.0/24 dev %i\n"
        "PostUp = ip route change 192.168.7.0/24 dev %i mtu 1300",
        forwards=True,
        hour="03",
        names={"Tom-Phone": "10.77.0.104", "Tom Tablet": "10.77.0.105"},
    ),
}
SETUPS["83fbd0e"] = SETUPS["6a9db37"]
SETUPS["bda0c91"] = SETUPS["6a9db37"]
SETUPS["7d08af8"] = SETUPS["6a9db37"]
SETUPS["fbd323d"] = SETUPS["6a9db37"]
SETUPS["03be83a"] = SETUPS["6a9db37"]
SETUPS["1c2f50d"] = SETUPS["6a9db37"]
SETUPS["d02d434"] = SETUPS["6a9db37"]
SETUPS["c0ae07d"] = SETUPS["6a9db37"]
SETUPS["3e5d720"] = SETUPS["6a9db37"]


class SetUpHub:
    """Sets up the only machine of a site, and starts it."""

    def __init__(self, site: Site, setup: Setup) -> None:
        self._site = site
        self._setup = setup
        self._names = list(setup.names.items())
        [self.machine] = site.machines
        self._host = self.machine.host
        directory = site.directory
        self._host.run("sysctl", "-qw", f"net.ipv4.ip_forward={int(setup.forwards)}")
        keys = {name: new_pair() for name in re.findall(r"{(\w+)\.", FILE)}
        files = {
            "wg0.conf": FILE.format(hooks=setup.hooks.format(directory=directory), **keys),
            "route.sh": ROUTE_SCRIPT,
            "tokens": "a-token-of-more-than-thirty-two-characters *\n",
        }
        for name, text in files.items():
            (directory / name).touch(0o700 if name.endswith(".sh") else 0o600)
            (directory / name).write_text(text)
        config = self.machine.config
        cluster = json.dumps(json.loads(config.read_text())["cluster"])
        config.write_text(f"cluster: {cluster}{SERVICES.format(directory=directory)}")
        site.form()

    def check(self) -> None:
        """Assert what the set-up relies on. It can be called twice."""
        self._site.serving()
        self.machine.ok("config", "check")
        routes = self._host.run("ip", "route", "show", "dev", "wg0")
        assert "192.168.7.0/24 scope link mtu 1300" in routes, routes
        assert "192.168.8.0/24" in routes, routes

        before = self._tasks()
        for hour in (4, self._setup.hour):
            data = json.dumps({"hour": hour})
            tokens = str(self._site.directory / "tokens")
            where = ("--url", "ws://127.0.0.1:9500", "--token-file", tokens)
            self.machine.ok("event", "send", "--type", "clock", "--data", data, *where)
        assert self._tasks() == before + 1

        name, address = self._names.pop()
        assert address in self._host.run("wg", "show", "wg0", "allowed-ips")
        self.machine.ok("cluster", "status", "--check")
        self.machine.ok("tunnel", "remove", name)
        assert address not in self._host.run("wg", "show", "wg0", "allowed-ips")
        self.machine.ok("cluster", "status", "--check")

    def _tasks(self):
        return len(self.machine.call("queue_list", queue="night")["tasks"])
