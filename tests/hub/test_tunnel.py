"""The tunnel service against a fake wg and ip: its peers, routes and recorded endpoints."""

import json
import re
import shutil
import socket
from itertools import permutations
from pathlib import Path

import msgspec
import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from nefia.base.errors import ServiceFailed
from nefia.base.execute import execute
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.link import endpoints
from nefia.hub.link.device import PeerStatus, parse_dump
from nefia.hub.link.routes import routed_networks
from nefia.hub.service import (
    COMMAND_TIMEOUT_SECONDS,
    HUNG_SECONDS,
    LAST_ENDPOINT_SECONDS,
    MAX_SHOWN_PEERS,
    POLL_SECONDS,
)
from nefia.services.interface import Tenure
from nefia.state.commands import AdvanceTime
from nefia.state.migrations.vpn_restores import replaced_by
from nefia.state.records import PeerSighting
from nefia.tls.tunnel_keys import seal
from tests.hub.fake_tunnel import (
    DUMP,
    A,
    B,
    C,
    FakeGuardService,
    FakeStore,
    FakeTools,
    edit,
    peer,
    simulated,
    started,
    watch,
)
from tests.hub.fake_tunnel import inner as inner
from tests.lab.tunnels import write_tunnel
from tests.state.peers import add, key, remove


async def remember(store: FakeStore, peers: list[PeerStatus]) -> None:
    await endpoints.EndpointRecorder(store).update(peers, {each.public_key for each in peers}, 0)


def test_a_dump_is_read_without_its_secrets() -> None:
    peers = [*parse_dump(DUMP.replace(f"{B}\t(none)", f"{B}\tsecret=")).values()]
    assert [msgspec.to_builtins(peer.traffic("a")) for peer in peers] == [
        {
            "name": "a",
            "public_key": A,
            "endpoint": "192.0.2.7:4711",
            "latest_handshake": "2023-11-14T22:13:20Z",
            "received_bytes": 532,
            "sent_bytes": 476,
        },
        {
            "name": "a",
            "public_key": B,
            "endpoint": "[2001:db8::7]:9",
            "latest_handshake": None,
            "received_bytes": 0,
            "sent_bytes": 148,
        },
        {
            "name": "a",
            "public_key": C,
            "endpoint": None,
            "latest_handshake": None,
            "received_bytes": 0,
            "sent_bytes": 0,
        },
    ]
    assert "private" not in repr(peers)
    assert "secret" not in repr(peers)


def test_no_interface_has_no_peers() -> None:
    assert parse_dump("") == {}


@pytest.mark.skipif(shutil.which("wg") is None, reason="needs wg")
async def test_wg_reports_a_missing_interface() -> None:
    with pytest.raises(OSError, match="wg: Unable to access"):
        await execute(("wg", "show", "no-such-link", "dump"), "")


async def test_a_new_endpoint_is_remembered_once() -> None:
    store, other = FakeStore(), peer(B, "192.0.2.8:1")
    for _ in range(2):
        await remember(store, [peer(A), other])
    await remember(store, [peer(A, "192.0.2.7:2"), other])
    assert [[each.endpoint for each in change] for change in store.changes] == [
        ["192.0.2.7:1", "192.0.2.8:1"],
        ["192.0.2.7:2"],
    ]


async def test_only_a_handshake_shows_where_a_peer_is() -> None:
    """An endpoint that this leader has set itself, and is only trying, is not new information."""
    store = FakeStore(**{A: "192.0.2.1:1"})
    await remember(store, [peer(A, "192.0.2.9:9", handshake=0), peer(B, "")])
    assert store.changes == []


async def test_a_removed_peer_is_forgotten_but_not_one_that_wg_has_lost() -> None:
    store = FakeStore(**{A: "192.0.2.7:1", "gone=": "192.0.2.9:1"})
    await endpoints.EndpointRecorder(store).update([], {A}, 0)
    assert store.changes == [("gone=", "")]


async def test_a_refused_change_is_retried_next_time() -> None:
    store = FakeStore(**{"gone=": "192.0.2.9:1"})
    for store.refuses in (True, False):
        await remember(store, [])
    assert store.changes == [("gone=", "")]


