"""The wire format of the admin API: requests and answers as values, and as lines of JSON.

This module does no I/O. `parser` turns the lines of a `LineBuffer` into requests.
"""

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import suppress
from math import isfinite
from typing import Any, Literal, NoReturn, TypeAlias

import msgspec
from attrs import frozen
from msgspec import Raw, Struct

from nefia.api.parameters import (
    MAX_NESTING,
    MAX_SHOWN_CHARACTERS,
    brackets,
    json_bytes,
    json_lines,
    shown,
)
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.errors import InvalidArgument, NefiaError, NotLeader, TooLarge
from nefia.base.text import nesting

REQUEST_ID_BYTES = 16
"""The random bytes in a request id that the daemon generates."""

Seq: TypeAlias = int | float | str | None
"""The value by which a client matches answers to requests, or None if it gave none."""


JsonObject: TypeAlias = dict[str, object] | Struct
"""An object that can be encoded as JSON."""

Result: TypeAlias = JsonObject | Raw | NefiaError
"""The result of an action, or its error. It is `Raw` if the leader has encoded it."""

Reply: TypeAlias = Callable[[Result], None]


class AdminRequest(Struct, frozen=True, gc=False):
    """A checked request. `params` is a command, or an object with an attribute for each parameter.

    By default `request_id` is empty, `forward` is False, and `consistency` is "linearizable".
    """

    action: str
    seq: Seq
    params: Any
    request_id: str
    forward: bool
    consistency: Literal["linearizable", "local"]
    line: bytes
    delivery: str = ""
    """Set for a claim that this node releases if its client leaves (`actions.requeue`)."""

    @property
    def wait_ms(self) -> int:
        """How long a claim waits for a task. It is 0 for other requests."""
        return getattr(self.params, "wait_ms", 0)

    @property
    def raw(self) -> dict[str, object]:
        """The request as the client sent it, for forwarding."""
        return decode_object(self.line)


class NotForwarded(NotLeader):
    """A final answer even with `forward`, since another try could overtake later changes."""

    @classmethod
    def of(cls, error: NotLeader) -> NotForwarded:
        return cls(error.message, changed=error.changed, hint=error.hint, **error.details)


@frozen
class BadLine:
    """A line that is not a valid request. `seq` is None if it could not be read."""

    seq: Seq
    error: NefiaError


Stream: TypeAlias = AsyncGenerator[list[dict[str, object]]]
"""Batches of events. The generator raises NefiaError to end the stream with an error."""

Handler: TypeAlias = Callable[[AdminRequest, Reply], Callable[[], Awaitable[None]] | Stream | None]
"""Performs a request and calls the reply once: at once, later, or in the function that it returns
for the server to run as a task. It may instead return a stream, whose events are the answer."""

Answers: TypeAlias = Sequence[tuple[AdminRequest, Result]]

Proposer: TypeAlias = Callable[[Sequence[AdminRequest], Callable[[Answers], None]], None]
"""Proposes requests that are one command each, in order, and without a task. It calls back with one
result for each request, and with as many at a time as it has."""

Requeue: TypeAlias = Callable[[AdminRequest], None]
"""Is told of a claim that may have leased tasks, and whose client has left without the answer."""

AnswerLine: TypeAlias = Callable[[bytes], Awaitable[bytes]]
"""Answers a request line with an answer line, within this process. It never raises."""


class LineBuffer:
    """Splits received bytes into lines, without their newlines.

    A line longer than `MAX_LINE_BYTES` is dropped as it arrives and is returned as None. So the
    buffer holds at most `MAX_LINE_BYTES`, in addition to the data of one `feed`.
    """

    def __init__(self) -> None:
        self._begun = bytearray()
        self._too_long = False

    def feed(self, data: bytes | bytearray) -> list[bytes | None]:
        *ends, rest = bytes(data).split(b"\n")
        if not (rest or self._begun or self._too_long or len(data) > MAX_LINE_BYTES):
            return [*ends]  # The usual case: the data consists of whole lines.
        lines = [self._end(ends[0])] if ends else []
        if len(data) <= MAX_LINE_BYTES:  # Then no line within the data can be too long.
            lines += ends[1:]
        else:
            lines += map(_whole, ends[1:])
        self._grow(rest)
        return lines

    @property
    def begun_bytes(self) -> int:
        return len(self._begun)

    def finish(self) -> list[bytes | None]:
        """Return the last line, if the stream ended without a newline."""
        return [self._end(b"")] if self._begun or self._too_long else []

    def _end(self, piece: bytes | bytearray) -> bytes | None:
        self._grow(piece)
        line = None if self._too_long else bytes(self._begun)
        self._begun = bytearray()
        self._too_long = False
        return line

    def _grow(self, piece: bytes | bytearray) -> None:
        if len(self._begun) + len(piece) > MAX_LINE_BYTES:
            self._too_long = True
        if self._too_long:
            self._begun = bytearray()
        else:
            self._begun += piece


