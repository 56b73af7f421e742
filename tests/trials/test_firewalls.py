"""The README's hub beside Debian's real firewalls, on three machines with the shipped units.

    client ── switch ── node-1..3 ── office switch ── server, without a route into the tunnel

Each firewall is started after the hub, reloaded, and started before the hub. The leader is killed,
and moved. After each step, the client must reach the server by TCP over IPv4 and IPv6 in time.
Then an access rule must leave only that port open, also after a reload and a failover.
"""

import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from nefia.hub import diverted_ports
from nefia.hub.gateway import firewalld
from nefia.hub.gateway.records import RECORDS
from tests.lab import faults
from tests.lab.hosts import Host, Switch
from tests.lab.machines.images import scratch, with_packages
from tests.lab.machines.nspawn import NspawnMachine, nspawn
from tests.lab.manual_hub import ManualHub
from tests.lab.procedures import MANUAL, VIRTUAL_IP, YAML, first_config, follower, form_cluster
from tests.lab.site import Site
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import HUB_IN_TUNNEL
from tests.trials.firewalls import CLOSED, FIREWALLS, INSTALL, OPEN, Firewall
from tests.waiting import at_leisure

LIMIT_SECONDS = 5.0
IDLE_SECONDS = 3.0
SERVER = ("10.88.0.50", "fd88::50")


@pytest.fixture(scope="module")
def site(debian: str, image: Path) -> Iterator[Site]:
    kind = nspawn(Path(f"{with_packages(debian, 'firewalls', INSTALL)}:{image}"))
    with scratch() as disks, Site(disks, kind, network=MANUAL) as site:
        yield site


@pytest.fixture(scope="module")
def server(site: Site) -> Host:
    office = site.add(Switch())
    server = site.add(Host())
    office.plug_in(server, f"{SERVER[0]}/24")
    server.run("ip", "address", "add", f"{SERVER[1]}/64", "dev", "eth0")
    listen(server, 80, CLOSED)
    for number, machine in enumerate(site.machines, 1):
        office.plug_in(machine.host, f"10.88.0.{number}/24", "eth1")
        machine.host.run("ip", "address", "add", f"fd88::{number}/64", "dev", "eth1")
        machine.host.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
        listen(machine.host, OPEN, CLOSED)
    return server


@pytest.fixture(scope="module")
def hub(site: Site, server: Host, timeouts) -> ManualHub:
    """It becomes a gateway only after it was formed."""
    hub = ManualHub(site)
    first = site.machines[0]
    first.write(YAML, first_config(timeouts))
    first.type(f"nefia tunnel init --virtual-ip {VIRTUAL_IP}/24 --network 10.77.0.0/24,fd77::/64")
    form_cluster(*site.machines)
    first.type("nefia tunnel access off --yes")  # `restrict` tries the rules.
    first.type("nefia tunnel add laptop --route 10.88.0.0/24,fd88::/64 --output /root/wg0.conf")
    hub.connect(shutil.copy(first.root / "root/wg0.conf", site.directory))
    site.healthy()
    assert not connects(hub.remote, SERVER[0])
    follower(site).type("nefia tunnel gateway --yes")
    seconds_to_server(hub)
    return hub


@pytest.fixture
def firewall(site: Site, name: str) -> Iterator[Firewall]:
    yield FIREWALLS[name]
    on_all(site.machines, f"{FIREWALLS[name].stop}; nft flush ruleset")


def seconds_to_server(hub: ManualHub) -> float:
    began = time.monotonic()
    while not all(connects(hub.remote, address) for address in SERVER):
        assert time.monotonic() < began + 4 * LIMIT_SECONDS, rules(hub.site.leader())
    print(f"the client reaches the server after {(took := time.monotonic() - began):.2f} s")
    return took


def rules(machine: NspawnMachine) -> list[str]:
    """Return its rules, without counters and without the chains of firewalld's unused zone.

    The tables for open connections and for isolation are left out too. A standby has them, and they
    admit nothing.
    """
    legacy = "iptables-legacy-save; ip6tables-legacy-save"
    listed = machine.run("sh", "-c", f"nft --stateless list ruleset; {legacy}").stdout
    listed = re.sub(r"(?ms)^table inet nefia_(connections|isolation/\S+) .*?^}$", "", listed)
    listed = re.sub(r"(?ms)^\tchain \w+nefia.*?^\t}$|\[\d+:\d+\]|^#.*?$", "", listed)
    return sorted(filter(None, listed.splitlines()))


def on_all(machines: list[NspawnMachine], command: str) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda machine: machine.type(command), machines))


@contextmanager
def container_on(machine: NspawnMachine) -> Iterator[Host]:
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


def move(hub: ManualHub, name: str, fault: Callable, before: list[str] | None = None) -> float:
    """End the leadership. The old leader keeps forwarding, and has the rules from `before`."""
    old = hub.site.healthy()
    with ExitStack() as stack:
        sender = stack.enter_context(container_on(old)) if name == "docker" else old.host
        at_leisure(lambda: connects(sender, SERVER[0]), "the other traffic flows")
        stack.enter_context(fault(old))
        at_leisure(lambda: "wg0" not in old.host.run("ip", "link"), "the tunnel has left")
        took = seconds_to_server(hub)
        assert hub.site.healthy() is not old
        at_leisure(lambda: not old.run("ls", str(RECORDS)).stdout, "the gateway is removed")
        at_leisure(lambda: "nefia_access" not in "".join(rules(old)), "so is the access table")
        at_leisure(lambda: "nefia_answers" not in "".join(rules(old)), "and the watch's table")
        left = rules(old)
        assert not [line for line in left if "wg0" in line], left
        assert before in (None, left), {*left} ^ set(before or ())
        assert connects(sender, SERVER[0])
        assert old.host.run("sysctl", "-n", "net.ipv4.conf.eth0.forwarding") == "1\n"
    return took


