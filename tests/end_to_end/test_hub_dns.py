"""The hub answers DNS with a real dnsmasq, as a laptop sees it through a real tunnel."""

import os
import pwd
import re
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from nefia.hub.dns.messages import NO_ERROR
from nefia.hub.dns.service import HUNG_SECONDS
from nefia.state.cluster.placement import AUTO_FAILURES
from tests.alerts.servers import WebServer
from tests.lab import faults
from tests.lab.conversations import Conversation, lost_among
from tests.lab.dns import (
    INTRANET,
    LARGE_RECORDS,
    MOVED,
    DnsHub,
    add_absent_devices,
    asking,
    dig,
    needs_dns,
    resolvers_on,
    seconds_until,
)
from tests.lab.hosts import needs
from tests.lab.hub import SERVER
from tests.lab.machines.base import Machine
from tests.lab.network import VIRTUAL_IP
from tests.lab.resolvers import Unbound
from tests.lab.site import Site
from tests.lab.ssh import SSH_PROGRAMS, ssh_from, start_sshd
from tests.lab.tunnels import HUB_IN_TUNNEL, needs_wireguard, new_pair
from tests.manual.pages import blocks, commands
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard, needs_dns]

PAGE = "docs/guides/dns.md"
ON = ("tunnel", "dns", "on")


def await_problem(node: Machine, text: str) -> None:
    at_leisure(lambda: any(text in each for each in node.problems()), f"status says: {text}")


@contextmanager
def dnsmasq_replaced(machine: Machine, script: str | None) -> Iterator[None]:
    """Without a script, there is no such program."""
    program = shutil.which("dnsmasq")
    other = machine.directory / "dnsmasq"
    other.write_text(f"#!/bin/sh\n{script}\n")
    other.chmod(0o755 if script else 0o644)
    machine.host.run("mount", "--bind", str(other), program)
    yield
    machine.host.run("umount", "--lazy", program)


