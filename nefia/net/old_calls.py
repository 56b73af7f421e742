"""Answers the calls that a member of 0.9.0 makes before it knows this node's feature level.

Each call has a connection of its own. A request is the call's number as one byte, and its encoding.
An answer is tagged likewise, and an error is a line of the admin protocol. A forwarded request and
its answer have no tag.
"""

from __future__ import annotations

import msgspec

from nefia.base.errors import InvalidArgument, NefiaError
from nefia.base.text import without_controls
from nefia.net.call import UnknownCall, encode_error
from nefia.net.callee import FRAME_COST_BYTES, Callee
from nefia.net.channel import Channel, Disconnected, FrameKind, run_until_disconnected
from nefia.net.handshake import ASK, Hello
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
