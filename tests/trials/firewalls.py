"""The README's hub beside Debian's real firewalls, on three machines with the shipped units.

    python -m tests.trials.firewalls [NAME ...] [--release NAME] [--patient]

    client ── switch ── node-1..3 ── office switch ── server, without a route into the tunnel

Each firewall is started after the hub, reloaded, and started before the hub. The leader is killed,
and moved. After each step, the client must reach the server by TCP over IPv4 and IPv6 in time.
Then an access rule must leave only that port open, also after a reload and a failover.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from attrs import frozen

from nefia.config.parsing.writer import with_cluster
from nefia.hub.gateway import firewalld
from nefia.hub.gateway.keeper import RECORDS
from tests.lab.daemon import EMULATED
from tests.lab.hosts import Host, Switch
from tests.lab.machines.images import image_of_checkout, scratch, with_packages
from tests.lab.machines.nspawn import Machine
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT
from tests.trials.hub import VIRTUAL_IP, Hub, join, status_of
from tests.trials.shipped import CLUSTER
from tests.waiting import at_leisure

INSTALL = (
    "apt-get install --yes --no-install-recommends nftables iptables ufw firewalld docker.io "
    "busybox && systemctl disable nftables ufw firewalld docker docker.socket containerd"
)
LIMIT_SECONDS = 5.0
IDLE_SECONDS = 3.0
SERVER = ("10.88.0.50", "fd88::50")
OPEN, CLOSED = 22, 8080
"""Ports of the hub itself. ufw and firewalld are told to admit only the first."""
PORTS = ("9700/tcp", "9700/udp", f"{PORT}/udp", f"{OPEN}/tcp")
UFW = "".join(f"ufw allow {port}; " for port in PORTS) + "ufw --force enable"
ALTERNATIVE = "for t in iptables ip6tables; do update-alternatives --set $t /usr/sbin/$t-{}; done"
DROP = "iptables -P FORWARD DROP"
"""Docker does this itself at its first start. At a later one, it finds forwarding on."""


@frozen
class Firewall:
    start: str
    reload: str
    stop: str
    guards_hub: bool = False
    """It closes the hub's own ports."""


FIREWALLS = {
    "nftables": Firewall(
        "systemctl start nftables", "systemctl reload nftables", "systemctl stop nftables"
    ),
    "ufw": Firewall(UFW, "ufw reload", "ufw disable", guards_hub=True),
    "firewalld": Firewall(
        f"firewall-offline-cmd -q {' '.join(f'--add-port={port}' for port in PORTS)}; "
        "systemctl start firewalld && firewall-cmd --add-port=4711/tcp",
        "firewall-cmd --reload",
        "systemctl stop firewalld",
        guards_hub=True,
    ),
    "docker": Firewall(
        f"systemctl start docker && {DROP}",
        "systemctl restart docker",
        "systemctl stop docker.socket docker && iptables -P FORWARD ACCEPT",
    ),
    "ufw-legacy": Firewall(
        f"{ALTERNATIVE.format('legacy')}; {UFW}",
        "ufw reload",
        f"ufw disable; {ALTERNATIVE.format('nft')}",
        guards_hub=True,
    ),
}


def form(hub: Hub, stack: ExitStack, config: str) -> Host:
    """Form a hub, make it a gateway afterwards, and return the server."""
    office, server = stack.enter_context(Switch()), stack.enter_context(Host())
    office.plug_in(server, f"{SERVER[0]}/24")
    server.run("ip", "address", "add", f"{SERVER[1]}/64", "dev", "eth0")
    listen(server, 80, CLOSED)
    first, *others = [hub.add(f"node-{n}") for n in (1, 2, 3)]
    for number, machine in enumerate(hub.machines, 1):
        office.plug_in(machine.host, f"10.88.0.{number}/24", "eth1")
        machine.host.run("ip", "address", "add", f"fd88::{number}/64", "dev", "eth1")
        machine.host.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
        listen(machine.host, OPEN, CLOSED)
    (first.root / "etc/nefia/nefia.yaml").write_text(config)
    hub.type(
        first, f"nefia tunnel init --virtual-ip {VIRTUAL_IP}/24 --network 10.77.0.0/24,fd77::/64"
    )
    hub.type(first, "nefia cluster init --tls && systemctl enable --now nefia")
    for machine in others:
        join(hub, first, machine)
    hub.type(
        first, "nefia tunnel add laptop --route 10.88.0.0/24,fd88::/64 --output /root/wg0.conf"
    )
    hub.remote.run("wg-quick", "up", shutil.copy(first.root / "root/wg0.conf", hub.directory))
    hub.settled()
    assert not connects(hub.remote, SERVER[0])
    hub.type(hub.follower(), "nefia tunnel gateway --yes")
    seconds_to_server(hub)
    return server


