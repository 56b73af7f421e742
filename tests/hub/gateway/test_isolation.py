"""Which links are isolated when forwarding is turned on, on a made-up machine.

tests/end_to_end/test_isolation.py sends packets through a real kernel.
"""

import errno
import socket
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.guard.kinds.link_owner import MARK
from nefia.hub.gateway import chains, exposure, firewalls, isolation, keeper
from nefia.hub.link import forwarding
from nefia.linux import nftables as nft
from tests.node.simulated import at_once

LINKS = ("lo", "eth0", "eth1", "docker0", "wg0", "wg1")
"""wg1 is another tunnel of nefia's."""
FORWARDS = "net.ipv4.ip_forward = 1\n"


def version_in(message):
    return 4 if b"/ipv4" in message else 6


class Machine:
    """Its sysctls are files, and its ruleset is the messages that have made each table."""

    def __init__(self, directory):
        self.directory = directory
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

    def commit(self, _replace, *contents):
        if self.error:
            raise self.error
        self.commits += 1
        self.forwarded_at_commit = self.get("ipv4/ip_forward")
        self.tables[version_in(contents[0])] = contents

    def rules(self, table):
        if not self.has(table):
            raise FileNotFoundError
        return [each for each in self.tables[version_in(table.delete())] if nft.count_rules(each)]

    def has(self, table):
        return version_in(table.delete()) in self.tables

    def delete(self, table):
        del self.tables[version_in(table.delete())]

    def isolated(self, version=4):
        listing = b"".join(self.tables.get(version, ()))
        return [link for link in LINKS if f"{link}\0".encode() in listing]


@pytest.fixture
def machine(tmp_path, monkeypatch):
    def describe_link(index):
        return SimpleNamespace(alias=MARK if LINKS[index] == "wg1" else "")

    machine = Machine(tmp_path)
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(forwarding, "SYSCTLS", tmp_path / "net")
    monkeypatch.setattr(forwarding, "DOCKER_DAEMONS", ())
    monkeypatch.setattr(isolation, "SETTINGS", tmp_path / "etc")
    monkeypatch.setattr(isolation, "forwarding_record", lambda it: tmp_path / f"run/ipv{it}")
    monkeypatch.setattr(isolation, "Netlink", lambda _: Mock(describe_link=describe_link))
    monkeypatch.setattr(socket, "if_nameindex", lambda: [*enumerate(LINKS)])
    monkeypatch.setattr(nft, "commit", machine.commit)
    monkeypatch.setattr(nft, "delete_table", machine.delete)
    monkeypatch.setattr(nft.Table, "rules", lambda table: machine.rules(table))
    monkeypatch.setattr(nft.Table, "describe", lambda table: machine.has(table))
    return machine


def begin_to_forward(*versions):
    gateway = keeper._Gateway("wg0")
    gateway.versions = versions
    gateway.begin_to_forward()


def test_the_machines_own_links_are_isolated_before_it_forwards(machine):
    assert not isolation.is_missing(4)
    begin_to_forward(4)
    assert machine.isolated() == ["eth0", "eth1"]
    assert machine.isolated(6) == []
    assert (machine.forwarded_at_commit, machine.get("ipv4/ip_forward")) == ("0", "1")


def test_a_link_that_has_routed_ipv4_before_goes_on_doing_so(machine):
    machine.set("ipv4/conf/eth1/forwarding", "1")
    begin_to_forward(4, 6)
    assert machine.isolated(4) == [], "a single link has nowhere to route to"
    assert machine.isolated(6) == ["eth0", "eth1"]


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


@pytest.mark.parametrize("saved", [None, ["eth0", "eth7"], ["eth0", "eth1", "eth7"]])
def test_the_table_is_restored_after_a_flush_or_from_an_older_ruleset(machine, saved):
    begin_to_forward(4)
    isolation.restore(4)
    assert machine.commits == 1
    made = machine.tables.copy()
    machine.tables.clear()
    if saved:
        machine.commit(None, *isolation._contents(4, saved))
    isolation.restore(4)
    assert machine.tables == made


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
    begin_to_forward(4)
    for name, text in files.items():
        machine.write(f"etc/{name}", text)
    for _ in range(2):
        isolation.restore(4)
    assert machine.isolated() == ([] if is_router else ["eth0", "eth1"])


@pytest.mark.parametrize("file", [("run/ipv4", ""), (f"etc/{isolation.PREPARED}", FORWARDS)])
def test_after_an_upgrade_and_in_a_container_the_present_links_count(machine, file):
    machine.write(*file)
    isolation.restore(4)
    assert machine.isolated() == ["eth0", "eth1", "wg0"]


async def test_without_nftables_the_hub_forwards_and_status_says_so(machine, monkeypatch):
    async def notices():
        found = await exposure.Exposure(TrioNodeClock())._find([4], trio.current_time() + 60)
        return [each.code() for each in found]

    accepts = SimpleNamespace(drops=False, has_docker=False)
    monkeypatch.setattr(firewalls, "default_of", AsyncMock(return_value=accepts))
    monkeypatch.setattr(nft, "base_chains", lambda hook: [])
    machine.error = OSError(errno.EOPNOTSUPP, "Operation not supported")
    begin_to_forward(4)
    assert machine.get("ipv4/ip_forward") == "1"
    assert await notices() == ["forwarding_unfiltered"]
    machine.error = None
    isolation.restore(4)
    assert await notices() == []


async def test_its_table_is_no_firewall_of_another_program(machine, monkeypatch):
    found = [SimpleNamespace(table=name) for name in ("filter", f"{isolation.PREFIX}ipv4")]
    monkeypatch.setattr(nft, "base_chains", lambda hook: found)
    assert await chains.of_others() == found[:1]


@pytest.mark.simulated
@pytest.mark.parametrize("has_forwarded", [True, False])
async def test_a_node_keeps_the_table_once_it_has_forwarded(
    machine, monkeypatch, nursery, has_forwarded
):
    flushes, flushed = trio.open_memory_channel(1)
    monkeypatch.setattr(keeper, "ruleset_events", lambda: Mock(changed=flushed.receive))
    monkeypatch.setattr(keeper, "has_turned_forwarding_on", lambda: has_forwarded)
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
        await gateways.open("wg0", [4], nat=None)
        await trio.sleep(1)
    assert machine.isolated() == ["eth0", "eth1"]

    machine.tables.clear()
    flushes.send_nowait(None)
    await trio.sleep(keeper.RESTORE_PAUSE_SECONDS + 0.01)
    assert machine.isolated() == ["eth0", "eth1"]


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
