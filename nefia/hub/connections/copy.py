"""A standby's copy of a tunnel's connections, and the messages that keep it current.

The leader sends a *stream* of batches. A stream begins with all connections, and goes on with the
changes. What a lost batch had is sent again in a later one, so a gap in the numbers does no harm.

A new stream does not empty the copy, since its leader may die before it has sent everything. The
connections that it has not mentioned are dropped only once it says that it is complete.
"""

import sys
from collections.abc import Callable, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from nefia.hub.connections.connection import Connection, Path
from nefia.net.call import Call, Form
from nefia.state.codec import Malformed

BATCH_SIZE = 250
"""The most changes in a batch. A standby takes about 4 ms for them, and then reads heartbeats."""
MAX_BATCH_BYTES = 64 * 1024

_Count = Annotated[int, Meta(ge=0)]


class Batch(Struct, array_like=True):
    service: Annotated[str, Meta(max_length=32)]
    term: _Count
    stream: _Count
    """Grows with each stream of that term."""
    number: _Count
    """Counts the batches of the stream, from 0."""
    connections: Annotated[list[Connection], Meta(max_length=BATCH_SIZE)]
    """Those that are new or have changed."""
    ended: Annotated[list[Path], Meta(max_length=BATCH_SIZE)]
    is_complete: bool
    """With this batch, the stream has had all of the leader's connections."""


class Receipt(Struct, array_like=True):
    is_taken: bool
    """False if the standby lacks the start of the stream, so that the leader has to begin again."""
    held: _Count
    """The connections that the copy has now."""


def _form[T](kind: type[T]) -> Form[T]:
    decoder = msgspec.msgpack.Decoder(kind)

    def decode(data: bytes) -> T:
        try:
            return decoder.decode(data)
        except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            raise Malformed(f"not a {kind.__name__}: {error}") from None

    return Form(msgspec.msgpack.encode, decode)


COPY_CONNECTIONS = Call(
    80,
    _form(Batch),
    _form(Receipt),
    max_bytes=MAX_BATCH_BYTES,
    max_answer_bytes=64,
    witness_may_ask=False,
)


class Copy:
    """`connections` are those that a former leader had itself when it stopped serving in `term`."""

    def __init__(self, term: int = 0, connections: Mapping[Path, Connection] | None = None) -> None:
        self.term = term
        """The term of the leader from which it has last heard."""
        self.connections = dict(connections or {})
        self.insertions: dict[Path, bytes] = {}
        """The kernel's message for each connection that has come in a batch."""
        self._stream = -1
        self._number = 0
        self._unconfirmed: set[Path] = set()
        """The connections from before the present stream that it has not mentioned yet."""

    def take(self, batch: Batch, cap: int, insertion: Callable[[Connection], bytes]) -> Receipt:
        """Apply a batch, as far as the copy stays within `cap`."""
        if not self._follows(batch):
            return Receipt(is_taken=False, held=len(self.connections))
        for path in batch.ended:
            self._drop(path)
        for each in batch.connections:
            path = each.original
            self._unconfirmed.discard(path)
            if each.is_well_formed and (path in self.connections or self._make_room(cap)):
                each.opener = sys.intern(each.opener)
                each.responder = sys.intern(each.responder)
                if self.connections.get(path) != each or path not in self.insertions:
                    self.connections[path] = each
                    self.insertions[path] = insertion(each)
        while batch.is_complete and self._unconfirmed:
            self._drop(self._unconfirmed.pop())
        return Receipt(is_taken=True, held=len(self.connections))

    def _follows(self, batch: Batch) -> bool:
        """A batch whose sender has given up on it may still arrive, after later ones."""
        stream = (batch.term, batch.stream)
        present = (self.term, self._stream)
        if stream > present and batch.number == 0:
            self.term, self._stream = stream
            self._unconfirmed = set(self.connections)
        elif stream != present or batch.number <= self._number:
            return False
        self._number = batch.number
        return True

    def _make_room(self, cap: int) -> bool:
        if len(self.connections) >= cap and self._unconfirmed:
            self._drop(self._unconfirmed.pop())
        return len(self.connections) < cap

    def _drop(self, path: Path) -> None:
        self.connections.pop(path, None)
        self.insertions.pop(path, None)
        self._unconfirmed.discard(path)
