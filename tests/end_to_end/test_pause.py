"""A leader wakes from a pause that its clocks do not show, and its clients are taken back."""

from __future__ import annotations

import pytest

from nefia.guard.kinds.virtual_ip.service import ANNOUNCED_AFTER_SECONDS
from tests.end_to_end.lan import SERVICE, V4, V6
from tests.end_to_end.paused_leader import PausableLan
from tests.guard.addresses import known_mac
from tests.lab.hosts import needs_hosts
from tests.lab.tunnels import PORT, VIRTUAL_IP, needs_wireguard
from tests.trials.tunnel_outage import Tunnelled
from tests.waiting import IN_GUEST, at_leisure, until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]

STUBBORN = {"name": "app", "kind": "command", "run": ["sh", "-c", "trap '' TERM; exec sleep 987"]}
NO_NEW_CONNECTIONS = """table inet deaf { chain input { type filter hook input priority 0;
    tcp dport 9700 drop; }; }"""
WRONG_MAC = "02:00:00:00:00:01"
LEASE_SECONDS, STOP_BUDGET_SECONDS = 30, 30
LIMIT_SECONDS = 10
"""This is less than the rest of the lease, and than half of the stop budget."""


@needs_hosts
@pytest.mark.skipif(IN_GUEST, reason="the guest's daemons cannot have timeouts of their own")
def test_a_woken_leader_fences_at_once_and_no_warning_stays(tmp_path) -> None:
    """No member's own connection reaches it, so it has to learn the term from its heartbeats."""
    services = [SERVICE | {"announce_interval": "1s"}, STUBBORN]
    with PausableLan(
        tmp_path, services, lease=LEASE_SECONDS, stop_budget=STOP_BUDGET_SECONDS
    ) as lan:
        old = lan.form()
        assert old is lan.first
        host = lan.hosts[old]

        def serves():
            commands = host.run("ps", "-o", "args=", "-p", ",".join(map(str, host.processes())))
            return "sleep 987" in commands or lan.has(old, V4) or lan.has(old, V6)

        lan.pause()
        host.run("nft", NO_NEW_CONNECTIONS)
        new = lan.successor()
        lan.wake(members=False)
        until(lambda: all("address_conflict" in n.log_text for n in (old, new)), "both complain")
        assert serves()
        lan.capture_client()
        lan.connect(old, clients=True, members=True)
        until(lambda: not serves(), "the old leader has fenced", LIMIT_SECONDS)
        until(lambda: "tenure_superseded" in old.log_text, "the log has it")
        for ip in (V4, V6):
            until(lambda ip=ip: known_mac(lan.client, ip) == lan.mac(new), "the client is back")
        host.run("nft", "delete table inet deaf")
        for node in (old, new):
            until(lambda n=node: "claimed" not in (n.status().get("warning") or ""), "no warning")


class RarelyAnnounced(Tunnelled):
    """Only the announcements and keepalives of a start can reach a remote host by themselves."""

    def _services(self):
        address, tunnel = super()._services()
        return [address | {"announce_interval": "1h"}, tunnel | {"keepalive": "1h"}]


@needs_wireguard
def test_clients_are_taken_back_when_the_old_leader_returns(tmp_path) -> None:
    """One client has the wrong MAC address and one has roamed, and the successor saw neither."""
    with RarelyAnnounced(tmp_path) as tunnelled:
        cluster, (captured, roamed, _) = tunnelled.cluster, tunnelled.network.remotes
        old = cluster.wait_healthy()
        old.kill()
        until(lambda: cluster.leader() and tunnelled._are_remembered(), "a new hub has its peers")

        def running_seconds():
            return cluster.wait_leader().status()["services"][0]["since_ms"] / 1000

        at_leisure(lambda: running_seconds() > ANNOUNCED_AFTER_SECONDS[-1] + 1, "the start is over")
        wrong = ("lladdr", WRONG_MAC, "dev", "eth0", "nud", "reachable")
        captured.run("sysctl", "-qw", "net.ipv4.neigh.eth0.base_reachable_time_ms=3600000")
        captured.run("ip", "neighbour", "replace", VIRTUAL_IP, *wrong)
        hub_key = roamed.run("wg", "show", "wg0", "peers").strip()
        roamed.run("wg", "set", "wg0", "peer", hub_key, "endpoint", f"10.231.8.99:{PORT}")
        old.start()
        until(lambda: known_mac(captured, VIRTUAL_IP) not in (WRONG_MAC, ""), "the MAC is right")
        until(lambda: VIRTUAL_IP in roamed.run("wg", "show", "wg0", "endpoints"), "it roams back")
