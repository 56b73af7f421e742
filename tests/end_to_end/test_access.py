"""Access rules on three real daemons, with real WireGuard."""

import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import cycle

import pytest

from tests.lab import faults
from tests.lab.hosts import Host, socket_on
from tests.lab.machines.namespace import RAFT_PORT
from tests.lab.remotes import FIRST_REMOTE, Remotes
from tests.lab.site import Site
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import HUB_IN_TUNNEL, needs_wireguard, reaches
from tests.waiting import IN_GUEST, LIMIT_SECONDS, until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard]

SERVER = FIRST_REMOTE
ALLOWED = 5001
DENIED = 5002


class Probe:
    """Sends datagrams from the laptop to two ports of the server, and notes which ones arrive."""

    def __init__(self, site: Site, laptop: Host, server: Host) -> None:
        self._sender = site.add(socket_on(laptop, kind=socket.SOCK_DGRAM))
        self._receivers = {
            port: site.add(socket_on(server, kind=socket.SOCK_DGRAM)) for port in (DENIED, ALLOWED)
        }
        for port, each in self._receivers.items():
            each.bind((SERVER, port))
            each.setblocking(False)

    def _arrived(self, port: int) -> bool:
        found = False
        with suppress(BlockingIOError):
            while self._receivers[port].recv(1):
                found = True
        return found

    def knock(self, is_over: threading.Event) -> None:
        """Send to the denied port every millisecond. `open_ports` tells if anything has arrived."""
        while not is_over.wait(0.001):
            self._sender.sendto(b"x", (SERVER, DENIED))

    def open_ports(self) -> set[int]:
        """Send until the allowed port is reached. The denied one is always tried first."""

        def is_through() -> bool:
            for port in self._receivers:
                self._sender.sendto(b"x", (SERVER, port))
            return self._arrived(ALLOWED)

        self._arrived(ALLOWED)
        until(is_through, "the allowed port is reached")
        return {ALLOWED, *filter(self._arrived, [DENIED])}


def warnings(site: Site) -> set[str]:
    detail = site.leader().status()["services"][-1].get("detail") or {}
    return {each["code"] for each in detail.get("remarks", ()) if each["level"] == "warning"}


def tables(host: Host) -> int:
    return host.run("nft", "list tables").count("nefia_access")


@pytest.mark.smoke
def test_a_contractor_reaches_only_his_ports(site: Site) -> None:
    office = Remotes(site).form()
    laptop, (server, other, _) = office.laptop, office.hosts
    for machine in site.machines:
        machine.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
    office.tunnel("add", "laptop", "--group", "contractors", "--output", str(office.laptop_file))
    laptop.run("wg-quick", "up", str(office.laptop_file))
    probe = Probe(site, laptop, server)
    listen(server, ALLOWED, DENIED)
    assert probe.open_ports() == {ALLOWED, DENIED}

    allow = ("access", "allow", "contractors", SERVER, "--port", "5001/udp,5001/tcp")
    assert "3 of them have no group" in office.follower().cli("tunnel", *allow).stderr
    assert json.loads(office.tunnel(*allow, "--default", "any", "-o", "json"))["in_effect"]
    until(lambda: probe.open_ports() == {ALLOWED}, "what was under way has arrived")
    assert [connects(laptop, SERVER, each) for each in (ALLOWED, DENIED)] == [True, False]
    assert not reaches(laptop, HUB_IN_TUNNEL)
    until(lambda: reaches(other), "a peer without a group has the default")
    shown = office.follower().cli("tunnel", "show", "laptop").stderr
    assert f"may reach {SERVER}/32 (5001/tcp, 5001/udp)." in shown

    first = office.hub()
    first.run("nft", "flush ruleset")
    assert probe.open_ports() == {ALLOWED}
    until(lambda: tables(first) == 2, "the copy is back")
    with faults.kill(site.cluster.wait_healthy()):
        until(lambda: "wg0" not in first.run("ip", "link"), "the old link is gone")
        assert probe.open_ports() == {ALLOWED}
        assert tables(first) == 1
    until(lambda: not tables(first), "the next daemon removes the copy")

    site.serving()
    office.tunnel("set", "laptop", "--group", "contracotrs")
    assert not connects(laptop, SERVER, ALLOWED)
    assert "access_groups_without_rules" in warnings(site)
    office.tunnel("set", "laptop", "--group", "Contractors")
    assert "it differs from contractors only in case" in str(site.leader().status())
    office.tunnel("access", "revoke", "contractors")
    assert not connects(laptop, SERVER, ALLOWED)
    office.tunnel("access", "off", "--yes")
    assert tables(office.hub()) == 1
    until(lambda: connects(laptop, SERVER, DENIED), "all is open again")
    history = office.follower().cli("cluster", "history").stdout
    assert f"the group contractors of tunnel may reach {SERVER}/32" in history
    assert "the access rules of tunnel are deleted" in history


