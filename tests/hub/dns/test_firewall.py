"""What a firewall's rules do to a query. tests/end_to_end/test_dns_firewalls.py asks the kernel."""

import json
from ipaddress import ip_interface
from pathlib import Path

import pytest

from nefia.hub.dns import firewall
from nefia.hub.dns.firewall import iptables, nftables
from nefia.hub.dns.firewall.path import Passage, Query
from nefia.linux.nftables import INET, Chain

OPEN = Passage.OPEN
UNKNOWN = Passage.UNKNOWN
CLOSED = Passage.CLOSED
NFT_RULES = json.loads(Path(__file__).with_name("nft_rules.json").read_text())
"""The `expr` that `nft --json list ruleset` prints for each rule."""
OFFICES = {"name": "offices", "elem": [{"prefix": {"addr": "10.64.0.0", "len": 10}}]}


def query(protocol="udp", hub="10.77.0.1/24"):
    own = ip_interface(hub)
    return Query("wg0", protocol, own.network, own.ip)


def listing(*rules, policy="drop", more=(), **table):
    """Return a table whose chain `input` has these rules, and whose chain `more` has those."""
    objects = [{"table": table}, {"set": OFFICES}, {"set": {"name": "banned"}}]
    objects += [{"chain": {"name": "input", "policy": policy}}]
    objects += [{"chain": {"name": "forward", "policy": "drop"}}]
    for chain, own in (("input", rules), ("more", more)):
        objects += [{"rule": {"chain": chain, "expr": NFT_RULES[each]}} for each in own]
    return json.dumps({"nftables": objects})


def saved(*rules, policy="DROP", more=()):
    """Return the same for iptables-save."""
    lines = ["*filter", f":INPUT {policy} [0:0]", ":more - [0:0]"]
    lines += [f"-A INPUT {each}" for each in rules]
    lines += [f"-A more {each}" for each in more]
    return "\n".join([*lines, "COMMIT"])


@pytest.mark.parametrize(
    ("rule", "passage"),
    [
        ('iifname "wg0" accept', OPEN),
        ('iifname "wg*" accept', OPEN),
        ('iifname "wx*" accept', CLOSED),
        ('iifname != "wg0" accept', CLOSED),
        ('iifname != "eth0" accept', OPEN),
        ('iifname { "eth0", "wg0" } accept', OPEN),
        ("iif lo accept", CLOSED),
        ("udp dport 53 counter log accept", OPEN),
        ("tcp dport 53 accept", CLOSED),
        ("tcp dport != 22 accept", CLOSED),
        ("th dport 1-53 accept", OPEN),
        ("th dport 54-100 accept", CLOSED),
        ("udp dport < 1024 accept", UNKNOWN),
        ("udp sport 67 accept", CLOSED),
        ("udp sport 1024-65535 accept", OPEN),
        ("ip saddr 10.0.0.0/8 accept", OPEN),
        ("ip saddr 10.77.0.2 accept", UNKNOWN),
        ("ip saddr 10.77.1.0/24 accept", CLOSED),
        ("ip saddr @offices accept", OPEN),
        ("ip saddr @banned accept", CLOSED),
        ("ip daddr 10.77.0.1 accept", OPEN),
        ("ip daddr 10.77.0.2 accept", CLOSED),
        ("ip6 saddr != fe80::/10 accept", CLOSED),
        ("ip protocol udp accept", OPEN),
        ("ip protocol icmp accept", CLOSED),
        ("meta nfproto ipv4 accept", OPEN),
        ("meta l4proto { tcp, udp } accept", OPEN),
        ("meta pkttype host accept", OPEN),
        ("meta l4proto . th dport { udp . 53 } accept", OPEN),
        ("meta l4proto . th dport { udp . 54, tcp . 53 } accept", CLOSED),
        ("ip saddr . tcp dport != { 10.0.0.1 . 22 } accept", CLOSED),
        ('udp dport { 22, 53 comment "DNS" } accept', OPEN),
        ("ct state new accept", OPEN),
        ("ct state established,related accept", CLOSED),
        ("ct status dnat accept", CLOSED),
        ("fib daddr type local accept", OPEN),
        ("limit rate 100/second accept", OPEN),
        ("limit rate over 100/second accept", CLOSED),
        ("quota 25 mbytes accept", UNKNOWN),
        ("meta mark 7 accept", UNKNOWN),
        ("meta mark 7 tcp dport 22 accept", CLOSED),
        ('iifname vmap { "wg0" : accept, "eth0" : drop }', OPEN),
        ('iifname vmap { "wg0" : continue, "eth0" : accept }', CLOSED),
        ('tcp dport 22 iifname vmap { "wg0" : accept }', CLOSED),
    ],
)
def test_a_rule_of_nftables_before_a_policy_that_drops(rule, passage):
    assert nftables.passage(listing(rule), "input", query()) is passage


@pytest.mark.parametrize(
    ("rules", "more", "passage"),
    [
        ((), (), OPEN),
        (("drop",), (), CLOSED),
        (("reject",), (), CLOSED),
        (("return", "drop"), (), OPEN),
        (("meta mark 7 accept", "drop"), (), UNKNOWN),
        (("jump more", "drop"), ("accept",), OPEN),
        (("jump more", "drop"), ("return", "accept"), CLOSED),
        (("jump more", "drop"), ("meta mark 7 accept",), UNKNOWN),
        (("goto more", "drop"), (), OPEN),
    ],
)
def test_a_query_is_followed_through_the_chains_of_nftables(rules, more, passage):
    table = listing(*rules, policy="accept", more=more)
    assert nftables.passage(table, "input", query()) is passage


