"""Status says when devices get no answers from the hub's DNS, and only then."""

import os
import re
import signal
import subprocess
import textwrap
import time
from itertools import count

import pytest

from tests.alerts.servers import WebServer
from tests.lab import faults
from tests.lab.dns import INTRANET, DnsHub, dig, failed_lookups, needs_dns
from tests.lab.hub import SERVER
from tests.lab.machines.base import Machine
from tests.lab.machines.namespace import namespaces
from tests.lab.observer import NO_DNS_SECONDS, Check
from tests.lab.packages import provide_ufw
from tests.lab.resolvers import PUBLIC, PUBLIC_IPV6, Internet, Unbound, start_bind
from tests.lab.site import Site
from tests.lab.tunnels import HUB_IN_TUNNEL, needs_wireguard
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard, needs_dns]

ON = ("tunnel", "dns", "on")
LONG_ENOUGH_SECONDS = NO_DNS_SECONDS + 8


def codes(node: Machine, level: str = "warning") -> set[str]:
    remarks = node.status().get("remarks", ())  # It is absent while there are none.
    return {each["code"] for each in remarks if each["level"] == level}


def await_code(node: Machine, code: str, level: str = "warning") -> None:
    at_leisure(lambda: code in codes(node, level), f"status has the {level} {code}", pause=0.2)


def lose_the_forwarder(site: Site) -> list[str]:
    """The scene asserts nothing. It returns the problems that status has in the outage.

    The devices' unanswered queries may be noticed before the spot check has found their cause.
    """
    hub = DnsHub(site)
    internet = Internet(site, 4, SERVER)
    leader = hub.switch_on(Unbound(site, 55, forwarder=internet.ip))
    with internet.silent():
        deadline = time.monotonic() + LONG_ENOUGH_SECONDS
        while "tunnel_dns_fails" not in codes(leader) and time.monotonic() < deadline:
            time.sleep(1)
        return leader.problems()


def apply_rules(leader: Machine, more: str = "") -> None:
    """The file undoes what commands have added, which an older release does without a flag."""
    flags = () if leader.release else ("--overwrite",)
    file = leader.directory / "access.yaml"
    file.write_text(f"default: none\nrules:\n- group: staff\n  to: {SERVER}\n{more}")
    leader.ok("tunnel", "access", "apply", str(file), *flags)


def allow_and_apply_again(hub: DnsHub) -> str:
    """Return what `on` has printed."""
    leader = hub.site.settle()
    apply_rules(leader)
    told = leader.ok(*ON, "--upstream", hub.old.ip, "--allow", "staff")
    leader.call("tunnel_set", name="laptop", file_updated=True)
    hub.await_names()
    apply_rules(leader)
    return told


def lose_the_rule(site: Site) -> None:
    allow_and_apply_again(DnsHub(site))
    time.sleep(LONG_ENOUGH_SECONDS)


@pytest.mark.parametrize("scene", [lose_the_forwarder, lose_the_rule])
def test_the_observer_alone_finds_what_0_7_0_has_hidden(workdir, scene):
    with (
        pytest.raises(AssertionError, match=f"^The observer .* {Check.GREEN_WITHOUT_DNS.value}"),
        Site(workdir, namespaces(release="03be83a"), count=1) as site,
    ):
        scene(site)


def test_a_file_of_rules_without_port_53_is_an_outage_until_it_has_the_printed_lines(workdir):
    with Site(workdir, count=1) as site:
        hub = DnsHub(site)
        leader = site.leader()
        chat = hub.server.call(lambda: site.add(WebServer(SERVER)))
        subprocess.run(leader.argv("alerts", "add"), input=chat.chat_url, text=True, check=True)
        told = allow_and_apply_again(hub)

        await_code(leader, "tunnel_dns_denied")
        assert hub.dig(INTRANET) is None
        assert "1 device of the group staff" in leader.refused("cluster", "status", "--check")
        at_leisure(lambda: "cannot resolve names" in str(chat.posts), "the chat hears of it")

        lines = re.search(r"(?m)^rules:\n((?:[- ] .*\n)+)", told)[1]
        apply_rules(leader, textwrap.dedent(lines))
        hub.await_names()
        site.healthy()


