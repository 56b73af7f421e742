"""The deadlines that follow from a lease, with the default stop budget of 500 ms."""

import math

import pytest
import trio

from nefia.services.tenure_deadlines import TenureDeadlines
from tests.node.staged import MOMENT, StagedNode


def deadlines_of(voters="ab"):
    """Return the deadlines, and the list of the times that they give to the kernel."""
    node = StagedNode(voters)
    kills = []
    return TenureDeadlines(node.raft, node.clock, kills.append), kills


async def test_a_tenure_ends_with_its_lease_and_the_kernel_kills_375_ms_later():
    deadlines, kills = deadlines_of()
    with deadlines.open_scope(1):
        deadlines.prolong(2)
        assert not deadlines.has_expired
        await trio.sleep_forever()
    assert trio.current_time() == 2
    assert deadlines.has_expired
    deadlines.close_scope()
    deadlines.prolong(3)
    assert not deadlines.has_expired
    assert kills == [1.375, 2.375]


async def test_a_sole_voter_is_never_killed():
    deadlines, kills = deadlines_of("a")
    deadlines.open_scope(1)
    assert kills == [math.inf]


@pytest.mark.parametrize(
    ("ended_at", "hurried_to", "fenced_at"),
    [(1, math.inf, 1.25), (1.25, math.inf, 1.375), (1, 1.125, 1.125)],
)
async def test_inner_services_get_half_the_budget_at_most(ended_at, hurried_to, fenced_at):
    deadlines, _ = deadlines_of()
    deadlines.stop_inner_by(0)  # That was for an earlier tenure.
    deadlines.reset_inner_stop()
    with deadlines.open_scope(1):
        deadlines.stop_inner_by(hurried_to)
        with deadlines.inner_stop(ended_at):
            await trio.sleep_forever()
    assert trio.current_time() == fenced_at


async def test_the_oldest_renewal_is_overdue_after_a_fifth_of_the_lease():
    deadlines, _ = deadlines_of()
    deadlines.renewal_sent()
    await trio.sleep(0.1 - MOMENT)
    deadlines.renewal_sent()
    assert deadlines.overdue_since is None
    await trio.sleep_until(0.1)
    assert deadlines.overdue_since == 0


@pytest.mark.parametrize(
    "settle",
    [lambda it: it.renewal_acknowledged(), lambda it: it.open_scope(9)],
    ids=["answer", "new tenure"],
)
async def test_nothing_is_overdue_after_an_answer_or_in_a_new_tenure(settle):
    deadlines, _ = deadlines_of()
    deadlines.renewal_sent()
    settle(deadlines)
    await trio.sleep(1)
    assert deadlines.overdue_since is None
