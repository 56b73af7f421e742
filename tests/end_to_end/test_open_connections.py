"""Open connections through a gateway survive a failover, on real daemons and a real kernel.

`benchmarks.connections` measures their pauses.
"""

from __future__ import annotations

import os
import select
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from nefia.hub.connections import conntrack
from nefia.hub.connections.ledger import Caps
from tests.end_to_end.gateways import UNIT
from tests.end_to_end.office import FAMILIES, IPV4, NefiaOffice, lost_among
from tests.lab.conversations import Conversation, socket_on, tcp_pair, udp_pair
from tests.lab.daemon import PATIENT
from tests.lab.hosts import TOOLS, Host, needs
from tests.lab.tunnels import MASQUERADE, PORT, new_pair
from tests.releases import RELEASES
from tests.waiting import IN_GUEST, SLOWDOWN, at_leisure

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
PUBLISHED_PORTS = """table ip ports { chain in { type nat hook prerouting priority dstnat
    udp dport 5060 dnat to %s
    udp dport 5061 dnat to 192.0.2.100
}; }"""


@contextmanager
def working(directory: Path, **settings) -> Iterator[NefiaOffice]:
    with NefiaOffice(directory, raft=PATIENT, **settings) as office:
        office.connect(0)
        office.connect(1)
        yield office


def allow_server(office: NefiaOffice) -> None:
    for family in FAMILIES:
        office.tunnel("access", "allow", "staff", family.server, "--default", "group:staff")


def entries_of(office: NefiaOffice, number: int, ip: str) -> list[str]:
    return office.hosts[number].run("conntrack", "-L", "--orig-src", ip).splitlines()


def forget_connections(office: NefiaOffice) -> None:
    """A UDP entry outlasts its sockets, and would be counted in place of a new connection."""
    for family in FAMILIES:
        office.hosts[office.active()].run("conntrack", "-D", "-d", family.server, check=False)
    at_leisure(lambda: not office.detail().get("open_connections"), "no connection is left")


@pytest.mark.parametrize(("nat", "rules"), [(True, False), (True, True), (False, True)])
def test_all_connections_survive_each_kind_of_failover(tmp_path, nat, rules):
    with working(tmp_path, nat=nat) as office:
        if rules:
            allow_server(office)
        for event in ("switchover", "kill", "away and back", "power loss"):
            forget_connections(office)
            with office.traffic() as traffic:
                if event in ("kill", "power loss"):  # A switchover hands over the newest itself.
                    office.await_endpoints()
                    office.await_copies(len(traffic))
                office.cause(event)
                assert lost_among(traffic) == {}, event
            assert not [code for code in office.remarks() if code.startswith("connection")]
            if event != "power loss":
                office.repair()


def test_a_client_with_a_fixed_port_reaches_the_next_leaders_container(tmp_path):
    """Each hub's container has another address. The port that leads to the server is copied."""
    with working(tmp_path, nat=False) as office, ExitStack() as stack:
        listeners = []
        for number, hub in enumerate(office.hosts):
            container, ip = stack.enter_context(Host()), f"172.17.0.{number + 2}"
            peer = ("peer", "eth0", "netns", str(container.pid))
            hub.run("ip", "link", "add", "docker0", "up", "type", "veth", *peer)
            hub.run("ip", "address", "add", "172.17.0.1/16", "dev", "docker0")
            hub.run("nft", PUBLISHED_PORTS % ip)
            container.run("sh", "-ec", f"ip address add {ip}/16 dev eth0; ip link set eth0 up")
            listeners.append(stack.enter_context(socket_on(container, ip, UDP, 5060)))
        forget_connections(office)
        client = stack.enter_context(socket_on(office.laptops[0], IPV4.laptop(0), UDP))

        def reaches_container() -> bool:
            client.sendto(b"?", ("10.77.0.1", 5060))
            return bool(select.select([listeners[office.active()]], [], [], 0.1)[0])

        at_leisure(reaches_container, "the client reaches the container")
        client.sendto(b"?", ("10.77.0.1", 5061))
        office.await_copies(1)
        office.cause("switchover")
        at_leisure(reaches_container, "the client reaches the next leader's container")
        assert any("dport=5061" in it for it in entries_of(office, office.active(), IPV4.laptop(0)))