def test_nftables_tells_the_protocols_and_ip_versions_apart():
    assert nftables.passage(listing("tcp dport 53 accept"), "input", query("tcp")) is OPEN
    over_ipv6 = query(hub="fd00::1/64")
    assert nftables.passage(listing("ip6 saddr != fe80::/10 accept"), "input", over_ipv6) is OPEN
    assert nftables.passage(listing("meta nfproto ipv4 accept"), "input", over_ipv6) is CLOSED


def test_a_dormant_table_drops_nothing():
    assert nftables.passage(listing(flags="dormant"), "input", query()) is OPEN


def test_a_listing_that_cannot_be_read_is_not_judged():
    assert nftables.passage("{}", "input", query()) is UNKNOWN
    assert iptables.passage("# Table `filter' is incompatible", query()) is UNKNOWN


@pytest.mark.parametrize(
    ("conditions", "passage"),
    [
        ("-i wg0", OPEN),
        ("-i wg+", OPEN),
        ("-i wx+", CLOSED),
        ("-i eth0", CLOSED),
        ("! -i eth0", OPEN),
        ("-p udp -m udp --dport 53", OPEN),
        ("-p 17", OPEN),
        ("-p tcp -m tcp --dport 53", CLOSED),
        ("-p udp -m udp ! --dport 53", CLOSED),
        ("-p udp -m multiport --dports 22,50:60", OPEN),
        ("-p udp -m multiport --dports 22,54:60", CLOSED),
        ("-p udp -m udp --sport 67", CLOSED),
        ("-p udp -m multiport --sports 1024:65535", OPEN),
        ("-s 10.0.0.0/8", OPEN),
        ("-s 10.77.0.2/32", UNKNOWN),
        ("-s 192.168.0.0/16", CLOSED),
        ("-d 10.77.0.1/32", OPEN),
        ("-d 10.77.0.2/32", CLOSED),
        ("-m conntrack --ctstate INVALID,NEW", OPEN),
        ("-m conntrack --ctstate RELATED,ESTABLISHED", CLOSED),
        ("-m state --state NEW", OPEN),
        ("-m addrtype --dst-type LOCAL", OPEN),
        ("-m pkttype --pkt-type unicast", OPEN),
        ("-m limit --limit 3/min --limit-burst 10", OPEN),
        ('-m comment --comment "-j DROP"', OPEN),
        ("-f", CLOSED),
        ("-m mark --mark 0x7", UNKNOWN),
    ],
)
def test_a_rule_of_iptables_before_a_policy_that_drops(conditions, passage):
    assert iptables.passage(saved(f"{conditions} -j ACCEPT"), query()) is passage


@pytest.mark.parametrize(
    ("rules", "more", "passage"),
    [
        (("-j LOG --log-level 4",), (), OPEN),
        (("-j LOG", "-j REJECT --reject-with icmp-port-unreachable"), (), CLOSED),
        (("-j NFQUEUE",), (), UNKNOWN),
        (("-j more", "-j DROP"), ("-j ACCEPT",), OPEN),
        (("-j more", "-j DROP"), ("-j RETURN", "-j ACCEPT"), CLOSED),
        (("-i eth0 -j more",), ("-j DROP",), OPEN),
        (("-g more", "-j DROP"), (), OPEN),
    ],
)
def test_a_query_is_followed_through_the_chains_of_iptables(rules, more, passage):
    assert iptables.passage(saved(*rules, policy="ACCEPT", more=more), query()) is passage


IP = 2
IP6 = 10
ALLOWS_UDP = listing("udp dport 53 counter log accept")


@pytest.mark.parametrize(
    ("chains", "printed", "passages"),
    [
        ([], {}, [OPEN, OPEN]),
        ([Chain(INET, "nefia", "input"), Chain(IP6, "own", "input")], {}, [OPEN, OPEN]),
        ([Chain(INET, "own", "input")], {}, [UNKNOWN, UNKNOWN]),
        (
            [Chain(INET, "own", "input")],
            {"nft --json list table inet own": ALLOWS_UDP},
            [OPEN, CLOSED],
        ),
        (
            [Chain(IP, "own", "input"), Chain(IP, "filter", "INPUT")],
            {
                "nft --json list table ip own": ALLOWS_UDP,
                "iptables-nft-save -t filter": saved("-p tcp -j ACCEPT"),
            },
            [CLOSED, CLOSED],
        ),
        (
            [Chain(IP, "filter", "INPUT")],
            {
                "iptables-nft-save -t filter": "# Table `filter' is incompatible",
                "nft --json list table ip filter": ALLOWS_UDP.replace('"input"', '"INPUT"'),
            },
            [OPEN, CLOSED],
        ),
        ([], {"iptables-legacy-save -t filter": saved("-p tcp -j ACCEPT")}, [CLOSED, OPEN]),
    ],
)
async def test_each_input_chain_of_another_program_has_its_say(
    monkeypatch, chains, printed, passages
):
    async def execute(command):
        if (line := " ".join(command)) not in printed:
            raise FileNotFoundError(command[0])
        return printed[line]

    legacy = ["iptables-legacy"] if "iptables-legacy-save -t filter" in printed else []
    monkeypatch.setattr(firewall, "execute", execute)
    monkeypatch.setattr(firewall.programs, "legacy_programs", lambda versions: legacy)
    monkeypatch.setattr(firewall.nft, "base_chains", {firewall.nft.INPUT: chains}.get)
    assert await firewall.passages([query("udp"), query("tcp")]) == passages