@pytest.mark.parametrize(
    "said", ["1.2.3.4:5\nAllowedIPs=::/0", "example.org:1", "1.2.3:4", "1.2.3.4:70000", "[::1%x]:1"]
)
@simulated
async def test_an_invalid_endpoint_never_reaches_wg(inner: FakeGuardService, said: str) -> None:
    tools = FakeTools()
    await started(inner, tools, FakeStore(**{A: "192.0.2.1:7", B: said}))
    assert re.findall(r"Endpoint=(\S+)", tools.told[0]) == ["192.0.2.1:7", "192.0.2.3:7"]


@pytest.mark.parametrize(
    ("table", "routes"),
    [("auto", {"10.0.0.0/8"}), ("off", set()), ("7", {"10.0.0.2/32", "10.0.0.0/8", "::/0"})],
)
def test_routes_are_those_of_wg_quick(table: str, routes: set[str]) -> None:
    own = f"[Interface]\nAddress = 10.0.0.1/24\nTable = {table}\n"
    hub = parse_tunnel_file(own + "[Peer]\nAllowedIPs = 10.0.0.2, 10.0.0.0/8, ::/0")
    assert routed_networks(hub, hub.peers) == routes


@simulated
async def test_peers_come_with_their_endpoints_and_keepalives(inner: FakeGuardService) -> None:
    tools = FakeTools()
    known = {B: "[2001:db8::1]:7", C: "192.0.2.3:8", "gone=": "192.0.2.1:7"}
    await started(inner, tools, FakeStore(**known))
    [told] = tools.told
    assert told.replace(f" PresharedKey={'A' * 43}=", "").split(" [Peer] PublicKey=") == [
        "wg addconf wg0 /dev/stdin",
        f"{B} Endpoint=[2001:db8::1]:7 PersistentKeepalive=8",
        f"{C} AllowedIPs=10.77.0.13/32 Endpoint=192.0.2.3:8 PersistentKeepalive=3",
        f"{A} AllowedIPs=10.77.0.11/32 PersistentKeepalive=off",
    ]


@simulated
@pytest.mark.parametrize("newest_first", [*permutations([A, B, C])])
async def test_the_peers_that_were_heard_last_are_called_first(inner, newest_first):
    tools, store = FakeTools(), FakeStore()
    newest, older, oldest = newest_first
    store.known[oldest] = store.known[older] = "192.0.2.9:9"  # The older form has no time.
    await store.record([PeerSighting("wg0", older, "192.0.2.1:1", 1000)])
    await store.record([PeerSighting("wg0", newest, "192.0.2.2:2", 2000)])
    await started(inner, tools, store)
    [told] = tools.told
    assert re.findall(r"PublicKey=(\S+) .*?Endpoint=(\S+)", told) == [
        (newest, "192.0.2.2:2"),
        (older, "192.0.2.1:1"),
        (oldest, "192.0.2.9:9"),
    ]


@simulated
async def test_a_tunnel_is_watched_while_it_runs(inner: FakeGuardService) -> None:
    store, tools = FakeStore(), FakeTools()
    tunnel = await started(inner, tools, store)
    await watch(tunnel, 2.5 * POLL_SECONDS)
    assert len(tools.asked) == 3
    assert store.sightings()[A].endpoint == "192.0.2.7:4711"
    assert tunnel.status().lease_in_kernel is True
    assert tunnel.status().peer_count == 3
    await tunnel.reload()
    assert len(tools.told) == 1, "nobody is touched again"
    inner.ends.set()
    assert (await tunnel.failed()).message == "it has ended"
    await tunnel.stop("so it is wanted")
    tunnel.fence()
    assert inner.calls == ["start", "stop so it is wanted", "fence"]


@simulated
async def test_status_has_those_heard_last(inner: FakeGuardService, tmp_path: Path) -> None:
    count = MAX_SHOWN_PEERS + 50
    write_tunnel(tmp_path, {}, *({"PublicKey": key(str(n))} for n in range(count)))
    tools = FakeTools(
        "".join(f"\n{key(str(n))}\t-\t(none)\t-\t{n}\t0\t0\toff" for n in range(count))
    )
    tunnel = await started(inner, tools)
    await watch(tunnel, 1)
    status = json.loads(msgspec.json.encode(tunnel.status()))
    assert (status["peer_count"], len(status["peers"])) == (count, MAX_SHOWN_PEERS)
    assert status["peers"][0]["public_key"] == key(str(count - 1))


