"""Sample data for the microbenchmarks: pushes of one 256-byte task, and their log entries."""

from collections.abc import Callable
from typing import Any, Protocol

from nefia.raft.entries import Entry
from nefia.state.codec import batch_of, encode_change
from nefia.state.commands import Change, NewTask, PushTasks

PAYLOAD = b'"' + b"x" * 254 + b'"'
BATCHES = (1, 64, 256)
"""The numbers of changes that arrive together."""


class Benchmark(Protocol):
    """The part of pytest-benchmark's fixture that these tests use."""

    def __call__[T](self, function: Callable[..., T], *args: Any) -> T: ...

    def pedantic[T](
        self,
        target: Callable[..., T],
        *,
        setup: Callable[[], tuple[tuple[Any, ...], dict[str, Any]]],
        rounds: int,
    ) -> T:
        """Time `target` once a round, with the arguments that `setup` returns."""
        ...


def push(time_ms: int = 1_000_000) -> Change:
    return Change(time_ms, "", PushTasks((NewTask(PAYLOAD),)))


def batch(size: int) -> bytes:
    """Return the payload of an entry that holds `size` pushes."""
    return batch_of([encode_change(push())] * size)


def entries(first: int, count: int, payload: bytes = PAYLOAD) -> list[Entry]:
    return [Entry(index, 1, payload) for index in range(first, first + count)]