def test_a_hub_that_is_stopped_just_after_losing_its_majority_leaves_no_table(site: Site) -> None:
    """The guard keeps the link through a lapse, so it is still there when the daemon ends."""
    office = Remotes(site).form()
    hub, leader = office.hub(), site.leader()
    until(lambda: tables(hub), "the hub has its table")
    for each in site.cluster.running:
        if each is not leader:
            each.kill()
    until(lambda: leader.status()["state"] != "Leader", "its lease has lapsed")
    leader.stop()
    assert not tables(hub)

    def is_clean() -> bool:
        return "nefia" not in hub.run("nft", "list tables")

    until(lambda: is_clean() or "watchdog_fenced" in leader.log_text, "the guard has ended")
    if not is_clean():
        # An emulated guard may be killed for fencing too slowly. As after any crash, the tables
        # of its leases stay until the next start.
        assert IN_GUEST
        leader.start()
        until(is_clean, "the next guard has removed the tables")


def test_a_guest_reaches_raft_only_by_a_rule_that_no_restore_brings_back(site: Site) -> None:
    office = Remotes(site).form()
    laptop, hub, saved = office.laptop, office.hub(), str(site.directory / "saved")
    standby = office.follower()
    address = standby.ip
    port = RAFT_PORT
    nat = "type nat hook postrouting priority srcnat; iifname wg0 masquerade;"
    hub.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
    hub.run("nft", f"table ip own {{ chain out {{ {nat} }}; }}")
    file = str(office.laptop_file)
    office.tunnel("add", "laptop", "--group", "guests", "--route", address, "--output", file)
    laptop.run("wg-quick", "up", file)
    listen(standby.host, ALLOWED)
    until(lambda: connects(laptop, address, ALLOWED), "the standby is reached")
    assert not connects(laptop, address, port)
    hub.run("nft", "delete table inet nefia_access_copy/wg0")
    until(lambda: tables(hub), "the table is back")

    office.tunnel("access", "allow", "guests", "any", "--default", "any")
    assert not connects(laptop, address, port)
    office.tunnel("access", "allow", "guests", address, "--port", f"{port}/tcp")
    until(lambda: connects(laptop, address, port), "a rule names the port")

    assert standby.cli("snapshot", "save", saved).returncode == 0
    office.tunnel("access", "revoke", "guests", address)
    office.tunnel("set", "laptop", "--expires", "1h")
    standby.ok("snapshot", "restore", saved, "--yes")
    assert address not in office.tunnel("access", "show")
    old_policy = site.directory / "old.yaml"
    old_policy.write_text(standby.cli("snapshot", "inspect", saved, "--policy").stdout)
    office.tunnel("access", "apply", str(old_policy), "--overwrite")
    assert address in office.tunnel("access", "show")


