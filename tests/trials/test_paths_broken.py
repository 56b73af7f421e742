"""Each test breaks a client's path, sees whether somebody is told, and repairs the path.

`paths/gateway.py` shows the network. The site has no client of the observer, since a warning may
take longer than the observer allows. `assert_found` watches the devices instead.

All hosts share one kernel. Change only what belongs to a network namespace, and so neither
`nf_conntrack_max` nor the limits of the neighbour table.
"""

import json
import os
import signal
import socket
import sys
import time
from contextlib import ExitStack

import pytest

from nefia.api.remarks import kind_of
from tests.lab.hosts import needs, socket_on
from tests.lab.network import BACKBONE, VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard
from tests.trials.paths.gateway import (
    DEVICES_SILENT,
    HANDSHAKES_FAIL,
    INNER,
    NAME_SERVER,
    NAMES_SILENT,
    NETWORK_SILENT,
    OFFICE,
    SERVERS,
    TUNNEL,
    Gateway,
)
from tests.waiting import at_leisure, until

pytestmark = [needs_wireguard, needs("iptables-nft", "conntrack")]

RECENT_SECONDS = 4.0
"""Each client has finished a question to each target within this time."""
ALERT_SECONDS = 60.0
"""The time limit from a warning in status to its message in the chat."""
NO_TABLE = "nft delete table inet fault"
REFUSER = f"""
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("{NAME_SERVER}", 5353))
while True:
    query, client = server.recvfrom(2048)
    question = query[12 : query.index(0, 12) + 5]
    server.sendto(query[:2] + bytes([0x81, 0x05, 0, 1]) + bytes(6) + question, client)
"""
"""A name server that answers each question with REFUSED."""


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path, inner=INNER, backbone=BACKBONE) as opened:
        yield opened


@pytest.fixture
def hub(site):
    return Gateway(site)


def table(chain: str) -> str:
    """Return the command that adds the table `inet fault`, with one chain of this content."""
    return f"nft 'table inet fault {{ chain fault {{ {chain}; }}; }}'"


def assert_found(hub: Gateway, *, step: str, warns="", says="", seconds=20) -> None:
    """Judge a fault that has just begun.

    Within `seconds`, status must have the warning `warns` with the words `says`, and then the chat
    must be told. Without `warns` any warning will do, and none is needed if the clients get through
    by then. `step` is the first step of `nefia tunnel test` that fails, or "" if it has to pass.
    """
    codes = await_warnings(hub, warns, says, seconds)
    if codes:
        # A warning that follows from another condition is told as that condition.
        codes |= {cause for code in codes for cause in kind_of(code).follows_from}
        until(lambda: codes & hub.alerted(), f"the chat is told of {codes}", ALERT_SECONDS)
    else:
        assert not warns, f"the expected warning is not among {hub.warnings()}"
        recently = time.monotonic() - RECENT_SECONDS
        assert hub.gets_through(recently), "the clients get no answers, and status does not warn"

    standby = hub.site.others(hub.site.leader())[0]
    done = standby.cli("tunnel", "test", "ann", f"{SERVERS[0]}:80", "-o", "json", timeout=120)
    assert done.returncode in (0, 1), f"tunnel test has not run: {done.stdout}{done.stderr}"
    failed = (it["step"] for it in json.loads(done.stdout)["steps"] if it["result"] == "failed")
    assert next(failed, "") == step, done.stdout


def await_warnings(hub: Gateway, warns: str, says: str, seconds: float) -> set[str]:
    """Return the codes of the first warnings that match, or none if the time is up."""
    began = time.monotonic()
    while (waited := time.monotonic() - began) < seconds:
        warnings = hub.warnings()
        codes = {code for code, said in warnings.items() if warns in ("", code) and says in said}
        if codes:
            print(f"status warns after {waited:.0f} s: {warnings}")
            return codes
        time.sleep(0.5)
    return set()


def assert_recovers_in_place(hub: Gateway) -> None:
    hub.await_health()
    assert hub.leader.status()["term"] == hub.first_term, "the hub has moved"


def test_the_name_server_was_a_container_of_the_old_hub(hub: Gateway):
    hub.give_name_server("10.8.1.3")
    assert_found(hub, step="dns", warns=NAMES_SILENT, says="no route to 10.8.1.3")
    hub.give_name_server(NAME_SERVER)
    assert_recovers_in_place(hub)


def test_the_name_server_has_stopped(hub: Gateway):
    hub.stop_name_server()
    assert_found(hub, step="dns", warns=NAMES_SILENT, says=NAME_SERVER)
    hub.start_name_server()
    assert_recovers_in_place(hub)


def test_docker_drops_forwarding_on_a_hub_that_is_no_gateway(site: Site):
    hub = Gateway(site, nat=False)
    hub.leader.host.shell("iptables-nft -P FORWARD DROP")
    assert_found(hub, step="dns", warns=NETWORK_SILENT, says="ip filter FORWARD drops")
    hub.leader.host.shell("iptables-nft -P FORWARD ACCEPT")
    assert_recovers_in_place(hub)


