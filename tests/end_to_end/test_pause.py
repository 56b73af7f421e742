"""A leader wakes from a pause that its clocks do not show, and its clients are taken back."""

import pytest

from nefia.guard.kinds.virtual_ip.service import ANNOUNCED_AFTER_SECONDS
from tests.end_to_end.dual_stack import BOTH_IPS, SERVICE, dual_stack_site, two_owners
from tests.end_to_end.paused_leader import capture, make_pausable, paused
from tests.guard.addresses import known_mac
from tests.lab import faults
from tests.lab.hosts import needs_hosts
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP, VIRTUAL_IPV6
from tests.lab.remotes import Remotes
from tests.lab.site import Site
from tests.lab.tunnels import PORT, needs_wireguard
from tests.lab.virtual_ip_watch import lists
from tests.waiting import at_leisure, until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]

STUBBORN = {"name": "app", "kind": "command", "run": ["sh", "-c", "trap '' TERM; exec sleep 987"]}
NO_NEW_CONNECTIONS = """table inet deaf { chain input { type filter hook input priority 0;
    tcp dport 9700 drop; }; }"""
WRONG_MAC = "02:ba:d0:00:00:01"
LEASE_SECONDS, STOP_BUDGET_SECONDS = 30, 30
LIMIT_SECONDS = 10
"""This is less than the rest of the lease, and than half of the stop budget."""


@needs_hosts
def test_a_woken_leader_fences_at_once_and_no_warning_stays(workdir) -> None:
    """No member's own connection reaches it, so it has to learn the term from its heartbeats."""
    with dual_stack_site(workdir) as site:
        client = site.add_host(100)
        old = make_pausable(site, lease=LEASE_SECONDS, stop_budget=STOP_BUDGET_SECONDS)
        assert site.form(SERVICE | {"announce_interval": "1s"}, STUBBORN) is old
        host = old.host

        def serves():
            commands = host.run("ps", "-o", "args=", "-p", ",".join(map(str, host.processes())))
            return "sleep 987" in commands or lists(old, VIRTUAL_IP) or lists(old, VIRTUAL_IPV6)

        with two_owners(site, because="the leader's clocks hide its pause"):
            with faults.partition(old):
                with paused(site, old) as new:
                    host.run("nft", NO_NEW_CONNECTIONS)
                for node in (old, new):
                    until(lambda n=node: "address_conflict" in n.log_text, f"{node} complains")
                assert serves()
                capture(client, by=old)
            until(lambda: not serves(), "the old leader has fenced", LIMIT_SECONDS)
            until(lambda: "tenure_superseded" in old.log_text, "the log has it")
        for ip in BOTH_IPS:
            until(lambda ip=ip: known_mac(client, ip) == new.mac, "the client is back")
        host.run("nft", "delete table inet deaf")
        for node in (old, new):
            until(lambda n=node: "claimed" not in (n.status().get("warning") or ""), "no warning")


@needs_wireguard
def test_clients_are_taken_back_when_the_old_leader_returns(workdir) -> None:
    """One client has the wrong MAC address and one has roamed, and the successor saw neither."""
    with Site(workdir, namespaces(raft={})) as site:
        remotes = Remotes(site)
        address, tunnel = remotes.services()
        # Only the announcements and keepalives of a start can reach a remote host by themselves.
        remotes.form(address | {"announce_interval": "1h"}, tunnel | {"keepalive": "1h"})
        captured, roamed, _ = remotes.hosts
        old = site.cluster.wait_healthy()
        old.kill()
        new = site.serving(but=old)

        def has_heard_all():
            peers = new.status()["services"][1]["detail"].get("peers", ())
            return sum(bool(peer["latest_handshake"]) for peer in peers) == len(remotes.hosts)

        until(has_heard_all, "the new hub has its peers")

        def running_seconds():
            return new.status()["services"][0]["since_ms"] / 1000

        at_leisure(lambda: running_seconds() > ANNOUNCED_AFTER_SECONDS[-1] + 1, "the start is over")
        wrong = ("lladdr", WRONG_MAC, "dev", "eth0", "nud", "reachable")
        captured.run("sysctl", "-qw", "net.ipv4.neigh.eth0.base_reachable_time_ms=3600000")
        captured.run("ip", "neighbour", "replace", VIRTUAL_IP, *wrong)
        hub_key = roamed.run("wg", "show", "wg0", "peers").strip()
        roamed.run("wg", "set", "wg0", "peer", hub_key, "endpoint", f"192.0.2.99:{PORT}")
        old.start()
        until(lambda: known_mac(captured, VIRTUAL_IP) not in (WRONG_MAC, ""), "the MAC is right")
        until(lambda: VIRTUAL_IP in roamed.run("wg", "show", "wg0", "endpoints"), "it roams back")
