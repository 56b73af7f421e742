"""A hub follows what changes around it: its file together with wg, and its peers' host names."""

import math
import re
import socket
import time
from itertools import takewhile
from unittest.mock import Mock

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import wait_all_tasks_blocked

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import ServiceFailed
from nefia.hub.link import device, roll_call
from nefia.hub.link.corrections import EDIT_SECONDS, NOTICE_SECONDS
from nefia.hub.service import LOOK_UP_AGAIN_SECONDS, POLL_SECONDS, Tunnel
from nefia.node.outages.attendance import Attendance
from nefia.services.interface import Tenure
from nefia.state.commands import RecordSightings
from nefia.state.records import PeerSighting
from tests.hub.fake_tunnel import A, B, C, FakeStore, edit, simulated, started, watch
from tests.hub.fake_tunnel import inner as inner
from tests.hub.hooked_link import link as link
from tests.hub.hooked_link import with_post_up
from tests.state.peers import add, key, remove

NEW = key("new")


def sync_file(tunnel, link):
    """Replace A by NEW, as an installer does: in the file, and with `wg syncconf`."""
    edit(tunnel, A, NEW)
    link.peers = {each: link.peers[each] for each in (B, C)}
    link.set(NEW, AllowedIPs="10.77.0.11/32")


@simulated
async def test_an_edit_with_wg_syncconf_holds(inner, link):
    tunnel = await started(inner, link)
    sync_file(tunnel, link)
    link.told.clear()
    await watch(tunnel, 2 * POLL_SECONDS)
    assert link.peers.keys() == {NEW, B, C}
    assert A not in "".join(link.told)
    assert not tunnel.status().note


@simulated
async def test_an_edit_that_the_tunnel_has_taken_counts_as_applied(inner, link):
    """Otherwise a preferred standby with the old file would have no drift, and would take over."""
    tunnel = await started(inner, link)
    tunnel._on_file_followed = applied = Mock()
    edit(tunnel, A, NEW)
    await watch(tunnel, 2 * POLL_SECONDS)
    applied.assert_not_called()
    sync_file(tunnel, link)
    await watch(tunnel, 2 * POLL_SECONDS)
    applied.assert_called_once()


@simulated
async def test_wg_syncconf_neither_drops_nor_admits_the_clusters_peers(inner, link):
    store = FakeStore()
    add(store.driver, "guest", allowed_ips=("10.77.0.50/32",))
    remove(store.driver, "new")
    tunnel = await started(inner, link, store)
    sync_file(tunnel, link)
    with capture_logs() as logs:
        await watch(tunnel, 2 * POLL_SECONDS)
    assert link.peers.keys() == {key("guest"), B, C}
    [logged] = [each for each in logs if each["event"] == "peers_corrected"]
    assert (logged["removed"], logged["restored"]) == (f"peer-{NEW[:8]}", "guest")
    assert "restored guest" in tunnel.status().note
    await trio.sleep(NOTICE_SECONDS)
    assert "restored" not in tunnel.status().note


@simulated
@pytest.mark.parametrize(("seconds", "holds"), [(0, True), (EDIT_SECONDS, False)])
async def test_the_file_may_be_edited_after_wg(inner, link, seconds, holds):
    tunnel = await started(inner, link)
    del link.peers[A]
    await watch(tunnel, 1)
    assert A in link.peers
    await trio.sleep(seconds)
    edit(tunnel, A, NEW)
    await watch(tunnel, 1)
    assert (A not in link.peers) == holds


@simulated
async def test_an_edit_alone_waits_for_a_reload(inner, link):
    tunnel = await started(inner, link)
    edit(tunnel, A, NEW)
    await watch(tunnel, 2 * POLL_SECONDS)
    assert link.peers.keys() == {A, B, C}


@simulated
@pytest.mark.parametrize("text", ["", "[Peer\n", "[Peer]\nPublicKey = half\n"])
async def test_a_broken_file_does_not_explain_a_change(inner, link, text):
    tunnel = await started(inner, link)
    tunnel.config.config.write_text(text)
    del link.peers[A]
    await watch(tunnel, 1)
    assert link.peers.keys() == {A, B, C}
    assert "restored peer-10.77.0.11" in tunnel.status().note


