"""Carries the async client's requests to the daemon, several at a time.

Suppose that 64 tasks of a program push at once. Their lines are written together, and the daemon
commits what arrives together as one entry. Each push is still a request of its own, with its own
request id, answer and retries. So one push that is refused or cancelled does nothing to the others.

A *batch* is the requests that one connection has in flight. An event loop has a few batches at a
time, and further requests wait. So 10,000 calls at once do not use up the daemon's connections.
"""

import os
import time
from collections import deque
from collections.abc import Hashable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from itertools import count
from typing import Any

from nefia.api.kv import KvConnect
from nefia.api.sockets import SOCKET_NAME
from nefia.api.values import from_json
from nefia.base.errors import NefiaError, OutcomeUnknown
from nefia.client.admin_client import (
    READ_CHUNK_BYTES,
    AdminClient,
    encode_request,
    result_in,
    unanswered,
)
from nefia.client.event_loops import EventLoop
from nefia.client.kept_connections import MAX_IDLE, KeptConnection, not_sent

MAX_BATCHES = MAX_IDLE
BATCH_REQUESTS = 64
"""On the admin socket. Batches of 16 cost three nodes half as much CPU again."""
SERIAL_BATCH_REQUESTS = 4
"""On the workers' socket and a service's, which perform one request of a connection at a time. Only
the requests of different batches share a commit there."""
BATCH_BYTES = 64 << 10
"""Only a single request may be longer. So much fits into the socket, and is sent even if the daemon
reads no further until its answers are read."""

_numbers = count(1)


class Call:
    """One attempt at a request. Raises InvalidArgument and TooLarge."""

    def __init__(
        self, loop: EventLoop, action: str, params: dict[str, Any], seconds: float
    ) -> None:
        self.action = action
        self.params = params
        self.seconds = seconds
        self.deadline = time.monotonic() + seconds
        self.seq = next(_numbers)
        self.line = encode_request(action, self.seq, params) + b"\n"
        self.is_sent = False
        self.outcome: dict[str, Any] | BaseException | None = None
        """The daemon's answer, or why there is none."""
        self.ended = loop.event()

    def end(self, outcome: dict[str, Any] | BaseException) -> None:
        if self.outcome is None:
            self.outcome = outcome
            self.ended.set()

    def give_up(self) -> None:
        if self.outcome is None:
            self.end(TimeoutError())

    def result(self, path: str) -> dict[str, Any]:
        """Return the result or raise the error, as `AdminClient.call` does."""
        if isinstance(self.outcome, dict):
            return result_in(self.outcome)
        if self.outcome is not None and not isinstance(self.outcome, TimeoutError):
            raise self.outcome
        if self.is_sent:
            raise unanswered(self.action, self.params, f"no answer within {self.seconds:g} s")
        raise not_sent(path, self.seconds, self.params.get("request_id"))


class Stream:
    """A connection of the blocking client, on which the event loop does the waiting."""

    def __init__(self, loop: EventLoop, connection: AdminClient) -> None:
        self._loop = loop
        self._connection = connection
        self._socket = connection.without_blocking()

    async def send(self, data: bytes) -> bool:
        """Return False if the daemon has closed the connection. It may have said why."""
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[self._socket.send(rest) :]
            except BlockingIOError:
                await self._loop.writable(self._socket)
            except BrokenPipeError:
                return False
        return True

    async def receive(self) -> dict[str, Any]:
        """Return the next answer. Raises OSError, EOFError and ValueError."""
        while (line := self._connection.take_line()) is None:
            await self._loop.readable(self._socket)
            with suppress(BlockingIOError):
                self._connection.feed(self._socket.recv(READ_CHUNK_BYTES))
        answer: dict[str, Any] = from_json(line)
        return answer

    async def exchange(self, calls: Sequence[Call]) -> None:
        """Send the calls, and end each with its answer or with the loss of the connection."""
        connection = self._connection
        connection.is_idle = False
        unanswered = {call.seq: call for call in calls}
        unnumbered: list[dict[str, Any]] = []
        """The refusals of lines that the daemon could not parse, or of the whole connection."""
        for call in calls:
            call.is_sent = True
        is_sent = False
        try:
            is_sent = await self.send(b"".join([call.line for call in calls]))
            while len(unanswered) > len(unnumbered):
                answer = await self.receive()
                if answer.get("seq") is None:
                    unnumbered.append(answer)
                elif answered := unanswered.pop(answer["seq"], None):
                    answered.end(answer)
        except (OSError, EOFError, ValueError) as error:
            # Of several requests, the daemon may have read any number.
            is_unread = len(calls) == 1 and (not is_sent or isinstance(error, ConnectionResetError))
            for call in unanswered.values():
                call.end(connection.broken_off(call.action, call.params, is_unread=is_unread))
            return
        for call, answer in zip(unanswered.values(), unnumbered, strict=True):
            call.end(answer)
        connection.is_idle = not (unnumbered or connection.has_unread)