def test_a_reloaded_firewall_drops_before_conntrack(hub: Gateway):
    hub.leader.host.shell("nft flush ruleset")
    hub.leader.host.shell(table("type filter hook prerouting priority raw; iifname wg0 drop"))
    assert_found(hub, step="dns", warns=NETWORK_SILENT, says=OFFICE)
    hub.leader.host.shell(NO_TABLE)
    assert_recovers_in_place(hub)


def test_the_port_is_taken_on_both_standbys(hub: Gateway):
    with ExitStack() as sockets:
        for each in hub.standbys:
            sockets.enter_context(socket_on(each.host, kind=socket.SOCK_DGRAM)).bind(("", 51820))
        assert_found(
            hub, step="", warns="no_standby_ready", says="another program has UDP port 51820"
        )
    assert_recovers_in_place(hub)


def test_a_firewall_closes_the_port(hub: Gateway):
    hub.leader.host.shell(table("type filter hook input priority 0; udp dport 51820 drop"))
    assert_found(hub, step="handshake", warns=HANDSHAKES_FAIL, says="51820")
    hub.leader.host.shell(NO_TABLE)
    assert_recovers_in_place(hub)


def test_the_replies_are_lost_beyond_the_hub(hub: Gateway):
    """All looks well on the hub until the clients ask for a new handshake, after 15 s."""
    others = (*hub.clients, *hub.standbys)
    for each in others:
        each.host.shell(table("type filter hook prerouting priority raw; udp sport 51820 drop"))
    assert_found(hub, step="handshake", warns=HANDSHAKES_FAIL, says="51820", seconds=35)
    for each in others:
        each.host.shell(NO_TABLE)
    assert_recovers_in_place(hub)


def test_the_switch_port_of_the_next_hub_drops_the_virtual_ip(hub: Gateway):
    """A hypervisor's filter does this to an address that it has not assigned to the machine."""
    successor = hub.standbys[0]
    port = successor.cables[0].port
    drops = (f"iifname {port} {each} {VIRTUAL_IP} drop" for each in ("ip saddr", "arp saddr ip"))
    chain = f"type filter hook prerouting priority 0; {'; '.join(drops)}"
    hub.site.switch.run("nft", f"table bridge fault {{ chain fault {{ {chain}; }}; }}")
    hub.leader.ask("transfer_leader", timeout=30, to=successor.node_id)
    assert_found(
        hub, step="handshake", warns=DEVICES_SILENT, says="drops the virtual IP", seconds=45
    )
    hub.site.switch.run("nft", "delete table bridge fault")
    hub.await_health()


def test_a_rule_sends_the_answers_elsewhere(hub: Gateway):
    hub.leader.host.shell(
        f"ip route add {TUNNEL} dev eth0 table 7; ip rule add to {TUNNEL} table 7"
    )
    assert_found(hub, step="dns", warns=NETWORK_SILENT, says="does not lead into wg0")
    hub.leader.host.shell(f"ip rule delete to {TUNNEL} table 7")
    assert_recovers_in_place(hub)


def test_nat_gives_an_address_that_the_office_cannot_reach(hub: Gateway):
    hub.leader.host.shell(
        table("type nat hook postrouting priority 0; iif wg0 snat ip to 203.0.113.9")
    )
    assert_found(hub, step="dns", warns=NETWORK_SILENT, says=OFFICE)
    hub.leader.host.shell(NO_TABLE)
    assert_recovers_in_place(hub)


def test_the_office_switch_forwards_nothing_but_keeps_the_carrier(hub: Gateway):
    hub.inside.run("ip", "link", "set", "switch", "down")
    assert_found(hub, step="dns", warns=NETWORK_SILENT, says=OFFICE)
    hub.inside.run("ip", "link", "set", "switch", "up")
    assert_recovers_in_place(hub)


def test_conntrack_takes_no_more_connections(hub: Gateway):
    limit = "iifname wg0 ct state new ct count over 0 drop"
    hub.leader.host.shell(table(f"type filter hook prerouting priority -199; {limit}"))
    assert_found(hub, step="dns", warns=NETWORK_SILENT, says=OFFICE)
    hub.leader.host.shell(NO_TABLE)
    assert_recovers_in_place(hub)


def test_the_conntrack_table_is_full(hub: Gateway):
    """The flows that exist go on, and so do the clients' outer packets.

    The clients pause while the table fills. Each entry of theirs that ended would make room for
    another connection, which would get an answer.
    """
    targets = hub.ann.targets
    for each in hub.clients:
        each.ask()
    # It fails if an entry expires just before its deletion.
    hub.leader.run("conntrack", "--delete", "--orig-src", TUNNEL, check=False)
    pid = hub.leader.host.keep(sys.executable, "-m", "tests.trials.paths.fill_conntrack")
    read = "sysctl -n net.netfilter.nf_conntrack_count net.netfilter.nf_conntrack_max"
    at_leisure(lambda: len({*hub.leader.host.shell(read).split()}) == 1, "the table is full")
    for each in hub.clients:
        each.ask(*targets)
    assert_found(hub, step="handshake", warns=NETWORK_SILENT, says="the conntrack table is full")
    os.kill(pid, signal.SIGKILL)
    hub.leader.host.shell("conntrack --flush")
    assert_recovers_in_place(hub)


