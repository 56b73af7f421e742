"""An allowance yields the event loop to other tasks for as long as its own turns take."""

import pytest
import trio
from trio.testing import MockClock

from nefia.base.fairness import YieldBudget


@pytest.mark.parametrize(
    ("turn_seconds", "sleeps", "all_seconds"),
    [(0.01, True, 0.03), (0.1, True, 0.5), (0.1, False, 0.3)],
)
async def test_a_long_turn_is_followed_by_a_rest(
    autojump_clock: MockClock, turn_seconds: float, sleeps: bool, all_seconds: float
) -> None:
    allowance = YieldBudget(1, sleeps=sleeps)

    async def work() -> None:
        await allowance.spend(2)
        autojump_clock.jump(turn_seconds)

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(work)
    assert trio.current_time() == pytest.approx(all_seconds)
