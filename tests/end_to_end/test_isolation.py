"""A hub's machine with a second link: guests must not reach the office or a device by it."""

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
LAPTOP = [f"{IPV4.tunnel}11", f"{IPV6.tunnel}11"]


class HubWithLinks:
    """The hub's machine has eth0 in the office, whose server routes everything else back to it."""

    def __init__(self, site: Site) -> None:
        self._site = site
        [self.daemon] = site.machines
        self.hub = self.daemon.host
        self.hub.shell(
            "sysctl -qw net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0",
            "mount -t tmpfs tmpfs /etc/sysctl.d",
        )
        self.server = site.add_host(22)
        listen(self.server)
        self.server.shell("ip route add default via 192.0.2.1", "ip route add ::/0 via 2001:db8::1")
        self._client = site.add_host(21)
        listen(self._client)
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

    def open_gateway(self, *, gateway: bool = True, **settings) -> None:
        """The laptop sends to all other links through the tunnel, as with a full tunnel."""
        self._site.form(self._tunnel.service(gateway=gateway, **settings))
        routes = (SERVER, SERVER6, "10.200.0.0/16", "fd20::/16")
        self._laptop.connect(*routes, endpoint=self.daemon.ip, keepalive=25)
        self.await_device()

    def run(self, command: str) -> None:
        self.daemon.ok(*command.split())

    def reached_by_device(self, *addresses: str) -> bool:
        return all(answers(self._client, each) for each in addresses)

    def await_device(self) -> None:
        at_leisure(lambda: connects(self._client, SERVER), "the hub's device reaches the office")


def answers(host: Host, address: str, *options: str) -> bool:
    return " 0% packet loss" in host.run("ping", "-c1", "-W1", *options, address, check=False)


def reached_from(host: Host) -> list[str]:
    return [address for address in (SERVER, SERVER6) if answers(host, address)]


def device_reached_from(host: Host) -> list[str]:
    return [address for address in LAPTOP if answers(host, address)]


@pytest.fixture
def office(workdir) -> Iterator[HubWithLinks]:
    kind = namespaces()
    with Site(workdir, kind, count=1, network=DUAL_STACK) as site:
        yield HubWithLinks(site)


def test_guests_stay_out_while_containers_and_virtual_machines_work(office):
    guest = office.attach("guests")
    older = [office.attach(name, is_bridge=True) for name in ("docker0", "virbr0", "cni0")]
    office.open_gateway()
    assert reached_from(guest) == []
    for host in (*older, office.attach("br-0123456789ab", is_bridge=True)):
        at_leisure(lambda it=host: reached_from(it) == [SERVER, SERVER6], "it is forwarded")

    office.hub.shell("nft flush ruleset")
    office.await_device()
    at_leisure(lambda: not reached_from(guest), "the table is back")

    office.hub.shell(f"iptables-nft -t nat -A PREROUTING -d 10.200.1.1 -j DNAT --to {SERVER}")
    assert connects(guest, "10.200.1.1"), "the operator has forwarded this port"
    assert not connects(guest, SERVER)


def test_a_link_that_is_added_later_reaches_nothing(office):
    office.open_gateway()
    later = office.attach("later")
    assert reached_from(later) == []
    assert device_reached_from(later) == []
    at_leisure(lambda: office.reached_by_device("10.200.1.2", "fd20:1::2"), "the device reaches it")

    lookalike = office.attach("br-dmz", is_bridge=True)
    at_leisure(lambda: not reached_from(lookalike), "it is no bridge of Docker")

    office.daemon.stop()
    assert reached_from(office.attach("br-guests", is_bridge=True)) == []
    container = office.attach("br-0123456789ab", is_bridge=True)
    at_leisure(lambda: reached_from(container) == [SERVER, SERVER6], "Docker needs no daemon")