def seconds_to_server(hub: Hub) -> float:
    began = time.monotonic()
    while not all(connects(hub.remote, address) for address in SERVER):
        assert time.monotonic() < began + 4 * LIMIT_SECONDS, rules(hub.leader())
    hub.say(f"the client reaches the server after {(took := time.monotonic() - began):.2f} s")
    return took


def rules(machine: Machine) -> list[str]:
    """Return its rules, without counters and without the chains of firewalld's unused zone.

    The table for open connections is left out too. Each standby has it, and it admits nothing.
    """
    legacy = "iptables-legacy-save; ip6tables-legacy-save"
    listed = machine.run("sh", "-c", f"nft --stateless list ruleset; {legacy}").stdout
    listed = re.sub(r"(?ms)^table inet nefia_connections .*?^}$", "", listed)
    listed = re.sub(r"(?ms)^\tchain \w+nefia.*?^\t}$|\[\d+:\d+\]|^#.*?$", "", listed)
    return sorted(filter(None, listed.splitlines()))


def on_all(hub: Hub, machines: list[Machine], command: str) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda machine: hub.type(machine, command, shows=False), machines))


@contextmanager
def container_on(machine: Machine) -> Iterator[Host]:
    """Attach a host to Docker's bridge, as Docker attaches a container."""
    with Host() as host:
        peer = ("peer", "name", "eth0", "netns", str(host.pid))
        machine.host.run("ip", "link", "add", "guest", "type", "veth", *peer)
        machine.host.run("ip", "link", "set", "guest", "master", "docker0", "up")
        host.run("ip", "address", "add", "172.17.0.2/16", "dev", "eth0")
        host.run("ip", "link", "set", "eth0", "up")
        host.run("ip", "route", "add", "default", "via", "172.17.0.1")
        yield host
        machine.host.run("ip", "link", "delete", "guest")


def move(hub: Hub, name: str, command: str, before: list[str] | None) -> float:
    """End the leadership. The old leader keeps forwarding, and has the rules from `before`."""
    old = hub.settled()
    with ExitStack() as stack:
        sender = stack.enter_context(container_on(old)) if name == "docker" else old.host
        at_leisure(lambda: connects(sender, SERVER[0]), "the other traffic flows")
        hub.type(old, command)
        at_leisure(lambda: "wg0" not in old.host.run("ip", "link"), "the tunnel has left")
        took = seconds_to_server(hub)
        assert hub.settled() is not old
        at_leisure(lambda: not old.run("ls", str(RECORDS)).stdout, "the gateway is removed")
        at_leisure(lambda: "nefia_access" not in "".join(rules(old)), "so is the access table")
        at_leisure(lambda: "nefia_answers" not in "".join(rules(old)), "and the watch's table")
        left = rules(old)
        assert not [line for line in left if "wg0" in line], left
        assert before in (None, left), {*left} ^ set(before or ())
        assert connects(sender, SERVER[0])
        assert old.host.run("sysctl", "-n", "net.ipv4.conf.eth0.forwarding") == "1\n"
    return took


def routes_for_strangers(hub: Hub, server: Host, leader: Machine) -> bool:
    """Return whether a host outside the tunnel reaches the server through the leader."""
    with ExitStack() as stack:
        stranger = hub.add_host(stack, "10.99.0.101")
        stranger.run("ip", "route", "add", SERVER[0], "via", leader.address)
        back = leader.address.replace("10.99.", "10.88.")
        server.run("ip", "route", "replace", "10.99.0.101", "via", back)
        leader.host.run("ip", "neighbour", "flush", "to", "10.99.0.101")
        return any(connects(stranger, SERVER[0]) for _ in range(3))


def assert_idle(leader: Machine) -> None:
    """Nothing changes the ruleset, and no firewall program runs."""
    at_leisure(lambda: "nefia_answers" in "".join(rules(leader)), "the watch's table is back")
    time.sleep(IDLE_SECONDS / 2)
    ask = "from nefia.guard.linux.nftables import generation; print(generation())"
    before, began = leader.host.run(sys.executable, "-c", ask), time.monotonic()
    while time.monotonic() < began + IDLE_SECONDS:
        assert not [it for it in leader.command_lines() if it.startswith((b"busctl", b"nft"))]
    assert leader.host.run(sys.executable, "-c", ask) == before