class TestOneLeader:
    @pytest.fixture(scope="class")
    @staticmethod
    def shared(tmp_path_factory):
        with Site(tmp_path_factory.mktemp("site")) as site:
            yield DnsHub(site)

    @pytest.fixture
    def hub(self, shared: DnsHub):
        term = shared.site.settle().status()["term"]
        yield shared
        leader = shared.site.leader()
        leader.call("tunnel_access_off", accept=["access_rules"])
        leader.call("tunnel_dns_off", accept=["devices_dns", "server_names"])
        assert leader.status()["term"] == term, "the hub has moved"

    @needs(*SSH_PROGRAMS)
    def test_ssh_notices_nothing_of_the_pages_commands(self, hub: DnsHub):
        leader = hub.site.leader()
        standby = hub.site.others(leader)[0]
        start_sshd(hub.server, hub.site.directory)
        assert not any(resolvers_on(each.host) for each in hub.site.machines)
        link = leader.host.run("ip", "link", "show", "wg0")
        *changes, off = (it for block in blocks(PAGE) for it, _ in commands(block))

        with (
            ssh_from(hub.laptop, hub.site.directory, "cat") as keyboard,
            closing(Conversation(keyboard, keyboard, echo=True)) as session,
        ):
            for command in changes:
                words = shlex.split(command.replace("10.99.0.", "192.0.2."), comments=True)
                print(command, standby.ok(*words[1:]), sep="\n")
            assert hub.dig("wiki.example.com") == [SERVER]
            assert hub.dig("files.vpn.internal") == []
            assert f"DNS = {HUB_IN_TUNNEL}\n" in standby.ok("tunnel", "add", "tablet")
            assert re.search(r"1 of \d+ files name the hub", standby.refused(*off.split()[1:]))
            standby.ok(*off.split()[1:], "--yes")
            assert lost_among({"ssh": session}) == {}

        print(f"The longest pause of ssh was {session.pause:.2f} s.")
        assert leader.host.run("ip", "link", "show", "wg0") == link
        at_leisure(lambda: not resolvers_on(leader.host), "dnsmasq has ended")
        assert not (leader.root / "run/nefia-dns").exists()

    def test_a_new_upstream_is_asked_at_once_and_outdates_no_file(self, hub: DnsHub):
        leader = hub.switch_on()
        leader.call("tunnel_set", name="laptop", file_updated=True)
        assert hub.dig(INTRANET) == [SERVER]

        leader.ok(*ON, "--upstream", hub.new.ip, "--upstream-for", f"ad.example.com={hub.old.ip}")

        assert hub.dig(INTRANET) == [MOVED]
        assert hub.dig("dc.ad.example.com") == [SERVER]
        assert leader.call("tunnel_show", name="laptop")["peer"]["outdated"] == []
        assert "does not answer" in leader.refused(*ON, "--upstream", SERVER)
        assert "would hide all names" in leader.refused(*ON, "--domain", INTRANET)
        strict = Unbound(hub.site, 55, forwarder=hub.old.ip, clients="refuse")
        assert "answers REFUSED" in leader.refused(*ON, "--upstream", strict.ip)
        assert hub.dig(INTRANET) == [MOVED]

    def test_an_unanswered_name_goes_to_the_new_upstream_of_its_domain(self, hub: DnsHub):
        leader = hub.site.settle()
        leader.call("tunnel_dns_on", upstreams=[SERVER], force=True)
        assert hub.dig(INTRANET) is None

        leader.ok(*ON, "--upstream", hub.new.ip, "--upstream-for", f"{INTRANET}={hub.old.ip}")

        assert hub.dig(INTRANET) == [SERVER]
        assert [each["failures"] for each in leader.status()["services"] if each["failures"]] == []

    def test_own_names_are_never_forwarded_and_no_query_is_logged(self, hub: DnsHub):
        leader = hub.switch_on()
        leader.call("tunnel_dns_on", domain="devices.example.com")
        logged_before = len(leader.log_text)  # Other tests have named the intranet in settings.

        assert hub.dig("laptop.devices.example.com") == ["10.77.0.2"]
        assert hub.dig("laptop.devices.example.com", "AAAA") == ["fd77::2"]
        assert hub.dig("-x", "10.77.0.2") == ["laptop.devices.example.com."]
        assert hub.dig("-x", "fd77::2") == ["laptop.devices.example.com."]
        assert dig(hub.laptop, INTRANET, at="fd77::1") == [SERVER]
        assert "laptop.devices.example.com" in leader.ok("tunnel", "list")
        for question in ("laptop", "x.devices.example.com", "-x 10.77.9.9", "-x fd77::99"):
            assert hub.dig(*question.split()) == []

        assert INTRANET in hub.old.queries
        assert not re.search(r"\.devices\.example|\.arpa", hub.old.queries)
        assert INTRANET not in leader.log_text[logged_before:]

    def test_a_servers_name_hides_the_upstreams_records_but_no_subdomain(self, hub: DnsHub):
        leader = hub.switch_on()
        leader.call("tunnel_dns_on", forwards={"example.com": [hub.new.ip]})
        for name in ("large.example.com", "ad.example.com"):
            leader.call("tunnel_dns_name", name=name, addresses=[SERVER])

        assert hub.dig("large.example.com") == [SERVER]
        assert hub.dig("large.example.com", "TXT") == []
        assert hub.dig("dc.ad.example.com") == [MOVED]

    def test_a_busy_resolver_that_loses_the_hubs_own_queries_runs_on(self, hub: DnsHub):
        leader = hub.switch_on()
        running = resolvers_on(leader.host)
        rules = "type filter hook input priority 0; iif lo udp dport 53 drop;"

        with asking(hub.laptop, "hub.vpn.internal", every=0.0005):
            leader.host.run("nft", f"table inet full {{ chain in {{ {rules} }}; }}")
            time.sleep(2 * HUNG_SECONDS)
            leader.host.run("nft", "delete table inet full")

        assert resolvers_on(leader.host) == running

    def test_a_large_answer_comes_over_tcp(self, hub: DnsHub):
        hub.switch_on()
        assert len(hub.dig("large.example.com", "TXT", "+ignore")) < LARGE_RECORDS
        assert len(hub.dig("large.example.com", "TXT")) == LARGE_RECORDS

    def test_it_answers_only_through_the_tunnel_and_is_not_root(self, hub: DnsHub):
        leader = hub.switch_on()
        neighbour = hub.site.add_host(60)
        neighbour.run("ip", "route", "add", HUB_IN_TUNNEL, "via", VIRTUAL_IP)
        neighbour.run("ping", "-c1", HUB_IN_TUNNEL)

        for address in (HUB_IN_TUNNEL, VIRTUAL_IP, leader.ip):
            for transport in ("+notcp", "+tcp"):
                assert dig(neighbour, transport, "hub.vpn.internal", at=address) is None

        [pid] = resolvers_on(leader.host)
        status = Path(f"/proc/{pid}/status").read_text()
        assert "Uid:" + 4 * f"\t{pwd.getpwnam('dnsmasq').pw_uid}" in status
        assert "CapPrm:\t0000000000000400" in status  # CAP_NET_BIND_SERVICE

    def test_a_group_needs_a_rule_and_a_firewall_is_named(self, hub: DnsHub):
        leader = hub.site.leader()
        standby = hub.site.others(leader)[0]
        leader.call("tunnel_access_allow", group="staff", to=[SERVER], default="none")
        rules = "type filter hook input priority 0; policy drop; iifname != wg0 accept;"
        standby.host.run("nft", f"table inet own {{ chain in {{ {rules} }}; }}")

        told = leader.ok(*ON, "--upstream", hub.old.ip)
        standby.host.run("nft", "delete table inet own")

        assert f"the firewall of {standby} seems to drop" in told
        assert f"the firewall of {leader}" not in told
        assert hub.dig(INTRANET) is None
        assert "closed by the access rules" in leader.refused("tunnel", "test", "laptop")
        leader.ok(*re.search(r"run: nefia (tunnel dns on.*)", told)[1].split())
        assert hub.dig("+tcp", INTRANET) == [SERVER]
        assert f"resolves {INTRANET} to {SERVER}" in leader.ok("tunnel", "test", "laptop", INTRANET)
        later = leader.ok("tunnel", "access", "allow", "guests", SERVER)
        assert f"{HUB_IN_TUNNEL}, which the access rules drop for the group guests" in later

    def test_a_dead_upstream_warns_and_moves_nothing(self, hub: DnsHub):
        leader = hub.switch_on()
        leader.call("tunnel_dns_on", upstreams=[hub.old.ip, hub.new.ip])

        with hub.old.silent():
            await_problem(leader, f"{hub.old.ip} does not answer; another one still answers")
            with hub.new.silent():
                await_problem(leader, "its devices cannot resolve names outside the VPN")
                assert hub.dig("laptop.vpn.internal") == ["10.77.0.2"]
                assert "its upstream is silent" in leader.refused("tunnel", "test", "laptop")
        hub.site.healthy()

    def test_ending_the_upstreams_of_a_mistyped_domain_warns(self, hub: DnsHub):
        told = hub.switch_on().ok(*ON, "--upstream-for", "typo.example.com=")
        assert "typo.example.com has no upstreams of its own" in told

    @pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
    def test_a_dead_or_hung_resolver_is_restarted(self, hub: DnsHub, fault):
        leader = hub.switch_on()
        [pid] = resolvers_on(leader.host)
        os.kill(pid, fault)
        hub.await_names()
        assert pid not in resolvers_on(leader.host)

    def test_it_follows_its_tunnel_and_outlasts_a_reload(self, hub: DnsHub):
        leader = hub.switch_on()
        running = resolvers_on(leader.host)
        reloads = leader.log_text.count("service_reloaded")
        os.kill(leader.pid, signal.SIGHUP)
        at_leisure(lambda: leader.log_text.count("service_reloaded") > reloads, "it has reloaded")

        with hub.client.away(because="an operator stops the tunnel"):
            link = leader.host.run("ip", "link", "show", "wg0")
            leader.call("service_restart", name="wg0")
            at_leisure(lambda: link not in leader.host.run("ip", "link"), "the old link is gone")
            hub.await_names()
            assert resolvers_on(leader.host) == running
            for service in ("wg0", "wg0:dns"):
                leader.call("service_stop", name=service)
                at_leisure(lambda: not resolvers_on(leader.host), "dnsmasq has ended")
                assert leader.call("service_start", name=service)["changed"]
                hub.await_names()

    def test_a_node_that_could_not_answer_is_named_beforehand(self, hub: DnsHub):
        leader = hub.site.leader()
        standby = hub.site.others(leader)[0]
        default = standby.host.keep("dnsmasq", "-k", "--conf-file=/dev/null", "--no-resolv")
        at_leisure(lambda: standby.host.run("ss", "-Hltn", "sport = :53"), "it listens")
        told = leader.refused(*ON, "--upstream", hub.old.ip)
        os.kill(default, signal.SIGKILL)
        assert f"on {standby}, another program has port 53" in told
        assert "bind-interfaces" in told
        assert leader.call("tunnel_dns")["dns"] is None

        hub.switch_on()
        with dnsmasq_replaced(standby, None):
            await_problem(standby, "install the package dnsmasq-base")


