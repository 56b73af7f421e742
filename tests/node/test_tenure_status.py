"""What a leader reports about its services: to the operator, and for the record of downtime."""

import math

import pytest
import trio
from attrs import evolve

from nefia.api.remarks.fencing import FencingFailed
from nefia.api.services import ServiceDetail
from nefia.base.errors import NotFound
from nefia.services.interface import Remains
from nefia.services.tenure import STILL_THERE
from nefia.state.cluster.placement import STOPPED, YES
from nefia.state.commands import Remember
from tests.node.staged import MOMENT, seconds_taken
from tests.node.staged_tenure import COMMAND, INNER, TUNNEL, ServingNode


async def test_a_service_is_found_by_its_name(nursery):
    node = await ServingNode(nursery, COMMAND, TUNNEL).lead()
    assert node.services.view("vpn").kind == "wireguard"
    assert await node.services.reload("vpn") == "vpn has no files"
    with pytest.raises(NotFound):
        node.services.view("web")


async def test_only_a_running_service_has_a_running_time(nursery):
    node = ServingNode(nursery, COMMAND, TUNNEL)
    node.service["db"].start_seconds = 1
    node.service["vpn"].start_seconds = 5
    await node.lead()
    await trio.sleep(3)
    assert [node.services.running_seconds(name) for name in ("db", "vpn", "web")] == [2, 0, 0]


async def test_the_daemon_describes_the_fencing_of_its_own_services_only(nursery):
    node = await ServingNode(nursery, COMMAND, INNER).lead()
    assert node.services.view("db").detail == ServiceDetail()
    assert node.services.view("inner").detail.fencing


@pytest.mark.parametrize(("runs", "seconds"), [(False, 1), (True, 5 + 2)])
async def test_an_operator_waits_for_a_service_for_at_most_a_stop_and_a_start(
    nursery, runs, seconds
):
    node = await ServingNode(nursery, COMMAND).lead()
    node.service["db"].stop_seconds = 0.99
    node.service["db"].start_seconds = math.inf
    if runs:
        node.services.restart("db")
    else:
        node.remember(Remember(STOPPED, "db", YES))
    await node.shown()
    assert await seconds_taken(node.services.settle("db")) == pytest.approx(seconds)


@pytest.mark.parametrize(("needed", "waited"), [(9, 9), (math.inf, 11)])
async def test_an_operator_waits_for_a_slow_start_up_to_a_limit(
    nursery, monkeypatch, needed, waited
):
    monkeypatch.setattr("nefia.services.tenure.SETTLE_SECONDS", 11)
    slow = evolve(COMMAND, before_start=("load",))
    node = ServingNode(nursery, slow)
    node.service["db"].start_seconds = needed
    await node.lead()
    assert await seconds_taken(node.services.settle("db")) == pytest.approx(waited, abs=0.2)


async def test_an_operator_does_not_wait_on_a_leader_without_a_tenure(nursery):
    assert await seconds_taken(ServingNode(nursery, COMMAND).services.settle("db")) == 0


async def test_a_follower_shows_an_added_service_as_stopped_by_an_operator(nursery):
    node = ServingNode(nursery)
    node.remember(Remember(STOPPED, "db", YES))
    await node.reconfigure(COMMAND)
    assert not node.services.view("db").wanted


@pytest.mark.parametrize(("why_missing", "why"), [("", STILL_THERE), ("it is gone", "it is gone")])
async def test_a_service_that_outlives_its_budget_is_shown_as_not_fenced(nursery, why_missing, why):
    node = await ServingNode(nursery, COMMAND, TUNNEL).lead()
    node.guard.remains = {"db": Remains.SERVICE, "vpn": Remains.CLEAN_UP}
    node.guard.why_missing = why_missing
    await node.step_down()
    assert await node.shown(at=0.5 - MOMENT) == [("stopping", None)] * 2
    failure = FencingFailed(["db"], why)
    assert await node.shown(at=0.5) == [("stopping", str(failure)), ("stopping", None)]
    assert node.services.view("db").detail == ServiceDetail().with_remarks(failure)
    assert node.services.unfenced(MOMENT) == []


async def test_a_guard_that_is_added_shows_at_once_what_is_left_of_a_service(nursery):
    node = ServingNode(nursery, COMMAND, has_guard=False)
    node.guard.remains = {"db": Remains.SERVICE}
    node.services.add_guard(node.guard)
    assert await node.shown() == [("stopping", None)]


# Downtime.


async def test_the_services_are_up_from_the_last_start_to_the_first_planned_stop(nursery):
    node = ServingNode(nursery, COMMAND, TUNNEL)
    node.service["vpn"].start_seconds = node.service["vpn"].stop_seconds = 1
    await node.lead()
    assert "up" not in node.uptime
    await node.shown(at=3)
    assert node.uptime[-1] == "up"
    node.uptime.clear()
    await node.services.stand_down("exit")
    assert node.uptime[0] == 3
    assert "up" not in node.uptime


async def test_a_tenure_whose_services_an_operator_has_all_stopped_is_up_while_it_lasts(nursery):
    node = ServingNode(nursery, COMMAND)
    node.remember(Remember(STOPPED, "db", YES))
    await node.lead()
    assert set(node.uptime) == {"up"}
    await trio.sleep(2)
    await node.services.stand_down("exit")
    assert node.uptime[-1] == 2


async def test_a_tunnel_stays_up_through_a_lapse(nursery):
    node = await ServingNode(nursery, TUNNEL).lead()
    node.guard.keepable = {"vpn"}
    node.uptime.clear()
    await node.step_down(may_resume=True)
    assert set(node.uptime) == {"up"}


@pytest.mark.parametrize(("configs", "down_at"), [([TUNNEL], 1.3), ([TUNNEL, COMMAND], 1)])
async def test_the_services_of_a_frozen_daemon_went_down_when_the_guard_ended_them(
    nursery, configs, down_at
):
    node = await ServingNode(nursery, *configs).lead(lease_end=1)
    node.uptime.clear()
    trio.lowlevel.current_clock().jump(60)
    await node.step_down()
    assert set(node.uptime) == {down_at}
