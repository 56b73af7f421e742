"""The leader warns when no other node could take over, but not in set-ups that are meant so."""

from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from nefia.admin.actions.cluster import recorded_conditions
from nefia.api.remarks.causes import GaveUpOnService
from nefia.api.remarks.node import NoStandbyReady
from nefia.config.schema.services import AddressConfig, WireguardConfig
from nefia.diagnosis.why import degradations, explain
from nefia.node.monitors.standbys import CHECK_SECONDS, LASTING_SECONDS
from nefia.node.placement.member_health import Attachment
from nefia.state.cluster.placement import STRIKES, Strikes, text_of
from nefia.state.commands import Remember
from tests.node.moving import run_on
from tests.node.service_stubs import ServiceCluster
from tests.node.standbys import LONG, NO_STANDBY, form, said

pytestmark = pytest.mark.slow


def check(nodes):
    return "\n".join(degradations(nodes.up["n1"].node.status()))


@pytest.mark.release
async def test_a_lasting_lack_of_standbys_fails_the_check_until_one_is_back(nodes, nursery):
    services = await form(nodes, nursery)
    services.links_down["n2"].set(True)
    await trio.sleep(LONG)
    assert not check(nodes)
    assert "n2 is not ready to take over: the interface eth0 is down" in said(nodes, "notices")
    services.guards["n3"].vanish()
    await trio.sleep(2)
    assert (NO_STANDBY in said(nodes, "notices"), check(nodes)) == (True, "")
    await trio.sleep(LONG)
    assert f"{NO_STANDBY} (n2: the interface eth0 is down; n3: its guard is not" in check(nodes)
    services.links_down["n2"].set(False)
    await trio.sleep(0.1)
    assert not check(nodes)


@pytest.mark.release
async def test_a_suspect_is_a_standby_unlike_a_node_that_lacks_services_or_is_drained(
    nodes, nursery
):
    await form(nodes, nursery, count=4)
    replica = nodes.up["n1"].node.replica
    now_ms = replica.cluster_ms(trio.current_time())
    strikes = Strikes().with_another(now_ms, is_suspect=True).with_another(now_ms, is_suspect=True)
    await replica.change(Remember(STRIKES, "n2", text_of(strikes)))
    nodes.up["n3"].node.member_health.update(services=("a",))
    await nodes.ask("n1", "drain", id="n4")
    await trio.sleep(LONG)
    assert not check(nodes)
    passes = "n2 has failed recently, so other nodes are preferred; that ends by itself in about 1"
    assert passes in said(nodes, "notices")
    assert passes in " ".join(explain(nodes.up["n2"].node.status()))
    nodes.up["n2"].node.member_health.update(services=("a",))
    await trio.sleep(LONG)
    assert "n3: its configuration lacks the services b; n4: an operator" in check(nodes)


@pytest.mark.release
async def test_a_standby_that_reaches_only_the_leader_is_none(nodes, nursery):
    await form(nodes, nursery, witnesses=["n3"])
    nodes.cut("n2", "n3")
    await trio.sleep(nodes.settings.transport_timeout + CHECK_SECONDS + LONG)
    assert "without n1 it gets 1 of the 2 votes needed, as it does not reach n3" in check(nodes)
    nodes.heal()
    await nodes.until(lambda: not check(nodes))


async def test_a_standby_needs_the_witness(nodes, nursery):
    await form(nodes, nursery, witnesses=["n3"])
    nodes.crash("n3")
    await trio.sleep(LONG)
    assert "n2: without n1 it gets 1 of the 2 votes needed; n3: it does not answer" in check(nodes)


@pytest.mark.release
@pytest.mark.parametrize(
    ("count", "witnesses", "drained", "notice"),
    [
        (1, [], [], "with one voter there is no failover"),
        (2, [], [], "with two voters there is no failover"),
        (3, ["n2", "n3"], [], "no other node is meant to take over (n2: it is a witness"),
        (3, ["n3"], ["n2"], "no other node is meant to take over (n2: an operator has drained"),
        (3, [], ["n2"], "n2 is not ready to take over: an operator has drained it"),
        (3, ["n3"], [], ""),
    ],
)
async def test_intended_set_ups_pass(nodes, nursery, count, witnesses, drained, notice):
    await form(nodes, nursery, count, witnesses)
    for name in drained:
        await nodes.ask("n1", "drain", id=name)
    await trio.sleep(LONG)
    assert not check(nodes)
    assert said(nodes, "notices").startswith(notice)
    assert bool(said(nodes, "notices")) == bool(notice)


