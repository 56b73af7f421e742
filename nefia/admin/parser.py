"""Turns a line into an `AdminRequest` with checked parameters, or into a `BadLine`.

msgspec decodes and checks nearly all lines. A line that it rejects goes to `parse_carefully`,
which accepts it after all or says what is wrong. No input makes `parse_request` raise.
"""

import json
from collections.abc import Callable
from functools import cache, reduce
from math import isfinite
from operator import or_
from typing import Any

import msgspec
from msgspec import Struct

from nefia.admin.actions.table import ACTIONS, COMMANDS
from nefia.admin.protocol import AdminRequest, BadLine, Seq, decode_object
from nefia.api.action import Request
from nefia.api.parameters import (
    MAX_CONTAINERS,
    MAX_SEQ_CHARACTERS,
    WireSeq,
    brackets,
    checked,
    decode_custom,
    nearest,
    parameters_of,
    shown,
    wire_type,
)
from nefia.api.queue import QueuePush, QueuePushMany, TaskParams
from nefia.api.sockets import MAX_LINE_BYTES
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
            asked = decode(line).check()
        except _NOT_DECODED:
            continue
        return AdminRequest(
            asked.action, asked.seq, asked, asked.request_id, asked.forward, asked.consistency, line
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
    except ValueError, RecursionError, InvalidArgument:
        return None


class _OnlySeq(Struct, gc=False):
    seq: WireSeq = None


def _seq_alone(line: bytes) -> Seq:
    """Find the `seq` of a line that is too costly to decode, by skipping all other values."""
    try:
        return msgspec.json.decode(line, type=_OnlySeq).seq
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return None


def _seq_of(raw: dict[str, object]) -> Seq:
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


def _request_of(raw: dict[str, object], seq: Seq, line: bytes) -> AdminRequest:
    name = raw.get("action")
    if not isinstance(name, str):
        raise InvalidArgument('a request needs an "action", a string')
    action = ACTIONS.get(name)
    if action is None:
        raise UnknownAction(f"there is no action {shown(name)}", hint=nearest(name, ACTIONS))
    declared = _form_of_push(raw) if action is QueuePush else action
    given = {key: value for key, value in raw.items() if key not in ("action", "seq")}
    asked: Any = checked(wire_type(declared), given)
    asked.seq = seq
    return AdminRequest(name, seq, asked, asked.request_id, asked.forward, asked.consistency, line)


def _form_of_push(raw: dict[str, object]) -> type[Request[Any]]:
    if "tasks" not in raw:
        known = {"action", "seq", *parameters_of(wire_type(QueuePush))}
        if "payload" not in raw and raw.keys() <= known:
            raise InvalidArgument('missing: "payload", or "tasks" for several')
        return QueuePush
    if beside := sorted(parameters_of(TaskParams).keys() & raw.keys()):
        raise InvalidArgument(f'"{beside[0]}" cannot be used with "tasks"; set it in each task')
    return QueuePushMany


@cache
def _decoder_of(*forms: type[Request[Any]]) -> msgspec.json.Decoder[Any]:
    any_form = reduce(or_, map(wire_type, forms))
    return msgspec.json.Decoder(any_form, dec_hook=decode_custom)


class _OnlyAction(Struct, gc=False):
    action: str


def _decode_other_action(line: bytes) -> Any:
    """Make an action's decoder at its first use. Those of all actions would take a megabyte."""
    name = msgspec.json.decode(line, type=_OnlyAction).action
    if name not in ACTIONS:
        raise InvalidArgument("unknown action")  # `parse_carefully` makes the client's error.
    return _decoder_of(ACTIONS[name]).decode(line)


_DECODERS: list[Callable[[bytes], Any]] = [
    _decoder_of(*(ACTIONS[name] for name in COMMANDS)).decode,
    _decoder_of(QueuePushMany).decode,
    _decode_other_action,
]
"""The changes to tasks and sessions come first, since thousands of them may arrive in a second.
A push of several tasks has the same `action` as a push of one, so it needs a decoder of its own."""

_NOT_DECODED = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, InvalidArgument)
