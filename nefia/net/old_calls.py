"""Calls to and from members below feature level 4, or whose level is not known yet.

Each call has a connection of its own. A request is the call's number as one byte, and its encoding.
An answer is tagged likewise, and an error is a line of the admin protocol. A forwarded request and
its answer have no tag.
"""

from __future__ import annotations

from typing import Any

import msgspec
import trio

from nefia.base.errors import InvalidArgument, NefiaError, PeerUnreachable
from nefia.base.text import without_controls
from nefia.net.call import Call, UnknownCall, decode_error, encode_error
from nefia.net.callee import FRAME_COST_BYTES, Callee
from nefia.net.channel import Channel, Disconnected, FrameKind, run_until_disconnected
from nefia.net.dialer import PeerBusy, hello_to, reach
from nefia.net.handshake import ASK, WAIT, Hello
from nefia.net.interfaces import MeshContext
from nefia.net.link import Link
from nefia.state.codec import Malformed

FIRST_UNTAGGED = 32
"""The number of the call that forwards an admin request. It is not sent: such a request is
recognized by its first byte, which is a newline or begins a user's name."""
_PUSHES = range(20, 24)
"""The calls of a configuration push. They report an error inside their `_PushAnswer`."""
_ANSWER_TAGS = {1: b"", 5: b"", 6: b"", 17: b"\x12", FIRST_UNTAGGED: b""}
_ANSWER_TAGS |= dict.fromkeys(_PUSHES, b"\x14")
"""The tags that differ from the number of their call."""
MAX_PUSH_ERROR_CHARACTERS = 4000


class _PushAnswer(msgspec.Struct, array_like=True):
    lines: tuple[str, ...] = ()
    data: bytes = b""
    is_witness: bool = False
    code: str = ""
    message: str = ""
    hint: str = ""


class _Refusal(msgspec.Struct):
    error: msgspec.Raw


async def ask(
    context: MeshContext, link: Link, call: Call[Any, Any], request: bytes, seconds: float
) -> bytes:
    """Return the encoded answer. Raises like `Calls.ask`."""
    is_tagged = call.number < FIRST_UNTAGGED
    tag = bytes([call.number]) if is_tagged else b""
    answer = await _exchange(context, link, call, tag + request, seconds)
    try:
        return _answer_in(link.peer, call.number, answer) if is_tagged else answer
    except Malformed as error:
        raise call.unanswered(link.peer, f"a malformed one came instead: {error}") from None


async def _exchange(
    context: MeshContext, link: Link, call: Call[Any, Any], request: bytes, seconds: float
) -> bytes:
    began = context.clock.now()
    deadline = began + seconds
    turns = trio.Semaphore(1) if call.alone else link.old_turns
    hello = hello_to(context.local(), WAIT if call.waits else ASK, link.peer, link.target.instance)
    with context.clock.deadline_scope(deadline) as queueing:
        await turns.acquire()
    if queueing.cancelled_caught:
        raise PeerBusy(link.peer)
    try:
        channel, _ = await reach(context, link.reached_at, hello, deadline)
        if not call.waits:  # A long poll keeps its turn only for the handshake.
            return await _send(context, link.peer, call, channel, request, began, seconds)
    except PeerUnreachable as error:
        raise link.explained(error, began) from None
    finally:
        turns.release()
    return await _send(context, link.peer, call, channel, request, began, seconds)


async def _send(
    context: MeshContext,
    peer: str,
    call: Call[Any, Any],
    channel: Channel,
    request: bytes,
    began: float,
    seconds: float,
) -> bytes:
    """Send the request, read the answer and close the channel. Raises OutcomeUnknown."""
    end: Exception | str = f"no answer within {seconds:g} s"
    try:
        with context.clock.deadline_scope(began + seconds):
            await channel.send(FrameKind.REQUEST, request)
            frame = await channel.receive_one()
            if frame.kind is FrameKind.ANSWER:
                return frame.body
            end = f"a {frame.kind.name} frame came in place of the answer"
    except (Disconnected, Malformed) as error:
        end = error
    finally:
        await channel.close()
    raise call.unanswered(peer, end)


async def serve(callee: Callee, hello: Hello, channel: Channel) -> None:
    """Answer the request of one connection. Raises Disconnected and Malformed.

    A long poll is cancelled if its caller disconnects, because a task leased to a worker that has
    gone would be blocked until the lease expires.
    """
    request = await callee.first_request(channel)

    async def answer() -> None:
        answer = await _perform(callee, hello.node_id, request)
        await channel.send(FrameKind.ANSWER, answer)

    async def answer_and_close() -> None:
        await answer()
        raise Disconnected("answered")

    async def watch_for_close() -> None:
        frame = await channel.receive_one()
        raise Malformed(f"a {frame.kind.name} frame behind a request")

    if hello.purpose == ASK:
        await answer()
        return
    end = await run_until_disconnected(answer_and_close, watch_for_close)
    if isinstance(end, Malformed):
        raise Malformed(str(end))  # Raising `end` itself would make a reference cycle.


async def _perform(callee: Callee, peer: str, request: bytes) -> bytes:
    number = FIRST_UNTAGGED
    if request and request[0] < FIRST_UNTAGGED and not request.startswith(b"\n"):
        number = request[0]
        request = request[1:]
    try:
        callee.admitted(peer, number, len(request))
    except UnknownCall as error:
        return _refusal(InvalidArgument(error.message))
    except NefiaError as error:
        return _answer_for(number, error)
    await callee.budget.spend(FRAME_COST_BYTES + len(request))
    results: list[bytes | NefiaError] = []
    if rest := callee.perform(peer, number, request, results.append):
        await rest()
    return _answer_for(number, results[0])


def _refusal(error: NefiaError) -> bytes:
    return b'{"ok":false,"error":%b}' % encode_error(error)


def _answer_tag(number: int) -> bytes:
    return _ANSWER_TAGS.get(number, bytes([number]))


def _answer_for(number: int, answer: bytes | NefiaError) -> bytes:
    if isinstance(answer, NefiaError):
        if number not in _PUSHES:
            return _refusal(answer)
        message = without_controls(answer.message)[:MAX_PUSH_ERROR_CHARACTERS]
        message = message.encode(errors="replace").decode()
        failed = _PushAnswer(code=answer.code, message=message, hint=answer.hint)
        answer = msgspec.msgpack.encode(failed)
    return _answer_tag(number) + answer


def _answer_in(peer: str, number: int, data: bytes) -> bytes:
    """Undo `_answer_for`. Raises the error in `data`, and Malformed."""
    try:
        if data.startswith(b"{"):
            error = decode_error(bytes(msgspec.json.decode(data, type=_Refusal).error))
            if isinstance(error, InvalidArgument):  # It took the request for a line of JSON.
                raise UnknownCall(peer)
            raise error
        if not data.startswith(tag := _answer_tag(number)):
            raise Malformed("it answers another request")
        if number not in _PUSHES:
            return data[len(tag) :]
        it = msgspec.msgpack.decode(data[len(tag) :], type=_PushAnswer)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as why:
        raise Malformed(str(why)) from None
    if it.code:
        fields = {"code": it.code, "message": it.message, "hint": it.hint, "changed": False}
        raise decode_error(msgspec.json.encode(fields))
    return msgspec.msgpack.encode((it.lines, it.data, it.is_witness))
