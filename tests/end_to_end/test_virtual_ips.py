"""Virtual IPs of real daemons: copies on a standby, strangers, and changes behind nefia's back."""

from __future__ import annotations

import pytest

from tests.end_to_end.lan import SERVICE, V4, V6, Lan
from tests.guard.addresses import known_mac, mac_of
from tests.lab.hosts import Host, needs_hosts
from tests.waiting import until

pytestmark = [needs_hosts, pytest.mark.realtime]


def warns(node, words):
    until(lambda: words in (node.status().get("warning") or ""), f"{node.node_id} warns: {words}")


def test_a_standby_loses_its_copies_and_a_renamed_interface_its_addresses(tmp_path) -> None:
    with Lan(tmp_path, [SERVICE | {"interface": "eth0"}], count=2) as lan:
        second = lan.nodes[1]
        lan.ip(second, "link property add dev eth0 altname uplink-with-a-long-name")
        lan.configure(second, [SERVICE | {"interface": "uplink-with-a-long-name"}])
        lan.ip(second, f"address add {V4}/32 dev eth0")
        lan.form()
        lan.cluster.lead_with(lan.nodes[0])
        first = lan.serving()
        warns(second, f"had the virtual IP {V4}/32")
        for copy in (f"{V6}/128 dev lo", f"{V4}/24 dev eth0 valid_lft 90 preferred_lft 90"):
            lan.ip(second, f"address add {copy}")
            warns(second, f"had the virtual IP {copy.split()[0]}")
        assert [lan.has(second, ip) for ip in (V4, V6, "192.0.2.2")] == [False, False, True]

        lan.ip(first, "link set eth0 down")  # Older kernels rename no interface that is up.
        lan.ip(first, "link set eth0 name lan0 up")
        until(lambda: lan.has(second, V4), "the standby takes over")
        assert not lan.has(first, V4)
        assert "settings_differ" not in second.log_text + first.log_text


@pytest.mark.parametrize(("ip", "prefix"), [(V4, 24), (V6, 64)])
def test_a_stranger_is_answered_and_reported(tmp_path, ip, prefix) -> None:
    with Lan(tmp_path, [SERVICE | {"announce_interval": "1s"}], count=1) as lan, Host() as stranger:
        node = lan.form()
        # The node then receives its own frames.
        lan.switch.plug_in(lan.hosts[node], "192.0.2.99/32", "eth2")
        lan.switch.plug_in(stranger, "192.0.2.66/24")
        lan.client.run("ping", "-c2", "-i1.2", ip)
        assert "address_conflict" not in node.log_text
        stranger.run("ip", "address", "add", f"{ip}/{prefix}", "dev", "eth0")
        warns(node, f"{mac_of(stranger)} on eth0 has claimed the virtual IP {ip};")
        stranger.run("ip", "link", "set", "eth0", "down")
        wrong = ("lladdr", mac_of(stranger), "dev", "eth0", "nud", "reachable")
        lan.client.run("ip", "neighbour", "replace", ip, *wrong)
        until(lambda: known_mac(lan.client, ip) == lan.mac(node), "the client is corrected")


def test_nothing_stays_of_a_service_that_was_removed_during_a_crash(tmp_path) -> None:
    routes = [{"to": "default", "via": "192.0.2.100"}]
    with Lan(tmp_path, [SERVICE | {"routes": routes}], count=1) as lan:
        node = lan.form()
        assert "via 192.0.2.100" in lan.ip(node, "route")

        def is_reported():
            lan.hosts[node].run("ip", "address", "delete", f"{V4}/24", "dev", "eth0", check=False)
            return "nefia put it back" in (node.status().get("warning") or "")

        until(is_reported, "an address that was put back is reported", pause=1.0)
        lan.kill_all(node)
        lan.configure(node, [])
        node.start()
        until(lambda: not lan.hosts[node].run("nft", "list", "ruleset"), "the lease is removed")
        assert "proto 110" not in lan.ip(node, "route show table all")
        assert [lan.has(node, ip) for ip in (V4, V6)] == [False, False]


def test_a_short_stop_budget_runs_no_address_that_the_kernel_does_not_fence(tmp_path) -> None:
    raft = {"leader_lease": "30s", "heartbeat_timeout": "30050ms", "election_timeout": "31s"}
    with Lan(tmp_path, [SERVICE], count=1, raft=raft) as lan:
        [(node, host)] = lan.hosts.items()
        # No other process may touch a table that has an owner.
        nft = host.start("nft", "--interactive")
        print(f"add table inet nefia_ip_{V4} {{ flags owner; }}", file=nft.stdin, flush=True)
        until(lambda: host.run("nft", "list", "tables"), "the table is taken")
        lan.cluster.form()
        until(lambda: "nftables holds no lease for it" in node.log_text, "the service fails")
        until(lambda: not lan.has(node, V4), "the address is removed")
        nft.communicate()
        assert lan.serving() is node


def test_a_node_without_nftables_is_not_eligible_under_a_short_stop_budget(tmp_path) -> None:
    raft = {"leader_lease": "30s", "heartbeat_timeout": "30050ms", "election_timeout": "31s"}
    with Lan(tmp_path, [SERVICE], count=1, raft=raft) as lan:
        [node] = lan.nodes
        node.prefix = (*node.prefix, "setpriv", "--bounding-set=-net_admin")
        lan.cluster.form()
        told = "it lacks nftables (Operation not permitted)"
        until(lambda: told in node.cli("cluster", "why").stdout, "the node says what it lacks")


def test_raft_never_comes_from_an_ipv6_virtual_ip(tmp_path) -> None:
    only_members = """table inet members { chain input { type filter hook input priority 0;
        tcp dport 9700 ip6 saddr != { 2001:db8::11, 2001:db8::12 } counter drop; }; }"""
    with Lan(tmp_path, [SERVICE], count=2, over_ipv6=True) as lan:
        for host in lan.hosts.values():
            host.run("nft", only_members)
        first, second = lan.nodes
        first.cli("cluster", "init")
        first.start()
        second.start()
        second.wait_ready()
        lan.serving()
        first.call("add_peer", id="n2", addr=second.address)
        lan.cluster.lead_with(second)
        assert lan.serving() is second
        assert all("packets 0 " in host.run("nft", "list ruleset") for host in lan.hosts.values())