def test_a_group_that_is_closed_at_the_upgrade_gets_a_notice(workdir):
    with Site(workdir, namespaces(release="03be83a"), count=1) as site:
        site.observer.waive(Check.GREEN_WITHOUT_DNS, because="the group may be closed on purpose")
        hub = DnsHub(site)
        allow_and_apply_again(hub)
        [machine] = site.machines
        with hub.client.away(because="the only node is upgraded"), faults.stop(machine):
            machine.release = None

        await_code(site.serving(), "tunnel_dns_group_closed", "notice")
        assert "tunnel_dns_denied" not in codes(machine)


def test_bind_on_a_standby_is_found_before_it_takes_the_port(site: Site):
    hub = DnsHub(site)
    leader = site.settle()
    standby = site.others(leader)[0]
    pid = start_bind(standby.host, site.directory / "any", "")

    told = leader.refused(*ON, "--upstream", hub.old.ip)
    assert f"on {standby}, another program takes port 53 on each new address" in told
    assert "listen-on" in told

    os.kill(pid, signal.SIGKILL)
    own = f"listen-on {{ 127.0.0.1; {standby.ip}; }}; listen-on-v6 {{ none; }};"
    start_bind(standby.host, site.directory / "own", own)
    hub.switch_on()
    leader.ok("cluster", "transfer-leader", "--to", standby.node_id)
    assert site.serving(but=leader) is standby
    hub.await_names()

    other = site.others(standby)[0]
    start_bind(other.host, site.directory / "later", "")
    await_code(other, "tunnel_dns_cannot_run")


def test_bind_that_starts_on_the_leader_makes_the_hub_move(site: Site):
    hub = DnsHub(site)
    old = hub.switch_on()

    start_bind(old.host, site.directory / "bind", "")

    site.serving(but=old)
    hub.await_names()
    assert f"another name server answers at {HUB_IN_TUNNEL}" in old.log_text


def test_ufw_on_the_leader_is_an_outage_until_it_has_the_manuals_rule(workdir):
    with Site(workdir, count=1) as site:
        hub = DnsHub(site)
        leader = hub.switch_on()
        provide_ufw(leader.host)

        leader.host.shell("ufw allow 51820/udp", "ufw route allow in on wg0", "ufw --force enable")
        await_code(leader, "tunnel_dns_dropped")
        assert hub.dig(INTRANET) is None

        leader.host.shell("ufw allow in on wg0 to any port 53")
        site.healthy()
        assert not [each for each in codes(leader, "notice") if "dns" in each]


def test_own_names_do_not_depend_on_what_was_asked(workdir):
    with Site(workdir, count=1) as site:
        hub = DnsHub(site)
        internet = Internet(site, 4, SERVER)
        office = Unbound(site, 55, forwarder=internet.ip)
        leader = hub.switch_on(office)
        leader.call("tunnel_dns_name", name="wiki.example.com", addresses=[SERVER])

        assert hub.dig("docs.example.com", "AAAA") == ["wiki.example.com.", PUBLIC_IPV6]
        hub.dig("trap.example.com")

        assert hub.dig("wiki.example.com", "AAAA") == []
        assert hub.dig("wiki.example.com") == [SERVER]
        assert hub.dig("laptop.vpn.internal") == ["10.77.0.2"]
        assert dig(office.host, "_dns.resolver.arpa", "SVCB", at=office.ip)
        discovery = hub.laptop.run("dig", f"@{HUB_IN_TUNNEL}", "_dns.resolver.arpa", "SVCB")
        assert "status: NOERROR" in discovery
        assert "ANSWER: 0" in discovery
        assert hub.dig("old.wiki.example.com") == [PUBLIC]

        for used in ("example.org", "office.example.org", "shop.example.org"):
            assert "would hide all names" in leader.refused(*ON, "--domain", used)
        leader.ok(*ON, "--domain", "devices.example.org")
        assert hub.dig("laptop.devices.example.org") == ["10.77.0.2"]