def routes_for_strangers(hub: ManualHub, server: Host, leader: NspawnMachine) -> bool:
    """Return whether a host outside the tunnel reaches the server through the leader."""
    with Host() as stranger:
        hub.site.switch.plug_in(stranger, "10.99.0.101/24")
        stranger.run("ip", "route", "add", SERVER[0], "via", leader.ip)
        back = leader.ip.replace("10.99.", "10.88.")
        server.run("ip", "route", "replace", "10.99.0.101", "via", back)
        leader.host.run("ip", "neighbour", "flush", "to", "10.99.0.101")
        return any(connects(stranger, SERVER[0]) for _ in range(3))


def assert_idle(leader: NspawnMachine) -> None:
    """Nothing changes the ruleset, and no firewall program runs."""
    at_leisure(lambda: "nefia_answers" in "".join(rules(leader)), "the watch's table is back")
    # The search for diverted ports lists the rules once more, at its first turn after a change.
    time.sleep(diverted_ports.INTERVAL_SECONDS + IDLE_SECONDS / 2)
    ask = "from nefia.linux.nftables import generation; print(generation())"
    before = leader.host.run(sys.executable, "-c", ask)
    began = time.monotonic()
    while time.monotonic() < began + IDLE_SECONDS:
        assert not [it for it in leader.command_lines() if it.startswith((b"busctl", b"nft"))]
    assert leader.host.run(sys.executable, "-c", ask) == before, "the ruleset has changed"


def follow_advice(hub: ManualHub) -> None:
    """The operator's own zone blocks the tunnel, and the command in the warning opens it."""
    leader = hub.site.healthy()
    leader.type("firewall-cmd --add-icmp-block-inversion")
    at_leisure(lambda: not hub.answers(), "the tunnel's zone follows the default zone")
    seconds_to_server(hub)
    leader.type("firewall-cmd --permanent --zone internal --add-interface wg0")
    leader.type("firewall-cmd --reload")

    def advice() -> str:
        assert not connects(hub.remote, SERVER[0])
        remarks = leader.status()["services"][-1]["detail"].get("remarks", ())
        found = (it["data"]["commands"] for it in remarks if it["code"] == "gateway_passes_nothing")
        return next(found, {}).get("firewalld's zone internal", "")

    command = at_leisure(advice, "status warns")
    leader.type("nefia cluster status --check", fails=True)
    # The second is for a firewalld that refuses nefia's requests.
    for each in (command, firewalld.command("wg0")):
        leader.type(f"set -e; {each}")
        seconds_to_server(hub)


def restrict(hub: ManualHub, name: str, firewall: Firewall) -> None:
    """An access rule holds beside the firewall, although that admits all that leaves the tunnel."""

    def check() -> None:
        seconds_to_server(hub)
        assert not any(connects(hub.remote, address, CLOSED) for address in SERVER)
        assert not connects(hub.remote, HUB_IN_TUNNEL, OPEN)

    leader = hub.site.healthy()
    rule = f"guests {' '.join(SERVER)} --port 80/tcp --default group:guests"
    with hub.client.away(because="only the second rule admits its pings"):
        leader.type(f"nefia tunnel access allow {rule} --yes")
        leader.type("nefia tunnel access allow guests hub --port icmp")
    check()
    leader.type(firewall.reload)
    check()
    move(hub, name, faults.kill)
    check()
    hub.site.healthy().type("nefia tunnel access off --yes")
    assert all(connects(hub.remote, address, CLOSED) for address in SERVER)


@pytest.mark.parametrize("name", FIREWALLS)
def test_clients_get_through(
    site: Site, hub: ManualHub, server: Host, name: str, firewall: Firewall
):
    found = {}
    leader = site.healthy()
    standbys = site.others(leader)
    on_all(standbys, firewall.start)
    leader.type(firewall.start)
    found["started after the hub"] = seconds_to_server(hub)
    assert connects(hub.remote, HUB_IN_TUNNEL, OPEN)
    assert connects(hub.remote, HUB_IN_TUNNEL, CLOSED) != firewall.guards_hub
    assert not routes_for_strangers(hub, server, leader)
    leader.type(firewall.reload)
    found["reloaded"] = seconds_to_server(hub)
    assert site.healthy() is leader
    assert_idle(leader)

    before = {each: rules(each) for each in standbys}
    found["failover"] = move(hub, name, faults.kill)
    leader = site.healthy()
    if name == "firewalld":
        leader.type("firewall-cmd --query-port=4711/tcp")
    successor = next(each for each in standbys if each is not leader)
    transfer = partial(faults.switchover, to=successor)
    found["switchover"] = move(hub, name, transfer, before[leader])

    with hub.client.away(because="the operator stops the tunnel"):
        successor.type(f"nefia service stop wg0; {firewall.stop}; {firewall.start}")
        successor.type("nefia service start wg0")
        found["started before the hub"] = seconds_to_server(hub)
    restrict(hub, name, firewall)
    if name == "firewalld":
        with hub.client.away(because="the operator's zones block its pings"):
            follow_advice(hub)
    print(f"RESULT the seconds until the client reached the server beside {name}: {found}")
    assert max(found.values()) <= LIMIT_SECONDS, found
