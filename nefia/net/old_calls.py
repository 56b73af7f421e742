"""Calls to and from members below feature level 4, such as those of 0.2.0.

Each call has a connection of its own. A request is the call's number as one byte, and its encoding.
An answer is tagged likewise, and an error is a line of the admin protocol.
"""

from __future__ import annotations

import msgspec

from nefia.base.errors import InvalidArgument, NefiaError
from nefia.base.text import without_controls
from nefia.net.call import UnknownCall, decode_error, encode_error
from nefia.state.codec import Malformed

_PUSHES = range(20, 24)
"""These calls carry an error's code, message and hint behind the three fields of their answer."""
_ANSWER_TAGS = {1: b"", 5: b"", 6: b"", 17: b"\x12"} | dict.fromkeys(_PUSHES, b"\x14")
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


def _answer_tag(number: int) -> bytes:
    return _ANSWER_TAGS.get(number, bytes([number]))


def request_for(number: int, request: bytes) -> bytes:
    return bytes([number]) + request


def answer_for(number: int, answer: bytes | NefiaError) -> bytes:
    if isinstance(answer, NefiaError):
        if number not in _PUSHES:
            return b'{"ok":false,"error":%b}' % encode_error(answer)
        message = without_controls(answer.message)[:MAX_PUSH_ERROR_CHARACTERS]
        message = message.encode(errors="replace").decode()
        failed = _PushAnswer(code=answer.code, message=message, hint=answer.hint)
        answer = msgspec.msgpack.encode(failed)
    return _answer_tag(number) + answer


def answer_in(peer: str, number: int, data: bytes) -> bytes:
    """Undo `answer_for`. Raises the error in `data`, and Malformed."""
    try:
        if data.startswith(b"{"):
            error = decode_error(bytes(msgspec.json.decode(data, type=_Refusal).error))
            if isinstance(error, InvalidArgument):  # It took the request for a line of JSON.
                raise UnknownCall(f"{peer} does not know this request")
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