def test_no_move_denies_a_name_that_exists(site: Site):
    hub = DnsHub(site)
    hub.switch_on()
    for fault in faults.MOVES.values():
        old = site.settle()
        with asking(hub.laptop, "laptop.vpn.internal") as answers, fault(old):
            site.serving(but=old)
            hub.await_names()
            assert hub.dig(INTRANET) == [SERVER]
            assert not (old.is_on and resolvers_on(old.host))
        assert {code for _, code in answers} == {NO_ERROR}
    site.healthy()


def test_a_failing_resolver_moves_the_hub_to_each_node_once_and_the_tunnel_serves_on(site: Site):
    hub = DnsHub(site)
    first = hub.switch_on()

    def break_on(machine: Machine) -> None:
        broken.enter_context(dnsmasq_replaced(machine, '[ "$1" = --test ]'))
        for pid in resolvers_on(machine.host):
            os.kill(pid, signal.SIGKILL)

    def keeps_failing() -> bool:
        return any(each["failures"] >= 6 for each in site.leader().status()["services"])

    with ExitStack() as broken:
        break_on(first)
        site.serving(but=first)
        hub.await_names()

        for each in site.others(first):
            break_on(each)
        at_leisure(keeps_failing, "the last node keeps trying", 120)
        hub.client.await_service()
        await_problem(site.leader(), "wg0:dns")
        assert [each.log_text.count("event=handed_over") for each in site.machines].count(1) == 2
        assert "event=handed_over" not in site.leader().log_text

    site.leader().call("service_restart", name="wg0:dns")
    hub.await_names()