@simulated
@pytest.mark.parametrize("how", ["hangs", "fails"])
async def test_a_wg_that_does_not_answer_is_asked_again(inner: FakeGuardService, how: str) -> None:
    store, tools = FakeStore(), FakeTools()
    tunnel = await started(inner, tools, store)
    setattr(tools, how, True)
    await watch(tunnel, COMMAND_TIMEOUT_SECONDS + POLL_SECONDS + 0.1)
    again = POLL_SECONDS + (COMMAND_TIMEOUT_SECONDS if how == "hangs" else 0.0)
    assert tools.asked[1] - tools.asked[0] == pytest.approx(again)
    assert store.changes == []


@simulated
@pytest.mark.parametrize(
    ("is_asked", "has_lease", "warnings"), [(True, True, 0), (True, False, 1), (False, False, 0)]
)
async def test_without_a_lease_in_the_kernel_there_is_one_warning(
    inner: FakeGuardService, is_asked: bool, has_lease: bool, warnings: int
) -> None:
    inner.is_asked, inner.has_lease = is_asked, has_lease
    with capture_logs() as logs:
        await watch(await started(inner, FakeTools()), 3.5 * POLL_SECONDS)
    assert [log["event"] for log in logs] == ["no_lease_in_kernel"] * warnings


@simulated
async def test_only_the_endpoint_changes_without_a_restart(inner: FakeGuardService) -> None:
    tunnel = await started(inner, FakeTools())
    assert tunnel.adopt(evolve(tunnel.config, endpoint="vpn.example.com:51820"))
    assert not tunnel.adopt(evolve(tunnel.config, keepalive=3.0))
    assert (tunnel.config.endpoint, tunnel.config.keepalive) == ("vpn.example.com:51820", 7.5)


@simulated
async def test_a_changed_interface_section_needs_a_restart(inner: FakeGuardService) -> None:
    tunnel = await started(inner, FakeTools())
    path = tunnel.config.config
    path.write_text(path.read_text() + "# A comment changes nothing.\n")
    assert await tunnel.refresh()
    path.write_text(path.read_text().replace("[Interface]\n", "[Interface]\nMTU = 1300\n"))
    assert not await tunnel.refresh()


@simulated
async def test_a_file_with_a_mistake_does_not_come_to_wg(inner: FakeGuardService) -> None:
    tools = FakeTools()
    tunnel = await started(inner, tools)
    tunnel.config.config.write_text("[Interface]\nPrivateKey = half a secret\n")
    with pytest.raises(ServiceFailed, match="has a privatekey that is not a key") as caught:
        await tunnel.reload()
    assert "half" not in caught.value.message
    assert len(tools.told) == 1


def dump_line(name: str) -> str:
    return f"{key(name)}\t(none)\t(none)\t-\t0\t0\t0\toff\n"


@simulated
@pytest.mark.parametrize("is_removed", [True, False])
@pytest.mark.parametrize("service", ["wg0", "renamed"])
async def test_a_removed_key_never_comes_to_wg(
    inner: FakeGuardService, tmp_path: Path, is_removed: bool, service: str
) -> None:
    """That holds however the file writes the key."""
    inner.config = WireguardConfig(name=service, config=tmp_path / "wg0.conf")
    write_tunnel(tmp_path, {}, {"PublicKey": A, "publickey": " ".join(key("stolen"))})
    store, tools = FakeStore(**{key("stolen"): "192.0.2.1:7"}), FakeTools("\n")
    if is_removed:
        remove(store.driver, "stolen")
    tunnel = await started(inner, tools, store)
    await tunnel.reload()
    assert (key("stolen") in "".join(tools.told)) != is_removed
    assert ("still names stolen" in tunnel.status().note) == is_removed