async def send_alone(loop: EventLoop, path: str, call: Call) -> dict[str, Any]:
    """Make a call in this task, on a connection of its own, which a cancellation closes.

    A claim needs that: it may wait for long, and the daemon takes back a task that was not read.
    """
    with suppress(TimeoutError):
        await loop.within(call.seconds, _send(loop, path, [call]))
    return call.result(path)


async def send_with_others(loop: EventLoop, path: str, call: Call) -> dict[str, Any]:
    """Make a call in a batch. If this is cancelled before the batch is sent, it is left out."""
    key = loop.identity, path
    pipeline = _pipelines.get(key) or _pipelines.setdefault(key, _Pipeline(loop, path))
    pipeline.add(call)
    try:
        with suppress(TimeoutError):
            await loop.within(call.seconds, call.ended.wait())
    finally:
        call.give_up()
    return call.result(path)


async def _send(loop: EventLoop, path: str, calls: Sequence[Call]) -> None:
    with KeptConnection(path) as connection:
        stream = Stream(loop, connection)
        if not connection.is_kept:
            greeting = Call(loop, KvConnect.action, {}, calls[0].seconds)
            await stream.exchange([greeting])
            try:
                greeting.result(path)
            except OutcomeUnknown:
                raise not_sent(path, greeting.seconds, None) from None
            connection.is_kept = True
        await stream.exchange([call for call in calls if call.outcome is None])


class _Pipeline:
    """The calls of one event loop to one socket. It lasts while any is waiting or in flight."""

    def __init__(self, loop: EventLoop, path: str) -> None:
        self._loop = loop
        self._path = path
        is_admin = os.path.basename(path) == SOCKET_NAME
        self._most = BATCH_REQUESTS if is_admin else SERIAL_BATCH_REQUESTS
        self._waiting: deque[Call] = deque()
        self._batches = 0
        self._next: list[Call] | None = None
        """The batch whose task has yet to run. It will take the calls that have come until then."""

    def add(self, call: Call) -> None:
        self._waiting.append(call)
        self._go_on()

    def _go_on(self) -> None:
        while self._waiting and self._waiting[0].outcome is not None:
            self._waiting.popleft()
        if self._waiting and self._next is None and self._batches < MAX_BATCHES:
            self._batches += 1
            batch = self._next = []
            self._loop.start_alone(partial(self._send_batch, batch), partial(self._ended, batch))
        elif not self._batches:
            del _pipelines[self._loop.identity, self._path]

    async def _send_batch(self, batch: list[Call]) -> None:
        self._next = None
        self._fill(batch)
        self._go_on()
        try:
            if batch:
                seconds = max([call.deadline for call in batch]) - time.monotonic()
                await self._loop.within(seconds, _send(self._loop, self._path, batch))
        except Exception as error:  # Each caller raises it, or retries if it is transient.
            for call in batch:
                call.end(_copy_of(error))

    def _fill(self, batch: list[Call]) -> None:
        size_bytes = 0
        while self._waiting and len(batch) < self._most:
            size_bytes += len(self._waiting[0].line)
            if batch and size_bytes > BATCH_BYTES:
                break
            call = self._waiting.popleft()
            if call.outcome is None:
                batch.append(call)

    def _ended(self, batch: list[Call]) -> None:
        """A program that cancels all tasks of asyncio may have ended this one at any point."""
        if batch is self._next:
            self._next = None
        for call in batch:
            call.give_up()
        self._batches -= 1
        self._go_on()


_pipelines: dict[tuple[Hashable, str], _Pipeline] = {}


def _copy_of(error: Exception) -> Exception:
    """An exception holds its traceback, so two tasks must not raise the same one."""
    return NefiaError.from_json(error.to_json()) if isinstance(error, NefiaError) else copy(error)
