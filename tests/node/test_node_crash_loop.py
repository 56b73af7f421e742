"""A crash loop is one story in the history, however long it lasts."""

import pytest
import trio

from nefia.api.remarks.crashes import ServiceKeepsFailing
from nefia.state.cluster.events import what_happened
from tests.node.service_stubs import ServiceCluster
from tests.node.staged_tenure import COMMAND, ServingNode

pytestmark = pytest.mark.slow

RUNS = ["ServiceRuns", "ServicesRunning"]
CRASH = "ServiceFailure"


async def crashing(nursery, *, runs_for):
    """Return a leader whose service crashes that long after each start, while `runs_for` is set."""
    node = ServingNode(nursery, COMMAND)
    node.service["db"].runs_for = runs_for
    await node.lead(lease_end=100_000)
    return node


def story(node):
    return [type(each).__name__ for each in node.events]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("runs_for", [0.1, 45])
async def test_two_hours_of_crashes_keep_their_first_cause(nursery, runs_for):
    node = await crashing(nursery, runs_for=runs_for)
    await trio.sleep(7200)
    assert len(node.service["db"].tenures) > 100
    assert story(node) == [*RUNS, CRASH, *RUNS, CRASH, CRASH, CRASH]

    node.events.clear()
    node.service["db"].runs_for = None
    await trio.sleep(180)
    assert story(node) == RUNS


async def test_the_recovery_from_a_single_crash_is_recorded_at_once(nursery):
    node = await crashing(nursery, runs_for=700)
    await trio.sleep(1402)
    assert story(node) == [*RUNS, CRASH, *RUNS, CRASH, *RUNS]


async def test_an_operators_restart_begins_a_new_story(nursery):
    node = await crashing(nursery, runs_for=1)
    await trio.sleep(3)
    node.service["db"].runs_for = None
    await trio.sleep(5)
    node.events.clear()
    node.services.restart("db")
    await trio.sleep(1)
    assert story(node) == ["ServiceStopped", *RUNS]


@pytest.mark.release
async def test_a_long_loop_stays_reported_and_adds_nothing_to_the_history(nodes, nursery):
    services = ServiceCluster(nodes, nursery, names=("app",))
    await nodes.form("n1")
    [app] = services.guards["n1"].services
    node = nodes.up["n1"].node

    async def crash_for(seconds):
        with trio.move_on_after(seconds):
            while True:
                await trio.sleep(1)
                if app.runs:
                    app.fail()

    def history():
        return [str(what_happened(each)) for each in nodes.up["n1"].machine.history_after(0)]

    await crash_for(120)
    before = history()
    await crash_for(700)
    assert history() == before
    assert [*node.status().find(ServiceKeepsFailing)]
    await trio.sleep(700)
    assert not [*node.status().find(ServiceKeepsFailing)]


async def test_a_reload_that_ends_the_loop_is_recorded_at_once(nursery):
    """A rollback may bring back a file, and leave the service's settings as they are."""
    node = await crashing(nursery, runs_for=0.1)
    await trio.sleep(20)
    assert [each.state for each in node.services.status()] == ["waiting"]
    node.service["db"].runs_for = None
    node.events.clear()
    await node.services.supervisor.refresh()
    await trio.sleep(1)
    assert story(node) == RUNS
