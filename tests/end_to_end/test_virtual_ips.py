"""Virtual IPs of real daemons: copies on a standby, strangers, and changes behind nefia's back."""

import pytest

from tests.end_to_end.dual_stack import BOTH_IPS, SERVICE, dual_stack_site, two_owners
from tests.guard.addresses import known_mac, mac_of
from tests.lab import faults
from tests.lab.hosts import Host, needs_hosts
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP, VIRTUAL_IPV6
from tests.lab.virtual_ip_watch import lists
from tests.waiting import until

pytestmark = [needs_hosts, pytest.mark.realtime]


def warns(node, words):
    until(lambda: words in (node.status().get("warning") or ""), f"{node.node_id} warns: {words}")


def test_a_standby_loses_its_copies_and_a_renamed_interface_its_addresses(workdir) -> None:
    with dual_stack_site(workdir, count=2) as site:
        site.configure(services=[SERVICE | {"interface": "eth0"}])
        second = site.machines[1]
        second.host.shell("ip link property add dev eth0 altname uplink-with-a-long-name")
        second.configure(services=[SERVICE | {"interface": "uplink-with-a-long-name"}])
        second.host.shell(f"ip address add {VIRTUAL_IP}/32 dev eth0")
        with two_owners(site, because="the test gives the standby copies"):
            site.form()
            site.cluster.lead_with(site.machines[0])
            first = site.serving()
            warns(second, f"had the virtual IP {VIRTUAL_IP}/32")
            for copy in (
                f"{VIRTUAL_IPV6}/128 dev lo",
                f"{VIRTUAL_IP}/24 dev eth0 valid_lft 90 preferred_lft 90",
            ):
                second.host.shell(f"ip address add {copy}")
                warns(second, f"had the virtual IP {copy.split()[0]}")
            assert [lists(second, ip) for ip in (*BOTH_IPS, second.ip)] == [False, False, True]

        first.host.shell("ip link set eth0 down")  # Older kernels rename no interface that is up.
        first.host.shell("ip link set eth0 name lan0 up")
        until(lambda: lists(second, VIRTUAL_IP), "the standby takes over")
        assert not lists(first, VIRTUAL_IP)
        assert "settings_differ" not in second.log_text + first.log_text


@pytest.mark.parametrize(("ip", "prefix"), [(VIRTUAL_IP, 24), (VIRTUAL_IPV6, 64)])
def test_a_stranger_is_answered_and_reported(workdir, ip, prefix) -> None:
    with dual_stack_site(workdir, count=1) as site, Host() as stranger:
        client = site.add_host(100)
        node = site.form(SERVICE | {"announce_interval": "1s"})
        # The node then receives its own frames.
        site.switch.plug_in(node.host, "192.0.2.99/32", "eth2")
        site.switch.plug_in(stranger, "192.0.2.66/24")
        client.run("ping", "-c2", "-i1.2", ip)
        assert "address_conflict" not in node.log_text
        stranger.run("ip", "address", "add", f"{ip}/{prefix}", "dev", "eth0")
        warns(node, f"{mac_of(stranger)} on eth0 has claimed the virtual IP {ip};")
        stranger.run("ip", "link", "set", "eth0", "down")
        wrong = ("lladdr", mac_of(stranger), "dev", "eth0", "nud", "reachable")
        client.run("ip", "neighbour", "replace", ip, *wrong)
        until(lambda: known_mac(client, ip) == node.mac, "the client is corrected")


def test_nothing_stays_of_a_service_that_was_removed_during_a_crash(workdir) -> None:
    routes = [{"to": "default", "via": "192.0.2.100"}]
    with dual_stack_site(workdir, count=1) as site:
        node = site.form(SERVICE | {"routes": routes})
        assert "via 192.0.2.100" in node.host.shell("ip route")

        def is_reported():
            node.run("ip", "address", "delete", f"{VIRTUAL_IP}/24", "dev", "eth0", check=False)
            return "nefia put it back" in (node.status().get("warning") or "")

        until(is_reported, "an address that was put back is reported", pause=1.0)
        with faults.kill_with_guard(node):
            node.configure(services=[])
            assert node.host.run("nft", "list", "ruleset"), "the crash has left no lease"
        until(lambda: not node.host.run("nft", "list", "ruleset"), "the lease is removed")
        assert "proto 110" not in node.host.shell("ip route show table all")
        assert [lists(node, ip) for ip in BOTH_IPS] == [False, False]


def test_a_short_stop_budget_runs_no_address_that_the_kernel_does_not_fence(workdir) -> None:
    raft = {"leader_lease": "30s", "heartbeat_timeout": "30050ms", "election_timeout": "31s"}
    with dual_stack_site(workdir, namespaces(raft=raft), count=1) as site:
        site.configure(services=[SERVICE])
        [node] = site.machines
        # No other process may touch a table that has an owner.
        nft = node.host.start("nft", "--interactive")
        taking = f"add table inet nefia_ip_{VIRTUAL_IP} {{ flags owner; }}"
        print(taking, file=nft.stdin, flush=True)
        until(lambda: node.host.run("nft", "list", "tables"), "the table is taken")
        site.cluster.form()
        until(lambda: "nftables holds no lease for it" in node.log_text, "the service fails")
        until(lambda: not lists(node, VIRTUAL_IP), "the address is removed")
        nft.communicate()
        assert site.serving() is node


def test_a_node_without_nftables_is_not_eligible_under_a_short_stop_budget(workdir) -> None:
    raft = {"leader_lease": "30s", "heartbeat_timeout": "30050ms", "election_timeout": "31s"}
    with dual_stack_site(workdir, namespaces(raft=raft), count=1) as site:
        site.configure(services=[SERVICE])
        [node] = site.machines
        node.prefix = (*node.prefix, "setpriv", "--bounding-set=-net_admin")
        site.cluster.form()
        told = "it lacks nftables (Operation not permitted)"
        until(lambda: told in node.cli("cluster", "why").stdout, "the node says what it lacks")


def test_raft_never_comes_from_an_ipv6_virtual_ip(workdir) -> None:
    only_members = """table inet members { chain input { type filter hook input priority 0;
        tcp dport 9700 ip6 saddr != { 2001:db8::1, 2001:db8::2 } counter drop; }; }"""
    with dual_stack_site(workdir, count=2) as site:
        for number, node in enumerate(site.machines, 1):
            node.address = f"[2001:db8::{number}]:9700"
            over_ipv6 = {"bind_addr": node.address, "advertise_addr": node.address}
            node.configure(services=[SERVICE], cluster=over_ipv6)
            node.host.run("nft", only_members)
        first, second = site.machines
        first.cli("cluster", "init")
        first.start()
        second.start()
        second.wait_ready()
        site.serving()
        first.call("add_peer", id=second.node_id, addr=second.address)
        site.cluster.lead_with(second)
        assert site.serving() is second
        assert all("packets 0 " in node.host.run("nft", "list ruleset") for node in site.machines)