def test_connections_outlast_a_rolling_upgrade_and_a_restart_of_the_tunnel(tmp_path):
    with working(tmp_path) as office, office.traffic() as traffic:
        office.cause("upgrade")
        office.leader.call("service_restart", name="wg0")
        at_leisure(lambda: office.reaches_server(0), "the tunnel is back")
        assert lost_among(traffic) == {}


@pytest.mark.parametrize("nat", [True, False])
def test_no_node_resets_a_connection_while_it_has_the_address_but_no_tunnel(tmp_path, nat):
    """A slow service in between keeps both leaders so, until the gateway's table is gone."""
    office = NefiaOffice(tmp_path, raft=PATIENT, nat=nat)
    office.configure(before=[SLOW_SERVICE])
    with office:
        office.connect(0)
        office.connect(1)
        for host in office.hosts:
            host.run("nft", "flush", "ruleset")
            at_leisure(lambda h=host: "nefia_connections" in h.run("nft", "list", "tables"), "back")
        at_leisure(lambda: office.reaches_server(0), "the gateway is back")
        with office.traffic() as traffic:
            office.cause("switchover")
            assert lost_among(traffic) == {}


def test_translated_connections_survive_a_switchover_after_nat_is_turned_off(tmp_path):
    """They keep the virtual IP, although no `nat_source` names it any more.

    The next leader restarts after the change, so it knows that address only from its copy. A slow
    service keeps both leaders with the address but without the tunnel.
    """
    office = NefiaOffice(tmp_path, raft=PATIENT)
    office.configure(before=[SLOW_SERVICE])
    with office:
        office.connect(0)
        office.connect(1)
        with office.traffic() as traffic:
            office.settings = {"nat": False}
            office.configure(before=[SLOW_SERVICE])
            for node in office.nodes:
                os.kill(node.pid, signal.SIGHUP)
            hub = office.hosts[office.active()]
            at_leisure(lambda: "masquerade" not in hub.run("nft", "list", "ruleset"), "NAT is off")
            office.restart((office.active() + 1) % 3)
            office.await_copies(len(traffic))
            office.cause("switchover")
            assert lost_among(traffic) == {}


@needs("conntrackd")
def test_conntrackd_may_replicate_the_same_connections(tmp_path):
    office = NefiaOffice(tmp_path, raft=PATIENT)
    office.configure(flows=True)
    with office:
        for host in office.hosts:
            host.keep("sh", "-c", UNIT)
        office.connect(0)
        office.connect(1)
        with office.traffic() as traffic:
            standbys = [node for node in office.nodes if node is not office.leader]
            at_leisure(
                lambda: all(node.status()["flows"]["received"] for node in standbys),
                "conntrackd has them too",
            )
            office.cause("away and back")
            assert lost_among(traffic) == {}


@pytest.mark.skipif(IN_GUEST, reason="the guest has no history to install a release from")
def test_a_hub_of_the_last_release_is_upgraded_and_then_keeps_its_connections(tmp_path):
    with working(tmp_path, release=RELEASES[4]) as office:
        first = office.active()
        upgraded, *rest = [(first + step) % 3 for step in (1, 2, 0)]
        office.nodes[upgraded].release = None
        office.restart(upgraded)
        office.transfer(first, upgraded)
        at_leisure(lambda: office.serves(upgraded) and office.reaches_server(0), "it serves")
        assert "gateway_sends_from_node" in office.remarks()
        assert "config_drift" not in office.remarks()
        command = ("tunnel", "gateway", "--nat-source", IPV4.virtual_ip)
        assert "upgrade all members first" in office.leader.cli(*command).stderr.lower()

        # An operator who edits one file by hand gets no copies, but a hub that works.
        others = {number: office.nodes[number].config.read_text() for number in rest}
        office.settings["nat_source"] = IPV4.virtual_ip
        office.configure()
        for number, text in others.items():
            office.nodes[number].config.write_text(text)
        os.kill(office.leader.pid, signal.SIGHUP)
        at_leisure(
            lambda: (
                ["0.4" in (it["error"] or "") for it in office.detail().get("copies", ())]
                == [True, True]
            ),
            "status says why there are no copies",
        )
        with office.traffic(IPV4) as traffic:
            office.configure()
            for number in rest:
                office.nodes[number].release = None
                office.restart(number)
            office.cause("switchover")
            assert lost_among(traffic) == {}


