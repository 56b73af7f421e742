"""How many writes lie between an election and the start of the services."""

from functools import partial

import pytest
import trio

from nefia.services.tenure import HOLD_SECONDS
from nefia.services.turn import BETTER_LEADER_SECONDS
from nefia.state.commands import PledgeTenure, RecordEvent, ReleaseTenure
from tests.node.cluster import Cluster, Process
from tests.node.moving import known
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow


@pytest.fixture
async def services(nodes: Cluster, nursery: trio.Nursery) -> ServiceCluster:
    made = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3")
    await nodes.until(lambda: len(made.lives.running()) == 2)
    await trio.sleep(1)
    return made


def entries_of(process: Process) -> list[tuple[float, set[type]]]:
    """Return a list that gets the time and the kinds of commands of each entry it proposes."""
    applier, entries = process.node.replica.applier, []
    expect = applier.expect

    def note(index, term, batch):
        entries.append((trio.current_time(), {type(change.command) for change in batch.changes}))
        expect(index, term, batch)

    applier.expect = note
    return entries


async def test_no_bookkeeping_is_written_ahead_of_acquired_or_released(services) -> None:
    old, new = (entries_of(services.cluster.up[name]) for name in ("n1", "n2"))
    services.guards["n1"].over = partial(trio.sleep, 0.001)  # A real guard is another process.
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    await services.cluster.until(lambda: len(services.lives.running()) == 2)
    assert {RecordEvent, PledgeTenure} <= new[0][1]
    assert {RecordEvent, ReleaseTenure} <= old[-1][1]


async def test_other_changes_wait_only_briefly_for_a_tenure_that_cannot_begin(services) -> None:
    new = services.cluster.up["n2"]
    entries = entries_of(new)
    services.cluster.crash("n1")
    await services.cluster.until(lambda: entries)
    at, kinds = entries[0]
    assert PledgeTenure not in kinds
    assert HOLD_SECONDS <= at - new.raft.leader.began_at < 2 * HOLD_SECONDS


@pytest.mark.release
async def test_a_suspect_successor_does_not_wait_for_a_predecessor_that_has_exited(
    services,
) -> None:
    nodes = services.cluster
    for name in ("n2", "n3"):
        for is_down, ability in ((True, "UNFIT"), (False, "SUSPECT")):
            services.links_down[name].set(is_down)
            await known(services, name, ability)
    await nodes.up["n1"].node.leave()
    await trio.sleep(0.02)  # A process takes a moment to exit.
    nodes.crash("n1")
    exited = trio.current_time()
    await nodes.until(lambda: len(services.lives.running()) == 2)
    assert trio.current_time() - exited < BETTER_LEADER_SECONDS / 4
