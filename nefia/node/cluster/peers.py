"""The other nodes: whom to dial, how they differ, and requests that are passed to the leader."""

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
"""Whom this node is linked to besides the members."""
MAX_CLOCK_DIFFERENCE_MS = 100
"""Between wall clocks: WireGuard refuses a handshake that is older than the last (SPEC 9)."""
CLOCK_LOOKS = 2
"""A clock has to differ so often running: one welcome may have been slow on its way."""

T = TypeVar("T")

_log = structlog.get_logger("nefia.node")


class AddressBook:
    """Whom to dial: the members, and those who speak to this node without being members.

    A candidate may know a configuration that this node does not know yet, a new learner has no
    configuration at all, and a removed node has to be told so: all of them are answered (4.1), so
    a link to them is kept while they are there. Tells `set_peers` whenever the answer changes.
    """

    def __init__(self, node_id: str, set_peers: Callable[[Mapping[str, PeerTarget]], None]) -> None:
        self._node_id = node_id
        self._set_peers = set_peers
        self._members: dict[str, PeerTarget] = {}
        self._guests: dict[str, PeerTarget] = {}

    def follow(self, configuration: Configuration) -> None:
        """Whoever is no longer a member stays as a guest, to be told of its removal."""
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
        """It has gone; if it comes again it will say so."""
        if self._guests.pop(peer, None):
            self._tell()

    def _tell(self) -> None:
        self._set_peers(self._members | self._guests)


class WallClocks:
    """Those of others, which should go as this node's does. Tells of each once, until it does."""

    def __init__(self) -> None:
        self._times_off: dict[str, int] = {}
        """How often running the clock of each peer was found to differ."""

    def heed(self, welcome: Welcome, *, utc_ms: int) -> None:
        """`utc_ms`: by this node's wall clock."""
        peer, by_ms = welcome.node_id, welcome.utc_ms - utc_ms
        times = self._times_off.pop(peer, 0) + 1
        if welcome.utc_ms and abs(by_ms) > MAX_CLOCK_DIFFERENCE_MS:
            self._times_off[peer] = times
            if times == CLOCK_LOOKS:
                _log.warning("clocks_differ", peer=peer, by_ms=by_ms, hint="let NTP set both")


# Passing a request on to the leader (SPEC 4, `forward`).

LAST_WORD_SECONDS = 0.5
"""What a leader may take to answer once another leads: one that hands over has still to say so."""
_NONSENSE = "the leader's answer cannot be understood"


async def forward(
    replica: Replica,
    clock: NodeClock,
    ask: Callable[[str, bytes, float], Awaitable[bytes]],
    request: dict[str, Any],
    timeout_seconds: float,
) -> dict[str, Any]:
    """The leader's result for `request`; raises its error, NoLeader, or OutcomeUnknown.

    `ask(peer, line, seconds)` is the peer's answer to a line of the admin protocol (`Mesh.ask`).

    The latter also soon after another leads, since the old leader may be silent for ever.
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
    """Of a leader's answer; it can be put into JSON again. Raises its error, or OutcomeUnknown."""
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
    """What a node itself goes by, of a leader's result. Raises OutcomeUnknown."""
    try:
        return msgspec.convert(result.get(name), kind)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise OutcomeUnknown(f"{_NONSENSE}: {error}", changed=False) from None


def _finite(digits: str) -> float:
    if not math.isfinite(number := float(digits)):
        raise ValueError("JSON has no such number")
    return number


def passed_on(request: dict[str, Any]) -> bytes:
    """A line that says who asks, and that of the request, whose values may be JSON as `Raw`."""
    return f"{user_who_asks()}\n".encode() + msgspec.json.encode(request)


def received_from(peer: str, request: bytes) -> bytes:
    """The request in what `passed_on` has made; the present task works for its asker from now."""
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
    """The answer to a request that `peer` passes on; empty if it is a member and gets another.

    A certificate outlives its node's membership, so that it alone must not be enough to have
    something changed.
    """
    if peer in configuration.ids:
        return b""
    error = NotMember(f"{peer} is not a member of this cluster, so nothing is done at its request")
    return json.dumps({"ok": False, "error": error.to_json()}).encode()
