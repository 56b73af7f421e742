"""Open connections through a gateway survive a failover, on real daemons and a real kernel.

The sites have no client, since its pings would add to the conntrack entries that the tests count.
tests/trials/test_connections.py has one. `benchmarks.connections` measures the pauses.
"""

import os
import select
import signal
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from nefia.hub.connections import conntrack
from nefia.hub.connections.ledger import Caps
from tests.lab.conversations import Conversation, bound_socket, lost_among, tcp_pair, udp_pair
from tests.lab.gateways import run_conntrackd
from tests.lab.hosts import TOOLS, Host, needs
from tests.lab.laptops import Laptop
from tests.lab.machines.base import Machine
from tests.lab.moves import Moves
from tests.lab.network import DUAL_STACK
from tests.lab.office_hub import OfficeHub
from tests.lab.site import Site
from tests.lab.tunnels import FAMILIES, IPV4, MASQUERADE, PORT, new_pair
from tests.waiting import SLOWDOWN, at_leisure

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    pytest.mark.timeout(400 * SLOWDOWN),
    needs(*TOOLS, "wg", "wg-quick", "conntrack"),
]

UDP = socket.SOCK_DGRAM
SILENT_SECONDS = 3.0 * SLOWDOWN
"""A conversation that a test expects to be cut gets this long to prove otherwise."""
SLOW_SERVICE = {
    "name": "slow",
    "kind": "hook",
    "on_promote": ["sleep", "1"],
    "on_demote": ["sleep", "2.5"],
}
NO_ICMP = """table ip deaf { chain in { type filter hook prerouting priority 0
    meta l4proto icmp drop
}; }"""
PUBLISHED_PORTS = """table ip ports { chain in { type nat hook prerouting priority dstnat
    udp dport 5060 dnat to %s
    udp dport 5061 dnat to 192.0.2.100
}; }"""


@pytest.fixture
def site(workdir: Path) -> Iterator[Site]:
    with Site(workdir, network=DUAL_STACK) as opened:
        yield opened


def working(site: Site, *, nat: bool = True, **settings) -> OfficeHub:
    office = OfficeHub(site, nat=nat)
    return office.form(*office.services(**settings))


def with_slow_service(office: OfficeHub, **settings) -> list[dict]:
    address, tunnel = office.services(**settings)
    return [address, SLOW_SERVICE, tunnel]


def remarks(site: Site) -> dict[str, dict]:
    """Return the data of the leader's warnings and notices, by code."""
    return {each["code"]: each["data"] for each in site.serving().status().get("remarks", ())}


def allow_server(site: Site) -> None:
    for family in FAMILIES:
        rule = ("staff", family.server, "--default", "group:staff")
        site.serving().ok("tunnel", "access", "allow", *rule)


def entries_of(machine: Machine, laptop: Laptop) -> list[str]:
    return machine.host.run("conntrack", "-L", "--orig-src", laptop.address()).splitlines()


def forget_connections(office: OfficeHub) -> None:
    """A UDP entry outlasts its sockets, and would be counted in place of a new connection."""
    for family in FAMILIES:
        office.site.serving().run("conntrack", "-D", "-d", family.server, check=False)
    at_leisure(lambda: not office.detail().get("open_connections"), "no connection is left")


@pytest.mark.parametrize(("nat", "rules"), [(True, False), (True, True), (False, True)])
def test_all_connections_survive_each_kind_of_failover(site, nat, rules):
    office = working(site, nat=nat)
    if rules:
        allow_server(site)
    for event in ("switchover", "kill", "away and back", "power loss"):
        site.settle()
        forget_connections(office)
        with office.traffic() as traffic:
            if event in ("kill", "power loss"):  # A switchover hands over the newest itself.
                office.await_endpoints()
                office.await_copies(len(traffic))
            with Moves(site).after(event):
                assert lost_among(traffic) == {}, event
                assert not [code for code in remarks(site) if code.startswith("connection")]


def test_a_client_with_a_fixed_port_reaches_the_next_leaders_container(site):
    """Each hub's container has another address. The port that leads to the server is copied."""
    office = working(site, nat=False)
    listeners = {}
    for number, machine in enumerate(site.machines):
        hub = machine.host
        container, ip = site.add(Host()), f"172.17.0.{number + 2}"
        peer = ("peer", "eth0", "netns", str(container.pid))
        hub.run("ip", "link", "add", "docker0", "up", "type", "veth", *peer)
        hub.run("ip", "address", "add", "172.17.0.1/16", "dev", "docker0")
        hub.run("nft", PUBLISHED_PORTS % ip)
        container.run("sh", "-ec", f"ip address add {ip}/16 dev eth0; ip link set eth0 up")
        listeners[machine] = site.add(bound_socket(container, ip, UDP, 5060))
    forget_connections(office)
    client = site.add(office.laptops[0].new_socket(UDP))

    def reaches_container() -> bool:
        client.sendto(b"?", ("10.77.0.1", 5060))
        return bool(select.select([listeners[site.serving()]], [], [], 0.1)[0])

    at_leisure(reaches_container, "the client reaches the container")
    client.sendto(b"?", ("10.77.0.1", 5061))
    office.await_copies(1)
    Moves(site).switch_over()
    at_leisure(reaches_container, "the client reaches the next leader's container")
    assert any("dport=5061" in it for it in entries_of(site.serving(), office.laptops[0]))


