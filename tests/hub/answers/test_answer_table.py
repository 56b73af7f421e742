"""The table that counts questions and answers, in a real kernel, and the watch that reads it."""

import random
import socket
import struct
import time
from contextlib import suppress
from functools import partial
from ipaddress import ip_interface
from pathlib import Path

import pytest
from attrs import evolve

from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer
from nefia.hub.answers import silence
from nefia.hub.answers.destinations import MAX_NETWORKS
from nefia.hub.answers.devices import Devices
from nefia.hub.answers.reader import Reader
from nefia.hub.answers.table import AnswerTable, Question
from nefia.hub.answers.watch import Hub, Watch
from nefia.hub.link.device import PeerStatus
from nefia.hub.link.matches import ACK, SYN
from nefia.hub.peers.admission import Admission, PeerRegistry
from nefia.linux.netlink import packed
from nefia.state.records import ClientSettings, TunnelDefaults
from tests.hub.access.access_network import HUB, SERVER, AccessNetwork, restriction
from tests.lab.hosts import needs_hosts

pytestmark = [pytest.mark.netns, needs_hosts]

ANN, BOB, OFFICE, OTHER_SERVER = "10.77.0.11", "10.77.0.12", "10.1.0.0/24", "10.1.0.3"
CAT = "10.77.0.13"
ADDRESSES = {"ann": (ANN, "fd77::11"), "bob": (BOB, "fd77::12"), "cat": (CAT,)}
PEERS = {
    name: WireguardPeer(public_key=name, name=name, allowed_ips=tuple(map(ip_interface, ips)))
    for name, ips in ADDRESSES.items()
}
NETWORK, NAMES, FEW = "tunnel_network_silent", "tunnel_name_server_silent", "tunnel_hosts_silent"
BOTH = (ANN, SERVER), (BOB, OTHER_SERVER)
QUERIES = (ANN, SERVER, 53), (BOB, SERVER, 53)
KEEPALIVE_BYTES = 32
SYN_BYTES = 96
"""What WireGuard makes of a SYN."""


