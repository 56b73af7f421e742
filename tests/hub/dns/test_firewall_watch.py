"""A node looks for a closed DNS port only while DNS is on."""

from ipaddress import ip_interface
from unittest.mock import AsyncMock, Mock

import trio

from nefia.api.remarks.dns import DnsDropped, DnsHidesSubdomains, DnsPortClosed
from nefia.base.clock import TrioNodeClock
from nefia.hub.dns import firewall, resolvers
from nefia.hub.dns.firewall.path import Passage
from nefia.services.tenure import TenureManager
from nefia.state.records import TunnelDns

DNS = TunnelDns("wg0", address="10.77.0.1", domain="vpn", upstreams=())
A_WHILE = 3 * resolvers.FIREWALL_SECONDS


async def test_the_watch_sleeps_while_dns_is_off(autojump_clock, nursery, monkeypatch):
    clock = Mock(wraps=TrioNodeClock())
    services = Mock(TenureManager, supervisor=Mock(all=[]))
    node = Mock(node_id="a", services=services, history=Mock(clock=clock))
    applier = node.replica.applier
    applier.applied = trio.Event()
    file = Mock(addresses=[ip_interface("10.77.0.1/24")])
    tunnel = Mock(config=Mock(interface="wg0"), file=AsyncMock(return_value=file), is_up=False)
    monkeypatch.setattr(resolvers, "tunnels_of", lambda node: {"wg0": tunnel})
    monkeypatch.setattr(resolvers, "DnsService", Mock())
    monkeypatch.setattr(firewall, "passages", AsyncMock(return_value=[Passage.CLOSED] * 2))
    monkeypatch.setattr(resolvers, "hidden_subdomains", AsyncMock(return_value=None))

    async def commit(records):
        applier.machine.tunnels.of(TunnelDns).records = records
        applier.applied.set()
        applier.applied = trio.Event()
        await trio.sleep(A_WHILE)

    watch = resolvers.Resolvers(node, clock, guarded=Mock())
    nursery.start_soon(watch.run)
    nursery.start_soon(watch.watch_firewalls)
    for _ in range(2):
        await commit({})
        assert list(watch.remarks()) == []
        clock.reset_mock()
        await trio.sleep(A_WHILE)
        clock.sleep_until.assert_not_called()

        await commit({"wg0": DNS})
        assert list(watch.remarks()) == [DnsPortClosed("wg0", "a", "wg0")]

    tunnel.is_up = True
    await trio.sleep(A_WHILE)
    assert list(watch.remarks()) == [DnsDropped("wg0", "a", "wg0")]
    tunnel.is_up = False
    assert list(watch.remarks()) == []

    firewall.passages.return_value = [Passage.OPEN] * 2
    resolvers.hidden_subdomains.side_effect = lambda node, dns: DnsHidesSubdomains(
        dns.service, node.node_id, "wiki.example.com"
    )
    await trio.sleep(A_WHILE)
    assert list(watch.remarks()) == [DnsHidesSubdomains("wg0", "a", "wiki.example.com")]