@pytest.mark.parametrize("nat", [True, False])
def test_only_a_network_that_is_named_opens_connections_to_a_device(office, nat):
    guest = office.attach("guests")
    office.open_gateway(nat=nat)
    at_leisure(lambda: office.reached_by_device(SERVER, SERVER6), "the device gets its replies")
    assert device_reached_from(guest) == []

    office.run("tunnel defaults --route 0.0.0.0/0,::/0,0.0.0.0/1,128.0.0.0/1")
    office.run("tunnel access allow staff any internet 0.0.0.0/0 --default group:staff")
    assert device_reached_from(guest) == []
    assert device_reached_from(office.server) == []

    office.run("tunnel defaults --route 192.0.2.0/24,2001:db8::/64")
    at_leisure(lambda: device_reached_from(office.server) == LAPTOP, "a route names the office")
    assert connects(office.server, LAPTOP[0])
    assert device_reached_from(guest) == []

    office.run("tunnel access allow printers 10.200.0.0/16 fd20::/16 --except fd20:1::2")
    at_leisure(lambda: device_reached_from(guest) == LAPTOP[:1], "a rule names the guests")
    assert reached_from(guest) == []

    office.run("tunnel access revoke printers")
    assert device_reached_from(guest) == []


def await_return_by_its_link(office: HubWithLinks, guest: Host, address: str) -> None:
    """The guest has two networks on one link, and the hub's machine routes between them."""
    office.hub.shell(f"ip route add 10.201.0.0/24 via {address}")
    seen = "nft 'table ip t { chain c { type filter hook prerouting priority 0; %s counter; }; }'"
    guest.shell(seen % "ip daddr 10.201.0.9")

    def has_returned() -> bool:
        answers(guest, "10.201.0.9")
        return "packets 0 " not in guest.run("nft", "list table ip t")

    at_leisure(has_returned, "the packet comes back")


def test_a_packet_may_leave_by_the_link_that_it_came_from(office):
    office.open_gateway()
    await_return_by_its_link(office, office.attach("later"), "10.200.1.2")
    office.hub.shell("(echo flush ruleset; nft list ruleset) > /run/saved", "nft -f /run/saved")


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


def test_a_link_that_has_routed_by_its_own_switch_goes_on_but_reaches_no_device(office):
    guest = office.attach("guests")
    office.hub.shell("sysctl -qw net.ipv4.conf.guests.forwarding=1")
    office.open_gateway()
    at_leisure(lambda: reached_from(guest) == [SERVER], "it routes IPv4")
    assert device_reached_from(guest) == []


def keep_etc_private(office: HubWithLinks) -> None:
    office.hub.shell(
        "mkdir /run/upper /run/work",
        "mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc",
        "mount -t tmpfs tmpfs /etc/sysctl.d",
    )


def prepare_host(office: HubWithLinks, *options: str) -> None:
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


def test_a_containers_host_forwards_by_the_same_rule_while_no_daemon_runs(office):
    lookalike = office.attach("br-dmz", is_bridge=True)
    keep_etc_private(office)
    prepare_host(office, "--ipv6")

    later = office.attach("later")
    container = office.attach("br-0123456789ab", is_bridge=True)
    at_leisure(lambda: reached_from(container) == [SERVER, SERVER6], "a container is forwarded")
    assert reached_from(later) == []
    assert reached_from(lookalike) == []

    office.hub.shell(f"iptables-nft -t nat -A PREROUTING -d 10.200.2.1 -j DNAT --to {SERVER}")
    assert connects(later, "10.200.2.1"), "the operator has forwarded this port"
    await_return_by_its_link(office, later, "10.200.2.2")


def test_a_containers_host_with_one_link_forwards_for_no_later_link(office):
    keep_etc_private(office)
    prepare_host(office)
    assert reached_from(office.attach("later")) == []


def test_preparing_a_host_again_leaves_the_daemons_table_alone(office):
    """A table without the tunnel would cut the devices off, and 0.10.0 might not replace it."""
    keep_etc_private(office)
    prepare_host(office)
    office.hub.shell("nft flush ruleset")  # With one link, 0.10.0's script has made no table.
    office.daemon.release = "c0ae07d"
    office.open_gateway()

    prepare_host(office)

    assert office.reached_by_device(SERVER)


def test_a_tunnel_that_is_no_gateway_is_forwarded_by_a_table_that_it_finds(office):
    """The container has no /etc/sysctl.d of its host, and so finds only the table."""
    keep_etc_private(office)
    prepare_host(office)
    office.hub.shell("mount -t tmpfs tmpfs /etc/sysctl.d")

    office.open_gateway(gateway=False)

    assert office.reached_by_device(SERVER)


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
