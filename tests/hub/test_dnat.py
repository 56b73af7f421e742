"""Which NAT rules take a port away. The rules are loaded into a kernel, and listed from there."""

import shlex
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import pytest
import trio
from attrs import evolve
from trio.testing import MockClock

from nefia.base.clock import TrioNodeClock
from nefia.base.execute import execute
from nefia.hub.diverted_ports import DivertedPorts, lost_ports
from nefia.hub.dnat import Packet, diversions
from tests.lab.hosts import Host, needs

pytestmark = [pytest.mark.realtime, needs("nft", "iptables-nft", "nsenter", "unshare")]

PORTAL = Packet("tcp", ip_address("10.99.0.10"), 443, frozenset({"eth0"}))
TO_POD = "-j DNAT --to-destination 10.42.0.7:8443"
K3S = f"""
-N HOSTPORT
-N POD
-A PREROUTING -m comment --comment "kubernetes service portals" -m mark --mark 1 -j HOSTPORT
-A PREROUTING -m addrtype --dst-type LOCAL -j HOSTPORT
-A HOSTPORT -p tcp -m comment --comment "dnat name: -j RETURN" -m multiport --dports 80,443 -j POD
-A POD -s 10.42.0.0/24 -p tcp --dport 443 -j MARK --set-mark 1
-A POD -p tcp --dport 80 -j DNAT --to-destination 10.42.0.7:8000
-A POD -p tcp --dport 443 {TO_POD}
"""
DOCKER = f"""
-N DOCKER
-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A DOCKER -i docker0 -j RETURN
-A DOCKER ! -i docker0 -p tcp --dport 443 {TO_POD}
"""
IPTABLES = {
    K3S: "10.42.0.7:8443",
    DOCKER: "10.42.0.7:8443",
    f"-A PREROUTING -i eth+ -p tcp --dport 400:500 {TO_POD}": "10.42.0.7:8443",
    "-A PREROUTING -p tcp --dport 443 -j REDIRECT --to-ports 8443": ":8443",
    f"{K3S}-I PREROUTING -d 10.99.0.10 -j ACCEPT": "",
    f"{K3S}-I HOSTPORT -m mark --mark 2 -j RETURN": "",
    f"-A PREROUTING -d 10.99.0.1 -p tcp --dport 443 {TO_POD}": "",
    f"-A PREROUTING -p udp --dport 443 {TO_POD}": "",
    f"-A PREROUTING -p tcp ! --dport 443 {TO_POD}": "",
    f"-A PREROUTING -i wg0 -p tcp --dport 443 {TO_POD}": "",
    f"-A PREROUTING -s 192.0.2.0/24 -p tcp --dport 443 {TO_POD}": "",
    "-A PREROUTING -p tcp --dport 443 -j REDIRECT --to-ports 443": "",
    "-A PREROUTING -p tcp --dport 8443 -j REDIRECT --to-ports 443": "",
}
NFT = {
    "fib daddr type local tcp dport { 80, 443 } counter dnat ip to 10.42.0.7": "10.42.0.7",
    "meta nfproto ipv4 tcp dport 1-1024 dnat ip to 10.42.0.7:8443": "10.42.0.7:8443",
    "ip daddr 10.99.0.0/24 iifname eth0 jump other": ":8443",
    "ip daddr 10.99.0.10 accept; jump other": "",
    "ip daddr != 10.99.0.10 jump other": "",
    "meta nfproto ipv6 jump other": "",
    "udp dport 443 redirect to :8443": "",
    "ct mark 1 jump other": "",
    "tcp dport 22 jump { counter; }; jump other": ":8443",
}


@pytest.fixture(autouse=True)
def without_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Trio's idle threads are in the network in which they began."""

    async def run_here(function, *arguments, **_):
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_here)


def target_on(host: Host) -> str:
    with ThreadPoolExecutor(1, initializer=host.move_thread_here) as there:
        found = there.submit(trio.run, diversions, [PORTAL], execute).result()
    return found.get(PORTAL, "").partition(" ")[0]


def test_rules_of_iptables() -> None:
    with Host() as host:
        for rules, target in IPTABLES.items():
            script = shlex.quote(f"*nat\n{rules.strip()}\nCOMMIT")
            host.run("sh", "-c", f"echo {script} | iptables-nft-restore")
            assert target_on(host) == target, rules


def test_rules_of_nftables() -> None:
    other = "chain other { tcp dport 443 redirect to :8443; }"
    with Host() as host:
        for rules, target in NFT.items():
            chain = f"chain inbound {{ type nat hook prerouting priority dstnat; {rules}; }}"
            host.run("nft", f"flush ruleset\ntable inet own {{\n{other}\n{chain}\n}}")
            assert target_on(host) == target, rules


def test_a_port_is_lost_only_if_no_address_of_an_ip_version_has_it() -> None:
    web, ipv6 = (evolve(PORTAL, ip=ip_address(ip)) for ip in ("10.99.0.11", "fd00::10"))
    services = dict.fromkeys((PORTAL, web, ipv6), "portal")
    assert lost_ports(services, {web: "10.42.0.7"}) == []
    [lost] = lost_ports(services, dict.fromkeys((PORTAL, web), "10.42.0.7"))
    assert (lost.service, lost.port, lost.target) == ("portal", 443, "10.42.0.7")


def test_the_rules_are_listed_after_a_change_and_otherwise_once_a_minute(monkeypatch) -> None:
    looks = []

    async def look(_):
        looks.append(round(trio.current_time()))
        return []

    async def watch(host: Host) -> None:
        ports = DivertedPorts(None, TrioNodeClock())
        dialed = [("portal", "tcp", 443, PORTAL.ip)]
        monkeypatch.setattr(ports, "_dialed", lambda: dialed)
        monkeypatch.setattr(ports, "_look", look)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ports.run)
            await trio.sleep_until(85)
            host.run("iptables-nft", "-t", "nat", "-A", "PREROUTING", "-p", "tcp", *TO_POD.split())
            await trio.sleep_until(105)
            dialed.append(("portal", "tcp", 80, PORTAL.ip))
            await trio.sleep_until(125)
            monkeypatch.setattr("nefia.hub.diverted_ports.has_legacy_table", lambda *_: True)
            await trio.sleep_until(145)
            nursery.cancel_scope.cancel()

    monkeypatch.setattr("nefia.hub.diverted_ports.has_legacy_table", lambda *_: False)
    with Host() as host, ThreadPoolExecutor(1, initializer=host.move_thread_here) as there:
        there.submit(trio.run, watch, host, clock=MockClock(autojump_threshold=0)).result()
    assert looks == [10, 70, 90, 110, 130, 140]
