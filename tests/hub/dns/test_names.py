"""Whatever devices are called, each gets one line an address, and nobody else's name."""

import re
from ipaddress import ip_interface

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.dns import dnsmasq
from nefia.hub.peers.dns_names import Names
from nefia.state.records import NamedAddresses, TunnelDns

PAYROLL = NamedAddresses("payroll", ("10.1.0.20",))
DNS = TunnelDns("wg0", "10.77.0.1", "vpn.internal", ("10.1.0.53",), servers=(PAYROLL,))
TRICKY = [
    "payroll",
    "PayRöll",
    "hub",
    "WPAD",
    "wpad.",
    "a-b",
    "A_b",
    "ip.10.77.0.2",
    "a\n1.1.1.1 b",
]


@given(st.lists(st.sampled_from(TRICKY) | st.text(max_size=40), max_size=12))
@example(TRICKY)
def test_no_device_adds_a_line_or_shares_a_name(called):
    devices = [
        WireguardPeer(public_key="", name=name, allowed_ips=(ip_interface(f"10.77.0.{number}"),))
        for number, name in enumerate(called, 2)
    ]
    text = dnsmasq.hosts_file(Names(DNS, called), [ip_interface("10.77.0.1/24")], devices)

    line = r"[0-9.]+ ([a-z0-9-]{1,63})\.vpn\.internal"
    assert re.fullmatch(f"({line}\n)*", text)
    labels = [re.fullmatch(line, each)[1] for each in text.splitlines()]
    assert len(labels) == len(devices) + 2
    assert len(set(labels)) == len(labels)
    assert "wpad" not in labels


@pytest.mark.parametrize(
    ("name", "label"),
    [("Zoë.PC", "zoe-pc"), ("laptop@k3xq7a2m", "laptop-k3xq7a2m"), ("ноутбук", "ip-10-77-0-5")],
)
def test_the_rule_of_the_manual(name, label):
    assert Names(DNS, [name]).of_device(name, ["10.77.0.5"]) == f"{label}.vpn.internal"


@pytest.mark.parametrize(
    ("address", "zones"),
    [
        ("10.77.0.1/16", ["77.10.in-addr.arpa"]),
        ("10.77.3.1/23", ["2.77.10.in-addr.arpa", "3.77.10.in-addr.arpa"]),
        ("10.77.0.1/31", ["0.0.77.10.in-addr.arpa", "1.0.77.10.in-addr.arpa"]),
        ("fd77::1/15", ["6.7.d.f.ip6.arpa", "7.7.d.f.ip6.arpa"]),
    ],
)
def test_the_reverse_zones_cover_just_the_tunnels_network(address, zones):
    own = dnsmasq.own_domains(DNS, [ip_interface(address)])
    assert own == ["vpn.internal", *zones, "resolver.arpa"]