def test_pinned_neighbour_entries_name_a_replaced_machine(hub: Gateway):
    addresses = (*SERVERS, NAME_SERVER)
    for each in addresses:
        hub.leader.host.shell(f"ip neighbour replace {each} lladdr 02:00:00:00:00:99 dev eth1")
    assert_found(hub, step="dns")
    for each in addresses:
        hub.leader.host.shell(f"ip neighbour delete {each} dev eth1")
    hub.await_health()


def test_a_traffic_shaper_drops_what_enters_the_tunnel(hub: Gateway):
    """The office's answers reach the hub and pass its firewall."""
    hub.leader.host.shell("tc qdisc replace dev wg0 root pfifo limit 0")
    assert_found(hub, step="dns")
    hub.leader.host.shell("tc qdisc delete dev wg0 root")
    hub.await_health()


def test_strict_rp_filter_meets_a_second_uplink(hub: Gateway):
    hub.leader.host.shell("sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.eth0.rp_filter=1")
    hub.leader.host.shell("ip route add 192.0.2.0/25 dev eth2")
    assert_found(hub, step="handshake")
    hub.leader.host.shell("ip route delete 192.0.2.0/25 dev eth2")
    hub.await_health()


def test_forwarding_is_off_on_the_interface_to_the_office(hub: Gateway):
    hub.leader.host.shell("sysctl -qw net.ipv4.conf.eth1.forwarding=0")
    assert_found(hub, step="dns")
    hub.leader.host.shell("sysctl -qw net.ipv4.conf.eth1.forwarding=1")
    hub.await_health()


def test_a_firewall_forwards_names_and_ping_but_no_tcp(hub: Gateway):
    hub.leader.host.shell(table("type filter hook forward priority 0; meta l4proto tcp drop"))
    assert_found(hub, step="connect")
    hub.leader.host.shell(NO_TABLE)
    hub.await_health()


def test_a_notrack_rule_keeps_the_clients_from_nat(hub: Gateway):
    """A connection is half open when it begins, so a server goes on repeating its SYN-ACK."""
    hub.servers.shell(table("type filter hook input priority 0; tcp flags & syn == 0 drop"))
    at_leisure(lambda: hub.servers.shell("ss -Htn state syn-recv"), "a connection is half open")
    hub.leader.host.shell(table("type filter hook prerouting priority raw; iifname wg0 notrack"))
    hub.servers.shell(NO_TABLE)
    assert_found(hub, step="dns", warns=NETWORK_SILENT)
    hub.leader.host.shell(NO_TABLE)
    hub.await_health()


def test_the_name_server_refuses_each_question(hub: Gateway):
    """Status takes any reply for an answer, so only the test finds this."""
    pid = hub.servers.keep(sys.executable, "-S", "-c", REFUSER)
    hub.servers.shell(table("type nat hook prerouting priority -100; udp dport 53 dnat to :5353"))
    assert_found(hub, step="dns")
    hub.servers.shell(NO_TABLE)
    os.kill(pid, signal.SIGKILL)
    hub.await_health()


def test_the_office_link_has_a_small_mtu_and_nobody_is_told(hub: Gateway):
    """Connections still open, so only the test can find this."""
    too_big = "icmp type destination-unreachable icmp code frag-needed"
    hub.leader.host.shell(table(f"type filter hook output priority 0; {too_big} drop"))
    hub.leader.host.shell("ip link set eth1 mtu 1300")
    assert_found(hub, step="mtu")
    hub.leader.host.shell(f"ip link set eth1 mtu 1500; {NO_TABLE}")
    hub.await_health()


def test_somebody_changes_the_port_of_the_running_tunnel(hub: Gateway):
    """nefia sets the port back, so the path does not stay broken."""
    hub.leader.host.shell("wg set wg0 listen-port 51821")
    assert_found(hub, step="")
    hub.leader.host.shell("wg set wg0 listen-port 51820")
    hub.await_health()


def test_conntrack_forgets_a_connection_before_its_answer(hub: Gateway):
    """These timeouts belong to the network namespace."""
    tcp = "net.netfilter.nf_conntrack_tcp_timeout_syn_sent"
    udp = "net.netfilter.nf_conntrack_udp_timeout"
    hub.leader.host.shell(f"sysctl -qw {tcp}=0 {udp}=0")
    assert_found(hub, step="dns")
    hub.leader.host.shell(f"sysctl -qw {tcp}=120 {udp}=30")
    hub.await_health()