def test_a_node_without_dnsmasq_is_the_last_choice_but_takes_a_failing_tunnel(site: Site):
    hub = DnsHub(site)
    first = hub.switch_on()
    lacking, third = site.others(first)

    with dnsmasq_replaced(lacking, None):
        at_leisure(lambda: "wg0:dns" in str(first.status().get("notices")), "the leader knows")
        with faults.switchover(first):
            assert site.serving(but=first) is third
        third.ok("cluster", "drain", first.node_id)
        third.host.run("mount", "--bind", "/bin/false", shutil.which("wg"))
        third.call("service_restart", name="wg0")

        await_problem(lacking, "wg0:dns")
        hub.client.await_service()
        assert site.leader() is lacking


def test_a_failing_resolver_avoids_and_leaves_a_node_without_dnsmasq(site: Site):
    hub = DnsHub(site)
    first = hub.switch_on()
    lacking, third = site.others(first)
    first.ok("cluster", "drain", third.node_id)

    def kill_resolver() -> None:
        [pid] = resolvers_on(first.host)
        os.kill(pid, signal.SIGKILL)
        at_leisure(lambda: pid not in resolvers_on(first.host), "dnsmasq has ended")
        hub.await_names()

    with dnsmasq_replaced(lacking, None):
        at_leisure(lambda: "wg0:dns" in str(first.status().get("notices")), "the leader knows")
        for _ in range(AUTO_FAILURES):
            kill_resolver()
        assert "wg0:dns has failed on it" in str(first.call("members"))
        assert "event=handed_over" not in first.log_text

        first.ok("cluster", "transfer-leader", "--to", lacking.node_id)
        at_leisure(lambda: "event=handed_over" in lacking.log_text, "the hub returns")
        hub.await_names()
        assert site.leader() is first


def test_a_chat_hears_of_a_dead_upstream_and_of_a_dead_resolver(workdir):
    def hears(words: str) -> str:
        return at_leisure(lambda: [it for it in chat.posts if words in it], words, 120)[0]

    with Site(workdir, count=1) as site:
        hub = DnsHub(site)
        leader = hub.switch_on()
        chat = hub.server.call(lambda: site.add(WebServer(SERVER)))
        subprocess.run(leader.argv("alerts", "add"), input=chat.chat_url, text=True, check=True)

        with hub.old.silent():
            assert "Some clients are" in hears("cannot resolve names outside the VPN")
        hears("all clear")
        with dnsmasq_replaced(leader, '[ "$1" = --test ]'):
            os.kill(resolvers_on(leader.host)[0], signal.SIGKILL)
            assert "Clients are NOT fully served" in hears("wg0:dns")
        print(*chat.posts, sep="\n")


def test_names_follow_the_devices_among_6000(workdir):
    with Site(workdir, count=1) as site:
        hub = DnsHub(site)
        leader = hub.switch_on()
        with hub.client.away(because="wireguard-go stands still while it adds so many"):
            add_absent_devices(leader, 6000)
        seconds_until(hub.laptop, "pc-5999-abcdefgh.vpn.internal", ["10.77.39.111"])

        with asking(hub.laptop, "pc-3000-abcdefgh.vpn.internal") as answers:
            leader.call("tunnel_add", name="Zoë.PC", public_key=new_pair().public)
            seconds_until(hub.laptop, "zoe-pc.vpn.internal", ["10.77.0.3"])
            leader.call("tunnel_rename", name="Zoë.PC", new_name="desk")
            seconds_until(hub.laptop, "desk.vpn.internal", ["10.77.0.3"])
            assert hub.dig("zoe-pc.vpn.internal") == []
            leader.call("tunnel_remove", name="desk")
            seconds_until(hub.laptop, "desk.vpn.internal", [])
            leader.call("tunnel_set", name="pc-1@abcdefgh", expires="1s")
            time.sleep(1)
            seconds_until(hub.laptop, "pc-1-abcdefgh.vpn.internal", [])

        assert {code for _, code in answers} == {NO_ERROR}
