"""The `EventLoop` of a program on asyncio."""

import asyncio
import math
import socket
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable
from concurrent.futures import Future
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from typing import Any

from nefia.client import thread_calls
from nefia.client.event_loops import Event, Job, OnBegin

_alone: set[object] = set()
"""The tasks of `start_alone`, since asyncio refers to a task only weakly."""


class AsyncioLoop:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.identity: Hashable = self._loop

    def event(self) -> Event:
        return asyncio.Event()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def raise_if_cancelled(self) -> None:
        """A cancelled task of asyncio does not run on."""

    def is_cancelled(self) -> bool:
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0

    async def within[R](
        self, seconds: float, work: Coroutine[Any, Any, R], begin: OnBegin | None = None
    ) -> R:
        def end_now() -> None:
            if not limit.expired():
                limit.reschedule(self._loop.time())

        async with asyncio.timeout(None if seconds == math.inf else seconds) as limit:
            if begin:
                begin(end_now)
            return await work

    def counting_thread_calls(self) -> AbstractContextManager[None]:
        return thread_calls.counting_calls(self._loop)

    def noting_thread_calls(self, calls: set[Future[None]]) -> AbstractContextManager[object]:
        return thread_calls.CALLS.set(calls)

    async def wait_despite_cancel(self, event: Event, seconds: float) -> None:
        deadline = self._loop.time() + seconds
        while not event.is_set() and self._loop.time() < deadline:
            # AnyIO, as in Starlette, cancels a task again and again.
            with suppress(TimeoutError, asyncio.CancelledError):
                await self.within(deadline - self._loop.time(), event.wait())

    async def readable(self, connection: socket.socket) -> None:
        # `sock_recv` would lose what it has read if the task is cancelled before it runs again.
        await self._ready(self._loop.add_reader, self._loop.remove_reader, connection.fileno())

    async def writable(self, connection: socket.socket) -> None:
        await self._ready(self._loop.add_writer, self._loop.remove_writer, connection.fileno())

    async def _ready(
        self, add: Callable[..., object], remove: Callable[[int], object], descriptor: int
    ) -> None:
        ready = asyncio.Event()
        add(descriptor, ready.set)
        try:
            await ready.wait()
        finally:
            remove(descriptor)

    @asynccontextmanager
    async def task_group(self) -> AsyncIterator[Callable[[Job], object]]:
        async with asyncio.TaskGroup() as group:
            yield lambda job: group.create_task(job())

    def start_alone(self, job: Job, ended: Callable[[], None]) -> None:
        task = self._loop.create_task(job())
        _alone.add(task)
        task.add_done_callback(_alone.discard)
        task.add_done_callback(lambda _: ended())

    def call_from_thread(self, function: Callable[[], None]) -> None:
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function)
