"""A leader that cannot commit gives way when others could, and only then."""

import errno
import math
from itertools import combinations

import pytest
import trio

from nefia.base.errors import (
    NefiaError,
    NoLeader,
    NoQuorum,
    OutcomeUnknown,
    PeerUnreachable,
    ServiceFailed,
)
from nefia.base.streams import ASK_FOR_TLS
from nefia.services.interface import Remains
from nefia.state.cluster import placement
from tests.node.moving import break_on, history_of, known, leaders, run_on
from tests.node.stuck_disks import FIVE, THREE, form, nothing_moves, serving, stall, warning

pytestmark = pytest.mark.release

MTU, LARGE = 1400, "x" * 3000


@pytest.fixture
async def services(nodes, nursery):
    return await form(nodes, nursery)


def black_hole(nodes, one, *others, mtu=MTU, both=True):
    for other in others:
        nodes.net.set_mtu(one, other, mtu, both)


# Giving way.


@pytest.mark.parametrize("kind", ["both ways", "outbound", "handshakes too"])
async def test_the_leader_gives_way_behind_a_black_hole(services, nodes, kind):
    nodes.net.handshake_bytes = 2 * MTU if kind == "handshakes too" else 0
    black_hole(nodes, "n1", "n2", "n3", both=kind != "outbound")
    nodes.begin("n1", "queue_push", payload=LARGE)
    links = "between n1 and n2, and between n1 and n3, although small ones pass; suspect the MTU"
    await nodes.until(lambda: links in warning(nodes, "n1"), 4)
    assert serving(services) == {"n1"}
    await nodes.until(lambda: serving(services) == {"n2"}, 5)
    await nodes.push("n2", LARGE)
    await trio.sleep(3)
    assert all(links in warning(nodes, name) for name in THREE)
    black_hole(nodes, "n1", "n2", "n3", mtu=math.inf)
    await nodes.until(lambda: not any(warning(nodes, name) for name in THREE), 5)
    await trio.sleep(3)
    dials = len(nodes.net.dials)
    await trio.sleep(3)
    assert len(nodes.net.dials) == dials, "the surveys have ended"
    assert leaders(services) == ["n1", "n2"]
    assert not services.lives.overlaps()


def close_calls(nodes, name):
    """Make the next call of a node to the leader need a handshake."""
    nodes.up[name].node._mesh._links["n1"].caller.redial()


async def lose_a_request(nodes, name):
    """Forward a request whose handshake meets a black hole."""
    nodes.net.handshake_bytes = 2 * MTU
    close_calls(nodes, name)
    with pytest.raises(NoLeader, match="existing connections work; suspect the MTU"):
        await nodes.up[name].node.forwarder.forward({"action": "queue_push", "payload": 1}, 2)


@pytest.mark.parametrize("is_busy", [False, True])
async def test_the_leader_gives_way_if_only_handshakes_meet_the_black_hole(
    services, nodes, is_busy
):
    black_hole(nodes, "n1", "n2", "n3")
    await lose_a_request(nodes, "n3")
    for _ in range(60):
        if is_busy:
            nodes.begin("n1", "queue_push", payload=1)
        await trio.sleep(0.2)
    assert serving(services) in ({"n2"}, {"n3"})
    assert all("n1 and n2, and between n1 and n3" in warning(nodes, name) for name in THREE)
    assert len(leaders(services)) == 2
    assert not services.lives.overlaps()


async def test_the_successor_records_a_reason_that_it_cannot_ask_for(services, nodes):
    nodes.net.handshake_bytes = 2 * MTU
    black_hole(nodes, "n1", "n2", "n3")
    nodes.begin("n1", "queue_push", payload=LARGE)
    await trio.sleep(10)
    reason = "it could not commit, because large messages from n1 to n2, n3 are lost"
    assert f"n1 resigned as leader: {reason}" in await history_of(services)


async def test_leadership_returns_only_after_the_black_hole(services, nodes, monkeypatch):
    monkeypatch.setattr(placement, "FIRST_FAILBACK_MS", 2000)
    services.prefer("n1", 90)
    black_hole(nodes, "n1", "n2", "n3", both=False)
    nodes.begin("n1", "queue_push", payload=LARGE)
    await run_on(services, "n2")
    await trio.sleep(4)
    with pytest.raises(PeerUnreachable, match="large messages from n1 to n2, n3 are lost"):
        await nodes.ask("n2", "transfer_leader", to="n1")
    services.links_down["n2"].set(True)
    await trio.sleep(4)
    assert leaders(services) == ["n1", "n2", "n3"]
    black_hole(nodes, "n1", "n2", "n3", mtu=math.inf)
    await run_on(services, "n1")


