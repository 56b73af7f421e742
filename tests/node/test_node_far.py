"""A node that is too far from the others to keep a lease does not keep the lead."""

import pytest
import trio

from nefia.api.remarks import causes
from tests.node.moving import leaders
from tests.node.stuck_disks import THREE, form, nothing_moves, serving, stall, warning

pytestmark = pytest.mark.slow

FAR = "n2"
"""It campaigns before n3, since its name comes first."""
IN_THE_LANDING_CHECK = (420,)
ROUND_TRIPS_MS = [
    pytest.param(ms, marks=() if ms in IN_THE_LANDING_CHECK else pytest.mark.release)
    for ms in range(100, 1001, 20)
]
BOUND_SECONDS = 15


def move_away(nodes, name, round_trip_ms):
    for other in set(THREE) - {name}:
        nodes.net.add_delay(name, other, round_trip_ms / 2000)
        nodes.net.add_delay(other, name, round_trip_ms / 2000)


async def runs_steadily(services, within, seconds=5):
    """Wait until the services have begun, `within` that time, a run of `seconds`."""
    due = trio.current_time() + within
    while True:
        await services.cluster.until(
            lambda: len(services.lives.running()) == 2, max(0.01, due - trio.current_time())
        )
        running = services.lives.running()
        await trio.sleep(seconds)
        if services.lives.running() == running:
            break
        assert trio.current_time() < due + seconds
    assert max(life.begin for life in running) <= due
    assert not services.lives.overlaps()


@pytest.mark.parametrize("round_trip_ms", ROUND_TRIPS_MS)
@pytest.mark.release
async def test_the_services_run_again_after_the_leaders_restart(nodes, nursery, round_trip_ms):
    services = await form(nodes, nursery)
    move_away(nodes, FAR, round_trip_ms)
    await trio.sleep(2)
    await nodes.leave("n1")
    await trio.sleep(2)
    await nodes.restart("n1")
    await runs_steadily(services, BOUND_SECONDS)
    if round_trip_ms > 400:
        assert FAR not in serving(services)


@pytest.mark.release
@pytest.mark.parametrize("round_trip_ms", ROUND_TRIPS_MS)
async def test_the_services_outlast_a_far_nodes_priority(nodes, nursery, round_trip_ms):
    services = await form(nodes, nursery)
    move_away(nodes, FAR, round_trip_ms)
    services.prefer(FAR, 90)
    await trio.sleep(18)
    if round_trip_ms > 400:
        assert leaders(services) == ["n1"]
    await runs_steadily(services, BOUND_SECONDS - 3)
    if round_trip_ms != 400:
        assert (serving(services) == {FAR}) == (round_trip_ms < 400)


@pytest.mark.release
@pytest.mark.parametrize("round_trip_ms", ROUND_TRIPS_MS)
async def test_a_leader_whose_links_become_slow_gives_way(nodes, nursery, round_trip_ms):
    services = await form(nodes, nursery)
    move_away(nodes, "n1", round_trip_ms)
    await trio.sleep(2)
    await runs_steadily(services, BOUND_SECONDS - 2)
    if round_trip_ms > 400:
        assert "n1" not in serving(services)


@pytest.mark.release
async def test_a_delay_that_all_links_share_moves_nothing(nodes, nursery):
    services = await form(nodes, nursery)
    term = nodes.up["n1"].raft.term
    for name in THREE:
        move_away(nodes, name, 210)
    await trio.sleep(10)
    assert nodes.up["n1"].raft.term == term
    nodes.net.delays.clear()
    await nodes.until(lambda: serving(services) == {"n1"}, 2)


@pytest.mark.release
async def test_a_far_leader_gives_way_to_a_majority_just_within_the_limit(nodes, nursery):
    services = await form(nodes, nursery)
    for name in THREE:
        move_away(nodes, name, 190)
    move_away(nodes, "n1", 50)
    await trio.sleep(2)
    await runs_steadily(services, BOUND_SECONDS - 2)
    assert "n1" not in serving(services)


@pytest.mark.release
async def test_a_far_witness_that_is_elected_gives_way(nodes, nursery):
    nodes.witnesses = {FAR}
    services = await form(nodes, nursery)
    move_away(nodes, FAR, 420)
    nodes.up["n1"].node.replica.resign(causes.TransferFailed(), FAR)
    await nodes.until(lambda: nodes.up[FAR].node.leads)
    await runs_steadily(services, BOUND_SECONDS)


@pytest.mark.release
async def test_a_far_leader_without_services_gives_way(cluster):
    move_away(cluster, "n1", 420)
    await cluster.push(await cluster.new_leader("n1", seconds=5), 1)


@pytest.mark.release
@pytest.mark.parametrize("action", [{"action": "drain", "id": "n1"}, {"action": "transfer_leader"}])
async def test_a_switchover_passes_over_a_far_voter(nodes, nursery, action):
    services = await form(nodes, nursery)
    move_away(nodes, FAR, 420)
    await trio.sleep(3)
    await nodes.ask("n1", **action)
    await nodes.until(lambda: serving(services) == {"n3"}, 1)
    assert leaders(services) == ["n1", "n3"]


@pytest.mark.release
async def test_an_unfit_leader_stays_if_the_only_fit_voter_is_far(nodes, nursery):
    services = await form(nodes, nursery)
    move_away(nodes, FAR, 420)
    await trio.sleep(3)
    for name in ("n3", "n1"):
        services.links_down[name].set(True)
        await trio.sleep(1)
    await nothing_moves(services, 6)


@pytest.mark.release
async def test_a_voter_that_is_far_only_from_the_leader_is_reached_by_a_detour(nodes, nursery):
    nodes.witnesses = {"n3"}
    services = await form(nodes, nursery)
    nodes.net.add_delay("n1", FAR, 0.42)
    await trio.sleep(3)
    services.links_down["n1"].set(True)
    await nodes.until(lambda: serving(services) == {FAR}, 5)


@pytest.mark.release
async def test_a_slow_link_is_no_black_hole(nodes, nursery):
    await form(nodes, nursery)
    move_away(nodes, FAR, 600)
    stall(nodes, "n1", "n3")
    nodes.begin("n1", "queue_push", payload=1)
    for _ in range(20):
        await trio.sleep(0.5)
        assert "MTU" not in warning(nodes, "n1")
