"""Runs Trio deterministically on simulated time."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from unittest.mock import patch

import trio
from trio.testing import MockClock

DEFAULT_SEED = 1


async def at_once[T](function: Callable[..., T], *arguments: object, **_: object) -> T:
    """Replaces `trio.to_thread.run_sync`, since the simulated clock would not wait for a thread."""
    await trio.lowlevel.checkpoint()
    return function(*arguments)


def run_seed(main: Callable[[int], Awaitable[object]], seed: int) -> None:
    """Run `main(seed)` with the task order drawn from the seed. A failure prints the seed."""
    try:
        run_simulated(partial(main, seed), seed=seed)
    except BaseException:
        print(f"seed {seed}; see more with NEFIA_TEST_LOGS=1")
        raise


def run_simulated[T](
    main: Callable[[], Awaitable[T]],
    *,
    seed: int = DEFAULT_SEED,
    clock: object = None,
    instruments: Sequence[trio.abc.Instrument] = (),
) -> T:
    """Like `trio.run`, but time jumps to the next deadline when all tasks wait.

    `seed` determines how Trio shuffles the ready tasks. `clock` exists because pytest-trio passes
    it.
    """
    assert clock is None
    with (
        patch("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True),
        patch("trio._core._run._r", Random(seed)),
    ):
        return trio.run(main, clock=MockClock(autojump_threshold=0), instruments=instruments)