@simulated
async def test_peers_come_and_expire_at_once_and_no_other_is_touched(
    inner: FakeGuardService,
) -> None:
    store, tools = FakeStore(), FakeTools()
    tunnel = await started(inner, tools, store)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch, tunnel, POLL_SECONDS / 2)
        await trio.sleep(0.1)
        add(store.driver, "guest", allowed_ips=("10.8.0.0/16",), lifetime_ms=5)
        await trio.sleep(0.5)
        tools.dump += dump_line("guest")
        store.driver.wait(5)
        store.driver.do(AdvanceTime())
    _, routed, added, removed, unrouted = tools.told
    assert routed.endswith("route add 10.8.0.0/16 dev wg0 table main")
    assert (added.count("[Peer]"), key("guest") in added) == (1, True)
    assert removed == f"wg set wg0 peer {key('guest')} remove"
    assert "route del 10.8.0.0/16" in unrouted


@simulated
async def test_a_peer_added_from_outside_is_removed_and_a_failure_is_reported(
    inner: FakeGuardService,
) -> None:
    tools = FakeTools(DUMP + dump_line("stolen"))
    tunnel = await started(inner, tools)
    tools.fails = True
    assert not await tunnel.sync_peers()
    assert "its peers cannot be set" in tunnel.status().warning
    tools.fails = False
    await watch(tunnel, 1)
    assert tools.told[-1] == f"wg set wg0 peer {key('stolen')} remove"
    assert not tunnel.status().warning


@simulated
async def test_a_peer_that_cannot_be_served_does_not_affect_the_others(
    inner: FakeGuardService, tmp_path: Path
) -> None:
    twin = {"PublicKey": A, "AllowedIPs": "10.0.0.2"}
    write_tunnel(tmp_path, {"PrivateKey": key("hub")}, twin)
    store, tools = FakeStore(), FakeTools()
    store.members = {"10.8.0.4/32": "node-4"}
    for name, hub, owner in (("a", "hub", "a"), ("old", "other", "old"), ("thief", "hub", "a")):
        add(store.driver, name, sealed_key=seal(key("psk"), hub_key=key(hub), peer_key=key(owner)))
    add(store.driver, "site", allowed_ips=("10.8.0.0/16",))
    tunnel = await started(inner, tools, store)
    status = json.loads(msgspec.json.encode(tunnel.status()))
    assert [n for n in ("a", "old", "site") if tunnel.is_left_out(key(n))] == ["old", "site"]
    assert status["peer_count"] == 2
    assert f"PublicKey={key('a')} PresharedKey={key('psk')}" in tools.told[-1]
    assert tools.told[-1].count("10.0.0.2/32") == 1
    assert "10.8.0.0" not in "".join(tools.told)
    assert "site is not admitted: its networks include the member node-4" in status["warning"]


