"""Runs blocking code, such as a command, on simulated time.

The code gets a thread. That thread and the event loop take turns: whenever the code would sleep or
use a socket, it hands the wait to the task that has started it. So a run stays deterministic, and
simulated time passes only while the code waits.
"""

import math
import ssl
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any
from unittest.mock import patch

import outcome
import trio

from nefia.base.errors import PeerUnreachable
from tests.net.net_memory import MemoryStream

CONNECT_SECONDS = 5.0


class _Thread(threading.Thread):
    def __init__(self, function: Callable[[], Any]) -> None:
        super().__init__(daemon=True)
        self._function = partial(copy_context().run, function)
        self.to_loop: SimpleQueue[Callable[[], Awaitable[Any]] | outcome.Outcome] = SimpleQueue()
        self.from_loop: SimpleQueue[Any] = SimpleQueue()
        self.after_turn = ExitStack()

    def run(self) -> None:
        self.from_loop.get()
        self.to_loop.put(outcome.capture(self._function))


async def run_blocking(
    function: Callable[[], Any], turn: Callable[[], AbstractContextManager] = nullcontext
) -> Any:
    """Return the result of `function`, which runs within `turn()`. Cancelling is like Ctrl-C."""
    thread = _Thread(function)

    def resume(result: object) -> Any:
        now = trio.current_time()  # The thread cannot ask Trio.
        with thread.after_turn, patch("trio.current_time", lambda: now), turn():
            thread.from_loop.put(result)
            return thread.to_loop.get()

    thread.start()
    step = resume(None)
    try:
        while not isinstance(step, outcome.Outcome):
            step = resume(await step())
    finally:
        while not isinstance(step, outcome.Outcome):
            step = resume(KeyboardInterrupt())
    return step.unwrap()


def wait(function: Callable[..., Awaitable[Any]], *arguments: Any, seconds: float | None) -> Any:
    """Block the calling code on `function`. Raises OSError as a socket does."""

    async def limited() -> Any:
        with trio.move_on_after(math.inf if seconds is None else seconds):
            try:
                return await function(*arguments)
            except trio.BrokenResourceError:
                return ConnectionResetError()
            except OSError as error:
                return error
        return TimeoutError()

    thread = threading.current_thread()
    thread.to_loop.put(limited)
    if isinstance(result := thread.from_loop.get(), BaseException):
        raise result
    return result


def clocks(unix_time: Callable[[], float]) -> dict[str, Callable[..., Any]]:
    """Return the patches that give simulated time to blocking code, and to no other."""

    def choose(real: Callable[..., Any], simulated: Callable[..., Any], *arguments: Any) -> Any:
        return (simulated if isinstance(threading.current_thread(), _Thread) else real)(*arguments)

    return {
        "time.time": partial(choose, time.time, unix_time),
        "time.monotonic": partial(choose, time.monotonic, lambda: trio.current_time()),
        "time.sleep": partial(choose, time.sleep, partial(wait, trio.sleep, seconds=None)),
    }


class Socket:
    """A blocking socket over a Trio stream, with only the methods that commands use."""

    seconds: float | None = CONNECT_SECONDS

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream

    def settimeout(self, seconds: float | None) -> None:
        self.seconds = seconds

    def getpeercert(self, binary_form: bool) -> bytes:
        return self._stream.getpeercert(binary_form)

    def sendall(self, data: bytes) -> None:
        wait(self._stream.send_all, data, seconds=self.seconds)

    def recv(self, size: int) -> bytes:
        return wait(self._stream.receive_some, size, seconds=self.seconds)

    def close(self) -> None:
        wait(self._stream.aclose, seconds=None)


@contextmanager
def connect_to_join(
    dial: Callable[[str], Awaitable[MemoryStream]], address: str
) -> Iterator[Socket]:
    """Stands in for the connection of `nefia cluster join`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        stream = wait(dial, address, seconds=CONNECT_SECONDS)
        try:
            yield Socket(trio.SSLStream(stream, context))
        finally:
            threading.current_thread().after_turn.callback(stream.close)  # It wakes tasks.
    except (OSError, ValueError) as error:
        raise PeerUnreachable(f"{address}: {error!r}") from None