class WatchedHub:
    """Its clock is moved by hand, and the questions' real ages add almost nothing."""

    def __init__(self, network: AccessNetwork) -> None:
        self.network = network
        network.peers.run("sh", "-ec", add_addresses(f"{BOB}/24", "fd77::12/64"))
        network.server.run("sh", "-ec", add_addresses(f"{OTHER_SERVER}/24", "fd01::3/64"))
        client = ClientSettings(routes=(OFFICE, "fd01::/64"), dns=(SERVER, "example.com"))
        defaults = {"wg0": TunnelDefaults("wg0", client)}
        self.hub = Hub(
            WireguardConfig(name="wg0", config=Path("/wg0.conf"), gateway=True),
            TunnelFile(addresses=(ip_interface(f"{HUB}/24"),), listen_port=51820),
            PeerRegistry({}, 0, None, {}, defaults=defaults),
            Admission(peers=PEERS),
            peers={},
            member_ports=frozenset(),
        )
        self.table = AnswerTable("wg0")
        self.watch = Watch(Reader(self.table, "wg0"))
        self.now = 1000.0
        self.look()

    def look(self, after: float = 60.0) -> dict[str, str]:
        self.now += after
        arguments = self.hub, lambda: self.now, time.time()
        remarks = self.network.on(self.network.hub, self.watch.look, *arguments)
        return {each.code(): str(each) for each in remarks}

    def verdict(self) -> dict[str, str]:
        """Return the remarks once the questions so far have waited for long enough."""
        self.look()
        return self.look(silence.FEW_SECONDS)

    def keep_trying(self, *questions: tuple, meanwhile=lambda: None) -> dict[str, str]:
        """Send each question anew for 15 s, as `send` does, and return the remarks."""
        self.look()
        for _ in range(5):
            for each in questions:
                self.send(*each)
            meanwhile()
            self.look(3)
        return self.look(silence.FEW_SECONDS)

    def send(self, source: str, host: str, port: int = 80) -> None:
        family = socket.AF_INET6 if ":" in source else socket.AF_INET
        kind = socket.SOCK_DGRAM if port == 53 else socket.SOCK_STREAM
        with self.network.socket(self.network.peers, family, kind) as probe:
            probe.setblocking(False)
            probe.bind((source, 0))
            probe.connect_ex((host, port))
            if kind == socket.SOCK_DGRAM:
                with suppress(OSError):
                    probe.send(b"x")

    def call(self, source: str, size: int = 148, hub: str = "10.1.0.1") -> None:
        """Send to the tunnel's port from outside. The usual size is that of a handshake's start."""
        with self.network.socket(self.network.server, socket.AF_INET, socket.SOCK_DGRAM) as caller:
            caller.bind((source, 4711))
            caller.sendto(bytes(size), (hub, 51820))

    def accept(self, server: str, client: str, port: int) -> None:
        """Send a SYN-ACK to this port of a client."""
        self.send_segment(self.network.server, (server, 80), (client, port), SYN | ACK)

    def send_segment(self, host, source: tuple[str, int], to: tuple[str, int], flags: int) -> None:
        family = socket.AF_INET6 if ":" in source[0] else socket.AF_INET
        with self.network.socket(host, family, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
            raw.bind((source[0], 0))
            raw.sendto(struct.pack("!HH8xBB6x", source[1], to[1], 0x50, flags), (to[0], 0))

    def know_endpoints(self, port: int, handshake: int) -> None:
        """Let ann and bob have their endpoints where `call` sends from."""
        counts = {"latest_handshake": handshake, "received_bytes": 0, "sent_bytes": 0}
        peers = {
            name: PeerStatus(public_key=name, endpoint=f"{ip}:{port}", **counts)
            for name, ip in (("ann", SERVER), ("bob", OTHER_SERVER))
        }
        self.hub = evolve(self.hub, peers=peers)

    def both_ask(self) -> None:
        for each in BOTH:
            self.send(*each)

    def fault(self, hook: str, rule: str, host=None) -> None:
        chain = f"chain fault {{ type filter hook {hook}; {rule}; }}"
        (host or self.network.hub).run("nft", f"table inet fault {{ {chain}; }}")

    def is_idle(self) -> bool:
        return self.network.on(self.network.hub, self.watch.is_idle, self.hub.admission)


def add_addresses(*addresses: str) -> str:
    return "\n".join(f"ip address add {each} dev eth0" for each in addresses)


@pytest.fixture
def site():
    with AccessNetwork() as network:
        yield WatchedHub(network)


@pytest.mark.parametrize(
    ("hook", "rule"),
    [
        ("prerouting priority -1000000", "iifname wg0 drop"),
        ("forward priority 0", "iifname wg0 meta l4proto tcp reject with tcp reset"),
        ("forward priority 0", "iifname wg0 reject"),
        ("postrouting priority 1000000", "oifname wg0 drop"),
    ],
)
def test_a_drop_anywhere_in_the_hub_is_an_outage_until_a_host_answers(site, hook, rule):
    site.fault(hook, rule)
    assert OFFICE in site.keep_trying(*BOTH, (ANN, HUB), (ANN, "10.1.0.1"))[NETWORK]
    site.network.hub.run("nft", "delete table inet fault")
    assert NETWORK in site.look()
    site.send(ANN, SERVER)
    assert not site.look()


def test_the_answers_that_a_probe_gets_end_no_warning(site):
    probe = "10.77.0.254"
    site.network.peers.run("sh", "-ec", add_addresses(f"{probe}/24"))
    site.fault("forward priority 0", f"ip saddr {{ {ANN}, {BOB} }} drop")
    assert site.keep_trying(*BOTH, *QUERIES).keys() == {NETWORK, NAMES}
    site.network.on(site.network.hub, site.watch.leave_out, frozenset({packed(probe)}))
    site.send(probe, SERVER)
    with site.network.socket(site.network.server, socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((SERVER, 53))
        site.send(probe, SERVER, 53)
        server.sendto(*server.recvfrom(100))
    assert site.look().keys() == {NETWORK, NAMES}
    site.send(probe, SERVER)
    assert NETWORK not in site.look(), "after the test, a device may get its address"


def test_the_packets_of_a_probe_do_not_show_that_the_devices_get_through(site):
    site.know_endpoints(4711, int(time.time()))
    site.look()
    for source in (SERVER, OTHER_SERVER):
        site.call(source, SYN_BYTES)
    assert [*site.verdict()] == ["tunnel_handshakes_fail"]
    site.network.on(site.network.hub, site.watch.leave_out, frozenset({packed(CAT)}))
    site.send(ANN, HUB)  # The link's counter does not tell whose packet this is.
    assert [*site.look()] == ["tunnel_handshakes_fail"]


def test_answers_that_the_link_drops_are_none(site):
    site.look()
    site.network.hub.run("tc", "qdisc", "replace", "dev", "wg0", "root", "pfifo", "limit", "0")
    assert "wg0 does not send them" in site.keep_trying(*BOTH)[NETWORK]
    site.network.hub.run("tc", "qdisc", "delete", "dev", "wg0", "root")
    site.send(ANN, SERVER)
    assert not site.look()


@pytest.mark.parametrize(
    ("ann", "bob", "server", "other"),
    [(ANN, BOB, SERVER, OTHER_SERVER), ("fd77::11", "fd77::12", "fd01::2", "fd01::3")],
)
def test_a_repeated_syn_ack_is_no_answer(site, ann, bob, server, other):
    site.accept(server, ann, 4000)
    site.look()
    site.fault("forward priority 0", "iifname wg0 drop")
    repeat = partial(site.accept, server, ann, 4000)
    assert NETWORK in site.keep_trying((ann, server), (bob, other), meanwhile=repeat)
    site.accept(server, ann, 4001)
    assert not site.look()


def test_a_name_server_does_not_hide_that_no_connection_opens(site):
    site.fault("forward priority 0", "meta l4proto tcp drop")
    with site.network.socket(site.network.server, socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((SERVER, 53))
        remarks = site.keep_trying(
            *BOTH, (ANN, SERVER, 53), meanwhile=lambda: server.sendto(*server.recvfrom(100))
        )
    assert "only DNS gets through" in remarks[NETWORK]
    site.network.hub.run("nft", "delete table inet fault")
    site.send(ANN, SERVER)
    assert not site.look()


def test_ipv6_is_watched_too(site):
    site.network.hub.run("sysctl", "-qw", "net.ipv6.conf.all.forwarding=0")
    remarks = site.keep_trying(("fd77::11", "fd01::2"), ("fd77::12", "fd01::3"))
    assert "from fd01::/64; forwarding is off" in remarks[NETWORK]
    site.network.hub.run("sysctl", "-qw", "net.ipv6.conf.all.forwarding=1")
    site.send("fd77::11", "fd01::2")
    assert not site.look()


def test_a_hosts_firewall_that_refuses_has_answered(site):
    site.fault("input priority 0", "reject with icmpx admin-prohibited", site.network.server)
    assert not site.keep_trying(*BOTH)


def test_the_repeated_syn_of_one_connection_is_one_try(site):
    site.fault("forward priority 0", "drop")

    def repeat():
        for source, host in BOTH:
            site.send_segment(site.network.peers, (source, 4000), (host, 3389), SYN)

    assert [*site.keep_trying(meanwhile=repeat)] == [FEW]


@pytest.mark.parametrize("then", ["nothing", "they have accepted", "the table is flushed"])
@pytest.mark.parametrize(
    "questions", [BOTH, (("fd77::11", "fd01::2"), ("fd77::12", "fd01::3"))], ids=["IPv4", "IPv6"]
)
def test_ports_that_were_silent_while_the_network_worked_do_not_count(site, questions, then):
    site.fault("input priority 0", "tcp dport 80 drop", site.network.server)
    for source, host in questions:
        site.send(source, host)
    site.look()
    site.send(*questions[0], 81)  # The host refuses it, which is an answer.
    if then == "they have accepted":
        for source, host in questions:
            site.accept(host, source, 4000)
    site.look()
    if then == "the table is flushed":
        site.network.hub.run("nft", "flush ruleset")
    assert (NETWORK in site.keep_trying(*questions)) == (then != "nothing")


@pytest.mark.parametrize("questions", [((ANN, 8), (ANN, 9)), ((ANN, 8), (BOB, 8))])
def test_one_device_or_one_host_is_only_a_notice(site, questions):
    remarks = site.keep_trying(*((source, f"10.1.0.{host}") for source, host in questions))
    assert [*remarks] == [FEW]


def test_the_notice_leaves_out_a_host_that_a_warning_names(site):
    site.fault("forward priority 0", "drop")
    assert [*site.keep_trying(*QUERIES)] == [NAMES]


def test_a_name_server_has_to_answer_with_more_than_a_refusal(site):
    assert [*site.keep_trying(*QUERIES)] == [NAMES]
    with site.network.socket(site.network.server, socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((SERVER, 53))
        site.send(ANN, SERVER, 53)
        server.sendto(*server.recvfrom(100))
    assert not site.look()


def test_sleeping_peers_are_no_outage_unless_the_hub_passes_nothing_on(site):
    to_sleepers = (ANN, "10.77.0.20"), (BOB, "10.77.0.21")
    assert not site.keep_trying(*to_sleepers)
    site.fault("forward priority 0", "drop")
    assert "10.77.0.0/24" in site.keep_trying(*to_sleepers)[NETWORK]


def test_what_the_rules_deny_does_not_count(site):
    rules = restriction({f"{ANN}/32": "staff", f"{BOB}/32": "staff"}, f"staff {OFFICE} 22/tcp")
    site.network.put(rules)
    site.hub = evolve(site.hub, admission=Admission(peers=PEERS, restriction=rules))
    assert not site.keep_trying(*BOTH, *QUERIES)


def test_a_change_of_the_rules_does_not_revive_answered_questions(site):
    site.both_ask()
    site.look()
    asked_at, read = site.now, site.table.questions
    site.table.questions = lambda to: (it._replace(age=site.now - asked_at) for it in read(to))
    rules = restriction({f"{ANN}/32": "staff", f"{BOB}/32": "staff"}, "staff any")
    site.hub = evolve(site.hub, admission=Admission(peers=PEERS, restriction=rules))
    site.look(4)
    assert not site.look(silence.FEW_SECONDS)


def test_a_scan_is_no_evidence_and_hides_nobody_elses_questions(site):
    site.network.peers.run("sh", "-ec", add_addresses(f"{CAT}/24"))
    site.fault("forward priority 0", "drop")
    for port in range(1000, 1400):
        site.send(CAT, SERVER, port)
    assert [*site.keep_trying((CAT, SERVER), (BOB, OTHER_SERVER))] == [FEW]
    assert NETWORK in site.keep_trying(*BOTH)


def test_the_table_returns_after_a_flush_and_a_saved_ruleset_loads_without_the_link(site, tmp_path):
    hub, saved = site.network.hub, tmp_path / "nftables.conf"
    site.both_ask()
    site.call(SERVER)
    site.call(SERVER, SYN_BYTES)
    site.accept(SERVER, ANN, 4000)
    saved.write_text(hub.run("nft", "list ruleset"))
    site.network.server.run("nft", "--file", str(saved))
    for change in (("flush ruleset",), ("--file", str(saved))):
        hub.run("nft", *change)
        assert not site.is_idle()
        assert not site.look()
        assert site.network.on(hub, site.table.is_intact)
    site.fault("forward priority 0", "drop")
    assert NETWORK in site.keep_trying(*BOTH)
    hub.run("nft", "flush ruleset")
    assert NETWORK in site.look(), "no answer has come yet"


def test_the_most_networks_fit(site):
    routes = (OFFICE, *(f"fd02:{number:x}::/64" for number in range(MAX_NETWORKS)))
    defaults = {"wg0": TunnelDefaults("wg0", ClientSettings(routes=routes))}
    site.hub = evolve(site.hub, registry=evolve(site.hub.registry, defaults=defaults))
    site.look()
    site.fault("forward priority 0", "drop")
    assert OFFICE in site.keep_trying(*BOTH)[NETWORK]


def test_an_idle_hub_needs_no_look(site):
    site.look()
    assert site.is_idle()
    site.both_ask()
    assert not site.is_idle()


def test_only_the_handshakes_of_known_devices_count(site):
    site.call(SERVER)
    site.call(OTHER_SERVER)
    site.know_endpoints(9, 0)
    assert not site.verdict()
    site.know_endpoints(4711, 0)
    assert [*site.verdict()] == ["tunnel_handshakes_fail"]
    site.know_endpoints(4711, 1)
    assert not site.look()


def test_packets_that_reach_the_port_but_not_the_tunnel_warn_before_any_handshake(site):
    site.know_endpoints(4711, int(time.time()))
    site.look()
    for source in (SERVER, OTHER_SERVER):
        site.call(source, KEEPALIVE_BYTES)
        site.call(source, 1400)
    assert site.is_idle()
    for source in (SERVER, OTHER_SERVER):
        site.call(source, SYN_BYTES, hub="192.0.2.1")
    assert not site.verdict(), "they were for another hub"
    for source in (SERVER, OTHER_SERVER):
        site.call(source, SYN_BYTES)
    assert not site.is_idle()
    assert [*site.verdict()] == ["tunnel_handshakes_fail"]
    site.send(ANN, HUB)
    assert not site.look()


def test_a_question_counts_exactly_if_the_kernel_lets_it_pass(site):
    chance = random.Random(0)
    targets = ("any", "hub", "peers", "internet", "group:b", OFFICE, f"{SERVER}/32")
    hosts = (HUB, "10.1.0.1", SERVER, OTHER_SERVER, CAT, "10.77.0.20", "192.0.2.1", "169.254.1.1")
    own, closed = {packed(HUB), packed("10.1.0.1")}, frozenset({(SERVER, 9700), ("0.0.0.0", 9700)})
    for _ in range(12):
        ports = ("", "tcp", "udp", "icmp", "53/udp", "70-90/tcp")
        texts = {f"a {chance.choice(targets)} {chance.choice(ports)}" for _ in range(2)}
        rules = restriction({f"{ANN}/32": "a", f"{CAT}/32": "b"}, *sorted(texts))
        site.network.put(rules, *closed)
        devices = Devices(PEERS, rules)
        for host in hosts:
            port, name = chance.choice(((53, "udp"), (80, "tcp"), (22, "tcp"), (9700, "tcp")))
            protocol = socket.getprotobyname(name)
            question = Question(packed(ANN), packed(host), protocol, port, 4000, 0)
            passes = site.network.passes(ANN, host, f"{port}/{name}")
            assert bool(devices.asker(question, own, closed)) == passes, (texts, host, port)
