"""A node that is too far from the others to keep a lease does not keep the lead."""

import pytest
import trio

from tests.node.test_node_stuck import THREE, form, serving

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


@pytest.mark.parametrize("round_trip_ms", ROUND_TRIPS_MS)
async def test_the_services_outlast_a_far_nodes_priority(nodes, nursery, round_trip_ms):
    services = await form(nodes, nursery)
    move_away(nodes, FAR, round_trip_ms)
    services.prefer(FAR, 90)
    await trio.sleep(18)
    await runs_steadily(services, BOUND_SECONDS - 3)
    if round_trip_ms != 400:
        assert (serving(services) == {FAR}) == (round_trip_ms < 400)


@pytest.mark.parametrize("round_trip_ms", ROUND_TRIPS_MS)
async def test_a_leader_whose_links_become_slow_gives_way(nodes, nursery, round_trip_ms):
    services = await form(nodes, nursery)
    move_away(nodes, "n1", round_trip_ms)
    await trio.sleep(2)
    await runs_steadily(services, BOUND_SECONDS - 2)
    if round_trip_ms > 400:
        assert "n1" not in serving(services)
