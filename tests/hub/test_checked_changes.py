"""What a hub checks when its file changes, when it starts, and when a change is partly refused."""

import errno
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import Conflict, ServiceFailed
from nefia.config.schema.services import CommandConfig, WireguardConfig
from nefia.hub import feature, service
from nefia.hub.access import events, tables
from nefia.hub.access.kernel_check import KernelCheck
from nefia.hub.actions import peer_import
from nefia.hub.dns import dnsmasq
from nefia.hub.dns import service as dns_service
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.peers.replicated_state import registry_of
from nefia.hub.standby import stay_prepared
from nefia.hub.tunnel_changes import TunnelChanges
from nefia.state.commands import AddTunnelPeer, AddTunnelPeerV4
from nefia.state.records import TunnelAccess
from tests.state.dying import at_level
from tests.state.peers import key

INTERFACE = "[Interface]\nAddress = 10.77.0.1/24\n"
LAPTOP = f"[Peer]\nPublicKey = {key('laptop')}\nAllowedIPs = 10.77.0.2/32\n"
WG0 = WireguardConfig(name="wg0", config=Path("wg0.conf"))


def replica_of(driver, **addresses):
    members = [SimpleNamespace(id=name, address=it) for name, it in addresses.items()]
    log = SimpleNamespace(configuration=SimpleNamespace(members=members))
    return SimpleNamespace(applier=driver, raft=SimpleNamespace(log=log))


def test_the_registry_knows_the_members_that_have_an_address():
    registry = registry_of(replica_of(at_level(), n1="10.0.0.1:9700", n2="n2.example:9700"))
    assert registry.members == {"10.0.0.1/32": "n1"}


async def test_an_edit_is_compared_with_the_file_that_was_loaded(tmp_path):
    driver = at_level()
    driver.do(AddTunnelPeer("wg0", "laptop", key("laptop"), ("10.77.0.2/32",)))
    path = tmp_path / "wg0.conf"
    path.write_text(INTERFACE + LAPTOP)
    services = [WireguardConfig(name="wg0", config=path), CommandConfig(name="a", run=("a",))]
    changes = TunnelChanges(replica_of(driver))
    await changes.check((), services, {"wg0": INTERFACE.encode()})
    await changes.note_loaded(services)

    await changes.check(services, services, {})
    with pytest.raises(Conflict, match="takes nothing from laptop"):
        await changes.check(services, services, {"wg0": INTERFACE.encode()})
    path.write_text(INTERFACE)
    with pytest.raises(Conflict, match="takes nothing from laptop"):
        await changes.check(services, services, {})
    path.write_text("a typo")
    await changes.check(services, services, {})

    driver.machine.tunnels.access.table.store(TunnelAccess("old"))
    with pytest.raises(Conflict, match="would reach everything"):
        await changes.check((), services, {})


@pytest.mark.parametrize("has_guard", [True, False])
def test_only_a_node_with_a_guard_checks_its_kernel_and_stays_prepared(has_guard):
    site = Mock(has_guard=has_guard, clock=Mock(now=lambda: 0))
    hub = feature.HubServices(site)
    hub.configure([WG0])
    started = [each.args for each in site.nursery.start_soon.call_args_list]
    assert ((stay_prepared, site.node, site.clock) in started) == has_guard
    assert ("nftables of wg0" in [each.name for each in hub.conditions([WG0])]) == has_guard
    site.node.change_checks.append.assert_called_once_with(hub._changes.check)
    assert (hub._changes.note_loaded, [WG0]) in started


@pytest.mark.parametrize(("uid", "probes"), [(0, 1), (1000, 0)])
async def test_the_kernel_is_probed_only_by_root_and_until_it_has_passed(monkeypatch, uid, probes):
    monkeypatch.setattr("os.geteuid", lambda: uid)
    monkeypatch.setattr(tables, "probe", probe := Mock())
    enforcers = SimpleNamespace(of=lambda _: SimpleNamespace(why_ports_open=""))
    services = [CommandConfig(name="a", run=("a",)), WG0]
    [condition] = KernelCheck(enforcers, TrioNodeClock()).conditions(services)
    assert [await condition.ask(), await condition.ask()] == ["", ""]
    assert probe.call_count == probes