def test_without_copies_the_server_cannot_speak_first(tmp_path):
    with working(tmp_path, replicate_connections=False) as office, office.traffic(IPV4) as traffic:
        assert "copies" not in office.detail()
        office.cause("switchover")
        lost = lost_among(traffic, SILENT_SECONDS)
    assert lost.keys() >= {"idle, server first, IPv4", "UDP stream, IPv4"}


def test_an_inherited_connection_is_subject_to_the_present_rules(tmp_path):
    """The server speaks first, so a hub that lacked the direction would take it for the opener."""
    with working(tmp_path, nat=False) as office:
        allow_server(office)
        laptop, server = udp_pair(
            socket_on(office.laptops[0], IPV4.laptop(0), UDP),
            socket_on(office.server, IPV4.server, UDP),
        )
        call = Conversation(server, laptop, echo=True, idle=True)
        try:
            office.cause("switchover")
            server.send(b".")
            office.tunnel("access", "revoke", "staff", IPV4.server)
            assert lost_among({"call": call}, SILENT_SECONDS) == {"call": "silent"}
            office.tunnel("access", "allow", "staff", IPV4.server)
            assert lost_among({"call": call}) == {}
        finally:
            call.close()


def test_a_copy_goes_with_its_device(tmp_path):
    with working(tmp_path) as office, office.traffic(IPV4) as traffic:
        office.await_copies(len(traffic))
        first = office.active()
        standby = office.nodes[(first + 1) % 3]
        _, *rows = map(str.split, standby.cli("tunnel", "connections").stdout.splitlines())
        assert [(row[0], int(row[3]) >= len(traffic)) for row in rows] == [("wg0", True)] * 2
        assert office.tunnel("connections")["copies"][0]["open"] >= len(traffic)
        # Only the next leader reads the file, in which another device has the second address.
        office.laptop_keys[1] = new_pair()
        office.write_hub_file()
        # The nodes notice the edit one by one, so a named successor could be refused for its drift.
        office.nodes[first].call("transfer_leader")
        second = office.active(but=first)
        assert not entries_of(office, second, IPV4.laptop(1))
        assert len(entries_of(office, second, IPV4.laptop(0))) >= len(traffic) - 1
        at_leisure(lambda: not entries_of(office, first, IPV4.laptop(0)), "the old ones are purged")

        [name] = [
            each["name"]
            for each in office.tunnel("list")["peers"]
            if each["public_key"] == office.laptop_keys[0].public
        ]
        office.tunnel("remove", name)
        assert not entries_of(office, second, IPV4.laptop(0))
        at_leisure(
            lambda: [each["connections"] for each in office.detail()["copies"]] == [0, 0],
            "the standbys drop them",
        )


def test_a_client_beyond_its_cap_harms_nobody_else(tmp_path):
    cap = Caps.of(conntrack.capacity(), 1).device
    with working(tmp_path) as office, socket_on(office.laptops[1], IPV4.laptop(1), UDP) as greedy:
        ports = iter(range(1024, 65_536))

        def is_beyond_cap() -> bool:
            for _ in range(500):
                greedy.sendto(b"", (IPV4.server, next(ports)))
            return "connections_over_cap" in office.remarks()

        at_leisure(is_beyond_cap, "status tells of the cap")
        assert office.remarks()["connections_over_cap"]["devices"]
        with office.traffic(IPV4) as traffic:
            traffic.pop("shared port 2, IPv4").close()
            office.await_endpoints()
            office.await_copies(cap + len(traffic))
            office.cause("kill")
            assert len(entries_of(office, office.active(), IPV4.laptop(1))) <= cap
            assert lost_among(traffic) == {}


