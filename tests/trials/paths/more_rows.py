"""Ways to break a client's path that were chosen from the guides alone, blind to the mechanism.

Most are states of the leader's kernel. `rows.py` explains the form.
"""

from __future__ import annotations

import os
import signal
import sys

from tests.trials.paths.office import NAME_SERVER, SERVERS
from tests.trials.paths.rows import NETWORK, NO_TABLE, row, table
from tests.waiting import at_leisure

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


@row("link", "dns")
def pinned_neighbour_entries_name_a_replaced_machine(office):
    addresses = (*SERVERS, NAME_SERVER)
    for each in addresses:
        office.leader.sh(f"ip neighbour replace {each} lladdr 02:00:00:00:00:99 dev eth1")
    yield
    for each in addresses:
        office.leader.sh(f"ip neighbour delete {each} dev eth1")


@row("link", "dns")
def a_traffic_shaper_drops_what_enters_the_tunnel(office):
    """The office's answers reach the hub and pass its firewall."""
    office.leader.sh("tc qdisc replace dev wg0 root pfifo limit 0")
    yield
    office.leader.sh("tc qdisc delete dev wg0 root")


@row("route", "handshake")
def strict_rp_filter_meets_a_second_uplink(office):
    office.leader.sh("sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.eth0.rp_filter=1")
    office.leader.sh("ip route add 192.0.2.0/25 dev eth2")
    yield
    office.leader.sh("ip route delete 192.0.2.0/25 dev eth2")


@row("route", "dns")
def forwarding_is_off_on_the_interface_to_the_office(office):
    office.leader.sh("sysctl -qw net.ipv4.conf.eth1.forwarding=0")
    yield
    office.leader.sh("sysctl -qw net.ipv4.conf.eth1.forwarding=1")


@row("firewall", "connect")
def a_firewall_forwards_names_and_ping_but_no_tcp(office):
    office.leader.sh(table("type filter hook forward priority 0; meta l4proto tcp drop"))
    yield
    office.leader.sh(NO_TABLE)


@row("NAT", "dns", warns=NETWORK)
def a_notrack_rule_keeps_the_clients_from_nat(office):
    """A connection is half open when it begins, so a server goes on repeating its SYN-ACK."""
    office.servers.sh(table("type filter hook input priority 0; tcp flags & syn == 0 drop"))
    at_leisure(lambda: office.servers.sh("ss -Htn state syn-recv"), "a connection is half open")
    office.leader.sh(table("type filter hook prerouting priority raw; iifname wg0 notrack"))
    office.servers.sh(NO_TABLE)
    yield
    office.leader.sh(NO_TABLE)


@row("name server", "dns")
def the_name_server_refuses_each_question(office):
    """Status takes any reply for an answer, so only the test finds this."""
    pid = office.servers.keep(sys.executable, "-S", "-c", REFUSER)
    office.servers.sh(table("type nat hook prerouting priority -100; udp dport 53 dnat to :5353"))
    yield
    office.servers.sh(NO_TABLE)
    os.kill(pid, signal.SIGKILL)


@row("MTU", "mtu")
def the_office_link_has_a_small_mtu_and_nobody_is_told(office):
    """Connections still open, so only the test can find this."""
    too_big = "icmp type destination-unreachable icmp code frag-needed"
    office.leader.sh(table(f"type filter hook output priority 0; {too_big} drop"))
    office.leader.sh("ip link set eth1 mtu 1300")
    yield
    office.leader.sh(f"ip link set eth1 mtu 1500; {NO_TABLE}")


@row("port", "")
def somebody_changes_the_port_of_the_running_tunnel(office):
    """nefia sets the port back, so the path does not stay broken."""
    office.leader.sh("wg set wg0 listen-port 51821")
    yield
    office.leader.sh("wg set wg0 listen-port 51820")


@row("kernel limit", "dns")
def conntrack_forgets_a_connection_before_its_answer(office):
    """These timeouts belong to the network namespace."""
    tcp = "net.netfilter.nf_conntrack_tcp_timeout_syn_sent"
    udp = "net.netfilter.nf_conntrack_udp_timeout"
    office.leader.sh(f"sysctl -qw {tcp}=0 {udp}=0")
    yield
    office.leader.sh(f"sysctl -qw {tcp}=120 {udp}=30")