def test_connections_outlast_a_rolling_upgrade_and_a_restart_of_the_tunnel(site):
    office = working(site)
    with office.traffic() as traffic, Moves(site).after("upgrade"):
        site.serving().call("service_restart", name="wg0")
        office.await_server()
        assert lost_among(traffic) == {}


@pytest.mark.parametrize("nat", [True, False])
def test_no_node_resets_a_connection_while_it_has_the_address_but_no_tunnel(site, nat):
    """A slow service in between keeps both leaders so, until the gateway's table is gone."""
    office = OfficeHub(site, nat=nat)
    office.form(*with_slow_service(office))
    for host in (each.host for each in site.machines):
        host.run("nft", "flush", "ruleset")
        at_leisure(lambda h=host: "nefia_connections" in h.run("nft", "list", "tables"), "back")
    office.await_server()
    with office.traffic() as traffic:
        Moves(site).switch_over()
        assert lost_among(traffic) == {}


def test_translated_connections_survive_a_switchover_after_nat_is_turned_off(site):
    """They keep the virtual IP, although no `nat_source` names it any more.

    The next leader restarts after the change, so it knows that address only from its copy. A slow
    service keeps both leaders with the address but without the tunnel.
    """
    office = OfficeHub(site)
    office.form(*with_slow_service(office))
    with office.traffic() as traffic:
        site.configure(services=with_slow_service(office, nat=False, nat_source=None))
        for node in site.machines:
            os.kill(node.pid, signal.SIGHUP)
        hub = site.serving().host
        at_leisure(lambda: "masquerade" not in hub.run("nft", "list", "ruleset"), "NAT is off")
        moves = Moves(site)
        moves.restart(moves.in_turn()[0])
        office.await_copies(len(traffic))
        moves.switch_over()
        assert lost_among(traffic) == {}


@needs("conntrackd")
def test_conntrackd_may_replicate_the_same_connections(site):
    site.at_boot(run_conntrackd)
    office = OfficeHub(site)
    address, tunnel = office.services()
    office.form(address | {"flows": True}, tunnel)
    with office.traffic() as traffic:
        standbys = site.others(site.serving())
        at_leisure(
            lambda: all(node.status()["flows"]["received"] for node in standbys),
            "conntrackd has them too",
        )
        with Moves(site).after("away and back"):
            assert lost_among(traffic) == {}


def test_without_copies_the_server_cannot_speak_first(site):
    office = working(site, replicate_connections=False)
    with office.traffic(IPV4) as traffic:
        assert "copies" not in office.detail()
        Moves(site).switch_over()
        lost = lost_among(traffic, SILENT_SECONDS)
    assert lost.keys() >= {"idle, server first, IPv4", "UDP stream, IPv4"}


def test_an_inherited_connection_is_subject_to_the_present_rules(site):
    """The server speaks first, so a hub that lacked the direction would take it for the opener."""
    office = working(site, nat=False)
    allow_server(site)
    laptop, server = udp_pair(
        office.laptops[0].new_socket(UDP),
        bound_socket(office.server, IPV4.server, UDP),
    )
    with closing(Conversation(server, laptop, echo=True, idle=True)) as call:
        Moves(site).switch_over()
        server.send(b".")
        site.serving().json("tunnel", "access", "revoke", "staff", IPV4.server)
        assert lost_among({"call": call}, SILENT_SECONDS) == {"call": "silent"}
        site.serving().json("tunnel", "access", "allow", "staff", IPV4.server)
        assert lost_among({"call": call}) == {}


def test_a_copy_goes_with_its_device(site):
    office = working(site)
    with office.traffic(IPV4) as traffic:
        office.await_copies(len(traffic))
        standby, _, first = Moves(site).in_turn()
        _, *rows = map(str.split, standby.cli("tunnel", "connections").stdout.splitlines())
        assert [(row[0], int(row[3]) >= len(traffic)) for row in rows] == [("wg0", True)] * 2
        assert site.serving().json("tunnel", "connections")["copies"][0]["open"] >= len(traffic)
        # Only the next leader reads the file, in which another device has the second address.
        office.laptops[1].keys = new_pair()
        office.tunnel.write()
        # The nodes notice the edit one by one, so a named successor could be refused for its drift.
        first.call("transfer_leader")
        second = site.serving(but=first)
        assert not entries_of(second, office.laptops[1])
        assert len(entries_of(second, office.laptops[0])) >= len(traffic) - 1
        at_leisure(lambda: not entries_of(first, office.laptops[0]), "the old ones are purged")

        [name] = [
            each["name"]
            for each in site.serving().json("tunnel", "list")["peers"]
            if each["public_key"] == office.laptops[0].keys.public
        ]
        site.serving().json("tunnel", "remove", name)
        assert not entries_of(second, office.laptops[0])
        at_leisure(
            lambda: [each["connections"] for each in office.detail()["copies"]] == [0, 0],
            "the standbys drop them",
        )


