"""Requests and answers of the admin API as values: lines in, lines out, no I/O (SPEC 4).

A `LineBuffer` cuts what arrives into lines. A line becomes an `AdminRequest`, whose parameters are
checked and converted, or a `BadLine`, which has the error to answer with. Nothing that a client can
send makes `parse_request` raise.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable
from math import isfinite
from typing import Any, Literal, NoReturn, TypeAlias

import msgspec
from attrs import frozen
from msgspec import Struct

from nefia.admin import MAX_LINE_BYTES
from nefia.admin.parameters import (
    MAX_NESTING,
    MAX_SHOWN_CHARACTERS,
    append_json,
    brackets,
    json_bytes,
    shown,
)
from nefia.base.errors import InvalidArgument, NefiaError, TooLarge
from nefia.base.text import nesting

MAX_SEQ_CHARACTERS = 256
REQUEST_ID_BYTES = 16
"""Of one that is made here, at random."""

Seq: TypeAlias = int | float | str | None
"""What the client chose to tell its answers apart; None if it chose nothing."""


JsonObject: TypeAlias = dict[str, Any] | Struct
"""An object ready for JSON."""

Result: TypeAlias = JsonObject | NefiaError
"""What an action comes to, or why there is nothing."""

Reply: TypeAlias = Callable[[Result], None]


class AdminRequest(Struct, frozen=True, gc=False):
    """`params` is what the action makes of its own parameters: a command, or attributes by key.

    `request_id` is empty, `forward` False and `consistency` "linearizable" unless given.
    """

    action: str
    seq: Seq
    params: Any
    request_id: str
    forward: bool
    consistency: Literal["linearizable", "local"]
    line: bytes

    @property
    def wait_ms(self) -> int:
        """How long a claim waits for a task; other requests do not."""
        return getattr(self.params, "wait_ms", 0)

    @property
    def raw(self) -> dict[str, Any]:
        """The object as it came, for passing it on."""
        return decode_object(self.line)


@frozen
class BadLine:
    """A line that is no request. `seq` is None if it could not be read."""

    seq: Seq
    error: NefiaError


Stream: TypeAlias = AsyncGenerator[list[dict[str, Any]], None]
"""Events as they come, some at a time. It raises NefiaError to end with an error."""

Handler: TypeAlias = Callable[[AdminRequest, Reply], Callable[[], Awaitable[None]] | Stream | None]
"""Performs a request and calls the reply once: now, later, or in what it gives back to be run.

Or gives back a stream, whose events are the answer.
"""


AnswerLine: TypeAlias = Callable[[bytes], Awaitable[bytes]]
"""Answers a request line with an answer line, within this process. It never raises."""


class LineBuffer:
    """Collects what arrives and gives out whole lines without their newline.

    None stands for a line of more than `MAX_LINE_BYTES`: its bytes are dropped as they come, and
    the line after it is whole again. Holds at most `MAX_LINE_BYTES`, besides what is fed at once.
    """

    def __init__(self) -> None:
        self._begun = bytearray()
        self._too_long = False

    def feed(self, data: bytes | bytearray) -> list[bytes | None]:
        *ends, rest = bytes(data).split(b"\n")
        lines = [self._end(ends[0])] if ends else []
        # What is as short as a line has none in it that is longer.
        lines += ends[1:] if len(data) <= MAX_LINE_BYTES else map(_whole, ends[1:])
        self._grow(rest)
        return lines

    @property
    def begun_bytes(self) -> int:
        return len(self._begun)

    def finish(self) -> list[bytes | None]:
        """The last line, if the stream ended without a newline behind it."""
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
    result: JsonObject


def append_answer(lines: bytearray, seq: Seq, result: JsonObject) -> None:
    """Put the line of an answer behind `lines`.

    One that would pass `MAX_LINE_BYTES` becomes a TooLarge error.
    """
    start = len(lines)
    append_json(lines, _Answer(seq, True, result))
    lines += b"\n"
    size_bytes = len(lines) - start
    if size_bytes > MAX_LINE_BYTES:
        lines[start:] = _too_long(seq, size_bytes)


def encode_answer(seq: Seq, result: JsonObject) -> bytes:
    """The same, of one answer."""
    lines = bytearray()
    append_answer(lines, seq, result)
    return bytes(lines)


def encode_event(seq: Seq, event: dict[str, Any]) -> bytes:
    """A line of a stream; an event is far from `MAX_LINE_BYTES`."""
    return json_bytes({"seq": seq} | event) + b"\n"


def encode_error(seq: Seq, error: NefiaError) -> bytes:
    line = json_bytes({"seq": seq, "ok": False, "error": error.to_json()}) + b"\n"
    return line if len(line) <= MAX_LINE_BYTES else _too_long(seq, len(line))


def _too_long(seq: Seq, size_bytes: int) -> bytes:
    error = TooLarge(
        f"the answer has {size_bytes} bytes, more than the {MAX_LINE_BYTES} of a line",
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


def decode_object(line: bytes) -> dict[str, Any]:
    try:
        raw = _decode(line)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raw = _decode_carefully(line)
    if brackets(line) > MAX_NESTING and nesting(line) > MAX_NESTING:
        raise _too_deep()
    if not isinstance(raw, dict):
        raise InvalidArgument(f"a request is a JSON object, not {shown(raw)}")
    return raw


def _decode_carefully(line: bytes) -> Any:
    """The same by Python's own decoder, which says what is wrong, and where.

    It also takes what the fast one does not: lone surrogates and very long integers.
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
