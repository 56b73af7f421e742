"""A hub's machine with a second link: guests must not reach the office through it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests import ROOT
from tests.lab.hosts import Host, needs
from tests.lab.laptops import Tunnel
from tests.lab.machines.namespace import namespaces
from tests.lab.network import DUAL_STACK
from tests.lab.site import Site
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import IPV4, IPV6, needs_wireguard
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard, needs("iptables-nft")]

SERVER = "192.0.2.22"
SERVER6 = "2001:db8::22"


class Office:
    """The hub's machine has eth0 in the office, whose server routes everything else back to it."""

    def __init__(self, site: Site) -> None:
        self._site = site
        [self.daemon] = site.machines
        self.hub = self.daemon.host
        self.hub.shell(
            "sysctl -qw net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0",
            "mount -t tmpfs tmpfs /etc/sysctl.d",
        )
        self._server = site.add_host(22)
        listen(self._server)
        self._server.shell(
            "ip route add default via 192.0.2.1", "ip route add ::/0 via 2001:db8::1"
        )
        self._client = site.add_host(21)
        self._tunnel = Tunnel(site.directory, (IPV4, IPV6))
        self._laptop = self._tunnel.add_laptop(self._client)
        self._networks = 0

    def attach(self, link: str, *, is_bridge: bool = False) -> Host:
        """Give the hub's machine another link, and return a host that uses it as its router."""
        self._networks += 1
        number = self._networks
        host = self._site.add(Host())
        port = f"port{number}" if is_bridge else link
        self.hub.shell(f"ip link add {port} type veth peer name eth0 netns {host.pid}")
        if is_bridge:
            self.hub.shell(
                f"ip link add {link} type bridge", f"ip link set {port} up master {link}"
            )
        for each, name, end in ((self.hub, link, 1), (host, "eth0", 2)):
            each.shell(
                f"ip link set {name} up",
                f"ip address add 10.200.{number}.{end}/24 dev {name}",
                f"ip address add fd20:{number}::{end}/64 dev {name} nodad",
            )
        host.shell(f"ip route add default via 10.200.{number}.1")
        host.shell(f"ip route add ::/0 via fd20:{number}::1")
        at_leisure(lambda: answers(host, f"fd20:{number}::1"), "the link works")
        return host

    def open_gateway(self) -> None:
        self._site.form(self._tunnel.service(gateway=True))
        self._laptop.connect(SERVER, endpoint=self.daemon.ip, keepalive=25)
        self.await_device()

    def await_device(self) -> None:
        at_leisure(lambda: connects(self._client, SERVER), "the hub's device reaches the office")


def answers(host: Host, address: str) -> bool:
    return " 0% packet loss" in host.run("ping", "-c1", "-W1", address, check=False)


def reached_from(host: Host) -> list[str]:
    return [address for address in (SERVER, SERVER6) if answers(host, address)]


@pytest.fixture
def office(workdir) -> Iterator[Office]:
    with Site(workdir, namespaces(), count=1, network=DUAL_STACK) as site:
        yield Office(site)


def test_guests_stay_out_while_containers_and_virtual_machines_work(office):
    guest = office.attach("guests")
    older = [office.attach(name, is_bridge=True) for name in ("docker0", "virbr0", "cni0")]
    office.open_gateway()
    assert reached_from(guest) == []
    for host in (*older, office.attach("later")):
        at_leisure(lambda it=host: reached_from(it) == [SERVER, SERVER6], "it is forwarded")

    office.hub.shell("nft flush ruleset")
    office.await_device()
    at_leisure(lambda: not reached_from(guest), "the table is back")

    office.hub.shell(f"iptables-nft -t nat -A PREROUTING -d 10.200.1.1 -j DNAT --to {SERVER}")
    assert connects(guest, "10.200.1.1"), "the operator has forwarded this port"
    assert not connects(guest, SERVER)


def test_guests_stay_out_once_the_hub_has_left_the_machine(office):
    guest = office.attach("guests")
    office.open_gateway()
    office.daemon.stop()
    assert reached_from(guest) == []

    office.daemon.configure(services=[])
    office.hub.shell("nft flush ruleset")
    assert reached_from(guest) == [SERVER, SERVER6], "only the table has kept them out"
    office.daemon.start()
    at_leisure(lambda: not reached_from(guest), "a daemon without a tunnel restores the table")

    office.hub.shell("echo 'net.ipv4.ip_forward = 1' > /etc/sysctl.d/router.conf")
    office.hub.shell("(echo flush ruleset; nft list ruleset) > /run/saved", "nft -f /run/saved")
    at_leisure(lambda: reached_from(guest) == [SERVER], "the operator has opted out, for IPv4")


def test_a_router_goes_on_routing(office):
    guest = office.attach("guests")
    office.hub.shell("sysctl -qw net.ipv4.ip_forward=1")
    office.open_gateway()
    assert reached_from(guest) == [SERVER]


def keep_etc_private(office: Office) -> None:
    office.hub.shell(
        "mkdir /run/upper /run/work",
        "mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc",
        "mount -t tmpfs tmpfs /etc/sysctl.d",
    )


def prepare_host(office: Office, *options: str) -> None:
    """The PATH has no dockerd, as with Podman."""
    office.hub.run("env", "PATH=/usr/bin:/bin", str(ROOT / "scripts/prepare-host"), *options)


def test_a_containers_host_keeps_guests_out_before_the_daemon_runs_and_over_ipv6(office):
    guest = office.attach("guests")
    container = office.attach("podman0", is_bridge=True)
    keep_etc_private(office)
    prepare_host(office, "--ipv6")
    prepare_host(office)  # as in an upgrade
    at_leisure(lambda: reached_from(container) == [SERVER, SERVER6], "the host forwards")
    assert reached_from(guest) == []

    office.hub.shell("nft flush ruleset")
    assert reached_from(guest) == [SERVER, SERVER6], "only the table has kept them out"
    unit = "/etc/systemd/system/sysinit.target.wants/nefia-isolation.service"
    office.hub.shell(f"$(sed -n s/^ExecStart=//p {unit})")
    assert reached_from(guest) == []

    office.open_gateway()
    office.hub.shell("nft flush ruleset")
    office.await_device()
    at_leisure(lambda: not reached_from(guest), "the daemon has put both tables back")

    prepare_host(office, "--remove")
    assert office.hub.run("find", "/etc", "-name", "*nefia-isolation*") == ""


@pytest.mark.parametrize("has_routed", [False, True])
def test_a_host_that_was_prepared_for_a_container_routes_only_if_it_did(office, has_routed):
    guest = office.attach("guests")
    keep_etc_private(office)
    office.hub.shell(f"sysctl -qw net.ipv4.ip_forward={int(has_routed)}")
    for _ in range(2):  # An upgrade runs it again.
        prepare_host(office)
    assert answers(guest, SERVER) == has_routed

    office.open_gateway()
    assert answers(guest, SERVER) == has_routed
    office.hub.shell("nft flush ruleset")
    office.await_device()
    at_leisure(lambda: answers(guest, SERVER) == has_routed, "the table is back")


def test_an_upgrade_ends_what_0_9_has_opened(office):
    guest = office.attach("guests")
    office.daemon.release = "d02d434"
    office.open_gateway()
    at_leisure(lambda: reached_from(guest) == [SERVER, SERVER6], "0.9.0 routes for the guests")
    office.daemon.stop()
    office.daemon.release = None
    office.daemon.start()
    office.await_device()
    at_leisure(lambda: not reached_from(guest), "the guests stay out")