def _whole(line: bytes) -> bytes | None:
    return line if len(line) <= MAX_LINE_BYTES else None


class _Answer(Struct, gc=False):
    seq: Seq
    ok: bool
    result: JsonObject | Raw


def encode_answer(seq: Seq, result: Result) -> bytes:
    """Return one answer as a line. One above `MAX_LINE_BYTES` becomes a TooLarge error."""
    if isinstance(result, NefiaError):
        return encode_error(seq, result)
    line = json_bytes(_Answer(seq, True, result)) + b"\n"
    return line if len(line) <= MAX_LINE_BYTES else _too_long(seq, len(line))


def encode_answers(answers: Answers) -> bytes:
    """Return the lines that `encode_answer` gives. Most are encoded in one call."""
    succeeded = [
        _Answer(request.seq, True, result)
        for request, result in answers
        if not isinstance(result, NefiaError)
    ]
    if len(succeeded) == len(answers):
        with suppress(UnicodeEncodeError):
            if len(lines := json_lines(succeeded)) <= MAX_LINE_BYTES:
                return lines
    return b"".join([encode_answer(request.seq, result) for request, result in answers])


def encode_event(seq: Seq, event: dict[str, object]) -> bytes:
    """Return one event of a stream as a line. Events are far smaller than `MAX_LINE_BYTES`."""
    return json_bytes({"seq": seq} | event) + b"\n"


def encode_error(seq: Seq, error: NefiaError) -> bytes:
    line = json_bytes({"seq": seq, "ok": False, "error": error.to_json()}) + b"\n"
    return line if len(line) <= MAX_LINE_BYTES else _too_long(seq, len(line))


def _too_long(seq: Seq, size_bytes: int) -> bytes:
    error = TooLarge(
        f"the answer has {size_bytes} bytes; the limit for a line is {MAX_LINE_BYTES}",
        changed="unknown",
    )
    return encode_error(seq, error)


def _refuse_constant(constant: str) -> NoReturn:
    raise InvalidArgument(f"the line is not JSON: {constant} is not a JSON number")


def _finite(digits: str) -> float:
    number = float(digits)
    if not isfinite(number):
        raise InvalidArgument(f"{digits[:MAX_SHOWN_CHARACTERS]} is beyond what a double can hold")
    return number


_decode = msgspec.json.Decoder().decode
_careful_decoder = json.JSONDecoder(parse_float=_finite, parse_constant=_refuse_constant)


def decode_object(line: bytes) -> dict[str, object]:
    try:
        raw = _decode(line)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raw = _decode_carefully(line)
    if brackets(line) > MAX_NESTING and nesting(line) > MAX_NESTING:
        raise _too_deep()
    if not isinstance(raw, dict):
        raise InvalidArgument(f"a request is a JSON object, not {shown(raw)}")
    return raw


def _decode_carefully(line: bytes) -> Any:
    """Decode with Python's own decoder, which says what is wrong and where.

    Unlike msgspec, it also accepts lone surrogates and very long integers.
    """
    try:
        return _careful_decoder.decode(line.decode())
    except UnicodeDecodeError as error:
        raise InvalidArgument(f"the line is not UTF-8 at byte {error.start}") from None
    except json.JSONDecodeError as error:
        raise InvalidArgument(
            f"the line is not JSON: {error.msg} at character {error.pos}"
        ) from None
    except ValueError:
        raise InvalidArgument("the line holds an integer of too many digits") from None
    except RecursionError:
        raise _too_deep() from None


def _too_deep() -> InvalidArgument:
    return InvalidArgument(f"the line has more than {MAX_NESTING} levels of arrays and objects")
