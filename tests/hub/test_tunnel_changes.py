"""A hub follows what changes around it: its file together with wg, and its peers' host names."""

from __future__ import annotations

import socket
import time

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import wait_all_tasks_blocked

from nefia.hub.link.corrections import EDIT_SECONDS, NOTICE_SECONDS
from nefia.hub.service import LOOK_UP_AGAIN_SECONDS, POLL_SECONDS
from tests.hub.test_tunnel import A, B, C, FakeStore, edit, simulated, started, watch
from tests.hub.test_tunnel import inner as inner
from tests.hub.test_tunnel_hooks import link as link
from tests.state.test_state_tunnels import add, key, remove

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