def test_a_client_beyond_its_cap_harms_nobody_else(site):
    cap = Caps.of(conntrack.capacity(), 1).device
    office = working(site)
    with office.laptops[1].new_socket(UDP) as greedy:
        ports = iter(range(1024, 65_536))

        def is_beyond_cap() -> bool:
            for _ in range(500):
                greedy.sendto(b"", (IPV4.server, next(ports)))
            return "connections_over_cap" in remarks(site)

        at_leisure(is_beyond_cap, "status tells of the cap")
        assert remarks(site)["connections_over_cap"]["devices"]
        with office.traffic(IPV4) as traffic:
            traffic.pop("shared port 2, IPv4").close()
            office.await_endpoints()
            office.await_copies(cap + len(traffic))
            with Moves(site).after("kill"):
                assert len(entries_of(site.serving(), office.laptops[1])) <= cap
                assert lost_among(traffic) == {}


def test_a_client_that_fills_the_table_is_refused_and_nobody_else(site):
    office = working(site)
    other, greedy = office.laptops
    term = site.serving().status()["term"]
    office.plant_connections([greedy.address()], conntrack.capacity() * 3 // 4)
    at_leisure(lambda: "connections_refused" in remarks(site), "status warns")
    at_leisure(lambda: not greedy.reaches(office.server), "its new connections are dropped")
    at_leisure(lambda: other.reaches(office.server), "another's pass")
    hub = site.serving().host
    at_leisure(lambda: other.reaches(hub, "10.77.0.1"), "also to the hub itself")
    assert not greedy.reaches(hub, "10.77.0.1")
    assert site.serving().status()["term"] == term
    site.serving().host.run("conntrack", "--flush")
    at_leisure(lambda: greedy.reaches(office.server), "the refusal ends", 120 * SLOWDOWN)


@pytest.mark.parametrize("nat_source", [IPV4.virtual_ip, None])
def test_no_client_gets_a_port_of_the_hub(site, nat_source):
    office = working(site, nat_source=nat_source)
    hub = site.serving()
    expected = nat_source or hub.ip
    assert ("gateway_sends_from_node" in remarks(site)) == (nat_source is None)

    def seen_as(kind: int, port: int) -> tuple[str, int]:
        with (
            office.laptops[0].new_socket(kind, port) as laptop,
            bound_socket(office.server, IPV4.server, kind) as server,
        ):
            if kind == UDP:
                return udp_pair(laptop, server)[1].getpeername()
            server.listen()
            with tcp_pair(laptop, server)[1] as accepted:
                return accepted.getpeername()

    assert seen_as(UDP, 500) == (expected, 500)
    for kind, port in ((UDP, PORT), (socket.SOCK_STREAM, 9700)):
        ip, translated = seen_as(kind, port)
        assert ip == expected
        assert translated != port
    with bound_socket(hub.host, "0.0.0.0", port=443) as later:
        later.listen()
        os.kill(site.serving().pid, signal.SIGHUP)
        at_leisure(lambda: seen_as(socket.SOCK_STREAM, 443)[1] != 443, "a new port is found")
    assert office.laptops[1].reaches(office.server)

    hub.host.run("nft", MASQUERADE)
    assert seen_as(UDP, 501) == (hub.ip, 501)
    assert seen_as(UDP, PORT)[1] != PORT
    if nat_source:
        notice = at_leisure(lambda: remarks(site).get("gateway_source_overridden"), "it")
        assert notice["address"] == hub.ip


def test_a_gateway_clamps_the_mss_of_a_pc_behind_a_peer(site):
    """Such a PC announces the MSS of its Ethernet, which the laptop's route imitates."""
    office = working(site)
    with bound_socket(office.server, IPV4.server) as listener:
        laptop = office.laptops[0]
        laptop.host.run("ip", "route", "replace", IPV4.server, "dev", "wg0", "advmss", "1460")
        office.server.run("nft", NO_ICMP)
        listener.listen()
        pc, server = tcp_pair(laptop.new_socket(), listener)
        with pc, server:
            assert server.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1380
            server.sendall(bytes(20_000))
            with pc.makefile("rb") as stream:
                assert len(stream.read(20_000)) == 20_000


def test_status_names_a_link_without_a_virtual_ip(site):
    office = working(site, nat_source=IPV4.virtual_ip)
    with office.traffic() as traffic:
        notice = at_leisure(lambda: remarks(site).get("gateway_link_without_source"), "it")
        assert (notice["interface"], notice["network"]) == ("eth0", "2001:db8::/64")
        office.await_copies(len(traffic) // 2)
        assert office.detail()["open_connections"] < len(traffic)


def test_a_switchover_hands_over_the_newest_endpoint(site):
    office = OfficeHub(site)
    site.form(*office.services())
    site.settle()
    successor, _, leader = Moves(site).in_turn()
    office.connect_laptops()
    leader.call("transfer_leader", to=successor.node_id)
    page = successor.call("tunnel_list", consistency="local")
    assert [bool(each["endpoint"]) for each in page["peers"]] == [True, True]