@asynccontextmanager
async def no_warning(nodes):
    async def watch():
        while True:
            assert not any(said(nodes, "warnings", name) for name in nodes.up)
            await trio.sleep(0.05)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        yield
        nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_ordinary_operations_raise_no_warning(nodes, nursery):
    async with no_warning(nodes):
        services = await form(nodes, nursery, witnesses=["n3"])
        await nodes.ask("n1", "transfer_leader", to="n2")
        await run_on(services, "n2")
        for name in ("n1", "n3", "n2"):
            await nodes.leave(name)
            await trio.sleep(LASTING_SECONDS - 1)
            await nodes.restart(name)
            await nodes.until(lambda: nodes.is_calm() and not said(nodes, "notices", nodes.leader))
        await run_on(services, "n1")


async def test_a_virtual_ip_on_a_tunnel_needs_no_interface_on_a_standby(nodes, nursery):
    services = ServiceCluster(nodes, nursery)
    tunnel = WireguardConfig(name="wg0", config=Path("/etc/wireguard/wg0.conf"))
    services.needs = [tunnel, AddressConfig(name="ip", address="10.8.0.2/32", interface="wg0")]
    services.links_down["n2"].set(True)
    await nodes.form("n1", "n2")
    await trio.sleep(1)
    assert "interface" not in str(nodes.up["n1"].raft.eligibility["n2"].cause)


def attach(nodes, *networks, address="192.0.2.10/24"):
    """Give each node these networks, separated by spaces, on the virtual IP's interface."""
    for process, own in zip(nodes.up.values(), networks, strict=True):
        it = Attachment(
            service="vip",
            address=address,
            networks=tuple(own.split()),
            is_inside="192.0.2.0/24" in own and address.startswith("192.0.2."),
            needs_arp=address.endswith("/24"),
        )
        process.node.member_health.update(attachments=(it,))


LAN, A, B, V6 = "192.0.2.0/24", "10.1.0.0/24", "10.2.0.0/24", "2001:db8::/64"


@pytest.mark.parametrize(
    ("address", "networks", "level"),
    [
        ("192.0.2.10/24", [LAN, LAN, A], "fault"),
        ("192.0.2.10/32", [LAN, LAN, A], "fault"),
        ("192.0.2.10/24", [A, A, B], "fault"),
        ("203.0.113.1/32", [A, A, B], "notice"),
        ("192.0.2.10/24", [LAN, LAN, ""], None),
        ("192.0.2.10/24", [LAN, LAN, V6], None),
        ("192.0.2.10/24", [f"{LAN} {A}", f"{A} {B}", B], None),
        ("192.0.2.10/24", [A, A, A], None),
        ("203.0.113.1/32", ["", "", ""], None),
    ],
)
@pytest.mark.release
async def test_the_networks_of_a_virtual_ip(cluster, monkeypatch, address, networks, level):
    monkeypatch.setattr("nefia.node.monitors.standbys.LASTING_SECONDS", 0.0)
    attach(cluster, *networks, address=address)
    await trio.sleep(0.1)
    expected = f"is in {networks[2]} on n3, but in {networks[0]} on n1"
    for process in cluster.up.values():
        status = process.node.status()
        found = [*status.faults, *status.remarks]
        assert [each.level for each in found] == ([level] if level else [])
        assert all(expected in each.message for each in found)
    await cluster.ask("n1", "drain", id="n3")
    await trio.sleep(0.1)
    assert not check(cluster)


@pytest.mark.release
async def test_a_new_leader_knows_at_once_that_a_standby_is_ready(nodes, nursery):
    def is_gone(leader):
        process = nodes.up[leader]
        recorded = recorded_conditions(process.node, process.machine).conditions
        return [each.is_gone for each in recorded if each.code == "no_standby_ready"]

    services = await form(nodes, nursery)
    first = nodes.up["n1"].node
    warning = NoStandbyReady(dict.fromkeys(("n2", "n3"), GaveUpOnService("app", 3)))
    first.conditions.add_source(lambda: [warning] if first.leads else [])
    await trio.sleep(40)
    assert is_gone("n1") == [False]
    await nodes.ask("n1", "transfer_leader", to="n2")
    await run_on(services, "n2")
    assert is_gone("n2") == [True]
