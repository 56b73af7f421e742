"""Access rules in the kernel. Where a test takes `is_removed`, it also runs without the mechanism
that it is about, and sees the violation."""

import re
import select
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from random import Random

import pytest

from nefia.hub.access import layout, tables
from nefia.hub.link import matches
from nefia.linux import nftables as nft
from nefia.linux.netlink import ACK, NETLINK_NETFILTER, Netlink, message
from tests.hub.access.access_network import HUB, SERVER, WITNESS, AccessNetwork, restriction
from tests.lab.hosts import Host, needs_hosts
from tests.waiting import LIMIT_SECONDS, until

pytestmark = [pytest.mark.netns, needs_hosts]
also_without = pytest.mark.parametrize("is_removed", [False, True])

GUEST, GUEST6, STAFF, PRINTER, NOBODY = (
    "10.77.0.11",
    "fd77::11",
    *(f"10.77.0.{n}" for n in (2, 3, 4)),
)
GROUPS = {
    f"{GUEST}/32": "guests",
    f"{GUEST6}/128": "guests",
    f"{STAFF}/32": "staff",
    f"{PRINTER}/32": "Büro",
    f"{NOBODY}/32": "",
    "10.50.0.0/16": "staff",
    "10.50.7.0/24": "typo",
}
SSH = restriction(GROUPS, f"guests {SERVER}/32 22/tcp")
NOTHING = restriction(GROUPS)


@pytest.fixture
def network() -> Iterator[AccessNetwork]:
    with AccessNetwork() as network:
        yield network


def test_each_peer_reaches_what_its_group_may(network: AccessNetwork) -> None:
    rules = ("10.1.0.0/24 443/tcp", "fd01::/64 5000-5002/udp", "hub 53/udp", "group:Büro 631/tcp")
    rules += ("internet udp", "hub icmp")
    staff = ("staff peers", "staff 10.1.0.0/16")
    network.put(restriction(GROUPS, *(f"guests {each}" for each in rules), *staff))
    allowed = [
        *((GUEST, SERVER, "443/tcp"), (GUEST, HUB, "53/udp"), (GUEST, "10.1.0.1", "53/udp")),
        *((GUEST6, "fd01::2", "5000/udp"), (GUEST6, "fd01::2", "5002/udp")),
        *((GUEST, PRINTER, "631/tcp"), (GUEST, HUB, "icmp"), (GUEST6, "fd77::1", "icmp")),
        *((GUEST, "198.51.100.1"), (GUEST6, "2001:db8::1")),
        *((STAFF, PRINTER), (STAFF, NOBODY), ("10.50.8.1", SERVER)),
    ]
    denied = [
        *((GUEST, SERVER, "443/udp"), (GUEST, SERVER, "444/tcp"), (GUEST, "10.1.1.2", "443/tcp")),
        *((GUEST6, "fd01::2", "4999/udp"), (GUEST6, "fd01::2", "5003/udp")),
        *((GUEST, HUB, "22/tcp"), (GUEST, SERVER, "53/udp"), (GUEST, SERVER, "icmp")),
        *((GUEST, STAFF, "631/tcp"), (GUEST, "192.168.0.1"), (GUEST, "172.31.0.1")),
        *((STAFF, HUB), (STAFF, "10.50.8.1"), (STAFF, "10.77.0.99")),
        *(("10.50.7.1", SERVER), (PRINTER, SERVER), (NOBODY, SERVER), ("10.77.0.99", SERVER)),
    ]
    assert [each for each in allowed + denied if network.passes(*each)] == allowed


@pytest.mark.parametrize(
    ("blocked", "source"), [("10.50.7.0/24", "10.50.7.1"), ("10.50.9.9/32", "10.50.9.9")]
)
def test_a_blocked_network_does_not_get_the_rights_of_the_router_around_it(
    network: AccessNetwork, blocked: str, source: str
) -> None:
    network.put(restriction({**GROUPS, blocked: None}, "staff 10.1.0.0/16"))
    assert network.passes("10.50.8.1", SERVER)
    assert not network.passes(source, SERVER)


