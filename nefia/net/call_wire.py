"""The frames of a connection for calls between members, and the order in which they are sent.

All calls to one member share a *standing* connection, on which a large request must not hold up a
small one. So requests and answers are split into *pieces*, and the large messages take turns
sending a piece each. They pause while `WINDOW_BYTES` are unacknowledged, so the kernel's buffer
stays short. A small message is sent at once.

A *session* is the calls on a connection. It continues if a silent connection is replaced.
"""

from collections import OrderedDict
from collections.abc import Hashable
from enum import IntEnum
from typing import Annotated

import msgspec
import trio
from msgspec import Meta, Struct

from nefia.net.channel import Channel, Disconnected, Frame, FrameKind
from nefia.state.codec import Codec, Malformed

STANDING, ALONE = 0, 1
"""The `lane` in the hello of the standing connection, and of one for a single call."""
SMALL_BYTES = 1000
"""A message up to this size fits into any packet, and does not wait for the window."""
PIECE_BYTES = 16 * 1024
WINDOW_BYTES = 16 * PIECE_BYTES
MAX_CALLS = 4096
"""The limit on the calls of one session that its caller has not finished with."""
MAX_HELD_BYTES = 64 * 1024 * 1024
"""The limit on the requests and answers that a node keeps for one member."""
MAX_PIECE_FRAME_BYTES = 64 * 1024

Count = Annotated[int, Meta(ge=0)]
Ids = Annotated[list[int], Meta(max_length=MAX_CALLS)]


class Ending(IntEnum):
    """The `tag` of an answer."""

    ANSWER = 0
    ERROR = 1
    UNKNOWN_CALL = 2
    BLACK_HOLE = 3
    """The answer is large, and the caller has asked for small ones only."""
    UNREAD = 4
    """The answer would have exceeded `MAX_HELD_BYTES`."""


class Opening(Struct, array_like=True):
    """The caller's first frame. It begins a session, or continues one on a new connection."""

    serial: Count
    """Numbers the caller's connections, so that a delayed connection cannot replace a newer one."""
    session: Count
    """The `serial` of the session's first connection."""
    begun: Ids
    """The calls that the caller still waits for. It sends their requests again."""
    drops_large: bool
    """True if the last connection has met what may be an MTU black hole."""


class Piece(Struct, array_like=True, gc=False):
    """A part of a request or an answer. With `id` 0, it only carries the first two fields."""

    taken_bytes: Count
    """The acknowledgement: how much `data` the sender has received on this connection in all."""
    finished: Ids
    """The calls that the caller has had answered, or has given up."""
    id: Count = 0
    tag: Count = 0
    """The number of the call in a request, and the `Ending` in an answer."""
    data: bytes = b""
    left_bytes: Count = 0
    """What later pieces add to `data`."""


OPENINGS: Codec[Opening] = Codec({1: Opening})
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Piece).decode


class Wire:
    """One end of such a connection. Run `write_loop` of the channel, and `until_failed`."""

    def __init__(self, channel: Channel) -> None:
        channel.set_limit(MAX_PIECE_FRAME_BYTES)
        self.channel = channel
        self.finished: list[int] = []
        """The ids of the finished calls, which are sent with the next piece."""
        self._queues: OrderedDict[Hashable, dict[int, tuple[int, memoryview]]] = OrderedDict()
        """For each `order`, the tag and the unsent rest of its messages. No queue is empty."""
        self._sent_bytes = self._confirmed_bytes = 0
        self._taken_bytes = self._told_bytes = 0
        self._failed = trio.Event()
        self._why = ""

    def send(self, call_id: int, tag: int, data: bytes, order: Hashable) -> None:
        """Send a message. Messages with the same `order` arrive in the order of sending."""
        if len(data) <= SMALL_BYTES and order not in self._queues:
            self._post_piece(call_id, tag, data, 0)
        else:
            self._queues.setdefault(order, {})[call_id] = tag, memoryview(data)
            self._fill_window()

    def drop(self, call_id: int, order: Hashable) -> None:
        """Send no more of a message."""
        queue = self._queues.get(order)
        if queue is None:
            return
        queue.pop(call_id, None)
        if not queue:
            del self._queues[order]

    def flush(self) -> None:
        self._post_piece(0, 0, b"", 0)

    def post(self, kind: FrameKind, body: bytes = b"") -> None:
        if not self.channel.post(kind, body):
            self.fail("it has stopped reading from the connection")

    def fail(self, why: str) -> None:
        self._why = why
        self._failed.set()

    @property
    def has_failed(self) -> bool:
        return self._failed.is_set()

    async def until_failed(self) -> None:
        await self._failed.wait()
        raise Disconnected(self._why)

    def take(self, frame: Frame) -> Piece:
        """Decode a received piece, and act on its `taken_bytes`. Raises Malformed."""
        if frame.kind is not FrameKind.PIECE:
            raise Malformed(f"a {frame.kind.name} frame among calls")
        try:
            piece = _decode(frame.body)
        except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            raise Malformed(f"a piece of a call does not decode: {error}") from None
        if not self._confirmed_bytes <= piece.taken_bytes <= self._sent_bytes:
            raise Malformed("a piece of a call acknowledges data that were never sent")
        self._confirmed_bytes = piece.taken_bytes
        self._taken_bytes += len(piece.data)
        self._fill_window()
        if self._taken_bytes - self._told_bytes >= PIECE_BYTES:
            self.flush()
        return piece

    def _fill_window(self) -> None:
        while self._queues and self._sent_bytes - self._confirmed_bytes < WINDOW_BYTES:
            order, queue = next(iter(self._queues.items()))
            call_id, (tag, rest) = next(iter(queue.items()))
            data = rest[:PIECE_BYTES]
            rest = rest[PIECE_BYTES:]
            self._post_piece(call_id, tag, bytes(data), len(rest))
            self._queues.move_to_end(order)
            if rest:
                queue[call_id] = tag, rest
            else:
                self.drop(call_id, order)

    def _post_piece(self, call_id: int, tag: int, data: bytes, left_bytes: int) -> None:
        if self._why:  # Nothing may follow a piece that was dropped.
            return
        piece = Piece(self._taken_bytes, self.finished, call_id, tag, data, left_bytes)
        self._told_bytes = self._taken_bytes
        self.finished = []
        self._sent_bytes += len(data)
        self.post(FrameKind.PIECE, _encode(piece))
