"""A move waits for the running jobs, unless it leaves a failure behind."""

import pytest
import trio

from nefia.api.remarks.causes import FailedCheck
from nefia.node.job_wait import JobWait, Workers
from nefia.raft.leader_preference import FailedChecks
from nefia.state.cluster.placement import DRAINED, YES
from nefia.state.commands import Remember
from tests.node.staged_switchover import SwitchingNode

CAN_RUN = {
    "reason": "app could not run",
    "failing": (FailedCheck("can_run", "app"),),
    "failed": FailedChecks(can_run=1),
}
NO_GUARD = {"reason": "no guard", "failing": (FailedCheck("guard"),), "failed": FailedChecks(1)}
NO_FILE = {"reason": "no file", "failing": (FailedCheck("files"),), "failed": FailedChecks(0, 1)}
WEIGHTED = {"lowered_by": "app", "weight": -20, "failed": FailedChecks(weight=20)}
DNS = "app:dns"
NO_DNSMASQ = WEIGHTED | {"lowered_by": DNS}


class EndlessJob(Workers):
    may_have_jobs = True


@pytest.fixture
async def node(nursery):
    made = SwitchingNode(nursery)
    made.run_everywhere("app", DNS)
    made.services.job_wait = JobWait(EndlessJob())
    nursery.start_soon(made.leader_placement.run)
    await trio.sleep(1)
    return made


async def fail_service(node, on_failure, name="app"):
    node.services.has_no_failure = False
    if on_failure == "yield":
        await node.records.service_failed()
    else:
        await node.records.give_up(name)


async def has_moved(node):
    await trio.sleep(3)
    return node.raft.leader_id != "a"


def drain(node):
    node.remember(Remember(DRAINED, "a", YES))


@pytest.mark.parametrize("on_failure", ["yield", "auto"])
async def test_a_failed_service_does_not_wait(node, on_failure):
    await fail_service(node, on_failure)
    assert await has_moved(node)


@pytest.mark.parametrize("on_failure", ["yield", "auto"])
async def test_a_failed_service_does_not_wait_for_want_of_a_preferred_node(node, on_failure):
    node.report("bc", **WEIGHTED)
    drain(node)
    await fail_service(node, on_failure)
    assert await has_moved(node)


async def test_a_drain_waits_if_no_successor_can_run_the_failed_companion(node):
    node.report("bc", **NO_DNSMASQ)
    drain(node)
    await fail_service(node, "auto", DNS)
    assert not await has_moved(node)


@pytest.mark.parametrize("can_run_here", [True, False])
async def test_a_successor_that_has_given_up_is_better_only_than_a_node_that_cannot_run_it(
    node, can_run_here
):
    node.gave_up("bc", DNS)
    if not can_run_here:
        node.report("a", **NO_DNSMASQ)
    drain(node)
    await fail_service(node, "auto", DNS)
    assert await has_moved(node) == (not can_run_here)


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("names", "report", "waits"),
    [
        ("a", {}, True),
        ("a", CAN_RUN, False),
        ("a", NO_GUARD, False),
        ("a", NO_FILE, True),
        ("a", WEIGHTED, True),
        ("bca", CAN_RUN, True),
    ],
    ids=["nothing", "can_run", "guard", "file", "weighted", "shared"],
)
async def test_only_a_grave_check_that_the_successor_passes_ends_a_wait(node, names, report, waits):
    drain(node)
    assert not await has_moved(node)
    node.report(names, **report)
    assert await has_moved(node) == (not waits)