@pytest.fixture
def branch(inner, monkeypatch):
    """The addresses of the host name that C has for its endpoint."""
    addresses = ["192.0.2.3"]
    path = inner.config.config
    path.write_text(path.read_text().replace("192.0.2.3", "branch.example"))
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda _, port, **__: [(0, 0, 0, "", (a, port)) for a in addresses]
    )
    return addresses


async def exchange(tunnel, link, *, is_answered):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch, tunnel, 3 * LOOK_UP_AGAIN_SECONDS)
        for count in range(int(3 * LOOK_UP_AGAIN_SECONDS)):
            link.set(C, tx=str(count), rx=str(count * is_answered))
            await trio.sleep(1)


@simulated
@pytest.mark.parametrize(
    ("addresses", "is_answered", "endpoint"),
    [
        (["192.0.2.9"], False, "192.0.2.9:7"),
        (["192.0.2.9"], True, "192.0.2.3:7"),
        (["192.0.2.9", "192.0.2.3"], False, "192.0.2.3:7"),
    ],
)
async def test_a_silent_peer_is_looked_up_again(
    inner, link, branch, addresses, is_answered, endpoint
):
    tunnel = await started(inner, link)
    await watch(tunnel, 1)
    link.set(C, handshake=str(int(time.time())))
    branch[:] = addresses
    await exchange(tunnel, link, is_answered=is_answered)
    assert link.has(C, "Endpoint") == endpoint


@simulated
@pytest.mark.parametrize(("age", "endpoint"), [(0, "192.0.2.77:1"), (200, "192.0.2.3:7")])
async def test_a_peer_that_has_roamed_and_gone_is_sought_at_its_name(
    inner, link, branch, age, endpoint
):
    tunnel = await started(inner, link)
    await watch(tunnel, 1)
    link.set(C, Endpoint="192.0.2.77:1", handshake=str(int(time.time()) - age))
    await exchange(tunnel, link, is_answered=False)
    assert link.has(C, "Endpoint") == endpoint


@simulated
async def test_recalling_the_peers_does_not_undo_wg_syncconf(inner, link):
    tunnel = await started(inner, link)
    sync_file(tunnel, link)
    await tunnel.recall_peers()
    assert link.peers.keys() == {NEW, B, C}


@simulated
async def test_a_change_that_meets_the_stop_is_no_error(inner, link):
    tunnel = await started(inner, link)
    link.hangs = True
    with capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tunnel.recall_peers)
            await wait_all_tasks_blocked()
            await tunnel.stop("a switchover")
    assert "peers_not_set" not in [each["event"] for each in logs]


@simulated
async def test_recalling_a_peer_touches_nothing_but_its_keepalive(inner, link):
    tunnel = await started(inner, link)
    link.set(A, Endpoint="192.0.2.77:1", handshake=str(int(time.time())))
    await watch(tunnel, 1)
    link.told.clear()
    await tunnel.recall_peers()
    await watch(tunnel, 2 * POLL_SECONDS)
    assert link.told == [f"wg set wg0 peer {A} persistent-keepalive {it}" for it in ("off", 8)]


@simulated
async def test_a_mistake_in_another_peer_does_not_undo_a_revocation(inner, link):
    tunnel = await started(inner, link)
    edit(tunnel, A, "no-key")
    del link.peers[A]
    await watch(tunnel, 2 * POLL_SECONDS)
    assert link.peers.keys() == {B, C}


def connected_before(*keys):
    store = FakeStore()
    now = int(time.time())
    sightings = [PeerSighting("wg0", each, "192.0.2.7:1", now) for each in keys]
    store.driver.do(RecordSightings(tuple(sightings)))
    return store


def removals(link):
    return [each for each in link.told if each.endswith(" remove")]


@simulated
async def test_an_unanswered_call_is_repeated_with_all_settings_of_the_peer(inner, link):
    tunnel = await started(inner, link, connected_before(A))
    before = dict(link.peers[A])
    await watch(tunnel, 60)
    assert removals(link) == [f"wg set wg0 peer {A} remove"] * 5
    assert link.peers[A] == before
    assert not tunnel.status().note


