"""The declaration of a call between members, and the encoding of its request, answer and error.

LAST_SEEN = Call(17, LastSeenRequest, LastSeen, max_bytes=256)

calls.serve(LAST_SEEN, lambda peer, request: LastSeen(...))
seen = await calls.ask("node-2", LAST_SEEN, LastSeenRequest(term), 0.5)
"""

import json
from collections.abc import Callable
from typing import Any, Literal

import msgspec
from attrs import frozen

from nefia.base.errors import NefiaError, NewerFormat, OutcomeUnknown
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.base.text import nesting, without_controls
from nefia.state.codec import Codec, Malformed

MAX_ERROR_BYTES = 256 * 1024
MAX_ERROR_LEVELS = 16


type Reply[T] = Callable[[T | NefiaError], None]
"""Takes the answer to a call, or its error. It is called once."""


@frozen
class Form[T]:
    """The encoding of a value that is not a class for `Codec`. `decode` raises Malformed."""

    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]


RAW: Form[bytes] = Form(bytes, bytes)


def _form_of[T](kind: type[T] | Form[T]) -> Form[T]:
    if isinstance(kind, Form):
        return kind
    codec = Codec({0: kind})
    return Form(lambda value: codec.encode(value)[1:], lambda data: codec.decode(b"\0" + data))


class Call[Q, A]:
    """One thing that a member can ask of another. Nodes that are no members are always refused."""

    def __init__(
        self,
        number: int,
        request: type[Q] | Form[Q],
        answer: type[A] | Form[A],
        *,
        level: int = OLDEST_LEVEL,
        max_bytes: int = 1024,
        max_answer_bytes: int = 0,
        max_running: int = 12,
        witness_may_ask: bool = True,
        changes: bool = False,
        waits: bool = False,
        alone: bool = False,
    ) -> None:
        self.number = number
        """Names the call on the wire. A number is never reused for another call."""
        self.request = _form_of(request)
        self.answer = _form_of(answer)
        self.level = level
        """The feature level from which members know the call."""
        self.max_bytes = max_bytes
        """The limit on a request, and by default on an answer."""
        self.max_answer_bytes = max_answer_bytes or max_bytes
        self.max_running = max_running
        """The limit on such calls from one member to another at a time. The rest wait in line."""
        self.witness_may_ask = witness_may_ask
        self.changes = changes
        """True if the call may change something, so that a lost answer means an unknown outcome."""
        self.waits = waits
        """True for a long poll, whose handler is cancelled when its caller is. Others run on."""
        self.alone = alone
        """True if the call gets its own connection, because it might block the shared one."""

    def unanswered(self, peer: str, why: object) -> OutcomeUnknown:
        """Return the error for a request that may have arrived."""
        return OutcomeUnknown(
            f"the request was sent to {peer}, but its answer did not come: {why}",
            changed="unknown" if self.changes else False,
        )


class UnknownCall(NewerFormat):
    """The request has arrived, but the member does not serve that call."""

    def __init__(self, node_id: str) -> None:
        super().__init__(f"{node_id} does not know this request")


class _Error(msgspec.Struct):
    code: str
    message: str
    changed: bool | Literal["unknown"]


def encode_error(error: NefiaError) -> bytes:
    return json.dumps(error.to_json(), ensure_ascii=False).encode(errors="replace")


def decode_error(data: bytes) -> NefiaError:
    """Return another member's error, which is safe to print and to encode. Raises Malformed."""
    try:
        if len(data) > MAX_ERROR_BYTES or nesting(data) > MAX_ERROR_LEVELS:
            raise ValueError("it is too long or too deeply nested")
        fields = msgspec.json.decode(data, type=dict[str, Any])
        msgspec.convert(fields, _Error)
    except (ValueError, msgspec.MsgspecError, RecursionError) as why:
        raise Malformed(f"an error that does not decode: {why}") from None
    error = NefiaError.from_json(fields)
    error.message = without_controls(error.message)
    error.hint = without_controls(error.hint)
    error.args = (error.message,)
    return error
