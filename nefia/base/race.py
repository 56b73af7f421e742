"""Waits for the first of several things."""

from collections.abc import Awaitable, Callable

import trio


async def first[T](*waits: Callable[[], Awaitable[T]]) -> T:
    """Return the result of the wait that ends first, and cancel the others.

    If several end together, as after a freeze, the one that is listed first wins.
    """
    results: dict[int, T] = {}

    async def run(index: int) -> None:
        results[index] = await waits[index]()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for index in range(len(waits)):
            nursery.start_soon(run, index)
    return results[min(results)]