def test_a_restore_cuts_off_no_device_and_lets_in_no_old_key(site: Site) -> None:
    office = Remotes(site).form()
    saved = str(site.directory / "saved")
    names = ("old", "rekeyed", "newcomer")
    files = {name: str(site.directory / f"{name}.conf") for name in names}
    hosts = {name: site.add_host(110 + number) for number, name in enumerate(names)}
    office.tunnel("add", "phone", "--output", files["old"])
    site.leader().ok("kv", "put", "cursor", "17")
    site.leader().ok("snapshot", "save", saved)
    site.leader().ok("kv", "delete", "cursor")
    office.tunnel("rotate", "phone", "--output", files["rekeyed"])
    office.tunnel("add", "tablet", "--output", files["newcomer"])

    office.follower().ok("snapshot", "restore", saved, "--yes")

    assert site.serving().ok("kv", "get", "cursor").strip() == "17"
    for name in names:
        hosts[name].run("wg-quick", "up", files[name])
    until(lambda: reaches(hosts["newcomer"]), "the device that was added since gets through")
    until(lambda: reaches(hosts["rekeyed"]), "the new key gets through")
    assert not reaches(hosts["old"], seconds=1)


BY_PORT = {
    "default": "any",
    "rules": [
        {"group": "staff", "to": SERVER, "ports": f"{ALLOWED}/{it}"} for it in ("tcp", "udp")
    ],
}
BY_EXCEPTION = {
    "default": "none",
    "names": {"server": [SERVER]},
    "includes": {"staff": ["base"]},
    "rules": [
        {"group": "staff", "to": "any", "excluded": ["server"]},
        {"group": "base", "to": "server", "ports": f"1-{ALLOWED}/tcp"},
        {"group": "base", "to": "server", "ports": f"{ALLOWED}/udp"},
        {"group": "base", "to": "server", "ports": f"{DENIED + 1}-9000/udp"},
    ],
}


def test_a_failover_amid_applies_keeps_what_both_policies_agree_on(site: Site) -> None:
    is_over = threading.Event()
    applied = []

    def apply_in_turn() -> None:
        """It never pauses, so each leader dies in the middle of an apply."""
        policies = cycle([BY_EXCEPTION, BY_PORT])
        while not is_over.is_set():
            for daemon in site.cluster.running:
                while not is_over.is_set() and daemon.ask(
                    "tunnel_access_apply", policy=next(policies), overwrite=True
                ):
                    applied.append(daemon)
            is_over.wait(0.05)

    office = Remotes(site).form()
    for machine in site.machines:
        machine.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
    office.client.leave(because="one of the policies shuts it out")
    office.tunnel("add", "laptop", "--group", "staff", "--output", str(office.laptop_file))
    site.leader().call("tunnel_access_apply", policy=BY_PORT)
    office.laptop.run("wg-quick", "up", str(office.laptop_file))
    probe = Probe(site, office.laptop, office.hosts[0])
    assert probe.open_ports() == {ALLOWED}
    listener = site.add(socket_on(office.hosts[0], kind=socket.SOCK_STREAM))
    listener.bind((SERVER, ALLOWED))
    listener.listen()
    client = site.add(socket_on(office.laptop, kind=socket.SOCK_STREAM))
    client.settimeout(LIMIT_SECONDS)
    client.connect((SERVER, ALLOWED))
    server = site.add(listener.accept()[0])
    server.settimeout(LIMIT_SECONDS)

    def talks_through_ten_applies() -> bool:
        for sender, receiver in ((client, server), (server, client)):
            sender.sendall(b"x")
            assert receiver.recv(1) == b"x"
        return len(applied) >= 10

    threads = site.add(ThreadPoolExecutor(2))
    site.stack.callback(is_over.set)
    tasks = [threads.submit(probe.knock, is_over), threads.submit(apply_in_turn)]
    for _ in range(3):
        applied.clear()
        until(talks_through_ten_applies, "the policies alternate")
        with faults.kill(site.cluster.wait_healthy()):
            site.serving()
    applied.clear()
    until(talks_through_ten_applies, "the connection has outlasted the failovers")
    is_over.set()
    for each in tasks:
        each.result()
    assert probe.open_ports() == {ALLOWED}