def test_each_of_many_groups_reaches_only_its_own_port(network: AccessNetwork) -> None:
    """Forty groups need five chains in a row. Their addresses lie inside a router's network."""
    numbers = range(1, 41)
    groups = {f"10.50.0.{n}/32": f"g{n}" for n in numbers} | {"10.50.0.0/16": "router"}
    groups["10.50.0.41/32"] = None
    network.put(restriction(groups, "router any", *(f"g{n} any {n}/udp" for n in numbers)))
    packets = [(f"10.50.0.{n}", SERVER, f"{port}/udp") for n in range(1, 43) for port in numbers]
    own = {(f"10.50.0.{n}", SERVER, f"{n}/udp") for n in numbers}
    of_router = {each for each in packets if each[0] == "10.50.0.42"}
    assert network.passing(packets) == own | of_router

    saved = network.hub.run("nft", "list table inet nefia_access_copy/wg0")
    network.tables.close()
    network.hub.run("nft", f"flush ruleset\n{saved}")
    assert network.passing(packets) == own | of_router


def test_a_blocked_or_unknown_address_reaches_nothing_if_no_network_is_around_it(network) -> None:
    groups = {f"10.50.0.{n}/32": f"g{n}" for n in range(1, 10)} | {"10.50.0.10/32": None}
    network.put(restriction(groups, *(f"g{n} any" for n in range(1, 10)), default="any"))
    packets = [(f"10.50.0.{n}", SERVER, "9/udp") for n in range(1, 12)]
    assert network.passing(packets) == set(packets[:9])


def test_the_most_groups_do_not_exceed_the_kernels_depth_of_jumps(network: AccessNetwork) -> None:
    groups = {f"10.50.{n // 250}.{n % 250}/32": f"g{n}" for n in range(998)}
    rules = [f"g{n} peers 1/udp" for n in range(998)]
    network.put(restriction(groups, *rules, "g0 peers 2/udp", "g997 hub"))
    assert network.passes("10.50.3.247", HUB)
    assert not network.passes("10.50.3.246", HUB)


def test_the_default_is_only_for_known_peers_without_a_group(network: AccessNetwork) -> None:
    for default, reached in (("any", [SERVER, HUB]), ("group:staff", [HUB]), ("none", [])):
        network.put(restriction(GROUPS | {f"{STAFF}/32": None}, "staff hub", default=default))
        assert [to for to in (SERVER, HUB) if network.passes(NOBODY, to)] == reached
        assert not any(network.passes(each, HUB) for each in (GUEST, STAFF, "10.77.0.99"))


MEMBERS = ((SERVER, 9700), ("fd01::2", 9700), ("0.0.0.0", 9701))
LINK_LOCAL = "169.254.77.7"
"""An arbitrary address, which the tests give to their server."""
TO_MEMBERS = [
    *((GUEST, SERVER, "9700/tcp"), (GUEST, SERVER, "9700/udp"), (GUEST6, "fd01::2", "9700/tcp")),
    *((GUEST, HUB, "9701/tcp"), (GUEST, "10.1.0.1", "9701/udp"), (GUEST6, "fd77::1", "9701/tcp")),
]
TO_LINK_LOCAL = [(GUEST, LINK_LOCAL, each) for each in ("80/tcp", "9700/tcp", "9/udp", "icmp")]


def test_members_ports_and_link_local_addresses_need_a_rule_that_names_them(network) -> None:
    network.server.run("ip", "address", "add", LINK_LOCAL, "dev", "eth0")
    others = [(GUEST, SERVER, "9701/tcp"), (GUEST, "10.1.0.3", "9700/tcp"), (GUEST, HUB, "icmp")]
    others += [(GUEST, LINK_LOCAL, "53/udp"), (GUEST, LINK_LOCAL, "53/tcp")]
    for rules, opened in (
        (None, []),
        (["hub", f"{SERVER}/32 tcp", "any 9000-9999/tcp", "169.254.0.0/15", "any 80/tcp"], []),
        (["any 9700/tcp", "hub 9701/udp"], TO_MEMBERS[::2]),
        ([f"{LINK_LOCAL}/32 80/tcp"], TO_LINK_LOCAL[:1]),
        (["169.254.0.0/16"], TO_LINK_LOCAL),
        (None, []),
    ):
        wanted = rules and restriction(GROUPS, *(f"guests {each}" for each in ("any", *rules)))
        network.put(wanted, *MEMBERS)
        passed = [each for each in TO_MEMBERS + TO_LINK_LOCAL + others if network.passes(*each)]
        assert passed == opened + others, rules
    network.put(NOTHING, *MEMBERS)
    assert not network.passes(GUEST, LINK_LOCAL, "53/udp")


