"""Which names the hub passes on to an upstream. tests/end_to_end/test_hub_dns.py asks dnsmasq."""

from ipaddress import ip_address, ip_interface

import pytest
from msgspec.structs import replace

from nefia.hub.dns import dnsmasq
from nefia.state.records import NamedAddresses, TunnelDns

HUB = [ip_interface("10.77.0.1/23"), ip_interface("fd77::1/64")]
UPSTREAM = "10.1.0.53"
OFFICE = "10.1.0.54"
FORWARDED = ("ad.example.com", "10.in-addr.arpa", "1.77.10.in-addr.arpa", "x.vpn.internal")
DNS = TunnelDns(
    service="wg0",
    address="10.77.0.1",
    domain="vpn.internal",
    upstreams=(UPSTREAM,),
    forwards=tuple(NamedAddresses(domain, (OFFICE,)) for domain in FORWARDED),
    servers=(NamedAddresses("wiki.example.com", ("10.1.0.20",)),),
)


@pytest.mark.parametrize(("version", "step"), [((2, 85), -1), ((2, 86), 1), ((2, 90), 1)])
def test_the_first_upstream_is_asked_first_by_each_version(version, step):
    """2.85 asks the last line's server first."""
    dns = replace(DNS, upstreams=("192.0.2.1", "192.0.2.2"))
    asked = dnsmasq.servers_file(dns, HUB, version).splitlines()[::step]
    assert asked.index("server=192.0.2.1") < asked.index("server=192.0.2.2")


def upstreams_of(name):
    """Read the file as dnsmasq does: the lines with the longest matching domain apply."""
    by_suffix = {}
    for line in dnsmasq.servers_file(DNS, HUB).splitlines():
        _, *domain, address = f"/{line.removeprefix('server=').lstrip('/')}".split("/")
        suffix = f".{domain[0]}".replace(".*", "*") if domain else ""
        by_suffix.setdefault(suffix, set()).update({address} - {""})
    matching = [
        suffix
        for suffix in by_suffix
        if (name.endswith(suffix[1:]) if "*" in suffix else f".{name}".endswith(suffix))
    ]
    return by_suffix[max(matching, key=len)]


def reverse(address):
    return ip_address(address).reverse_pointer


@pytest.mark.parametrize(
    "name",
    [
        *map(reverse, ["10.77.0.9", "10.77.1.9", "fd77::9"]),
        "unknown.vpn.internal",
        "a.x.vpn.internal",
        "wiki.example.com",
    ],
)
def test_the_tunnels_own_names_and_addresses_are_never_forwarded(name):
    assert upstreams_of(name) == set()


@pytest.mark.parametrize(
    ("name", "upstream"),
    [
        (reverse("10.77.2.9"), OFFICE),
        (reverse("fd77:1::9"), UPSTREAM),
        ("dc.ad.example.com", OFFICE),
        ("old.wiki.example.com", UPSTREAM),
        ("example.com", UPSTREAM),
    ],
)
def test_any_other_name_goes_to_the_upstream_of_its_domain(name, upstream):
    assert upstreams_of(name) == {upstream}