async def test_an_election_prefers_the_nodes_without_a_black_hole(nodes, nursery):
    services = await form(nodes, nursery, FIVE)
    services.prefer("n1", 90)
    black_hole(nodes, "n1", *FIVE[1:], both=False)
    nodes.begin("n1", "queue_push", payload=LARGE)
    await run_on(services, "n2")
    await nodes.until(nodes.is_calm)
    nodes.crash("n2")
    assert await nodes.new_leader("n2") == "n3"


async def test_the_successor_is_one_that_could_commit(nodes, nursery):
    services = await form(nodes, nursery, FIVE)
    black_hole(nodes, "n1", *FIVE[1:], both=False)
    for name in FIVE[2:]:
        nodes.cut("n2", name)
    nodes.begin("n1", "queue_push", payload=LARGE)
    await run_on(services, "n3")
    assert leaders(services) == ["n1", "n3"]


@pytest.mark.parametrize("witnesses", [set(), {"n3"}])
async def test_a_lease_through_a_stalled_follower_does_not_block_three_healthy_voters(
    nodes, nursery, monkeypatch, witnesses
):
    monkeypatch.setattr(placement, "FIRST_FAILBACK_MS", 2000)
    nodes.witnesses = witnesses
    services = await form(nodes, nursery, FIVE)
    services.prefer("n1", 90)
    stall(nodes, "n2")
    await nodes.push("n1", 1)
    await trio.sleep(1.5)
    nodes.cut("n1", "n4")
    nodes.cut("n1", "n5")
    nodes.begin("n1", "queue_push", payload=2)
    await nothing_moves(services, 2)
    await nodes.until(lambda: serving(services) - {"n1"}, 7)
    await trio.sleep(6)
    assert leaders(services) == ["n1", "n3", *(["n4"] if witnesses else [])]
    await nodes.push(nodes.leader, 3)


async def test_an_unfit_leader_gives_way_to_an_equally_unfit_node(services, nodes):
    for name in reversed(THREE):
        services.links_down[name].set(True)
        await known(services, name, "UNFIT")
    black_hole(nodes, "n1", "n2", "n3")
    nodes.begin("n1", "queue_push", payload=LARGE)
    await nodes.new_leader("n1", seconds=8)


# Staying.


async def test_a_partition_that_swallows_a_probe_is_no_black_hole(services, nodes):
    """The member still counts as connected when the probe times out, but answers no ping."""
    black_hole(nodes, "n1", "n3", both=False)
    await nodes.push("n1", LARGE)
    survey = nodes.up["n1"].node._survey
    await nodes.until(lambda: "n3" in survey._probing)
    nodes.isolate("n3")
    for _ in range(40):
        await trio.sleep(0.1)
        assert not survey._lost, "one more lost probe would be reported as a black hole"


async def test_one_black_hole_is_a_warning_while_commits_go_on(services, nodes):
    black_hole(nodes, "n1", "n3")
    await nodes.push("n1", LARGE)
    await nothing_moves(services, 7)
    assert all("lost between n1 and n3, although" in warning(nodes, name) for name in THREE)
    black_hole(nodes, "n1", "n3", mtu=math.inf)
    await nodes.until(lambda: not any(warning(nodes, name) for name in THREE), 5)


async def test_lost_handshakes_on_one_link_are_only_a_warning(services, nodes):
    black_hole(nodes, "n1", "n3")
    await lose_a_request(nodes, "n3")
    await nothing_moves(services, 9)
    assert all("lost between n1 and n3, although" in warning(nodes, name) for name in THREE)
    black_hole(nodes, "n1", "n3", mtu=math.inf)
    await nothing_moves(services, 7)
    dials = len(nodes.net.dials)
    await trio.sleep(3)
    assert len(nodes.net.dials) == dials, "the surveys have ended"
    assert not any(warning(nodes, name) for name in THREE)