@simulated
@pytest.mark.parametrize("sign", [{"handshake": "1"}, {"rx": "148"}])
async def test_a_peer_that_was_heard_at_the_last_moment_is_not_removed(inner, link, sign):
    tunnel = await started(inner, link, connected_before(A))
    link.set(A, **sign)
    await tunnel.repeat_calls([A])
    assert removals(link) == []


@simulated
@pytest.mark.parametrize(
    ("network", "removed"),
    [("10.77.0.8/30", {B}), ("10.77.0.12/30", {A, B}), ("fd00::/32", {A, B})],
)
async def test_a_peer_whose_address_another_would_get_is_not_removed(inner, link, network, removed):
    file = inner.config.config
    file.write_text(file.read_text().replace(B, f"{B}\nAllowedIPs = {network}"))
    tunnel = await started(inner, link, connected_before(A, B))
    await tunnel.repeat_calls([A, B])
    assert set(removals(link)[0].split()) & {A, B} == removed


@simulated
async def test_a_repeated_call_does_not_add_a_peer_that_was_revoked_meanwhile(inner, link):
    store = connected_before(A)
    run = link.run

    async def revoke_during_removal(argv, text):
        if argv[-1] == "remove":
            remove(store.driver, "A")
        return await run(argv, text)

    link.run = revoke_during_removal
    tunnel = await started(inner, link, store)
    await tunnel.repeat_calls([A])
    assert A not in link.peers


@simulated
async def test_neither_a_keepalive_nor_a_call_undoes_wg_syncconf(inner, link):
    tunnel = await started(inner, link, connected_before(A))
    sync_file(tunnel, link)
    await tunnel.send_keepalives([A])
    assert A not in link.peers
    await tunnel.repeat_calls([A])
    assert A not in link.peers


@simulated
@pytest.mark.parametrize("wg_fails", [False, True])
async def test_a_peer_gets_its_keepalive_in_its_turn(inner, link, monkeypatch, wg_fails):
    monkeypatch.setattr(roll_call, "WINDOW", 1)
    monkeypatch.setattr(roll_call, "REPEAT_BATCH", 1)
    tunnel = await started(inner, link, FakeStore(**dict.fromkeys((A, B, C), "192.0.2.7:1")))
    await tunnel.sync_peers()
    assert [link.has(each, "PersistentKeepalive") for each in (A, B, C)] == ["8", "off", "off"]
    link.fails = wg_fails
    await watch(tunnel, 1)
    link.fails = False
    await tunnel.sync_peers()
    assert [link.has(each, "PersistentKeepalive") for each in (A, B, C)] == ["8", "8", "3"]
    assert link.has(C, "Endpoint") == "192.0.2.7:1"


@simulated
async def test_a_tunnel_that_was_kept_through_an_outage_gives_no_count(inner, link):
    tunnel = await started(inner, link, connected_before(A))
    await watch(tunnel, 10)
    assert await tunnel.attendance(tunnel.started_at, math.inf) == Attendance(1, 0, None)
    assert await tunnel.attendance(trio.current_time(), math.inf) is None


def added_in_order(link):
    """Return the keys of each `wg addconf`."""
    commands = [each for each in link.told if "[Peer]" in each]
    return [re.findall(r"PublicKey=(\S+)", each) for each in commands]


async def started_after(inner, link, working):
    tunnel = Tunnel(inner, connected_before(A, B, C), TrioNodeClock(), link.run)
    tunnel.working.take(working, trio.current_time())
    await tunnel.start(Tenure("n1", "c", 1, "it was elected", {}))
    return tunnel


@simulated
async def test_a_working_device_is_added_and_called_before_all_others(inner, link):
    await started_after(inner, link, working=[key("revoked"), C])
    assert added_in_order(link) == [[C], [A, B]]
    assert link.has(C, "PersistentKeepalive") != "off"