def test_a_tunnel_may_have_link_local_addresses_itself(network: AccessNetwork) -> None:
    hub, peer = "169.254.78.1", "169.254.78.2"
    network.server.run("ip", "address", "add", LINK_LOCAL, "dev", "eth0")
    network.hub.run("ip", "address", "add", f"{hub}/30", "dev", "wg0")
    network.put(None)
    assert network.passes(peer, hub)
    assert not network.passes(peer, LINK_LOCAL)
    assert not network.passes(GUEST, hub)


def test_the_table_of_a_tunnel_without_rules_may_be_saved(network: AccessNetwork) -> None:
    network.put(None, *MEMBERS)
    saved = network.hub.run("nft", "list ruleset")
    assert not re.search(r"\bct\b", saved), "it turns no connection tracking on"
    network.hub.run("nft", f"flush ruleset\n{saved}")
    assert not any(network.passes(*each) for each in TO_MEMBERS)


def test_a_rule_names_the_destination_after_dnat(network: AccessNetwork) -> None:
    dnat = f"type nat hook prerouting priority dstnat; udp dport 53 dnat to {SERVER}:9;"
    network.hub.run("nft", f"table ip own {{ chain in {{ {dnat} }}; }}")
    network.put(restriction(GROUPS, "guests hub", f"staff {SERVER}/32 9/udp"))
    assert [each for each in (GUEST, STAFF) if network.passes(each, HUB, "53/udp")] == [STAFF]


def connected(network: AccessNetwork, stack: ExitStack, client: Host, server: Host, address: str):
    """Return both ends of a connection to port 22."""
    listener = stack.enter_context(network.on(server, socket.create_server, (address, 22)))
    opener = stack.enter_context(network.socket(client))
    opener.settimeout(LIMIT_SECONDS)
    opener.connect((address, 22))
    return opener, stack.enter_context(listener.accept()[0])


def arrives(sender: socket.socket, receiver: socket.socket) -> bool:
    sender.send(b"x")
    return bool(select.select([receiver], [], [], 0.1)[0] and receiver.recv(9))


def forget_connections(network: AccessNetwork) -> None:
    """Flush conntrack, as a failover does."""
    netlink = network.on(network.hub, Netlink, NETLINK_NETFILTER)
    netlink.request(message(1 << 8 | 2, ACK, bytes(4)))
    netlink.close()


@also_without
def test_a_change_cuts_open_connections(network, monkeypatch, is_removed: bool) -> None:
    if is_removed:
        established = (
            matches._has_any(matches.CT_STATE, (0b10).to_bytes(4, "little")) + nft.accept()
        )
        monkeypatch.setattr(layout, "_replies", lambda: [established])
    network.put(SSH)
    with ExitStack() as stack:
        guest, server = connected(network, stack, network.peers, network.server, SERVER)
        assert arrives(guest, server)
        network.put(NOTHING)
        assert arrives(guest, server) == is_removed


@also_without
def test_a_server_that_speaks_first_after_a_failover_is_not_the_opener(
    network, monkeypatch, is_removed: bool
) -> None:
    if is_removed:
        monkeypatch.setattr(layout, "FIRST_CLIENT_PORT", 0)
    network.put(SSH)
    with ExitStack() as stack:
        guest, server = connected(network, stack, network.peers, network.server, SERVER)
        forget_connections(network)
        assert arrives(server, guest)
        assert arrives(guest, server)
        network.put(NOTHING)
        assert arrives(guest, server) == is_removed


def test_only_an_admitted_peer_answers(network: AccessNetwork) -> None:
    network.put(NOTHING)
    with ExitStack() as stack:
        admin, guest = connected(network, stack, network.server, network.peers, GUEST)
        assert arrives(guest, admin)
        network.put(restriction({f"{STAFF}/32": "staff"}, "staff any"))
        assert not arrives(guest, admin)


