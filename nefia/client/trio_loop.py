"""The `EventLoop` of a program on Trio."""

import math
import socket
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable
from concurrent.futures import Future
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext, suppress
from typing import Any

import trio

from nefia.client.event_loops import Event, Job, OnBegin


class TrioLoop:
    def __init__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self.identity: Hashable = self._token

    def event(self) -> Event:
        return trio.Event()

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    async def raise_if_cancelled(self) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()

    def is_cancelled(self) -> bool:
        return trio.current_effective_deadline() == -math.inf

    async def within[R](
        self, seconds: float, work: Coroutine[Any, Any, R], begin: OnBegin | None = None
    ) -> R:
        with trio.move_on_after(max(seconds, 0)) as limit:
            if begin:
                begin(limit.cancel)
            return await work
        raise TimeoutError

    def counting_thread_calls(self) -> AbstractContextManager[None]:
        return nullcontext()

    def noting_thread_calls(self, calls: set[Future[None]]) -> AbstractContextManager[object]:
        return nullcontext()

    async def wait_despite_cancel(self, event: Event, seconds: float) -> None:
        with trio.move_on_after(seconds, shield=True):
            await event.wait()

    async def readable(self, connection: socket.socket) -> None:
        await trio.lowlevel.wait_readable(connection)

    async def writable(self, connection: socket.socket) -> None:
        await trio.lowlevel.wait_writable(connection)

    @asynccontextmanager
    async def task_group(self) -> AsyncIterator[Callable[[Job], object]]:
        try:
            async with trio.open_nursery() as nursery:
                yield nursery.start_soon
        except* KeyboardInterrupt:  # Within a group, it would not end the program by SIGINT.
            raise KeyboardInterrupt from None

    def start_alone(self, job: Job, ended: Callable[[], None]) -> None:
        async def run() -> None:
            try:
                await job()
            finally:
                ended()

        trio.lowlevel.spawn_system_task(run)

    def call_from_thread(self, function: Callable[[], None]) -> None:
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(function)
