"""The fixture `deterministic_scheduling` makes Trio's scheduling repeatable."""

from collections.abc import Callable

import trio

TASKS = 16
ROUNDS = 16


def schedule() -> list[int]:
    """Return the order in which many always-ready tasks run."""
    order: list[int] = []

    async def run(number: int) -> None:
        for _ in range(ROUNDS):
            order.append(number)
            await trio.lowlevel.checkpoint()

    async def all_of_them() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(TASKS):
                nursery.start_soon(run, number)

    trio.run(all_of_them)
    return order


def test_the_order_is_the_same_with_the_fixture(
    deterministic_scheduling: Callable[[], None],
) -> None:
    first = schedule()
    deterministic_scheduling()
    assert schedule() == first


def test_the_order_varies_without_the_fixture() -> None:
    # Each of at least 16 rounds runs forward or backward, so two runs agree with chance 2**-16.
    assert schedule() != schedule()
