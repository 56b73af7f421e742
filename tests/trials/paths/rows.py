"""The ways to break a client's path. `office.py` shows the network, and what `office` can do.

A row gets a fresh hub whose clients get through. It breaks something, yields, and repairs it:

    @row("route", "dns")
    def the_office_is_a_black_hole(office):
        office.leader.sh("ip route add blackhole 198.51.100.48/28")
        yield
        office.leader.sh("ip route delete blackhole 198.51.100.48/28")

The trial watches the clients meanwhile. While they get no answers, status has to warn within 20 s,
and the warning has to reach the chat. The row also passes if they get through again by then,
because nefia has repaired the fault or has moved the hub. Then `nefia tunnel test ann
198.51.100.50:80` runs on a standby, and has to name the row's step. After the repair, the clients
have to get through, and all warnings have to end.

All hosts share one kernel. Change only what belongs to a network namespace, and so neither
`nf_conntrack_max` nor the limits of the neighbour table.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterator

from attrs import frozen

from tests.trials.paths.office import NAME_SERVER, OFFICE, TUNNEL, VIRTUAL_IP, Office
from tests.waiting import at_leisure


@frozen
class Row:
    kind: str
    """link, route, firewall, NAT, name server, MTU, port or kernel limit."""
    fault: Callable[[Office], Iterator[None]]
    step: str
    """The first step of `nefia tunnel test` that fails: hub, device, handshake, dns, connect or
    mtu. It is "" if the test has to pass."""
    warns: str = ""
    """The code of a warning that has to come, even if the clients get through."""
    says: str = ""
    """Words that this warning has to contain."""
    gateway: bool = True
    seconds: float = 20.0
    """The time limit for the warning."""
    stays: bool = False
    """The hub has to stay on its node."""


ROWS: dict[str, Row] = {}


def row(kind: str, step: str, **expected):
    """Add a row. The keywords are the fields of `Row`."""

    def add(fault):
        ROWS[fault.__name__] = Row(kind, fault, step, **expected)
        return fault

    return add


def table(chain: str) -> str:
    """Return the command that adds the table `inet fault`, with one chain of this content."""
    return f"nft 'table inet fault {{ chain fault {{ {chain}; }}; }}'"


NO_TABLE = "nft delete table inet fault"
NETWORK, NAMES = "tunnel_network_silent", "tunnel_name_server_silent"
OUTER, SILENT = "tunnel_handshakes_fail", "tunnel_devices_silent"


@row("name server", "dns", warns=NAMES, says="no route to 10.8.1.3", stays=True)
def the_name_server_was_a_container_of_the_old_hub(office):
    office.give_name_server("10.8.1.3")
    yield
    office.give_name_server(NAME_SERVER)


@row("name server", "dns", warns=NAMES, says=NAME_SERVER, stays=True)
def the_name_server_has_stopped(office):
    office.stop_name_server()
    yield
    office.start_name_server()


@row("firewall", "dns", warns=NETWORK, says="ip filter FORWARD drops", gateway=False, stays=True)
def docker_drops_forwarding_on_a_hub_that_is_no_gateway(office):
    office.leader.sh("iptables-nft -P FORWARD DROP")
    yield
    office.leader.sh("iptables-nft -P FORWARD ACCEPT")


@row("firewall", "dns", warns=NETWORK, says=OFFICE, stays=True)
def a_reloaded_firewall_drops_before_conntrack(office):
    office.leader.sh("nft flush ruleset")
    office.leader.sh(table("type filter hook prerouting priority raw; iifname wg0 drop"))
    yield
    office.leader.sh(NO_TABLE)


@row("port", "", warns="no_standby_ready", says="another program has UDP port 51820", stays=True)
def the_port_is_taken_on_both_standbys(office):
    programs = [each.occupy(51820) for each in office.standbys]
    yield
    for pid in programs:
        os.kill(pid, signal.SIGKILL)


@row("port", "handshake", warns=OUTER, says="51820", stays=True)
def a_firewall_closes_the_port(office):
    office.leader.sh(table("type filter hook input priority 0; udp dport 51820 drop"))
    yield
    office.leader.sh(NO_TABLE)


@row("firewall", "handshake", warns=OUTER, says="51820", seconds=35, stays=True)
def the_replies_are_lost_beyond_the_hub(office):
    """All looks well on the hub until the clients ask for a new handshake, after 15 s."""
    others = (*office.clients, *office.standbys)
    for each in others:
        each.sh(table("type filter hook prerouting priority raw; udp sport 51820 drop"))
    yield
    for each in others:
        each.sh(NO_TABLE)


@row("link", "handshake", warns=SILENT, says="drops the virtual IP", seconds=45)
def the_switch_port_of_the_next_hub_drops_the_virtual_ip(office):
    """A hypervisor's filter does this to an address that it has not assigned to the machine."""
    successor = office.standbys[0]
    port = successor.outside_port
    drops = (f"iifname {port} {each} {VIRTUAL_IP} drop" for each in ("ip saddr", "arp saddr ip"))
    chain = f"type filter hook prerouting priority 0; {'; '.join(drops)}"
    office.outside.run("nft", f"table bridge fault {{ chain fault {{ {chain}; }}; }}")
    office.leader.daemon.ask("transfer_leader", timeout=30, to=successor.daemon.node_id)
    yield
    office.outside.run("nft", "delete table bridge fault")


@row("route", "dns", warns=NETWORK, says="does not lead into wg0", stays=True)
def a_rule_sends_the_answers_elsewhere(office):
    office.leader.sh(f"ip route add {TUNNEL} dev eth0 table 7; ip rule add to {TUNNEL} table 7")
    yield
    office.leader.sh(f"ip rule delete to {TUNNEL} table 7")


@row("NAT", "dns", warns=NETWORK, says=OFFICE, stays=True)
def nat_gives_an_address_that_the_office_cannot_reach(office):
    office.leader.sh(table("type nat hook postrouting priority 0; iif wg0 snat ip to 203.0.113.9"))
    yield
    office.leader.sh(NO_TABLE)


@row("link", "dns", warns=NETWORK, says=OFFICE, stays=True)
def the_office_switch_forwards_nothing_but_keeps_the_carrier(office):
    office.inside.run("ip", "link", "set", "switch", "down")
    yield
    office.inside.run("ip", "link", "set", "switch", "up")


@row("kernel limit", "dns", warns=NETWORK, says=OFFICE, stays=True)
def conntrack_takes_no_more_connections(office):
    limit = "iifname wg0 ct state new ct count over 0 drop"
    office.leader.sh(table(f"type filter hook prerouting priority -199; {limit}"))
    yield
    office.leader.sh(NO_TABLE)


@row("kernel limit", "handshake", warns=NETWORK, says="the conntrack table is full", stays=True)
def the_conntrack_table_is_full(office):
    """The flows that exist go on, and so do the clients' outer packets.

    The clients pause while the table fills. Each entry of theirs that ended would make room for
    another connection, which would get an answer.
    """
    targets = office.ann.targets
    for each in office.clients:
        each.ask()
    # It fails if an entry expires just before its deletion.
    office.leader.run("conntrack", "--delete", "--orig-src", TUNNEL, check=False)
    pid = office.leader.keep(sys.executable, "-m", "tests.trials.paths.fill_conntrack")
    read = "sysctl -n net.netfilter.nf_conntrack_count net.netfilter.nf_conntrack_max"
    at_leisure(lambda: len({*office.leader.sh(read).split()}) == 1, "the table is full")
    for each in office.clients:
        each.ask(*targets)
    yield
    os.kill(pid, signal.SIGKILL)
    office.leader.sh("conntrack --flush")
