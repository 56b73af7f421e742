"""Status says when devices get no answers from the hub's DNS, and only then."""

from __future__ import annotations

import time

import pytest

from nefia.hub.dns.service import UPSTREAM_SECONDS
from tests.lab import faults
from tests.lab.dns import INTRANET, DnsHub, dig, needs_dns
from tests.lab.hub import SERVER
from tests.lab.machines.base import Machine
from tests.lab.machines.namespace import namespaces
from tests.lab.observer import NO_DNS_SECONDS, Check
from tests.lab.resolvers import PUBLIC, Internet, Unbound
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard, needs_dns]

ON = ("tunnel", "dns", "on")
LONG_ENOUGH_SECONDS = NO_DNS_SECONDS + 8


def codes(node: Machine, level: str = "warning") -> set[str]:
    return {each["code"] for each in node.status()["remarks"] if each["level"] == level}


def await_code(node: Machine, code: str, level: str = "warning") -> None:
    at_leisure(lambda: code in codes(node, level), f"status has the {level} {code}", pause=0.2)


def lose_the_forwarder(site: Site) -> list[str]:
    """The scene asserts nothing. It returns the problems that status has in the outage."""
    hub = DnsHub(site)
    internet = Internet(site, 4, SERVER)
    leader = hub.switch_on(Unbound(site, 55, forwarder=internet.ip))
    with internet.silent():
        time.sleep(LONG_ENOUGH_SECONDS)
        return leader.problems()


@pytest.mark.parametrize("scene", [lose_the_forwarder])
def test_the_observer_alone_finds_what_0_7_0_has_hidden(workdir, scene):
    with (
        pytest.raises(AssertionError, match=f"^The observer .* {Check.GREEN_WITHOUT_DNS.value}"),
        Site(workdir, namespaces(release="03be83a"), count=1) as site,
    ):
        scene(site)


def test_a_resolver_that_loses_its_forwarder_is_an_outage(workdir):
    with Site(workdir, count=1) as site:
        [problem] = lose_the_forwarder(site)
    assert "its devices cannot resolve names outside the VPN" in problem
    assert "192.0.2.55 resolves no names of the internet" in problem


def test_the_next_leader_knows_what_an_upstream_could_until_it_is_forced(site: Site):
    hub = DnsHub(site)
    internet = Internet(site, 4, SERVER)
    office = Unbound(site, 55, forwarder=internet.ip)
    old = hub.switch_on(office)

    with internet.silent():
        await_code(old, "tunnel_dns_fails")
        with faults.switchover(old):
            new = site.serving(but=old)
        await_code(new, "tunnel_dns_fails")

        new.ok(*ON, "--upstream", office.ip, "--force")
        await_code(new, "tunnel_dns_upstream_offline", "notice")
        assert "tunnel_dns_fails" not in codes(new)


def test_an_office_without_internet_is_no_outage_until_its_server_is_silent(workdir):
    with Site(workdir, count=1) as site:
        site.observer.waive(Check.GREEN_WITHOUT_DNS, because="the office has no internet")
        hub = DnsHub(site)
        leader = site.leader()
        office = Unbound(site, 55, forwarder="192.0.2.4")

        assert "resolves no names of the internet" in leader.ok(*ON, "--upstream", office.ip)

        await_code(leader, "tunnel_dns_upstream_offline", "notice")
        assert leader.problems() == []
        assert hub.dig(INTRANET) == [SERVER]
        with office.silent():
            await_code(leader, "tunnel_dns_fails")


def test_one_broken_upstream_of_two_costs_no_lookup(workdir):
    with Site(workdir, count=1) as site:
        hub = DnsHub(site)
        internet = Internet(site, 4, SERVER)
        first = Unbound(site, 55, forwarder=hub.old.ip)
        second = Unbound(site, 56, forwarder=internet.ip)
        leader = hub.switch_on(first, second)

        for number, each in enumerate((first, second)):
            at_leisure(lambda: not leader.problems(), "both upstreams work")
            with each.silent():
                assert None not in [hub.dig(f"n{number}-{n}.example.com") for n in range(10)]

        # Its forwarder now refuses, so Unbound says SERVFAIL without delay.
        hub.old.host.signal_all(9, "dnsmasq")
        hub.old.host.keep("dnsmasq", "-k", "--conf-file=/dev/null", "--no-resolv", "--pid-file=")
        at_leisure(lambda: "no names of the internet" in str(leader.problems()), "it is noticed")
        time.sleep(UPSTREAM_SECONDS)
        assert dig(hub.laptop, "wiki.example.com") == [PUBLIC]
        assert None not in [hub.dig(f"later-{n}.example.com") for n in range(20)]
