"""A hub keeps the settings of its hooks, restores lost ones, and remembers all its peers."""

import re

import pytest

from nefia.base.errors import ServiceFailed
from nefia.hub.link import forwarding
from nefia.hub.link.endpoints import HANDSHAKE_SECONDS, EndpointRecorder
from nefia.hub.service import POLL_SECONDS
from nefia.state.commands import RecordSightings, SetKeyDisabled
from nefia.state.records import PeerSighting
from nefia.state.tunnels import peers as tunnels
from tests.hub.fake_tunnel import A, B, C, FakeStore, peer, simulated, started, watch
from tests.hub.fake_tunnel import inner as inner
from tests.hub.hooked_link import link as link
from tests.hub.hooked_link import with_post_up
from tests.lab.tunnels import write_tunnel
from tests.state.peers import add, key, remove

SECRET = key("secret")


@simulated
async def test_post_up_finds_peers_and_routes_and_no_peer_is_called_before_it(inner, link):
    found = {}
    inner.config.config.write_text(inner.config.config.read_text() + "AllowedIPs = 10.8.0.0/16\n")
    with_post_up(inner, lambda: found.update(dump=link.dump, routes={*link.routes}))
    await started(inner, link, FakeStore(**{A: "192.0.2.1:7"}))
    assert "10.8.0.0/16" in found["routes"]
    assert re.findall(r"\t(\S+)$", found["dump"], re.MULTILINE) == ["off"] * 4
    assert [link.has(each, "PersistentKeepalive") for each in (A, B, C)] == ["8", "off", "3"]
    assert link.has(A, "Endpoint") == "192.0.2.1:7"


@simulated
async def test_settings_of_a_hook_stay_in_force(inner, link):
    def hook():
        link.private_key = key("hub")
        link.set(A, PresharedKey=SECRET, AllowedIPs="10.77.0.11/32,10.77.0.13/32")
        link.set(C, AllowedIPs="(none)")
        link.set(key("new"), AllowedIPs="10.9.0.0/16", PersistentKeepalive="5")
        del link.peers[B]
        link.routes.discard("10.77.0.0/24")

    with_post_up(inner, hook)
    store = FakeStore()
    tunnel = await started(inner, link, store)
    add(store.driver, "A", allowed_ips=("10.77.0.11/32",))  # as an import does
    await tunnel.reload()
    link.set(A, PresharedKey="(none)")  # as wg syncconf does
    await watch(tunnel, 1)
    assert link.peers.keys() == {A, C, key("new")}
    assert link.has(A, "PresharedKey") == SECRET
    assert link.has(A, "AllowedIPs") == "10.77.0.11/32,10.77.0.13/32"
    assert link.routes == set()
    assert (await tunnel.file()).private_key == key("hub")
    link.told.clear()
    await watch(tunnel, 2 * POLL_SECONDS)
    assert link.told == []
    assert not tunnel.status().warning


@simulated
@pytest.mark.parametrize("has_spoken", [True, False])
async def test_a_session_from_before_the_preshared_key_is_ended(inner, link, has_spoken):
    with_post_up(inner, lambda: link.set(A, PresharedKey=SECRET, rx=str(int(has_spoken))))
    await started(inner, link)
    assert (f"wg set wg0 peer {A} remove" in link.told) == has_spoken
    assert (link.has(A, "PresharedKey"), link.has(A, "rx")) == (SECRET, "0")


@simulated
@pytest.mark.parametrize("how", ["removed", "disabled"])
async def test_no_hook_lets_a_blocked_key_in(inner, link, how):
    with_post_up(inner, lambda: link.set(A, PresharedKey=SECRET, AllowedIPs="10.77.0.11/32"))
    store = FakeStore()
    remove(store.driver, "A") if how == "removed" else store.driver.do(SetKeyDisabled(A, True))
    tunnel = await started(inner, link, store)
    assert A not in link.peers
    store.driver.do(SetKeyDisabled(A, False))
    await tunnel.sync_peers()
    assert link.peers.get(A, {}).get("PresharedKey") == (SECRET if how == "disabled" else None)


@simulated
@pytest.mark.parametrize("sets_keys", [True, False])
async def test_a_hook_for_all_peers_finds_a_disabled_one(inner, link, sets_keys):
    def hook():
        assert link.has(A, "AllowedIPs") == "(none)"
        assert link.has(A, "PresharedKey") != "(none)", "one that its client cannot have"
        for each in link.peers if sets_keys else ():
            link.set(each, PresharedKey=SECRET)

    with_post_up(inner, hook)
    store = FakeStore()
    store.driver.do(SetKeyDisabled(A, True))
    tunnel = await started(inner, link, store)
    store.driver.do(SetKeyDisabled(A, False))
    await tunnel.sync_peers()
    assert link.has(A, "PresharedKey") == (SECRET if sets_keys else "A" * 43 + "=")
    assert link.has(A, "AllowedIPs") == "10.77.0.11/32"


@simulated
async def test_a_hook_takes_nothing_from_the_peers_of_the_cluster(inner, link):
    """It cannot give their network to a removed key, nor undo them by loading the file again."""

    def hook():
        link.set(key("old"), AllowedIPs="10.8.0.0/16")
        link.set(key("new"), AllowedIPs="(none)")
        del link.peers[key("laptop")]

    with_post_up(inner, hook)
    store = FakeStore()
    remove(store.driver, "old")
    add(store.driver, "new", allowed_ips=("10.8.0.0/16",))
    add(store.driver, "laptop")
    await started(inner, link, store)
    assert link.peers.keys() == {A, B, C, key("new"), key("laptop")}
    assert link.has(key("new"), "AllowedIPs") == "10.8.0.0/16"


