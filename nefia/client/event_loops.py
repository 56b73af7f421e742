"""The little that the async client and worker need of Trio or of asyncio.

AnyIO would give asyncio the cancellation of Trio, which interrupts every further `await` too. A
task for asyncio that awaits in its `finally`, as to return a connection to its pool, would then
lose that clean-up at its time limit. Here each library keeps its own rules.
"""

import socket
from collections.abc import Callable, Coroutine, Hashable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Protocol, TypeAlias

Job: TypeAlias = Callable[[], Coroutine[Any, Any, None]]
OnBegin: TypeAlias = Callable[[Callable[[], None]], None]
"""It is given a function that ends a time limit at once."""


class Event(Protocol):
    def set(self) -> None: ...

    def is_set(self) -> bool: ...

    async def wait(self) -> object: ...


class EventLoop(Protocol):
    identity: Hashable
    """It is the same for all tasks of one run of the loop."""

    def event(self) -> Event: ...

    async def sleep(self, seconds: float) -> None: ...

    async def raise_if_cancelled(self) -> None: ...

    def is_cancelled(self) -> bool:
        """Tell whether the current task was cancelled."""

    async def within[R](
        self, seconds: float, work: Coroutine[Any, Any, R], begin: OnBegin | None = None
    ) -> R:
        """Return the result of `work`, or cancel it after `seconds` and raise TimeoutError."""

    def counting_thread_calls(self) -> AbstractContextManager[None]:
        """`noting_thread_calls` works only within this block."""

    def noting_thread_calls(self, calls: set[Future[None]]) -> AbstractContextManager[object]:
        """Keep in `calls` what this block runs in threads, if a cancellation would not wait."""

    async def wait_despite_cancel(self, event: Event, seconds: float) -> None:
        """Wait for up to `seconds`. The caller must then raise what has made it clean up."""

    async def readable(self, connection: socket.socket) -> None: ...

    async def writable(self, connection: socket.socket) -> None: ...

    def task_group(self) -> AbstractAsyncContextManager[Callable[[Job], object]]:
        """Give a function that starts a job. The block ends when all jobs have."""

    def start_alone(self, job: Job, ended: Callable[[], None]) -> None:
        """Start a job outside of the caller's cancellation. It must not raise.

        `ended` is called after it, even if it is cancelled before it has begun.
        """

    def call_from_thread(self, function: Callable[[], None]) -> None:
        """Have the loop call `function`, unless the loop has ended."""
