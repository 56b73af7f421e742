"""The order in which a tunnel changes nftables and its link, with both faked."""

import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
from attrs import evolve
from trio.to_thread import run_sync as in_real_thread

from nefia.base.errors import ServiceFailed
from nefia.config.schema.portal import PortalConfig
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.access import enforcer
from nefia.hub.access.member_ports import member_ports
from nefia.hub.access.restriction import Restriction
from nefia.hub.peers import admitter
from nefia.state.commands import AllowAccess, SetKeyDisabled
from nefia.state.records import TunnelAccess
from tests.hub.access.fake_tables import GUEST, Hub
from tests.hub.fake_tunnel import A, B, inner, peer, simulated
from tests.state.peers import key

__all__ = ["inner"]

RULE = AllowAccess("wg0", "guests", ("hub",))


@simulated
async def test_rules_come_before_the_link_and_a_group_before_its_key(inner, monkeypatch) -> None:
    hub = Hub(inner, monkeypatch)
    hub.store.driver.do(RULE)
    async with hub.running():
        await hub.start()
        assert hub.place("nft") < hub.place("start")
        hub.store.driver.do(GUEST)
        assert await hub.tunnel.sync_peers()
        assert hub.place("nft guests") < hub.place(GUEST.public_key)


@simulated
@pytest.mark.parametrize("revoked_in", ["nothing", "state", "file"])
async def test_a_start_uses_what_a_standby_prepared_unless_it_is_outdated(
    inner, monkeypatch, revoked_in
) -> None:
    hub, file = Hub(inner, monkeypatch), inner.config.config
    monkeypatch.setattr(admitter, "admit", admit := Mock(wraps=admitter.admit))
    monkeypatch.setattr(enforcer, "layout_of", layout_of := Mock(wraps=enforcer.layout_of))
    hub.store.driver.do(RULE)
    async with hub.running():
        for _ in range(2):
            await hub.tunnel.prepare()
        assert (admit.call_count, hub.steps, hub.tunnel.status().peer_count) == (1, [], 0)
        if revoked_in == "state":
            hub.store.driver.do(SetKeyDisabled(A, True))
        elif revoked_in == "file":
            file.write_text(file.read_text().replace(A, key("Z")))
        await hub.start()
    assert hub.place("nft") < hub.place("start") < hub.place(B)
    is_admitted = A in hub.steps[hub.place(B)]
    assert (admit.call_count, is_admitted) == ((1, True) if revoked_in == "nothing" else (2, False))
    assert layout_of.call_count == admit.call_count


@simulated
async def test_a_failed_change_adds_no_key_but_removes_one(inner, monkeypatch) -> None:
    hub = Hub(inner, monkeypatch)
    hub.store.driver.do(RULE)
    async with hub.running():
        await hub.start()
        hub.tables.refuses = True
        for command in (GUEST, SetKeyDisabled(A, is_disabled=True)):
            hub.store.driver.do(command)
        assert not await hub.tunnel.sync_peers()
        assert f"wg set wg0 peer {A} remove" in hub.steps
        assert GUEST.public_key not in "".join(hub.steps)
        assert "access_not_applied" in hub.warnings()
        hub.tables.refuses = False
        assert await hub.tunnel.sync_peers()
        assert "access_not_applied" not in hub.warnings()


@simulated
async def test_a_tunnel_does_not_run_without_its_rules(inner, monkeypatch) -> None:
    hub = Hub(inner, monkeypatch)
    hub.tables.refuses = True
    async with hub.running():
        await hub.start()
        hub.store.driver.do(RULE)
        assert "Linux 5.12" in (await hub.tunnel.failed()).message
        assert hub.steps[-1] == "fence"
        with pytest.raises(ServiceFailed, match="nftables refuses the access rules"):
            await hub.start()
        assert hub.steps[-1] == "fence"


@simulated
async def test_a_change_that_waits_for_nftables_is_a_warning(inner, monkeypatch) -> None:
    hub = Hub(inner, monkeypatch)
    await hub.start()  # Nothing commits, as if another program held the lock.
    hub.store.driver.do(RULE)
    assert not await hub.tunnel.sync_peers()
    assert "access_not_applied" in hub.warnings()