async def test_a_connected_member_is_not_suspected_of_lacking_tls(services, nodes, monkeypatch):
    async def reset(*_):
        raise OSError(errno.ECONNRESET, f"it ended the connection{ASK_FOR_TLS}")

    monkeypatch.setattr(nodes.net, "connect", reset)
    close_calls(nodes, "n2")
    with pytest.raises(NoLeader, match=r"it ended the connection$"):
        await nodes.up["n2"].node.forwarder.forward({"action": "members"})


async def test_a_partition_is_no_black_hole(services, nodes):
    stall(nodes, "n2", "n3")  # This makes all nodes send probes.
    nodes.begin("n1", "queue_push", payload=1)
    await trio.sleep_until(math.floor(trio.current_time()) + 3.05)  # Just after a ping.
    nodes.cut("n2", "n3")
    for _ in range(25):
        await trio.sleep(0.2)
        assert "MTU" not in warning(nodes, "n1")


async def test_black_holes_on_all_links_move_nothing(services, nodes):
    for one, other in combinations(THREE, 2):
        black_hole(nodes, one, other)
    push = nodes.begin("n1", "queue_push", payload=LARGE)
    await nothing_moves(services, 11)
    cause = "because large messages from n1 to n2, n3 are lost"
    assert all(f"changes fail, {cause}" in warning(nodes, name) for name in THREE)
    assert isinstance(push.error, OutcomeUnknown)
    assert cause in push.error.message
    for one, other in combinations(THREE, 2):
        black_hole(nodes, one, other, mtu=math.inf)
    await nothing_moves(services, 4)
    await nodes.push("n1", LARGE)


@pytest.mark.parametrize("stalled", [("n2", "n3"), THREE])
async def test_a_majority_of_stalled_disks_moves_nothing(services, nodes, stalled):
    stall(nodes, *stalled)
    push = nodes.begin("n1", "queue_push", payload=1)
    await nothing_moves(services, 11)
    cause = f"because the disk has stalled on {', '.join(stalled)}"
    assert all(f"changes fail, {cause}" in warning(nodes, name) for name in THREE)
    assert cause in push.error.message
    for name in stalled:
        nodes.disks[name].release()
    await nothing_moves(services, 3)
    assert not any(warning(nodes, name) for name in THREE)


@pytest.mark.parametrize("handicap", ["idle disk", "unfit", "longer log"])
async def test_the_leader_stays_unless_the_others_would_serve(services, nodes, handicap):
    if handicap == "idle disk":
        stall(nodes, "n3")
    elif handicap == "unfit":
        for name in ("n2", "n3"):
            services.links_down[name].set(True)
            await known(services, name, "UNFIT")
    else:  # n2 could commit with n1, which would not elect it.
        nodes.crash("n3")
    black_hole(nodes, "n1", "n2", "n3", both=False)
    nodes.begin("n1", "queue_push", payload=LARGE)
    await nothing_moves(services, 9)


async def test_a_leader_that_is_only_slow_stays(services, nodes):
    """Its probes pass, so a successor would do no better with this entry."""
    for one, other in combinations(THREE, 2):
        black_hole(nodes, one, other, mtu=20_000)
    nodes.begin("n1", "queue_push", payload=10 * LARGE)
    await nothing_moves(services, 7)
    assert "changes fail, because the newest entries of n1 reach no" in warning(nodes, "n2")


# Planned moves.


@pytest.mark.parametrize("cause", ["unfit", "priority", "failing service", "operator", "removal"])
async def test_a_planned_move_waits_for_the_followers_disks(services, nodes, monkeypatch, cause):
    monkeypatch.setattr(placement, "FIRST_FAILBACK_MS", 1000)
    stall(nodes, "n2", "n3")
    first = services.lives.running()[0]
    if cause == "unfit":
        services.links_down["n1"].set(True)
    elif cause == "priority":
        services.prefer("n2", 90)
    elif cause == "failing service":
        break_on(services, "b", "n1")
    else:
        request = ("transfer_leader", {}) if cause == "operator" else ("remove_peer", {"id": "n1"})
        with pytest.raises(NefiaError) as refused:
            await nodes.ask("n1", request[0], **request[1])
        assert not refused.value.changed
    await trio.sleep(5)
    assert first in services.lives.running()
    nodes.disks["n2"].release()
    if cause not in ("operator", "removal"):
        await run_on(services, "n2")


