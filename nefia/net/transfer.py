"""Transfers a snapshot to another node (dissertation 5.3).

Each transfer has a connection of its own, so no heartbeat waits behind a snapshot. The sender
offers the snapshot, the receiver says how much of it is already staged, and the sender resumes from
there. The receiver acknowledges each block once it is staged. The unacknowledged data is limited,
so a stalled receiver is noticed. At the end the receiver prepares the installation and confirms it.
This module treats the data as opaque.
"""

from collections.abc import Awaitable, Callable
from typing import TypeAlias

import trio
from attrs import frozen

from nefia.base.clock import sleep
from nefia.base.errors import BY_CODE, NefiaError, PeerUnreachable
from nefia.net.channel import MAX_HELLO_BYTES, Channel, Disconnected, Frame, FrameKind
from nefia.net.dialer import hello_to, reach
from nefia.net.handshake import SNAPSHOT, Rejection
from nefia.net.interfaces import MeshContext, PeerTarget, SnapshotSink
from nefia.state.codec import Codec, Malformed

BLOCK_BYTES = 256 * 1024
WINDOW_BYTES = 4 * 1024 * 1024
"""The limit on unacknowledged data."""

Read: TypeAlias = Callable[[int, int], Awaitable[bytes]]
"""Reads data, given an offset and a size in bytes."""


@frozen
class _Progress:
    """The receiver has `staged_bytes` of the data. If `ready`, it can install the snapshot."""

    staged_bytes: int
    ready: bool = False


_ANSWERS: Codec[_Progress | Rejection] = Codec({1: _Progress, 2: Rejection}, MAX_HELLO_BYTES)


class _Endpoint:
    """Reads and writes frames, each within the transport timeout. Raises Disconnected."""

    def __init__(self, channel: Channel, context: MeshContext) -> None:
        self._channel = channel
        self._clock = context.clock
        self._timeout_seconds = context.transport_timeout_seconds

    async def send(self, kind: FrameKind, body: bytes = b"") -> None:
        with self._clock.deadline_scope(self._clock.now() + self._timeout_seconds) as scope:
            await self._channel.send(kind, body)
        if scope.cancelled_caught:
            raise Disconnected(
                f"snapshot transfer timed out after {self._timeout_seconds:g} s while sending"
            )

    async def receive(self, *, alive: bool = False) -> Frame:
        """Return the next frame other than a pong. With `alive`, a pong restarts the timeout."""
        deadline = self._clock.now() + self._timeout_seconds
        while True:
            with self._clock.deadline_scope(deadline) as scope:
                frame = await self._channel.receive_one()
                if frame.kind is not FrameKind.PONG:
                    return frame
                if alive:
                    deadline = self._clock.now() + self._timeout_seconds
            if scope.cancelled_caught:
                raise Disconnected(f"snapshot transfer timed out after {self._timeout_seconds:g} s")


# The sender.


async def send_snapshot(
    context: MeshContext, peer: str, target: PeerTarget, offer: bytes, total_bytes: int, read: Read
) -> None:
    """Send the data, and return when it is durable on `peer` and ready to be installed.

    Raises like `reach` or `read`, the error with which `peer` refuses, or PeerUnreachable if the
    connection ends or stalls. The data that has arrived is kept for the next attempt.
    """
    hello = hello_to(context.local(), SNAPSHOT, peer, target.instance)
    deadline = context.clock.now() + context.attempt_seconds
    channel, _ = await reach(context, target.address, hello, deadline)
    try:
        await _send(_Endpoint(channel, context), offer, total_bytes, read)
    except (Disconnected, Malformed) as end:
        raise PeerUnreachable(f"{peer} did not get the snapshot: {end}") from end
    finally:
        await channel.close()


async def _send(end: _Endpoint, offer: bytes, total_bytes: int, read: Read) -> None:
    await end.send(FrameKind.REQUEST, offer)
    progress = await _progress(end, alive=True)
    sent_bytes = progress.staged_bytes
    while not progress.ready:
        while sent_bytes < min(total_bytes, progress.staged_bytes + WINDOW_BYTES):
            block = await read(sent_bytes, min(BLOCK_BYTES, total_bytes - sent_bytes))
            if not block:
                raise Disconnected("the snapshot file is truncated")
            await end.send(FrameKind.DATA, block)
            sent_bytes += len(block)
        progress = await _progress(end, alive=progress.staged_bytes >= total_bytes)


async def _progress(end: _Endpoint, *, alive: bool) -> _Progress:
    frame = await end.receive(alive=alive)
    if frame.kind is not FrameKind.ANSWER:
        raise Malformed(f"a {frame.kind.name} frame in place of an answer")
    answer = _ANSWERS.decode(frame.body)
    if isinstance(answer, Rejection):
        raise BY_CODE.get(answer.code, PeerUnreachable)(answer.message)
    return answer


# The receiver.


async def receive_snapshot(
    context: MeshContext, channel: Channel, accept: Callable[[bytes], Awaitable[SnapshotSink]]
) -> None:
    """Receive one offer and its data. Raises Disconnected and Malformed."""
    end = _Endpoint(channel, context)
    offer = await end.receive()
    if offer.kind is not FrameKind.REQUEST:
        raise Malformed(f"a {offer.kind.name} frame in place of an offer")
    try:
        sink = await accept(offer.body)
        await _reply(end, _Progress(sink.staged_bytes))
        while sink.staged_bytes < sink.total_bytes:
            data = await end.receive()
            if data.kind is not FrameKind.DATA:
                raise Malformed(f"a {data.kind.name} frame in place of data")
            await sink.add(data.body)
            await _reply(end, _Progress(sink.staged_bytes))
        await _finish(end, sink, context)
    except NefiaError as error:
        await _reply(end, Rejection(error.code, error.message))
    else:
        await _reply(end, _Progress(sink.staged_bytes, ready=True))


async def _reply(end: _Endpoint, answer: _Progress | Rejection) -> None:
    await end.send(FrameKind.ANSWER, _ANSWERS.encode(answer))


async def _finish(end: _Endpoint, sink: SnapshotSink, context: MeshContext) -> None:
    """Run `sink.finish`, which may take long, and send pongs meanwhile."""
    failure: list[Exception] = []

    async def pong() -> None:
        try:
            while True:
                await sleep(context.clock, context.ping_seconds)
                await end.send(FrameKind.PONG)
        except Disconnected as cut:
            failure.append(cut)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pong)
        try:
            await sink.finish()
        except NefiaError as error:
            failure.append(error)
        nursery.cancel_scope.cancel()
    if failure:
        raise failure[0]