@simulated
async def test_a_renamed_tunnel_does_not_start_open(inner, monkeypatch) -> None:
    hub = Hub(inner, monkeypatch)
    hub.store.driver.do(AllowAccess("former"))
    async with hub.running():
        with pytest.raises(ServiceFailed, match="access rules belong to the name former"):
            await hub.start()
        hub.store.known[A] = "192.0.2.7:51820"  # It had clients before the rules were orphaned.
        await hub.start()
        assert "access_rules_orphaned" in hub.warnings()
        hub.store.services = (PortalConfig(name="former", url="https://vpn.example.com"),)
        assert "access_rules_orphaned" in hub.warnings()
        hub.store.services = (evolve(hub.tunnel.config, name="former"),)
        assert "access_rules_orphaned" not in hub.warnings()


@simulated
async def test_a_tunnel_without_rules_closes_the_ports_of_all_members(inner, monkeypatch) -> None:
    hub = Hub(inner, monkeypatch)
    async with hub.running():
        await hub.start()
        for new in ("192.0.2.2", "192.0.2.3"):
            await trio.sleep(3)
            assert hub.tables.closed_ports == hub.ports
            hub.ports |= {(new, 9700)}
        hub.tables.refuses = True
        await trio.sleep(3)
        assert await hub.tunnel.sync_peers(), "it runs on a kernel without nftables"
        assert hub.enforcer.why_ports_open == "Operation not supported"
        hub.steps.clear()  # The link is gone.
        await trio.sleep(3)
        assert not hub.enforcer.why_ports_open


@pytest.mark.trio
async def test_a_pass_that_is_under_way_at_the_end_leaves_no_table(inner, monkeypatch) -> None:
    hub, begun, resumed, done = Hub(inner, monkeypatch), *(threading.Event() for _ in range(3))
    put = hub.tables.put_plain
    monkeypatch.setattr(trio.to_thread, "run_sync", in_real_thread)

    def slowly(ports: frozenset) -> None:
        begun.set()
        resumed.wait()
        put(ports)
        done.set()

    hub.tables.put_plain, hub.tables.close = slowly, lambda: None
    with hub.enforcer.starting():
        async with hub.running():
            await hub.enforcer.apply(None)
            await trio.to_thread.run_sync(begun.wait)
            threading.Timer(0.1, resumed.set).start()
    done.wait()
    assert hub.tables.closed_ports is None


def test_a_members_name_stands_for_all_its_addresses() -> None:
    resolver = SimpleNamespace(known={"one": ("192.0.2.1", "fe80::1%eth0"), "two": ()}.get)
    assert member_ports(["", "one:7", "two:8"], resolver) == {("192.0.2.1", 7), ("fe80::1", 7)}


def test_a_network_that_changes_hands_is_blocked_meanwhile() -> None:
    text = f"[Peer]\nPublicKey = {A}\nAllowedIPs = 10.1.0.0/16\n"
    text += f"[Peer]\nPublicKey = {B}\nAllowedIPs = 10.0.0.1, 10.1.0.7, 10.2.0.7\n"
    peers = {each.public_key: each for each in parse_tunnel_file("[Interface]\n" + text).peers}
    present = {A: evolve(peer(A), networks=frozenset({"10.0.0.1/32", "10.1.0.0/16"}))}
    meanwhile = Restriction.of(TunnelAccess("wg0"), peers, {}).while_changing(peers, present)
    blocked = {ip for ip, group in meanwhile.groups.items() if group is None}
    assert blocked == {"10.0.0.1/32", "10.1.0.7/32"}


@simulated
@pytest.mark.parametrize(("link_seconds", "stays"), [(1.0, False), (60.0, True)])
async def test_at_the_daemons_end_the_table_goes_only_after_the_link(
    inner, monkeypatch, link_seconds, stays
) -> None:
    hub = Hub(inner, monkeypatch)
    hub.tables.close = lambda: None
    async with hub.running():
        await hub.start()
        await trio.sleep(1)
        assert hub.tables.closed_ports
        gone_at = trio.current_time() + link_seconds
        monkeypatch.setattr(enforcer, "link_exists", lambda _: trio.current_time() < gone_at)
    assert bool(hub.tables.closed_ports) == stays
    assert stays or trio.current_time() >= gone_at
