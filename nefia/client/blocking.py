"""Lets one piece of code serve both the blocking client and the async one.

A call, with its retries, is written once as a coroutine. It awaits nothing but its client's way of
asking and of sleeping. The blocking client's ways block instead of suspending, so there the
coroutine runs to its end in one step, and needs no event loop.
"""

from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from functools import wraps
from typing import Any, Self


def finished[R](coroutine: Coroutine[Any, Any, R]) -> R:
    """Return the result of a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: R = stop.value
        return result
    raise AssertionError(f"{coroutine} needs an event loop")


def blocking[**P, R](call: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, R]:
    @wraps(call)
    def method(*args: P.args, **kwargs: P.kwargs) -> R:
        return finished(call(*args, **kwargs))

    return method


class Pages[T]:
    """An async iterator over a listing. `fetch` returns a cursor's page, and the next cursor.

    It is no async generator, because Trio warns of each generator that is left before its end.
    """

    def __init__(self, fetch: Callable[[str], Awaitable[tuple[Sequence[T], str | None]]]) -> None:
        self._fetch = fetch
        self._cursor: str | None = ""
        self._left: list[T] = []
        """The rest of the page, with the next item last."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while not self._left:
            if self._cursor is None:
                raise StopAsyncIteration
            page, self._cursor = await self._fetch(self._cursor)
            self._left = [*reversed(page)]
        return self._left.pop()


def iterating[**P, T](listing: Callable[P, Pages[T]]) -> Callable[P, Iterator[T]]:
    @wraps(listing)
    def method(*args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        pages = listing(*args, **kwargs)
        while True:
            try:
                item = finished(pages.__anext__())
            except StopAsyncIteration:
                return
            yield item

    return method
