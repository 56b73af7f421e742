"""The steps before a leader runs its services, and what it shows meanwhile."""

import cProfile
import pstats

import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from nefia.api.history import ServiceRuns
from nefia.api.remarks import causes
from nefia.base.errors import NoQuorum
from nefia.services.interface import HealthSource, Tenure
from nefia.services.tenure import HOLD_SECONDS
from nefia.services.turn import BETTER_LEADER, DRAINED, LONG_TENURE, NO_GUARD
from nefia.state.cluster import placement
from nefia.state.commands import AcquireTenure, PledgeTenure, ReleaseTenure, Remember
from nefia.state.records import Refusal
from tests.node.staged import MOMENT, START_MS, TERM
from tests.node.staged_tenure import COMMAND, COMMITMENT, INNER, SECRET, ServingNode

RUNS = [("running", None)]


def waits(reason=None):
    return [("stopped", reason)]


@pytest.mark.parametrize(
    ("cause", "reason"),
    [(None, "it was elected"), (causes.LeaderEnded("b"), "the process of b has ended")],
)
async def test_a_service_is_told_of_its_tenure_and_of_what_it_has_stored(nursery, cause, reason):
    node = ServingNode(nursery, COMMAND)
    node.raft.campaign_cause = cause
    node.remember(Remember("db", "position", "17"))
    changed = node.health.changed
    assert not node.services.has_tenure
    await node.lead()
    assert node.service["db"].tenures == [Tenure("a", "cluster", TERM, reason, {"position": "17"})]
    assert node.guard.told == [("begin", TERM, 1000, 0.5)]
    assert node.services.has_tenure
    assert ServiceRuns("db") in node.events
    assert changed.is_set()  # The placement then records which node serves.
    assert node.replica.holds == [HOLD_SECONDS, 0]


@pytest.mark.parametrize(
    ("has_guard", "command"), [(True, PledgeTenure(TERM, COMMITMENT)), (False, AcquireTenure(TERM))]
)
async def test_the_commitment_of_a_guard_is_logged(nursery, has_guard, command):
    node = ServingNode(nursery, INNER, has_guard=has_guard)
    await node.lead()
    assert node.replica.committed == [command]


async def test_a_node_without_services_acquires_nothing_until_a_reload_adds_one(nursery):
    node = await ServingNode(nursery).lead()
    await node.reconfigure()
    assert (node.replica.committed, node.replica.holds) == ([], [])
    assert node.services.has_tenure
    await node.reconfigure(COMMAND)
    assert await node.shown() == RUNS


@pytest.mark.parametrize(("ends_at", "reason"), [(3, None), (3.125, LONG_TENURE)])
async def test_the_predecessors_tenure_is_waited_out_and_a_long_wait_explained(
    nursery, ends_at, reason
):
    node = ServingNode(nursery, COMMAND)
    node.remember(AcquireTenure(TERM - 1))
    node.leader.predecessors_end_at = ends_at
    await trio.sleep(1)
    with capture_logs() as logs:
        await node.lead()
    assert [(it["event"], it["for_term"], it["seconds"]) for it in logs] == [
        ("services_wait", TERM - 1, ends_at - 1)
    ]
    assert await node.shown(at=ends_at - MOMENT) == waits(reason)
    assert await node.shown(at=ends_at) == RUNS


async def test_a_proof_ends_the_wait_for_the_predecessor(nursery):
    node = ServingNode(nursery, COMMAND)
    node.remember(PledgeTenure(TERM - 1, COMMITMENT))
    node.leader.predecessors_end_at = 30
    await node.lead()
    with capture_logs() as logs:
        node.proofs.on_datagram(SECRET)
        assert await node.shown() == RUNS
    assert (logs[0]["event"], logs[0]["term"]) == ("tenure_proven_over", TERM - 1)


async def test_a_released_tenure_needs_no_wait(nursery):
    node = ServingNode(nursery, COMMAND)
    node.remember(AcquireTenure(TERM - 1), ReleaseTenure(TERM - 1))
    node.leader.predecessors_end_at = 30
    assert await (await node.lead()).shown() == RUNS


async def test_a_node_whose_lease_has_just_ended_starts_nothing(nursery):
    node = ServingNode(nursery, COMMAND)
    node.follow(None)
    assert await (await node.lead()).shown(at=60) == waits()


@pytest.mark.parametrize("is_still_better", [True, False])
async def test_a_better_leader_gets_up_to_a_second_to_take_over(nursery, is_still_better):
    node = ServingNode(nursery, COMMAND)
    node.leader_placement.has_better_leader = True
    await node.lead()
    assert await node.shown(at=1 - MOMENT) == waits(BETTER_LEADER)
    node.leader_placement.has_better_leader = is_still_better
    node.health.notify()
    assert await node.shown() == (waits(BETTER_LEADER) if is_still_better else RUNS)
    assert await node.shown(at=1) == RUNS


