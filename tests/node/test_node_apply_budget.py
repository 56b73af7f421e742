"""A leader limits its unapplied proposals by their work, however short the commands are."""

import pytest
import trio

from nefia.node.replication.apply_budget import MAX_EFFORT, ApplyBudget
from nefia.state.commands import CancelTask, ClaimTasks, NewTask, PushTasks, ReleaseClaim
from nefia.state.machine import Machine
from tests.node.cluster import Cluster
from tests.rounds import counted_rounds
from tests.state.state_driver import Driver

pytestmark = pytest.mark.slow

LARGE = b"1" * 250_000


async def test_many_claims_are_applied_a_few_at_a_time(cluster: Cluster) -> None:
    replica = cluster.up["n1"].node.replica
    with counted_rounds() as rounds:
        claims = [(ClaimTasks("w", "", "", 1000, MAX_EFFORT // 4), "")] * 100
        replica.propose(claims, lambda ended: [rounds.note() for _ in ended])
        replica.proceed()
        await trio.sleep(1)
    assert rounds.done.total() == 100, "the next ones wait for no heartbeat"
    assert rounds.most == 4


def cancellations_that_fit(open_window: ApplyBudget) -> int:
    count = 0
    while open_window.left > 0:
        open_window.take(CancelTask("1"), 10)
        count += 1
    return count


def test_fewer_fit_where_tasks_are_large_or_are_about_to_be() -> None:
    small, large, coming, driver = ApplyBudget(), ApplyBudget(), ApplyBudget(), Driver()
    driver.push(LARGE)
    large.slide(1, 0, driver.restored(), 0)
    coming.take(PushTasks((NewTask(LARGE),)), len(LARGE))
    assert cancellations_that_fit(small) == MAX_EFFORT
    assert cancellations_that_fit(large) < MAX_EFFORT / 30
    assert cancellations_that_fit(coming) < MAX_EFFORT / 30


def test_entries_of_an_earlier_term_take_no_room() -> None:
    """They may have been replaced, and never be applied."""
    full, machine = ApplyBudget(), Machine()
    assert full.slide(1, 0, machine, 0)
    while full.left > 0:
        full.take(ReleaseClaim("c"), 10)
    full.proposed(9)
    assert not full.slide(1, 8, machine, 0)
    assert full.slide(3, 8, machine, 0)


def test_few_fit_while_each_brings_many_expiries() -> None:
    before, then, driver = ApplyBudget(), ApplyBudget(), Driver()
    for _ in range(2):
        driver.do(PushTasks((NewTask(b"1", delay_ms=1),) * 1000))
    before.slide(1, 0, driver.machine, driver.now_ms)
    then.slide(1, 0, driver.machine, driver.now_ms + 1)
    assert [cancellations_that_fit(each) for each in (before, then)] == [MAX_EFFORT, 3]