@simulated
async def test_a_failing_hook_shows_no_key(inner, link):
    def hook():
        raise ServiceFailed(f"syntax error near `echo {SECRET}'")

    with_post_up(inner, hook)
    with pytest.raises(ServiceFailed, match=r"near `echo \(key\)'"):
        await started(inner, link)


@simulated
async def test_a_keepalive_waits_for_an_endpoint(inner, link, tmp_path):
    write_tunnel(tmp_path, {}, {"PublicKey": A, "PersistentKeepalive": "15"})
    tunnel = await started(inner, link)
    await tunnel.sync_peers()
    assert (link.has(A, "PersistentKeepalive"), len(link.told)) == ("off", 1)
    link.set(A, Endpoint="192.0.2.1:7", handshake="5")
    for _ in range(2):
        await tunnel.sync_peers()
    assert (link.has(A, "PersistentKeepalive"), len(link.told)) == ("15", 2)


@simulated
@pytest.mark.parametrize("lost", ["10.8.0.0/16", "fd08::/64", "10.77.0.0/24"])
async def test_a_deleted_route_returns(inner, link, lost):
    store = FakeStore()
    add(store.driver, "site", allowed_ips=("10.8.0.0/16", "fd08::/64"))
    tunnel = await started(inner, link, store)
    link.routes.remove(lost)
    link.refused_routes.add(lost)
    await watch(tunnel, 1)
    assert f"{lost} cannot be routed into the tunnel" in tunnel.status().warning
    link.refused_routes.clear()
    await watch(tunnel, 1)
    assert lost in link.routes
    assert not tunnel.status().warning


@simulated
@pytest.mark.parametrize(
    ("network", "switch", "warns"),
    [
        ("10.8.0.0/16", "0", True),
        ("10.8.0.0/16", "1", False),
        ("10.8.0.1/32", "0", True),
        ("10.77.0.9/32", "0", False),
    ],
)
async def test_routed_peers_need_forwarding(inner, link, monkeypatch, network, switch, warns):
    directory = inner.config.config.with_name("net") / "ipv4/conf/wg0"
    directory.mkdir(parents=True)
    (directory / "forwarding").write_text(f"{switch}\n")
    monkeypatch.setattr(forwarding, "SYSCTLS", directory.parents[2])
    store = FakeStore()
    add(store.driver, "site", allowed_ips=(network,))
    tunnel = await started(inner, link, store)
    await watch(tunnel, 1)
    assert ("set net.ipv4.ip_forward to 1" in tunnel.status().note) == warns
    assert not tunnel.status().warning, "only the hub may need to reach that network"
    with_post_up(inner, lambda: None, "iptables -t nat -A POSTROUTING -j MASQUERADE")
    tunnel = await started(inner, link, store)
    await watch(tunnel, 1)
    assert ("set net.ipv4.ip_forward to 1" in tunnel.status().warning) == (switch == "0")


@simulated
async def test_status_warns_before_the_limit(inner, link, monkeypatch):
    monkeypatch.setattr(tunnels, "MAX_LIVE_NETWORKS", 5)
    store = FakeStore()
    add(store.driver, "a")
    tunnel = await started(inner, link, store)
    assert not tunnel.status().warning
    add(store.driver, "b")
    assert "the tunnels have 4 of at most 5 networks" in tunnel.status().warning


async def test_all_endpoints_are_remembered():
    store = FakeStore()
    recorder = EndpointRecorder(store)
    peers = [peer(key(str(number))) for number in range(1001)]
    await recorder.update(peers, {each.public_key for each in peers}, 0)
    assert len(store.sightings()) == len(peers)
    assert not recorder.problem


@simulated
async def test_sightings_replace_old_endpoints_and_cost_few_writes(inner, link):
    store = FakeStore(**{A: "192.0.2.9:9", B: "192.0.2.8:8"})
    recorder = EndpointRecorder(store)

    async def hears(now, endpoint, handshake):
        await recorder.update([peer(A, endpoint, handshake)], {A, B}, now)
        return store.sightings()[A].endpoint, store.sightings()[A].handshake

    assert await hears(0, "192.0.2.1:1", 100) == ("192.0.2.1:1", 100)
    assert await hears(3, "192.0.2.1:1", 220) == ("192.0.2.1:1", 100)
    assert await hears(HANDSHAKE_SECONDS, "192.0.2.1:1", 220) == ("192.0.2.1:1", 220)
    assert await hears(HANDSHAKE_SECONDS + 3, "192.0.2.1:2", 220) == ("192.0.2.1:2", 220)
    assert store.known == {B: "192.0.2.8:8"}
    await started(inner, link, store)
    assert [link.has(each, "Endpoint") for each in (A, B)] == ["192.0.2.1:2", "192.0.2.8:8"]
    await recorder.update([], {B}, 0)
    assert store.sightings() == {}


async def test_the_sightings_of_a_renamed_tunnel_are_purged():
    store = FakeStore()
    sightings = [PeerSighting(name, A, "192.0.2.1:1", 1) for name in ("former", "other")]
    store.driver.do(RecordSightings(tuple(sightings)))
    await EndpointRecorder(store).update([peer(A)], {A}, 0)
    assert set(store.driver.machine.tunnels.sightings.records) == {("wg0", A), ("other", A)}


@simulated
@pytest.mark.parametrize(("changed", "keepalive"), [(C, "off"), (B, "3")])
async def test_a_hook_can_turn_a_keepalive_off(inner, link, changed, keepalive):
    line = f"wg set %i peer {changed} persistent-keepalive off"
    with_post_up(inner, lambda: link.set(changed, PersistentKeepalive="off"), line)
    tunnel = await started(inner, link)
    await tunnel.reload()
    assert link.has(C, "PersistentKeepalive") == keepalive
