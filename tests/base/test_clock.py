"""Periodic tasks wake together."""

import pytest
import trio

from nefia.base.clock import TrioNodeClock, tick


@pytest.mark.parametrize("period", [0.1, 1 / 3, 1.0, 3.0])
async def test_ticks_fall_on_each_multiple_of_the_period_once(autojump_clock, period):
    await trio.sleep(period * 1000.7)
    for number in range(1001, 1100):
        await tick(TrioNodeClock(), period)
        assert trio.current_time() == pytest.approx(number * period)
