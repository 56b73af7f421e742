"""Forwards a client's request from a follower to the leader."""

from __future__ import annotations

import json
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import msgspec
import trio

from nefia.base.caller import caller_user, set_caller
from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError, NoLeader, NotMember, OutcomeUnknown, PeerUnreachable
from nefia.base.text import nesting
from nefia.net.channel import MAX_ASK_BYTES
from nefia.node.replication.replica import Replica
from nefia.raft.configuration import Configuration
from nefia.state.limits import MAX_LEVELS

OLD_LEADER_GRACE_SECONDS = 0.5
"""How long to wait for the old leader's answer after a new leader is known. The old leader of a
transfer has yet to report its result."""
_UNREADABLE = "the leader's answer is malformed"
T = TypeVar("T")


async def forward(
    replica: Replica,
    clock: NodeClock,
    ask: Callable[[str, bytes, float], Awaitable[bytes]],
    request: dict[str, Any],
    timeout_seconds: float,
) -> dict[str, Any]:
    """Send `request` to the leader and return its result. `ask` is `Mesh.ask`.

    Raises the leader's error, NoLeader or OutcomeUnknown. The last also follows soon after a leader
    change, because the old leader may never answer.
    """
    leader_id = replica.raft.leader_id
    if leader_id is None or leader_id == replica.raft.node_id:
        raise replica.not_leader()
    request_id = request.get("request_id")
    line = b""
    try:
        with _while_it_leads(replica, clock, leader_id) as scope:
            line = await ask(leader_id, encode_request(request), timeout_seconds)
    except OutcomeUnknown as error:
        raise OutcomeUnknown(error.message, hint=error.hint, request_id=request_id) from error
    except PeerUnreachable as error:
        raise NoLeader(f"the leader {leader_id} does not answer: {error.message}") from error
    if scope.cancelled_caught:
        raise OutcomeUnknown(
            f"{leader_id} lost the leadership before it answered", request_id=request_id
        )
    return result_of(line, request_id)


def result_of(line: bytes, request_id: str | None = None) -> dict[str, Any]:
    """Decode the leader's answer to a result that is safe to encode as JSON again.

    Raises the leader's error, or OutcomeUnknown.
    """
    try:
        if len(line) > MAX_ASK_BYTES or nesting(line) > 2 * MAX_LEVELS:
            raise ValueError("it is too long or too deeply nested")
        answer = json.loads(line.decode(), parse_float=_finite, parse_constant=_finite)
        if answer["ok"]:
            return {**answer["result"]}
        raise NefiaError.from_json(answer["error"])
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise OutcomeUnknown(f"{_UNREADABLE}: {error}", request_id=request_id) from None


def part_of(result: dict[str, Any], name: str, kind: type[T]) -> T:
    """Return a field of the leader's result, checked against `kind`. Raises OutcomeUnknown."""
    try:
        return msgspec.convert(result.get(name), kind)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise OutcomeUnknown(f"{_UNREADABLE}: {error}", changed=False) from None


def _finite(digits: str) -> float:
    if not math.isfinite(number := float(digits)):
        raise ValueError("JSON has no such number")
    return number


def encode_request(request: dict[str, Any]) -> bytes:
    """Encode the caller's name and the request, whose values may be `Raw` JSON, as two lines."""
    return f"{caller_user()}\n".encode() + msgspec.json.encode(request)


def received_from(peer: str, request: bytes) -> bytes:
    """Undo `encode_request`: return the request, and make its caller that of the current task."""
    user, _, line = request.rpartition(b"\n")
    set_caller(user.decode(errors="replace"), peer)
    return line


@contextmanager
def _while_it_leads(
    replica: Replica, clock: NodeClock, leader_id: str
) -> Iterator[trio.CancelScope]:
    with clock.deadline_scope(math.inf) as scope:
        leads = True

        def check_leader() -> None:
            nonlocal leads
            if leads and replica.raft.leader_id not in (leader_id, None):
                leads = False
                clock.move_deadline(scope, clock.now() + OLD_LEADER_GRACE_SECONDS)

        replica.observers.append(check_leader)
        try:
            yield scope
        finally:
            replica.observers.remove(check_leader)


def refusal_to(peer: str, configuration: Configuration) -> bytes:
    """Return an encoded refusal if `peer` is not a member, and b"" if it is.

    A certificate outlives its node's membership, so it must not be enough to request a change.
    """
    if peer in configuration.ids:
        return b""
    error = NotMember(f"{peer} is not a member of this cluster, so its request is refused")
    return json.dumps({"ok": False, "error": error.to_json()}).encode()
