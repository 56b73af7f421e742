"""Decides which nodes the mesh keeps links to."""

from __future__ import annotations

import json
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeVar

import msgspec
import structlog
import trio
from attrs import evolve

from nefia.base.caller import now_asks, user_who_asks
from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError, NoLeader, NotMember, OutcomeUnknown, PeerUnreachable
from nefia.base.text import nesting
from nefia.net.channel import MAX_ASK_BYTES
from nefia.net.handshake import Welcome
from nefia.net.interfaces import PeerTarget
from nefia.node.replication.replica import Replica
from nefia.raft.configuration import Configuration
from nefia.state.limits import MAX_LEVELS

MAX_GUESTS = 16
"""The limit on links to non-members."""
MAX_CLOCK_DIFFERENCE_MS = 100
"""The tolerated skew. WireGuard refuses a handshake whose timestamp is older than the last one."""
CLOCK_LOOKS = 2
"""The skew must show this many times in a row, because a single welcome may have been delayed."""

T = TypeVar("T")

_log = structlog.get_logger("nefia.node")


class AddressBook:
    """Tracks the members, and the guests: non-members that have contacted this node.

    Non-members have to be answered too (4.1). A candidate may have a newer configuration than this
    node, a new learner has no configuration at all, and a removed node has to be told of its
    removal. `set_peers` is called after every change.
    """

    def __init__(self, node_id: str, set_peers: Callable[[Mapping[str, PeerTarget]], None]) -> None:
        self._node_id = node_id
        self._set_peers = set_peers
        self._members: dict[str, PeerTarget] = {}
        self._guests: dict[str, PeerTarget] = {}

    def follow(self, configuration: Configuration) -> None:
        """Adopt a configuration. A former member stays as a guest, to be told of its removal."""
        members = {
            member.id: PeerTarget(member.address, member.instance)
            for member in configuration.members
            if member.id != self._node_id
        }
        former = {p: evolve(t, is_guest=True) for p, t in self._members.items() if p not in members}
        self._members = members
        self._guests = {p: t for p, t in (self._guests | former).items() if p not in members}
        self._tell()

    def add_guest(self, peer: str, address: str) -> None:
        if peer in self._members or peer == self._node_id or not address:
            return
        self._guests.pop(peer, None)
        self._guests[peer] = PeerTarget(address, is_guest=True)
        while len(self._guests) > MAX_GUESTS:
            self._guests.pop(next(iter(self._guests)))
        self._tell()

    def drop_guest(self, peer: str) -> None:
        """Forget a guest that has gone. It announces itself again if it returns."""
        if self._guests.pop(peer, None):
            self._tell()

    def _tell(self) -> None:
        self._set_peers(self._members | self._guests)


class WallClocks:
    """Logs a warning, once for each episode, if a peer's wall clock differs from this node's."""

    def __init__(self) -> None:
        self._times_off: dict[str, int] = {}
        """How many times in a row each peer's clock has differed."""

    def heed(self, welcome: Welcome, *, utc_ms: int) -> None:
        """Compare the time in `welcome` with `utc_ms`, which is this node's wall clock."""
        peer, by_ms = welcome.node_id, welcome.utc_ms - utc_ms
        times = self._times_off.pop(peer, 0) + 1
        if welcome.utc_ms and abs(by_ms) > MAX_CLOCK_DIFFERENCE_MS:
            self._times_off[peer] = times
            if times == CLOCK_LOOKS:
                _log.warning("clocks_differ", peer=peer, by_ms=by_ms, hint="let NTP set both")


LAST_WORD_SECONDS = 0.5
"""How long to wait for the old leader's answer after a new leader is known. The old leader of a
transfer has yet to report its result."""
_NONSENSE = "the leader's answer cannot be understood"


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
            line = await ask(leader_id, passed_on(request), timeout_seconds)
    except OutcomeUnknown as error:
        raise OutcomeUnknown(error.message, hint=error.hint, request_id=request_id) from error
    except PeerUnreachable as error:
        raise NoLeader(f"the leader {leader_id} does not answer: {error.message}") from error
    if scope.cancelled_caught:
        raise OutcomeUnknown(
            f"{leader_id} leads no more and has not answered", request_id=request_id
        )
    return result_of(line, request_id)


def result_of(line: bytes, request_id: str | None = None) -> dict[str, Any]:
    """Decode the leader's answer to a result that is safe to encode as JSON again.

    Raises the leader's error, or OutcomeUnknown.
    """
    try:
        if len(line) > MAX_ASK_BYTES or nesting(line) > 2 * MAX_LEVELS:
            raise ValueError("it is too long, or has too many levels")
        answer = json.loads(line.decode(), parse_float=_finite, parse_constant=_finite)
        if answer["ok"]:
            return {**answer["result"]}
        raise NefiaError.from_json(answer["error"])
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise OutcomeUnknown(f"{_NONSENSE}: {error}", request_id=request_id) from None


def part_of(result: dict[str, Any], name: str, kind: type[T]) -> T:
    """Return a field of the leader's result, checked against `kind`. Raises OutcomeUnknown."""
    try:
        return msgspec.convert(result.get(name), kind)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise OutcomeUnknown(f"{_NONSENSE}: {error}", changed=False) from None


def _finite(digits: str) -> float:
    if not math.isfinite(number := float(digits)):
        raise ValueError("JSON has no such number")
    return number


def passed_on(request: dict[str, Any]) -> bytes:
    """Encode the caller's name and the request, whose values may be `Raw` JSON, as two lines."""
    return f"{user_who_asks()}\n".encode() + msgspec.json.encode(request)


def received_from(peer: str, request: bytes) -> bytes:
    """Undo `passed_on`: return the request, and make its caller that of the current task."""
    user, _, line = request.rpartition(b"\n")
    now_asks(user.decode(errors="replace"), peer)
    return line


@contextmanager
def _while_it_leads(
    replica: Replica, clock: NodeClock, leader_id: str
) -> Iterator[trio.CancelScope]:
    with clock.deadline_scope(math.inf) as scope:
        leads = True

        def look() -> None:
            nonlocal leads
            if leads and replica.raft.leader_id not in (leader_id, None):
                leads = False
                clock.move_deadline(scope, clock.now() + LAST_WORD_SECONDS)

        replica.observers.append(look)
        try:
            yield scope
        finally:
            replica.observers.remove(look)


def refusal_to(peer: str, configuration: Configuration) -> bytes:
    """Return an encoded refusal if `peer` is not a member, and b"" if it is.

    A certificate outlives its node's membership, so it must not be enough to request a change.
    """
    if peer in configuration.ids:
        return b""
    error = NotMember(f"{peer} is not a member of this cluster, so nothing is done at its request")
    return json.dumps({"ok": False, "error": error.to_json()}).encode()