def follow_advice(hub: Hub) -> None:
    """The operator's own zone blocks the tunnel, and the command in the warning opens it."""
    leader = hub.settled()
    hub.type(leader, "firewall-cmd --add-icmp-block-inversion")
    at_leisure(lambda: not hub.answers(), "the tunnel's zone follows the default zone")
    seconds_to_server(hub)
    hub.type(leader, "firewall-cmd --permanent --zone internal --add-interface wg0")
    hub.type(leader, "firewall-cmd --reload")

    def advice() -> str:
        assert not connects(hub.remote, SERVER[0])
        remarks = status_of(leader)["services"][-1]["detail"].get("remarks", ())
        found = (it["data"]["commands"] for it in remarks if it["code"] == "gateway_passes_nothing")
        return next(found, {}).get("firewalld's zone internal", "")

    command = at_leisure(advice, "status warns")
    hub.type(leader, "nefia cluster status --check", fails=True)
    # The second is for a firewalld that refuses nefia's requests.
    for each in (command, firewalld.command("wg0")):
        hub.type(leader, f"set -e; {each}")
        seconds_to_server(hub)


def restrict(hub: Hub, name: str, firewall: Firewall) -> None:
    """An access rule holds beside the firewall, although that admits all that leaves the tunnel."""

    def check() -> None:
        seconds_to_server(hub)
        assert not any(connects(hub.remote, address, CLOSED) for address in SERVER)
        assert not connects(hub.remote, HUB_IN_TUNNEL, OPEN)

    leader = hub.settled()
    rule = f"guests {' '.join(SERVER)} --port 80/tcp --default group:guests"
    hub.type(leader, f"nefia tunnel access allow {rule} --yes")
    hub.type(leader, "nefia tunnel access allow guests hub --port icmp")  # `settled` pings it.
    check()
    hub.type(leader, firewall.reload)
    check()
    move(hub, name, "systemctl kill --signal=KILL nefia", None)
    check()
    hub.type(hub.settled(), "nefia tunnel access off --yes")
    assert all(connects(hub.remote, address, CLOSED) for address in SERVER)


def try_firewall(hub: Hub, server: Host, name: str, firewall: Firewall) -> dict[str, float]:
    leader, found = hub.settled(), {}
    standbys = [each for each in hub.machines if each is not leader]
    on_all(hub, standbys, firewall.start)
    hub.type(leader, firewall.start, shows=False)
    found["started after the hub"] = seconds_to_server(hub)
    assert connects(hub.remote, HUB_IN_TUNNEL, OPEN)
    assert connects(hub.remote, HUB_IN_TUNNEL, CLOSED) != firewall.guards_hub
    assert routes_for_strangers(hub, server, leader) == (name == "nftables")
    hub.type(leader, firewall.reload)
    found["reloaded"] = seconds_to_server(hub)
    assert hub.settled() is leader
    assert_idle(leader)

    before = {each: rules(each) for each in standbys}
    found["failover"] = move(hub, name, "systemctl kill --signal=KILL nefia", None)
    leader = hub.settled()
    if name == "firewalld":
        hub.type(leader, "firewall-cmd --query-port=4711/tcp")
    successor = next(each for each in standbys if each is not leader)
    transfer = f"nefia cluster transfer-leader --to {successor.name}"
    found["switchover"] = move(hub, name, transfer, before[leader])

    hub.type(successor, f"nefia service stop wg0; {firewall.stop}; {firewall.start}", shows=False)
    hub.type(successor, "nefia service start wg0")
    found["started before the hub"] = seconds_to_server(hub)
    restrict(hub, name, firewall)
    if name == "firewalld":
        follow_advice(hub)
    on_all(hub, hub.machines, f"{firewall.stop}; nft flush ruleset")
    return found


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.firewalls")
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(FIREWALLS))
    parser.add_argument("--release", default="bookworm", help="Debian's (default bookworm)")
    parser.add_argument("--patient", action="store_true", help="long timeouts, for a busy host")
    options = parser.parse_args()
    chosen = {name: FIREWALLS[name] for name in options.names or FIREWALLS}
    os.environ["SYSTEMD_NSPAWN_API_VFS_WRITABLE"] = "network"  # Each machine has its own.
    with ExitStack() as stack:
        directory = stack.enter_context(scratch())
        layers = (
            with_packages(options.release, "firewalls", INSTALL),
            image_of_checkout(options.release, directory),
        )
        hub = stack.enter_context(Hub(directory, Path(":".join(map(str, layers)))))
        server = form(
            hub, stack, with_cluster(CLUSTER, {"raft": EMULATED}) if options.patient else CLUSTER
        )
        found = {name: try_firewall(hub, server, name, each) for name, each in chosen.items()}
    steps = [*next(iter(found.values()))]
    print(f"\n| firewall | {' | '.join(steps)} |\n|{'---|' * (len(steps) + 1)}")
    for name, times in found.items():
        print(f"| {name} | {' | '.join(f'{each:.2f} s' for each in times.values())} |")
    return any(max(times.values()) > LIMIT_SECONDS for times in found.values())


if __name__ == "__main__":
    sys.exit(main())