def test_a_client_that_fills_the_table_is_refused_and_nobody_else(tmp_path):
    with working(tmp_path) as office:
        term = office.leader.status()["term"]
        office.plant_connections([IPV4.laptop(1)], conntrack.capacity() * 3 // 4)
        at_leisure(lambda: "connections_refused" in office.remarks(), "status warns")
        at_leisure(lambda: not office.reaches_server(1), "its new connections are dropped")
        at_leisure(lambda: office.reaches_server(0), "another's pass")
        hub = office.hosts[office.active()]
        at_leisure(lambda: office.reaches(0, hub, "10.77.0.1"), "also to the hub itself")
        assert not office.reaches(1, hub, "10.77.0.1")
        assert office.leader.status()["term"] == term
        office.hosts[office.active()].run("conntrack", "--flush")
        at_leisure(lambda: office.reaches_server(1), "the refusal ends", 120 * SLOWDOWN)


@pytest.mark.parametrize("nat_source", [IPV4.virtual_ip, None])
def test_no_client_gets_a_port_of_the_hub(tmp_path, nat_source):
    with working(tmp_path, nat_source=nat_source) as office:
        hub = office.active()
        expected = nat_source or f"{IPV4.office}{hub + 1}"
        assert ("gateway_sends_from_node" in office.remarks()) == (nat_source is None)

        def seen_as(kind: int, port: int) -> tuple[str, int]:
            with (
                socket_on(office.laptops[0], IPV4.laptop(0), kind, port) as laptop,
                socket_on(office.server, IPV4.server, kind) as server,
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
        with socket_on(office.hosts[hub], "0.0.0.0", port=443) as later:
            later.listen()
            os.kill(office.leader.pid, signal.SIGHUP)
            at_leisure(lambda: seen_as(socket.SOCK_STREAM, 443)[1] != 443, "a new port is found")
        assert office.reaches_server(1)

        office.hosts[hub].run("nft", MASQUERADE.replace("outside", "eth0"))
        assert seen_as(UDP, 501) == (f"{IPV4.office}{hub + 1}", 501)
        assert seen_as(UDP, PORT)[1] != PORT
        if nat_source:
            notice = at_leisure(lambda: office.remarks().get("gateway_source_overridden"), "it")
            assert notice["address"] == f"{IPV4.office}{hub + 1}"


def test_a_gateway_clamps_the_mss_of_a_pc_behind_a_peer(tmp_path):
    """Such a PC announces the MSS of its Ethernet, which the laptop's route imitates."""
    with working(tmp_path) as office, socket_on(office.server, IPV4.server) as listener:
        laptop = office.laptops[0]
        laptop.run("ip", "route", "replace", IPV4.server, "dev", "wg0", "advmss", "1460")
        office.server.run("nft", "add rule inet router in meta l4proto icmp drop")
        listener.listen()
        pc, server = tcp_pair(socket_on(laptop, IPV4.laptop(0)), listener)
        with pc, server:
            assert server.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1380
            server.sendall(bytes(20_000))
            with pc.makefile("rb") as stream:
                assert len(stream.read(20_000)) == 20_000


def test_status_names_a_link_without_a_virtual_ip(tmp_path):
    with working(tmp_path, nat_source=IPV4.virtual_ip) as office, office.traffic() as traffic:
        notice = at_leisure(lambda: office.remarks().get("gateway_link_without_source"), "it")
        assert (notice["interface"], notice["network"]) == ("eth0", "2001:db8::/64")
        office.await_copies(len(traffic) // 2)
        assert office.detail()["open_connections"] < len(traffic)


def test_a_switchover_hands_over_the_newest_endpoint(tmp_path):
    with NefiaOffice(tmp_path, raft=PATIENT) as office:
        first = office.active()
        office.connect(0)
        office.transfer(first, (first + 1) % 3)
        page = office.nodes[(first + 1) % 3].call("tunnel_list", consistency="local")
        assert [each for each in page["peers"] if each["endpoint"]]