@simulated
async def test_no_host_name_comes_to_wg(
    inner: FakeGuardService, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts: dict[str, str] = {}
    real, tools = socket.getaddrinfo, FakeTools()

    def find(host: str, port: str, **_: object) -> object:
        return real(hosts.get(host, host), port, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", find)
    tunnel = await started(inner, tools)
    edit(tunnel, "192.0.2.3", "branch.example")
    await tunnel.start(Tenure("n1", "c", 1, "it was elected"))
    await watch(tunnel, 1)
    assert "branch.example:7 cannot be resolved" in tunnel.status().warning
    hosts["branch.example"] = "2001:db8::9"
    await watch(tunnel, 1)
    assert tools.told[-1].endswith("Endpoint=[2001:db8::9]:7 PersistentKeepalive=3")
    hosts["branch.example"] = "192.0.2.9"
    await tunnel.reload()
    assert "Endpoint=192.0.2.9:7" in tools.told[-1]
    assert "branch" not in f"{tools.told}{tunnel.status()}"


@simulated
async def test_a_route_that_is_refused_is_reported_and_retried(inner: FakeGuardService) -> None:
    store, tools = FakeStore(), FakeTools()
    add(store.driver, "site", allowed_ips=("10.8.0.0/16", "10.9.0.1/32"))
    tools.refused_routes.add("10.8.0.0/16")
    tunnel = await started(inner, tools, store)
    assert "wg0: 10.8.0.0/16 cannot be routed into the tunnel" in tunnel.status().warning
    tools.refused_routes.clear()
    await tunnel.sync_peers()
    assert "ip -force -batch - route add 10.8.0.0/16 dev wg0 table main" in tools.told
    assert not tunnel.status().warning


@simulated
async def test_settings_that_another_program_removes_from_peers_are_restored(
    inner: FakeGuardService,
) -> None:
    store, tools = (
        FakeStore(**{key("laptop"): "192.0.2.5:5"}),
        FakeTools(DUMP.replace("0.11/32", "0.0/24")),
    )
    add(store.driver, "laptop")
    tunnel = await started(inner, tools, store)
    tools.told.clear()
    await watch(tunnel, 1)
    _, laptop, other = tools.told[0].split("[Peer]")
    assert f"Endpoint={store.known[key('laptop')]}" in laptop
    assert "AllowedIPs=10.77.0.11/32" in other


@simulated
async def test_two_peers_of_the_file_do_not_take_turns_at_an_address(
    inner: FakeGuardService,
) -> None:
    tools = FakeTools()
    tunnel = await started(inner, tools)
    edit(tunnel, "10.77.0.11", "10.77.0.11, 10.77.0.13")
    await tunnel.reload()
    assert len(tools.told) == 1
    assert "has the same address as peer-10.77.0.13" in tunnel.status().warning
    assert not tunnel.is_left_out(A)
    edit(tunnel, "10.77.0.11, ", "")
    await tunnel.reload()
    assert tunnel.is_left_out(A), "it has no address left"


@simulated
async def test_a_reload_claims_nothing_that_takes_a_restart(inner: FakeGuardService) -> None:
    tunnel = await started(inner, FakeTools())
    before = await tunnel.file()
    edit(tunnel, "10.77.0.1/24", "10.78.0.1/24\nListenPort = 7")
    await tunnel.reload()
    assert await tunnel.file() == before
    assert "run nefia service restart" in tunnel.status().warning


@simulated
async def test_the_file_counts_again_when_an_import_is_undone(
    inner: FakeGuardService, tmp_path: Path
) -> None:
    write_tunnel(tmp_path, {}, {"PublicKey": key("imported")})
    store, tools = FakeStore(), FakeTools()
    for name in ("imported", "added"):
        add(store.driver, name)
    store.driver.machine.tunnels = replaced_by(store.driver.machine.tunnels, (), level=2, now=0)
    await started(inner, tools, store)
    assert (key("imported") in tools.told[-1], key("added") in tools.told[-1]) == (True, False)


@simulated
@pytest.mark.parametrize("how", ["hangs", "fails"])
async def test_only_an_interface_that_hangs_is_given_up(inner: FakeGuardService, how: str) -> None:
    tools, said = FakeTools(), ""
    tunnel = await started(inner, tools)
    setattr(tools, how, True)
    with trio.move_on_after(2 * HUNG_SECONDS):
        said = (await tunnel.failed()).message
    assert ("wg0 hangs" in said) == ("fence" in inner.calls) == (how == "hangs")


@simulated
async def test_a_truncated_file_costs_only_the_faulty_peer(inner: FakeGuardService) -> None:
    tools = FakeTools()
    tunnel = await started(inner, tools)
    path = tunnel.config.config
    for text, said in (("", "is empty"), (path.read_text().replace(B, "cut"), "no PublicKey")):
        path.write_text(text)
        with pytest.raises(ServiceFailed, match=said):
            await tunnel.reload()
    assert len(tools.told) == 1
    await tunnel.start(Tenure("n1", "c", 1, "it was elected"))
    assert tools.told[-1].count("[Peer]") == 2
    assert tunnel.is_left_out("cut")


@simulated
@pytest.mark.parametrize("handshake", [0, 1])
async def test_a_silent_peer_falls_back_to_the_endpoint_in_the_file(
    inner: FakeGuardService, handshake: int
) -> None:
    tools = FakeTools(
        DUMP.replace("(none)\t10.77.0.13/32\t0", f"192.0.2.3:8\t10.77.0.13/32\t{handshake}")
    )
    await watch(
        await started(inner, tools, FakeStore(**{C: "192.0.2.3:8"})), 2 * LAST_ENDPOINT_SECONDS
    )
    assert "".join(tools.told).count("Endpoint=192.0.2.3:7") == 1 - handshake