@pytest.mark.parametrize(
    ("stalled", "to", "error"),
    [
        (("n2", "n3"), None, NoQuorum),
        (("n2", "n3"), "n2", NoQuorum),
        (("n2",), "n2", PeerUnreachable),
    ],
)
async def test_a_refused_switchover_names_the_stalled_disks(services, nodes, stalled, to, error):
    stall(nodes, *stalled)
    said = f"the disk has stalled on {', '.join(stalled)}, or CPU time is too short there, so this"
    for _ in range(2):  # The first request finds the disks idle.
        with pytest.raises(error, match=said):
            await nodes.ask("n1", "transfer_leader", **({"to": to} if to else {}))


async def test_a_drain_waits_for_the_followers_disks(services, nodes):
    node = nodes.up["n1"].node

    def stall_once_drained():
        if node.member_health.placement.drained:
            stall(nodes, "n2", "n3")

    node.replica.observers.append(stall_once_drained)
    nodes.begin("n1", "drain", id="n1")
    await nothing_moves(services, 6)
    node.replica.observers.remove(stall_once_drained)
    nodes.disks["n2"].release()
    await run_on(services, "n2")


@pytest.mark.parametrize("cause", ["the disk has stalled on n3, n4, n5", "no majority stores"])
async def test_a_switchover_needs_more_than_the_targets_disk(nodes, nursery, cause):
    services = await form(nodes, nursery, FIVE)
    if "stalled" in cause:
        stall(nodes, "n3", "n4", "n5")
    else:  # The probes pass, and show nothing.
        black_hole(nodes, "n1", "n3", "n4", "n5", mtu=20_000)
        nodes.begin("n1", "queue_push", payload=10 * LARGE)
    transfer = nodes.begin("n1", "transfer_leader", to="n2")
    await nothing_moves(services, 5)
    assert cause in transfer.error.message


async def test_a_planned_move_passes_over_a_follower_that_gets_no_entries(services, nodes):
    black_hole(nodes, "n1", "n2")
    await nodes.push("n1", LARGE)
    services.links_down["n1"].set(True)
    await nodes.until(lambda: serving(services) == {"n3"}, 5)


async def test_an_unfit_leader_takes_a_detour_around_a_black_hole(nodes, nursery):
    nodes.witnesses = {"n3"}
    services = await form(nodes, nursery)
    black_hole(nodes, "n1", "n2")
    await nodes.push("n1", LARGE)
    services.links_down["n1"].set(True)
    await nodes.until(lambda: serving(services) == {"n2"}, 8)


async def test_a_switchover_does_not_hang_if_released_is_lost(services, nodes):
    services.guards["n1"].services[0].stop_seconds = 0.5
    nodes.begin("n1", "transfer_leader")
    await nodes.until(lambda: len(services.lives.running()) == 1)
    black_hole(nodes, "n1", "n2", "n3")
    nodes.begin("n1", "queue_push", payload=LARGE)
    await nodes.until(lambda: serving(services) == {"n2"}, 4)
    assert not services.lives.overlaps()


@pytest.mark.parametrize("fault", ["disks", "black holes"])
async def test_a_graceful_stop_ends_although_nothing_commits(services, nodes, fault):
    if fault == "disks":
        stall(nodes, "n2", "n3")
    else:
        for one, other in combinations(THREE, 2):
            black_hole(nodes, one, other)
        nodes.begin("n1", "queue_push", payload=LARGE)
        await trio.sleep(0.1)
    nodes.up["n1"].node.services._guard = None  # The end of its lease would end the wait.
    with trio.move_on_after(6):
        await nodes.leave("n1")
    assert "n1" not in nodes.up
    assert not serving(services)


@pytest.mark.parametrize("action", ["transfer_leader", "drain", "remove_peer"])
async def test_a_switchover_reports_that_fencing_has_failed(services, nodes, action):
    services.guards["n1"].remains = {"b": Remains.SERVICE}
    with pytest.raises(ServiceFailed, match="fencing has failed on n1, and b may still") as failed:
        await nodes.ask("n1", action, **({} if action == "transfer_leader" else {"id": "n1"}))
    assert failed.value.changed
    await nodes.new_leader("n1")