@pytest.mark.parametrize(("owner", "starts"), [("wg1", True), ("renamed", False)])
async def test_a_new_tunnel_starts_open_only_beside_rules_that_have_their_tunnel(
    monkeypatch, owner, starts
):
    monkeypatch.setattr(service, "last_sightings", lambda _: {})
    configured = [WG0, WireguardConfig(name="wg1", config=Path("wg1.conf"))]
    store = Mock(registry=lambda: Mock(access={owner: None}), configured=lambda: configured)
    tunnel = SimpleNamespace(config=WG0, store=store, _enforcer=AsyncMock())
    if starts:
        await service.Tunnel._restrict(tunnel)
        tunnel._enforcer.apply.assert_awaited_once_with(None)
    else:
        with pytest.raises(ServiceFailed, match="belong to the name renamed"):
            await service.Tunnel._restrict(tunnel)


def test_openings_beyond_the_last_event_are_marked(monkeypatch):
    monkeypatch.setattr(
        events, "_clauses", lambda labels, _: [events._Clause(it, []) for it in labels]
    )
    monkeypatch.setattr(events, "MAX_OPENINGS_BYTES", 1)
    monkeypatch.setattr(events, "MAX_OPENING_EVENTS", 2)
    two, three = ([(list(labels), None)] for labels in ("ab", "abc"))
    first = events.AccessOpened("wg0", "a")
    assert events.opened_by_groups("wg0", two) == [first, events.AccessOpened("wg0", "b")]
    last = events.AccessOpened("wg0", "b; and more")
    assert events.opened_by_groups("wg0", three) == [first, last]


def test_an_import_leaves_out_a_peer_that_collides_with_an_earlier_one():
    first, second = (AddTunnelPeerV4("wg0", it, key(it), ("10.77.0.2/32",)) for it in "ab")
    directory = SimpleNamespace(registry=PeerRegistry({}, 0, None, {}))
    _, accepted, refusals = peer_import._try([first, second], directory)
    assert accepted == [first]
    assert "10.77.0.2/32" in refusals[key("b")]


async def test_the_files_of_dnsmasq_are_for_its_installed_version(monkeypatch):
    written = {}
    monkeypatch.setattr(dnsmasq, "remove", id)
    monkeypatch.setattr(dnsmasq, "write", lambda _, files: written.update(files))
    monkeypatch.setattr(dnsmasq, "options_file", lambda version: f"options of {version}")
    monkeypatch.setattr(dnsmasq, "order_option", lambda _: "")
    monkeypatch.setattr(dnsmasq, "hosts_file", Mock())
    monkeypatch.setattr(dnsmasq, "servers_file", lambda *given: f"servers of {given[-1]}")
    for name in ("PeerDirectory", "Names", "published_names"):
        monkeypatch.setattr(dns_service, name, Mock())
    monkeypatch.setattr(dns_service.DnsService, "_in_order", Mock())
    monkeypatch.setattr(dns_service.port, "why_taken", lambda _: "the port is taken")
    tunnel = Mock(config=WG0, in_force=(Mock(addresses=()), Mock()))
    dns = dns_service.DnsService(tunnel, Mock(), Mock(), Mock(), Mock(), Mock(), TrioNodeClock())

    missing = OSError(errno.ENOENT, "No such file or directory")
    monkeypatch.setattr(dnsmasq, "installed_version", Mock(side_effect=[missing, (2, 80)]))
    with pytest.raises(ServiceFailed, match="dnsmasq does not run"):
        await dns.start(None)
    with pytest.raises(ServiceFailed, match="the port is taken"):
        await dns.start(None)
    assert written[dnsmasq.OPTIONS] == "options of (2, 80)"
    assert written[dnsmasq.SERVERS] == "servers of (2, 80)"