def test_a_peer_without_rules_answers_others(network: AccessNetwork) -> None:
    network.put(NOTHING)
    with ExitStack() as stack:
        admin, guest = connected(network, stack, network.server, network.peers, GUEST)
        assert arrives(guest, admin)
        forget_connections(network)
        assert arrives(admin, guest)
        assert arrives(guest, admin)
    with network.socket(network.server, socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.settimeout(LIMIT_SECONDS)
        probe.connect((GUEST, 9))
        probe.send(b"x")
        with pytest.raises(ConnectionRefusedError):
            probe.recv(1)


@also_without
def test_a_flush_opens_nothing(monkeypatch, is_removed: bool) -> None:
    if is_removed:
        monkeypatch.setattr(tables, "_OWNER", 0)
    with AccessNetwork() as network:
        network.put(SSH)
        network.hub.run("nft", f"flush ruleset; {WITNESS}")
        assert network.passes(GUEST, SERVER, "22/tcp")
        assert network.passes(GUEST, SERVER) == is_removed


@also_without
def test_a_closed_socket_opens_nothing(network: AccessNetwork, is_removed: bool) -> None:
    network.put(SSH)
    if is_removed:
        network.hub.run("nft", "delete table inet nefia_access_copy/wg0")
    network.tables.close()
    until(lambda: "nefia_access/" not in network.hub.run("nft", "list tables"), "the table goes")
    assert network.passes(GUEST, SERVER) == is_removed


def listing(network: AccessNetwork, table: str, link: str = "wg0") -> list[str]:
    """Return the words of each set and chain. Their order in a table, and a set's, may differ."""
    text = network.hub.run("nft", "--stateless", f"list table inet {table}/{link}")
    text = text.replace(str(tables.PRIORITY + 1), str(tables.PRIORITY))
    parts = text.partition("\n")[2].replace("\tflags owner\n", "").replace(",", "").split("\n\t}")
    words = (each.split() for each in parts)
    return sorted(" ".join(it if "chain" in it else sorted(it)) for it in words)


def test_changes_give_what_a_new_table_would_have(network: AccessNetwork) -> None:
    random, groups = Random(1), ("", "a", "b", "Büro", None)
    targets = ("hub", "peers", "group:Büro udp", "::/0 1-2/tcp", "internet 3/tcp", "hub 9/tcp")
    rules = [f"{group} {to}" for group in "ab" for to in targets]
    network.put(NOTHING)
    table = nft.Table("nefia_access/wg0")
    handle = network.on(network.hub, table.describe)
    for _ in range(10):
        members = {ip: random.choice(groups) for ip in random.sample(sorted(GROUPS), 4)}
        wanted = restriction(members, *sorted(random.sample(rules, 6)), default="group:a")
        network.put(wanted)
        fresh = tables.AccessTables("new")
        network.on(network.hub, fresh.put, layout.layout_of("wg0", wanted))
        expected = listing(network, "nefia_access", "new")
        assert listing(network, "nefia_access") == expected
        assert listing(network, "nefia_access_copy") == expected
        network.on(network.hub, fresh.remove)
    assert network.on(network.hub, table.describe) == handle, "it was never replaced"
    before = network.on(network.hub, nft.generation)
    network.put(wanted)
    assert network.on(network.hub, nft.generation) == before


@pytest.mark.parametrize(
    "damage",
    [
        "delete table",
        "flush table",
        "add rule {} from_peer accept",
        "flush set {} from/v4/32/group/guests",
    ],
)
def test_a_damaged_copy_is_replaced(network: AccessNetwork, damage: str) -> None:
    network.put(SSH)
    table = "inet nefia_access_copy/wg0"
    network.hub.run("nft", damage.format(table) if "{}" in damage else f"{damage} {table}")
    network.put(restriction(GROUPS | {f"{GUEST}/32": "staff"}, "staff hub"))
    assert listing(network, "nefia_access_copy") == listing(network, "nefia_access")


def test_a_saved_ruleset_loads_only_without_the_owned_table(network, tmp_path) -> None:
    """The manual describes both outcomes."""
    rules = ("guests internet 1-9/tcp", "guests hub icmp", "staff group:Büro", "Büro peers")
    rules += ("guests hub 10/tcp", "guests fd01::/64 65535/tcp", "guests fd03::/64 65535/tcp")
    network.put(restriction(GROUPS, *rules, "1.a-b fd01::/64 udp"), *MEMBERS)
    saved, before = tmp_path / "saved.nft", listing(network, "nefia_access_copy")
    saved.write_text("flush ruleset\n" + network.hub.run("nft", "list ruleset"))
    load = (*network.hub.prefix, "nft", "-f", str(saved))
    assert "not permitted" in subprocess.run(load, capture_output=True, text=True).stderr
    network.tables.close()
    subprocess.run(load, check=True)  # As at a boot, before the daemon runs.
    assert listing(network, "nefia_access_copy") == before
    network.put(SSH)
    assert network.passes(GUEST, SERVER, "22/tcp")
    assert not network.passes(GUEST, "198.51.100.1", "9/tcp")
