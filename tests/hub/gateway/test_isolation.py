"""When the table of what is forwarded is made, and from what, on a made-up machine.

tests/end_to_end/test_isolation.py sends packets through a real kernel.
"""

import errno
import socket
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.hub.access.named_networks import named_networks
from nefia.hub.access.spans import Spans
from nefia.hub.gateway import chains, exposure, firewalls, isolation, keeper, records
from nefia.hub.gateway.isolation_table import PREFIX, Forwarded, IsolationTable
from nefia.hub.link import forwarding
from nefia.hub.service import Tunnel
from nefia.linux import nftables as nft
from nefia.linux.netlink import each_message
from nefia.state.records import AccessPolicy, AccessRule
from tests.hub.fake_tunnel import FakeStore, FakeTools, inner
from tests.node.simulated import at_once

__all__ = ["inner"]

LINKS = ("lo", "eth0", "eth1", "docker0", "wg0", "wg1")
OFFICE = Spans.of_networks(["10.1.0.0/24"])
FORWARDS = "net.ipv4.ip_forward = 1\n"


def version_in(message):
    return 4 if b"/ipv4" in message else 6


class Machine:
    """Its sysctls are files, and its ruleset is the batch that has made each table."""

    def __init__(self, directory):
        self.directory = directory
        self.links = [*LINKS]
        self.tables = {}
        self.commits = 0
        self.error = None
        self.forwarded_at_commit = None
        for path in ("ipv4/ip_forward", "ipv6/conf/all/forwarding"):
            self.set(path, "0")
        for link in (*LINKS, "default"):
            self.set(f"ipv4/conf/{link}/forwarding", "0")

    def write(self, name, text):
        (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_text(text)

    def set(self, sysctl, value):
        self.write(f"net/{sysctl}", value)

    def get(self, sysctl):
        return (self.directory / "net" / sysctl).read_text()

    def commit(self, batch):
        if self.error:
            raise self.error
        self.commits += 1
        self.forwarded_at_commit = self.get("ipv4/ip_forward")
        self.tables[version_in(batch)] = batch

    def rules(self, table):
        batch = self.tables.get(version_in(table.delete()), b"")
        messages = (batch[start:end] for _, start, end in each_message(batch, len(batch)))
        return [*messages][-1 - nft.count_rules(batch) : -1]

    def has(self, table):
        return version_in(table.delete()) in self.tables

    def delete(self, table):
        del self.tables[version_in(table.delete())]

    def forwarded(self, version=4):
        """Return the links that the table names, or None without a table."""
        if version not in self.tables:
            return None
        return [link for link in self.links if f"{link}\0".encode() in self.tables[version]]


@pytest.fixture
def machine(tmp_path, monkeypatch):
    machine = Machine(tmp_path)
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(forwarding, "SYSCTLS", tmp_path / "net")
    monkeypatch.setattr(forwarding, "DOCKER_DAEMONS", ())
    monkeypatch.setattr(isolation, "SETTINGS", tmp_path / "etc")
    monkeypatch.setattr(records, "FORWARDING_RECORDS", tmp_path / "run")
    monkeypatch.setattr(isolation, "LargeSocket", lambda: Mock(request=machine.commit))
    monkeypatch.setattr(socket, "if_nameindex", lambda: [*enumerate(machine.links)])
    monkeypatch.setattr(nft, "delete_table", machine.delete)
    monkeypatch.setattr(nft.Table, "rules", lambda table: machine.rules(table))
    monkeypatch.setattr(nft.Table, "describe", lambda table: machine.has(table))
    return machine


def begin_to_forward(*versions):
    limits = isolation.Isolation()
    limits.note_tunnel("wg0", OFFICE)
    gateway = keeper._Gateway("wg0")
    gateway.versions = versions
    gateway.begin_to_forward(limits)
    return limits


def test_the_table_is_there_before_the_machine_forwards(machine):
    assert not isolation.is_missing(4)
    begin_to_forward(4)
    assert machine.forwarded() == ["wg0"]
    assert machine.forwarded(6) is None
    assert (machine.forwarded_at_commit, machine.get("ipv4/ip_forward")) == ("0", "1")


def test_a_link_that_has_routed_ipv4_before_goes_on_doing_so(machine):
    machine.set("ipv4/conf/eth1/forwarding", "1")
    begin_to_forward(4, 6)
    assert machine.forwarded(4) == ["eth1", "wg0"]
    assert machine.forwarded(6) == ["wg0"]


def test_a_switch_that_nefia_has_turned_on_is_not_taken_for_a_links_own(machine):
    begin_to_forward(4)
    machine.set("ipv4/conf/eth1/forwarding", "1")
    machine.set("ipv4/ip_forward", "0")
    begin_to_forward(4)
    assert machine.forwarded() == ["wg0"]


def test_ipv6_keeps_its_default_route(machine):
    machine.set("ipv6/conf/eth0/accept_ra", "1")
    machine.set("ipv6/conf/eth1/accept_ra", "0")
    begin_to_forward(6)
    assert machine.get("ipv6/conf/all/forwarding") == "1"
    assert [machine.get(f"ipv6/conf/{it}/accept_ra") for it in ("eth0", "eth1")] == ["2", "0"]
    assert machine.get("ipv4/conf/eth0/forwarding") == "0"


def test_a_machine_that_forwards_already_is_left_alone(machine):
    machine.set("ipv4/ip_forward", "1")
    begin_to_forward(4)
    assert machine.commits == 0


@pytest.mark.parametrize(
    "saved",
    [
        None,
        Forwarded({"wg1": OFFICE}, (), ()),
        Forwarded({"wg0": Spans.of_networks(["10.2.0.0/24"])}, (), ()),
    ],
)
def test_the_table_is_restored_after_a_flush_or_from_an_older_ruleset(machine, saved):
    limits = begin_to_forward(4)
    limits.restore(4)
    assert machine.commits == 1
    made = machine.tables.copy()
    machine.tables.clear()
    if saved:
        machine.commit(IsolationTable(4).replacement(saved))
    limits.restore(4)
    assert machine.tables == made


def test_a_saved_table_on_a_machine_that_forwards_already_gets_the_new_tunnel(machine):
    machine.commit(IsolationTable(4).replacement(Forwarded({"wg1": OFFICE}, (), ())))
    machine.set("ipv4/ip_forward", "1")
    begin_to_forward(4).restore(4)
    assert machine.forwarded() == ["wg0"]


def test_two_daemons_of_a_machine_want_the_same_table(machine):
    first = begin_to_forward(4)
    second = isolation.Isolation()
    second.note_tunnel("wg1", Spans())
    for each in (second, first, isolation.Isolation()):
        each.restore(4)
    assert machine.forwarded() == ["wg0", "wg1"]
    assert machine.commits == 2


def test_a_tunnel_is_forwarded_although_it_cannot_be_recorded(machine, monkeypatch):
    limits = begin_to_forward(4)
    full = OSError(errno.ENOSPC, "No space left on device")
    monkeypatch.setattr(isolation, "write_atomically", Mock(side_effect=full))
    limits.note_tunnel("wg1", Spans())
    limits.restore(4)
    assert machine.forwarded() == ["wg0", "wg1"]


@pytest.mark.parametrize(
    ("routes", "rules", "named"),
    [
        (["0.0.0.0/0", "::/0", "128.0.0.0/1", "2000::/3"], [], []),
        ([], [("any",), ("internet",), ("0.0.0.0/0",), ("hub",), ("peers",)], []),
        (["0.0.0.0/0", "10.0.0.0/8"], [("fd01::/64", "22/tcp")], ["10.0.0.0/8", "fd01::/64"]),
        ([], [("10.1.0.0/24", "", ("10.1.0.0/25",))], ["10.1.0.128/25"]),
    ],
)
def test_routes_and_rules_name_networks_but_not_everything(routes, rules, named):
    policy = AccessPolicy("none", tuple(AccessRule("staff", *each) for each in rules))
    assert [*named_networks(routes, policy).networks()] == named


@pytest.mark.parametrize(
    ("files", "is_router"),
    [
        ({"sysctl.conf": FORWARDS}, True),
        ({"sysctl.d/10-a.conf": "-net/ipv4/conf/all/forwarding=1"}, True),
        ({"sysctl.d/10-a.conf": FORWARDS, "sysctl.conf": "net.ipv4.ip_forward = 0"}, False),
        ({"sysctl.conf": "net.ipv6.conf.all.forwarding = 1"}, False),
        ({isolation.PREPARED: FORWARDS}, False),
    ],
)
def test_an_operator_who_turns_forwarding_on_for_good_ends_it(machine, files, is_router):
    limits = begin_to_forward(4)
    for name, text in files.items():
        machine.write(f"etc/{name}", text)
    for _ in range(2):
        limits.restore(4)
    assert machine.forwarded() == (None if is_router else ["wg0"])


def test_a_host_that_is_prepared_for_a_container_gets_the_table(machine):
    machine.write(f"etc/{isolation.PREPARED}", FORWARDS)
    isolation.Isolation().restore(4)
    assert machine.forwarded() == []


async def test_without_nftables_the_hub_forwards_and_status_says_so(machine, monkeypatch):
    async def notices():
        found = await exposure.Exposure(TrioNodeClock())._find([4], trio.current_time() + 60)
        return [each.code() for each in found]

    accepts = SimpleNamespace(drops=False, has_docker=False)
    monkeypatch.setattr(firewalls, "default_of", AsyncMock(return_value=accepts))
    monkeypatch.setattr(nft, "base_chains", lambda hook: [])
    machine.error = OSError(errno.EOPNOTSUPP, "Operation not supported")
    limits = begin_to_forward(4)
    assert machine.get("ipv4/ip_forward") == "1"
    assert await notices() == ["forwarding_unfiltered"]
    machine.error = None
    limits.restore(4)
    assert await notices() == []


async def test_its_table_is_no_firewall_of_another_program(machine, monkeypatch):
    found = [SimpleNamespace(table=name) for name in ("filter", f"{PREFIX}ipv4")]
    monkeypatch.setattr(nft, "base_chains", lambda hook: found)
    assert await chains.of_others() == found[:1]


@pytest.mark.simulated
@pytest.mark.parametrize("has_forwarded", [True, False])
async def test_a_node_keeps_the_table_once_it_has_forwarded(
    machine, monkeypatch, nursery, has_forwarded
):
    flushes, flushed = trio.open_memory_channel(1)
    monkeypatch.setattr(keeper, "ruleset_events", lambda: Mock(changed=flushed.receive))
    new_links, linked = trio.open_memory_channel(1)
    monkeypatch.setattr(keeper, "link_events", lambda: Mock(changed=linked.receive))
    monkeypatch.setattr(keeper, "write_record", id)
    monkeypatch.setattr(keeper, "GatewayTable", lambda _: Mock(counts=lambda: (0, 0)))
    monkeypatch.setattr(keeper.Gateways, "_keep_gateways", AsyncMock())
    gateways = keeper.Gateways(TrioNodeClock())
    if has_forwarded:
        begin_to_forward(4)
    nursery.start_soon(gateways.run)
    await trio.sleep(1)
    if not has_forwarded:
        assert flushes.statistics().tasks_waiting_receive == 0
        await gateways.forward("wg0", OFFICE)
        await gateways.open("wg0", [4], nat=None)
        await trio.sleep(1)
    assert machine.forwarded() == ["wg0"]

    machine.tables.clear()
    flushes.send_nowait(None)
    await trio.sleep(keeper.RESTORE_PAUSE_SECONDS + 0.01)
    assert machine.forwarded() == ["wg0"]

    await gateways.forward("wg1", Spans())
    assert machine.forwarded() == ["wg0", "wg1"]
    await trio.sleep(1)

    machine.links.append("br-dmz")
    new_links.send_nowait(None)
    await trio.sleep(keeper.RESTORE_PAUSE_SECONDS + 0.01)
    assert "br-dmz" in machine.forwarded(), "it is told from a bridge of Docker"


async def test_a_gateway_that_was_closed_meanwhile_turns_nothing_on(machine, monkeypatch):
    monkeypatch.setattr(keeper, "GatewayTable", lambda _: Mock(counts=lambda: (0, 0)))
    gateway = keeper._Gateway("wg0")
    gateway.versions = [4]
    await keeper.Gateways(TrioNodeClock())._restore(gateway)
    assert machine.get("ipv4/ip_forward") == "0"


async def test_where_the_machine_forwards_only_the_tunnels_switch_is_set(machine, monkeypatch):
    monkeypatch.setattr(keeper, "write_record", id)
    monkeypatch.setattr(keeper, "GatewayTable", lambda _: Mock(counts=lambda: (0, 0)))
    machine.set("ipv4/ip_forward", "1")
    await keeper.Gateways(TrioNodeClock()).open("wg0", [4], nat=None)
    assert (machine.get("ipv4/conf/wg0/forwarding"), machine.commits) == ("1", 0)


@pytest.mark.simulated
@pytest.mark.parametrize("start_seconds", [0.3, 60])
async def test_a_routine_look_waits_for_a_start_but_not_for_long(
    machine, monkeypatch, nursery, start_seconds
):
    flushes, flushed = trio.open_memory_channel(1)
    monkeypatch.setattr(keeper, "ruleset_events", lambda: Mock(changed=flushed.receive))
    monkeypatch.setattr(keeper, "link_events", lambda: Mock(changed=trio.sleep_forever))
    monkeypatch.setattr(keeper.Gateways, "_keep_gateways", AsyncMock())
    gateways = keeper.Gateways(TrioNodeClock())
    begin_to_forward(4)
    nursery.start_soon(gateways.run)
    await trio.sleep(1)

    async def start():
        with gateways.starting():
            await trio.sleep(start_seconds)

    nursery.start_soon(start)
    machine.tables.clear()
    flushes.send_nowait(None)
    await trio.sleep(0.2)
    assert machine.forwarded() is None
    await trio.sleep(min(start_seconds, keeper.OPEN_SECONDS) - 0.1)
    assert machine.forwarded() == ["wg0"]


@pytest.mark.simulated
async def test_a_standby_that_forwards_puts_the_tunnel_into_its_table_in_advance(inner, machine):
    isolation.Isolation().begin(4)
    assert machine.forwarded() == []
    tunnel = Tunnel(inner, FakeStore(), TrioNodeClock(), FakeTools().run)

    await tunnel.prepare()

    assert machine.forwarded() == ["wg0"]


@pytest.mark.simulated
async def test_a_table_that_appears_after_a_standby_has_prepared_gets_the_tunnel(machine):
    gateways = keeper.Gateways(TrioNodeClock())
    await gateways.forward("wg0", OFFICE)
    isolation.Isolation().begin(4)
    assert machine.forwarded() == []

    await gateways.forward("wg0", OFFICE)

    assert machine.forwarded() == ["wg0"]