@pytest.fixture
def slow_link(link, monkeypatch):
    """A and B are added one by one, in a second each. A answers."""
    monkeypatch.setattr(device, "BATCH_PEERS", 1)
    run = link.run

    async def add_slowly(argv, text):
        await trio.sleep(1 if A in text or B in text else 0)
        if A in text:
            link.set(A, handshake="1")
        return await run(argv, text)

    link.run = add_slowly
    return link


@simulated
@pytest.mark.parametrize("has_hook", [False, True])
async def test_a_working_device_is_called_again_before_all_are_added(inner, slow_link, has_hook):
    if has_hook:
        with_post_up(inner, lambda: None)
    tunnel = await started_after(inner, slow_link, working=[C])
    assert added_in_order(slow_link)[has_hook:] == [[C], [A], [C], [B], [C]]
    assert removals(slow_link) == [f"wg set wg0 peer {C} remove"] * 2
    calls = [each for each in slow_link.told if C in each and "[Peer]" in each]
    assert len(set(calls[has_hook:])) == 1

    slow_link.told.clear()
    await tunnel.sync_peers()
    assert added_in_order(slow_link) == []
    assert not tunnel.status().note


@simulated
async def test_a_working_device_is_confirmed_again_before_all_are_added(inner, slow_link):
    slow_link.set(C, handshake="1")
    await started_after(inner, slow_link, working=[C])
    before_last = takewhile(lambda told: B not in told, slow_link.told)
    assert f"wg set wg0 peer {C} persistent-keepalive 3" in before_last
    assert removals(slow_link) == []


@simulated
async def test_a_round_of_the_start_does_not_undo_wg_syncconf(inner, slow_link):
    slow_link.set(C, handshake="1")
    run = slow_link.run

    async def revoke_during_last_batch(argv, text):
        if B in text:
            del slow_link.peers[C]
        return await run(argv, text)

    slow_link.run = revoke_during_last_batch
    await started_after(inner, slow_link, working=[C])
    assert C not in slow_link.peers


@simulated
async def test_no_working_device_waits_for_the_peers_inside_a_working_router(inner, slow_link):
    file = inner.config.config
    file.write_text(file.read_text().replace(B, f"{B}\nAllowedIPs = 10.77.0.8/30"))
    await started_after(inner, slow_link, working=[B, C])
    assert added_in_order(slow_link)[:4] == [[C], [A], [C], [B]]


@simulated
async def test_no_router_is_added_after_a_repeated_call_has_lost_a_peer(inner, slow_link):
    file = inner.config.config
    file.write_text(file.read_text().replace(B, f"{B}\nAllowedIPs = 10.77.0.12/30"))
    run = slow_link.run

    async def fail_to_add_again(argv, text):
        if C in text and removals(slow_link):
            raise OSError("wg has failed")
        return await run(argv, text)

    slow_link.run = fail_to_add_again
    with pytest.raises(ServiceFailed, match="wg has failed"):
        await started_after(inner, slow_link, working=[C])
    assert slow_link.peers.keys() == {A}


@simulated
@pytest.mark.parametrize(("working", "added"), [([B], [[C, B], [A]]), ([], [[A, C, B]])])
async def test_no_router_is_added_before_a_peer_inside_its_network(inner, link, working, added):
    file = inner.config.config
    file.write_text(file.read_text().replace(B, f"{B}\nAllowedIPs = 10.77.0.12/30"))
    await started_after(inner, link, working)
    assert added_in_order(link) == added


@simulated
async def test_the_standbys_hear_of_traffic_until_the_stop_and_not_of_keepalives(inner, link):
    sent = []
    tunnel = Tunnel(inner, FakeStore(), TrioNodeClock(), link.run, send_working_keys=sent.append)
    await tunnel.start(Tenure("n1", "c", 1, "it was elected", {}))
    await watch(tunnel, 1)
    link.set(A, rx="32")
    await watch(tunnel, 2 * POLL_SECONDS)
    assert sent == []

    link.set(A, rx="96")
    await watch(tunnel, 2 * POLL_SECONDS)
    assert sent[-1] == [A]

    link.set(B, rx="64")
    await tunnel.stop("a switchover")
    assert sent[-1] == [B, A]
