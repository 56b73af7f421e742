"""Gives the frames of a lying member to both ends of a connection for calls."""

from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from nefia.base.errors import NefiaError
from nefia.net.call import RAW, Call
from nefia.net.call_wire import OPENINGS, Wire
from nefia.net.callee import Callee, _Session
from nefia.net.caller import Caller, Pending
from nefia.net.channel import Disconnected, Frame, FrameKind
from nefia.state.codec import Malformed

SEPARATOR = b"\xc1"
"""Stands between two frames of an input. MessagePack does not use this byte."""
CALL = Call(17, RAW, RAW, level=4, max_bytes=64, max_running=3)


def _fake(**attributes: object) -> Any:
    return SimpleNamespace(**attributes)


def _channel() -> Any:
    return _fake(set_limit=lambda size_bytes: None, post=lambda kind, body: True)


def _frames(data: bytes) -> list[Frame]:
    return [Frame(FrameKind.PIECE, body) for body in data.split(SEPARATOR)]


def serve(data: bytes) -> None:
    """Whatever a caller sends, nothing is counted against it once its session has ended."""
    links = {"peer": _fake(target=_fake(is_guest=False), may_lead=True)}
    callee = Callee(_fake(local=lambda: _fake(node_id="me")), links)
    callee.handlers[CALL.number] = CALL, lambda peer, request, reply: reply(request)
    session = _Session("peer", ("incarnation", 1), 1, Wire(_channel()))
    with suppress(Malformed, Disconnected):
        for frame in _frames(data):
            callee._take(session, session.wire.take(frame))
    with suppress(Malformed):
        opening = OPENINGS.decode(data.rpartition(SEPARATOR)[2])
        callee._resume(session, {*opening.begun}, drops_large=opening.drops_large)
    callee._end(session)
    assert not any(callee._running.values())
    assert not callee._held_bytes


def ask(data: bytes) -> None:
    """Whatever a callee sends, each call gets one result, and no answer exceeds its limit."""
    link = _fake(peer="peer", bypass=_fake(set_alarm=lambda: None), explained=lambda it, _: it)
    caller = Caller(link, _fake(clock=_fake(now=lambda: 0.0)))
    wire = caller._open(_channel(), 1, 1)
    results: list[list[bytes | NefiaError]] = [[] for _ in range(CALL.max_running + 1)]
    for each in results:
        caller.start(Pending(CALL, b"request", each.append, object(), 0.0, 1.0))
    with suppress(Malformed):
        for frame in _frames(data):
            caller._take(wire.take(frame))
    caller._fail_all(NefiaError("the connection has ended"))
    for [result] in results:
        assert isinstance(result, NefiaError) or len(result) <= CALL.max_answer_bytes
    assert caller._answer_bytes == 0