async def test_the_guard_must_be_ready_and_the_node_undrained_at_the_same_time(nursery):
    node = ServingNode(nursery, COMMAND)
    node.guard.busy_until = 5
    await node.lead()
    assert await node.shown() == waits(NO_GUARD)
    node.remember(Remember(placement.DRAINED, "a", placement.YES))
    assert await node.shown(at=5) == waits(DRAINED)
    node.guard.busy_until = 10
    node.remember(Remember(placement.DRAINED, "a", ""))
    assert await node.shown() == waits(NO_GUARD)
    assert await node.shown(at=10) == RUNS


async def test_a_refused_tenure_makes_the_leader_suspect_and_it_resigns(nursery):
    node = ServingNode(nursery, COMMAND)
    node.guard.refusal = "it has ended that term"
    with capture_logs() as logs:
        await node.lead()
    assert [(it["event"], it["term"], it.get("error") or it["reason"]) for it in logs] == [
        ("tenure_refused", TERM, "it has ended that term"),
        ("tenure_ended", TERM, "the guard refused the tenure"),
    ]
    assert node.placement.strikes == {"a": placement.Strikes(1, START_MS, START_MS + 15_000)}
    assert node.replica.resignations == [(causes.TenureRefused(),)]
    assert node.service["db"].tenures == []


async def test_no_service_starts_until_the_tenure_is_committed(nursery):
    node = ServingNode(nursery, COMMAND)
    node.replica.setbacks = [NoQuorum("no majority"), Refusal("overloaded", "It is full.")]
    with capture_logs() as logs:
        await node.lead()
        assert await node.shown(at=0.4 - MOMENT) == waits()
    assert [(it["event"], it["reason"]) for it in logs] == [
        ("services_wait", "no majority"),
        ("services_wait", "It is full."),
    ]
    assert await node.shown(at=0.4) == RUNS


async def test_the_guard_hears_of_a_renewal_that_came_while_it_was_asked(nursery):
    node = ServingNode(nursery, COMMAND)
    node.guard.begin_seconds = 0.25
    await node.lead(lease_end=0.5)
    node.services.renewed(5)
    assert node.guard.renewals == []
    assert await node.shown(at=4) == RUNS
    assert node.guard.renewals == [5]


async def test_the_services_wait_for_the_task_that_goes_before_them(nursery):
    async def prepare(task_status):
        await trio.sleep(2)
        task_status.started()

    node = await ServingNode(nursery, COMMAND, before_services=prepare).lead()
    assert await node.shown(at=2 - MOMENT) == waits()
    assert await node.shown(at=2) == RUNS


async def test_a_hold_keeps_the_services_from_starting(nursery):
    health = HealthSource()
    health.hold = lambda: "a push is being installed"
    node = await ServingNode(nursery, COMMAND, health=health).lead()
    assert await node.shown() == [("waiting", "a push is being installed")]
    assert node.services.is_held
    assert not node.services.has_no_failure


@pytest.mark.release
async def test_a_guard_that_a_reload_adds_joins_the_tenure_before_its_service_starts(nursery):
    node = await ServingNode(nursery, INNER, has_guard=False).lead()
    assert not node.services.is_held
    node.guard.busy_until = 1
    node.services.add_guard(node.guard)
    await node.reconfigure(INNER, COMMAND)
    assert await node.shown(at=0.9) == [*RUNS, ("waiting", NO_GUARD)]
    assert node.guard.told == []
    assert await node.shown(at=1.1) == RUNS * 2
    assert node.replica.committed == [AcquireTenure(TERM), PledgeTenure(TERM, COMMITMENT)]
    assert node.service["inner"].stops == []


async def test_a_guard_that_refuses_to_join_ends_the_tenure(nursery):
    node = await ServingNode(nursery, INNER, has_guard=False).lead()
    node.guard.refusal = "that lease is over"
    with capture_logs() as logs:
        node.services.add_guard(node.guard)
        assert await node.shown() == waits()
    lost = [it["error"] for it in logs if it["event"] == "guard_lost"]
    assert lost == ["it has refused to join the tenure"]
    assert not node.services.is_held


@pytest.mark.release
async def test_the_work_of_a_start_grows_only_with_the_number_of_services(nursery):
    async def calls_to_start(count):
        node = ServingNode(nursery, *(evolve(COMMAND, name=f"s{n}") for n in range(count)))
        with cProfile.Profile() as profile:
            await node.lead()
        assert node.services.supervisor.all_run
        return pstats.Stats(profile).total_calls

    assert await calls_to_start(128) < 4.4 * await calls_to_start(32)


async def test_a_check_that_delays_the_start_is_named_but_is_no_error_yet(nursery):
    async def check(config, tenure):
        return "the port is closed" if trio.current_time() < 2 else ""

    health = HealthSource()
    health.check = check
    node = await ServingNode(nursery, COMMAND, health=health).lead()
    assert await node.shown(at=1) == [("starting", None)]
    assert node.services.status()[0].waits_for == "its check says: the port is closed"
    assert await node.shown(at=4) == RUNS
    assert node.services.status()[0].waits_for == ""