def test_a_resolver_that_loses_its_forwarder_is_an_outage(workdir):
    with Site(workdir, count=1) as site:
        problems = lose_the_forwarder(site)
    [problem] = [each for each in problems if "answers none of its clients" not in each]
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
        assert "and never have" in leader.ok("tunnel", "test", "laptop")
        with office.silent():
            await_code(leader, "tunnel_dns_fails")


def test_a_server_of_own_zones_is_told_from_one_that_refuses_the_hub(workdir):
    with Site(workdir, count=1) as site:
        site.observer.waive(Check.GREEN_WITHOUT_DNS, because="the office has no internet")
        hub = DnsHub(site)
        leader = site.leader()
        start_bind(site.add_host(55), workdir / "own-zones", "")
        strict = Unbound(site, 56, forwarder=hub.old.ip, clients="refuse")

        leader.ok(*ON, "--upstream", "192.0.2.55")
        await_code(leader, "tunnel_dns_upstream_offline", "notice")
        assert leader.problems() == []

        assert "answers REFUSED" in leader.refused(*ON, "--upstream", strict.ip)
        leader.ok(*ON, "--upstream", strict.ip, "--force")
        await_code(leader, "tunnel_dns_fails")


class TwoUpstreams:
    """A hub with two of Unbound, each with a forwarder of its own, and a laptop that uses it."""

    def __init__(self, site: Site, more_for_first: str = "") -> None:
        self.hub = DnsHub(site)
        self.forwarder = Internet(site, 4, SERVER)
        self.first = Unbound(site, 55, forwarder=self.forwarder.ip, more=more_for_first)
        self.second = Unbound(site, 56, forwarder=Internet(site, 5, SERVER).ip)
        self.leader = self.hub.switch_on(self.first, self.second)
        self._numbers = count()
        file = site.directory / "resolv.conf"
        file.write_text(f"nameserver {HUB_IN_TUNNEL}\n")
        self.hub.laptop.run("mount", "--bind", str(file), "/etc/resolv.conf")

    def new_names(self) -> list[str]:
        return [f"n{next(self._numbers)}.example.org" for _ in range(20)]

    def look_up_until_the_first_is_last(self) -> None:
        """No lookup may fail until the hub has noticed. After that, none may need a retry."""
        deadline = time.monotonic() + NO_DNS_SECONDS
        while "tunnel_dns_upstream_fails" not in codes(self.leader):
            assert time.monotonic() < deadline
            assert failed_lookups(self.hub.laptop, self.new_names()) == []
        at_leisure(lambda: self.hub.dig(self.new_names()[0]), "the second is asked first")
        assert [self.hub.dig(name) for name in self.new_names()] == [[PUBLIC]] * 20


def test_a_silent_upstream_of_two_costs_no_lookup(workdir):
    with Site(workdir, count=1) as site:
        office = TwoUpstreams(site)
        with office.second.silent():
            assert None not in [office.hub.dig(name) for name in office.new_names()]
        site.healthy()
        with office.first.silent():
            office.look_up_until_the_first_is_last()


def test_an_upstream_of_two_that_loses_the_internet_costs_no_lookup(workdir):
    with Site(workdir, count=1) as site:
        office = TwoUpstreams(site)
        with office.forwarder.silent():
            office.look_up_until_the_first_is_last()


def test_an_upstream_of_two_that_fails_for_one_zone_costs_no_lookup(workdir):
    refusing = "forward-zone:\n name: example.org\n forward-addr: 192.0.2.57"
    with Site(workdir, count=1) as site:
        start_bind(site.add_host(57), workdir / "refusing", "")
        office = TwoUpstreams(site, more_for_first=refusing)
        direct = office.first.host.run("dig", f"@{office.first.ip}", "n.example.org")
        assert "status: SERVFAIL" in direct

        for _ in range(10):
            assert failed_lookups(office.hub.laptop, office.new_names()) == []

        # A lone upstream's error reaches the device, which would otherwise wait for it.
        office.hub.switch_on(office.first)
        question = "dig", "+nocookie", "+tries=1", "+time=1", f"@{HUB_IN_TUNNEL}", "n.example.org"
        at_leisure(
            lambda: "SERVFAIL" in office.hub.laptop.run(*question, check=False), "the error arrives"
        )
