"""Turns a line into an `AdminRequest` with checked parameters, or into a `BadLine`.

There are two parsers with the same results. msgspec decodes nearly all lines in one step. A line
that it rejects goes to `parse_carefully`, which accepts it after all or says what is wrong. No
input makes `parse_request` raise.
"""

from __future__ import annotations

import json
from functools import reduce
from itertools import zip_longest
from math import isfinite
from operator import or_
from typing import Annotated, Any, ClassVar

import msgspec
from msgspec import Meta, Struct

from nefia.admin import MAX_LINE_BYTES
from nefia.admin.actions.action import COMMON, Action
from nefia.admin.actions.table import ACTIONS
from nefia.admin.parameters import (
    MAX_CONTAINERS,
    Decoding,
    brackets,
    nearest,
    shown,
)
from nefia.admin.protocol import MAX_SEQ_CHARACTERS, AdminRequest, BadLine, Seq, decode_object
from nefia.base.errors import InvalidArgument, NefiaError, TooLarge, UnknownAction
from nefia.base.text import containers


def parse_request(line: bytes | None) -> AdminRequest | BadLine:
    """Parse a line without its newline. None stands for a line above `MAX_LINE_BYTES`.

    The error of a `BadLine` is InvalidArgument, UnknownAction or TooLarge.
    """
    if line is None or len(line) > MAX_LINE_BYTES:
        error = TooLarge(f"the line is longer than {MAX_LINE_BYTES} bytes; it was dropped")
        return BadLine(None, error)
    if len(line) > MAX_CONTAINERS and _has_too_many_containers(line):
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


def _has_too_many_containers(line: bytes) -> bool:
    return brackets(line) > MAX_CONTAINERS and containers(line) > MAX_CONTAINERS


def parse_carefully(line: bytes) -> AdminRequest | BadLine:
    """Parse step by step, which accepts every valid request and explains every invalid one."""
    seq: Seq = None
    try:
        raw = decode_object(line)
        seq = _seq_of(raw)
        return _request_of(raw, seq, line)
    except NefiaError as error:
        return BadLine(_seq_in(line) if seq is None else seq, error)


def _seq_in(line: bytes) -> Seq:
    """Find the `seq` of a rejected line, so that its client does not wait for an answer."""
    try:
        raw = json.loads(line)
        return _seq_of(raw) if isinstance(raw, dict) else None
    except (ValueError, RecursionError, InvalidArgument):
        return None


class _OnlySeq(Struct, gc=False):
    seq: int | float | Annotated[str, Meta(max_length=MAX_SEQ_CHARACTERS)] | None = None


def _seq_alone(line: bytes) -> Seq:
    """Find the `seq` of a line that is too costly to decode, by skipping all other values."""
    try:
        return msgspec.json.decode(line, type=_OnlySeq).seq
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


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
    """The fields that every decoded request has.

    The class variables are the values of the common parameters that an action does not take.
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
"""One decoder for the first form of every action, which handles nearly all lines, and one for the
second forms."""

_NOT_DECODED = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, InvalidArgument)
