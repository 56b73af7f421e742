"""A leader that exits knows whether its successor can go on without it."""

import pytest
import trio


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("all_run", [True, False])
async def test_the_successor_needs_a_majority_without_the_old_leader(cluster, all_run):
    node = cluster.up["n1"].node
    if not all_run:
        cluster.crash("n3")
    await trio.sleep(10)
    await node.leave()
    assert not node.leads
    assert node.leaves_working_successor == all_run
