"""Waits for the first of several things."""

from collections.abc import Awaitable, Callable

import trio


async def first[T](*waits: Callable[[], Awaitable[T]]) -> T:
    """Return the result of the wait that ends first, and cancel the others."""
    results: list[T] = []

    async def run(wait: Callable[[], Awaitable[T]]) -> None:
        results.append(await wait())
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for wait in waits:
            nursery.start_soon(run, wait)
    return results[0]
