"""Requests and answers of the admin API as values: lines in, lines out, no I/O (SPEC 4).

A `LineBuffer` cuts what arrives into lines. A line becomes an `AdminRequest`, whose parameters are
checked and converted, or a `BadLine`, which has the error to answer with. Nothing that a client can
send makes `parse_request` raise.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import reduce
from itertools import zip_longest
from math import isfinite
from operator import or_
from typing import Annotated, Any, ClassVar, Literal, NoReturn, TypeAlias

import msgspec
from attrs import frozen
from msgspec import Meta, Struct

from nefia.admin import MAX_LINE_BYTES
from nefia.admin.actions.action import COMMON, Action
from nefia.admin.actions.table import ACTIONS
from nefia.admin.parameters import (
    MAX_CONTAINERS,
    MAX_NESTING,
    MAX_SHOWN_CHARACTERS,
    Decoding,
    append_json,
    brackets,
    json_bytes,
    nearest,
    shown,
)
from nefia.base.errors import InvalidArgument, NefiaError, TooLarge, UnknownAction
from nefia.base.text import containers, nesting

MAX_SEQ_CHARACTERS = 256
REQUEST_ID_BYTES = 16
"""Of one that is made here, at random."""

Seq: TypeAlias = int | float | str | None
"""What the client chose to tell its answers apart; None if it chose nothing."""


Shown: TypeAlias = dict[str, Any] | Struct
"""An object ready for JSON."""

Result: TypeAlias = Shown | NefiaError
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
        return _object_of(self.line)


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


def parse_request(line: bytes | None) -> AdminRequest | BadLine:
    """`line` is without its newline, or None if it was longer than `MAX_LINE_BYTES`.

    Errors in a refusal: InvalidArgument, UnknownAction, TooLarge.
    """
    if line is None or len(line) > MAX_LINE_BYTES:
        error = TooLarge(f"the line is longer than {MAX_LINE_BYTES} bytes; it was dropped")
        return BadLine(None, error)
    if brackets(line) > MAX_CONTAINERS and containers(line) > MAX_CONTAINERS:
        most = f"the line has more than {MAX_CONTAINERS} arrays and objects"
        return BadLine(_seq_alone(line), TooLarge(most, hint="send such data as a string"))
    for decode in _DECODERS:
        try:
            decoded = decode(line)
            action, make = _MAKERS[type(decoded)]
            params = make(decoded)
        except _NOT_DECODED:
            continue
        return AdminRequest(
            action,
            decoded.seq,
            params,
            decoded.request_id,
            decoded.forward,
            decoded.consistency,
            line,
        )
    return parse_carefully(line)


def parse_carefully(line: bytes) -> AdminRequest | BadLine:
    """The same in many steps, which take all that is right, and find out what is wrong."""
    seq: Seq = None
    try:
        raw = _object_of(line)
        seq = _seq_of(raw)
        return _request_of(raw, seq, line)
    except NefiaError as error:
        return BadLine(_seq_in(line) if seq is None else seq, error)


def _seq_in(line: bytes) -> Seq:
    """That of a line that is refused, so that its client does not wait; None if it has none."""
    try:
        raw = json.loads(line)
        return _seq_of(raw) if isinstance(raw, dict) else None
    except (ValueError, RecursionError, InvalidArgument):
        return None


class _OnlySeq(Struct, gc=False):
    seq: int | float | Annotated[str, Meta(max_length=MAX_SEQ_CHARACTERS)] | None = None


def _seq_alone(line: bytes) -> Seq:
    """The same for a line that is too costly to decode: all other values are skipped."""
    try:
        return msgspec.json.decode(line, type=_OnlySeq).seq
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


class _Answer(Struct, gc=False):
    seq: Seq
    ok: bool
    result: Shown


def append_answer(lines: bytearray, seq: Seq, result: Shown) -> None:
    """Put the line of an answer behind `lines`.

    One that would pass `MAX_LINE_BYTES` becomes a TooLarge error.
    """
    start = len(lines)
    append_json(lines, _Answer(seq, True, result))
    lines += b"\n"
    size_bytes = len(lines) - start
    if size_bytes > MAX_LINE_BYTES:
        lines[start:] = _too_long(seq, size_bytes)


def encode_answer(seq: Seq, result: Shown) -> bytes:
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


def _object_of(line: bytes) -> dict[str, Any]:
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


def _seq_of(raw: dict[str, Any]) -> Seq:
    seq = raw.get("seq")
    match seq:
        case None:
            return None
        case str() if len(seq) <= MAX_SEQ_CHARACTERS:
            return seq
        case int() if not isinstance(seq, bool):
            return seq
        case float() if isfinite(seq):
            return seq
    raise InvalidArgument(
        f'"seq" must be a number or a string of at most {MAX_SEQ_CHARACTERS} characters'
    )


def _request_of(raw: dict[str, Any], seq: Seq, line: bytes) -> AdminRequest:
    name = raw.get("action")
    if not isinstance(name, str):
        raise InvalidArgument('a request needs an "action", a string')
    action = ACTIONS.get(name)
    if action is None:
        raise UnknownAction(f"there is no action {shown(name)}", hint=nearest(name, ACTIONS))
    checked = action.shape.check(raw, ignored=_NOT_PARAMETERS)
    if action.rule is not None:
        action.rule(raw)
    form = next(form for form in action.forms if form.fits(raw))
    return AdminRequest(
        action=name,
        seq=seq,
        params=form.of(checked),
        request_id=checked.get("request_id", ""),
        forward=checked.get("forward", False),
        consistency=checked.get("consistency", "linearizable"),
        line=line,
    )


_NOT_PARAMETERS = frozenset({"action", "seq"})


class _Asked(Struct, tag_field="action", kw_only=True, gc=False):
    """What a decoded request has besides its parameters.

    The class variables stand for common parameters that its action does not take.
    """

    seq: int | float | Annotated[str, Meta(max_length=MAX_SEQ_CHARACTERS)] | None = None
    request_id: ClassVar[str] = ""
    forward: ClassVar[bool] = False
    consistency: ClassVar[str] = "linearizable"


def _decodings(action: Action) -> list[Decoding]:
    common = COMMON[action.access]
    return [Decoding(form, common, _Asked, action.name) for form in action.forms]


_DECODINGS_OF = {action.name: _decodings(action) for action in ACTIONS.values()}
_MAKERS = {each.kind: (name, each.make) for name, some in _DECODINGS_OF.items() for each in some}
_DECODERS = [
    msgspec.json.Decoder(reduce(or_, [each.kind for each in some if each])).decode
    for some in zip_longest(*_DECODINGS_OF.values())
]
"""One for the first forms of all actions, which takes nearly all lines; one for the second."""

_NOT_DECODED = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, InvalidArgument)
