"""Forwards a client's request from a follower to the leader.

Requests and answers travel as the JSON lines of the admin API, inside a call between members
(`net.call`). If the leader changes and the old leader does not answer, the change may or may not
have happened. The client then gets OutcomeUnknown, with the request id under which it can retry.
"""

import json
import math
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Any, cast

import msgspec
import trio
from attrs import frozen
from msgspec import Raw

from nefia.api.action import Request
from nefia.api.legacy.requests import needing_upgrade
from nefia.base.caller import caller_user, set_caller
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError, NoLeader, NotLeader, OutcomeUnknown, PeerUnreachable
from nefia.base.text import nesting
from nefia.net.call import RAW, Call, Form, UnknownCall
from nefia.net.calls import Calls
from nefia.net.channel import MAX_ASK_BYTES
from nefia.node.replication.replica import Replica
from nefia.state.codec import Malformed
from nefia.state.limits import MAX_LEVELS

OLD_LEADER_GRACE_SECONDS = 0.5
"""How long to wait for the old leader's answer after a new leader is known. The old leader of a
transfer has yet to report its result."""
_UNREADABLE = "the leader's answer is malformed"
_FINISH_UPGRADE = "finish the upgrade; see docs/operate/upgrading.md"

RELAY_SECONDS = 1.0
"""What forwarding may add to the time that the leader has for a change."""
MAX_BATCH_LINES = 128
MAX_BATCH_ANSWER_BYTES = 32 * 1024 * 1024


@frozen
class Forwarded:
    """Lines of the admin protocol, and the user who has sent them, or "" for nefia itself."""

    user: str
    lines: Sequence[bytes]

    def encode(self) -> bytes:
        return b"\n".join([self.user.encode(), *self.lines])

    @classmethod
    def decode(cls, data: bytes) -> Forwarded:
        user, *lines = data.split(b"\n", MAX_BATCH_LINES + 1)
        if not 1 <= len(lines) <= MAX_BATCH_LINES:
            raise Malformed(f"a forwarded request must have 1 to {MAX_BATCH_LINES} lines")
        return cls(user.decode(errors="replace"), lines)


_LINES = Form(Forwarded.encode, Forwarded.decode)
_MAX_BYTES = MAX_ASK_BYTES - 1
"""One byte is left for the call's number, which identifies the call on the wire."""
ACTION = Call(
    32,
    _LINES,
    RAW,
    changes=True,
    max_bytes=_MAX_BYTES,
    max_running=48,
)
"""Performs one action, if members may ask for it. The answer is one line."""
WAITING_CLAIM = Call(
    33,  # The call's number.
    _LINES,
    RAW,
    changes=True,
    max_bytes=_MAX_BYTES,
    max_running=1024,
    waits=True,
)
"""The same for a claim that waits. It has a limit of its own, so that it blocks no change."""
CHANGES = Call(
    34,  # The call's number.
    _LINES,
    RAW,
    changes=True,
    max_bytes=_MAX_BYTES,
    max_running=1024,
    max_answer_bytes=MAX_BATCH_ANSWER_BYTES,
)
"""Proposes one client's changes in their order. The answer has a line for each."""


class Forwarder:
    """Sends admin requests to other members, and has `answer` perform theirs. Start `run`."""

    def __init__(
        self,
        replica: Replica,
        clock: NodeClock,
        calls: Calls,
        answer: Callable[[bytes], Awaitable[bytes]],
    ) -> None:
        self._replica = replica
        self._clock = clock
        self._calls = calls
        self._open: dict[Callable[[], None], str] = {}
        """For each unanswered request, the function that gives it up, and the leader it went to."""
        self._leader_id: str | None = None
        self._new_leader = trio.Event()
        replica.observers.append(self._check_leader)

        async def perform(peer: str, request: Forwarded) -> bytes:
            set_caller(request.user, peer)
            return await answer(request.lines[0])

        calls.serve(ACTION, perform)
        calls.serve(WAITING_CLAIM, perform)

    async def ask[R](self, node_id: str, request: Request[R], timeout_seconds: float) -> R:
        """Have a member perform `request`. Raises its error, and like `Calls.ask`."""
        line = await self._calls.ask(node_id, ACTION, _one(_fields(request)), timeout_seconds)
        return request.result_of(_decode_with_upgrade_hint(node_id, line))

    async def ask_leader[R](self, request: Request[R], timeout_seconds: float | None = None) -> R:
        """Like `forward`, for a request of nefia's own."""
        return request.result_of(await self.forward(_fields(request), timeout_seconds))

    async def forward(
        self,
        request: dict[str, object],
        timeout_seconds: float | None = None,
        *,
        waits: bool = False,
    ) -> dict[str, object]:
        """Forward a client's request to the leader, and return the result for that client.

        `request` is as a client would send it, without `seq` and `forward`. The default timeout is
        as long as a change may take. `waits` marks a long poll, which the leader cancels if it is
        cancelled here. Raises the leader's error, NoLeader or OutcomeUnknown.
        """
        leader_id = self._other_leader
        request_id = cast(str | None, request.get("request_id"))
        if leader_id is None:
            raise self._replica.not_leader()
        call = WAITING_CLAIM if waits else ACTION
        seconds = timeout_seconds or self._change_seconds
        with trio.CancelScope() as scope:
            self._open[scope.cancel] = leader_id
            try:
                line = await self._calls.ask(leader_id, call, _one(request), seconds)
            except NefiaError as error:
                raise _for_client(error, leader_id, request_id) from error
            finally:
                del self._open[scope.cancel]
            try:
                return _decode_with_upgrade_hint(f"the leader {leader_id}", line, request_id)
            except NotLeader as error:
                raise self._passed_on(error) from None
        # `run` has cancelled the scope, because another node leads now.
        raise _for_client(_deposed(leader_id), leader_id, request_id)

    @property
    def takes_batches(self) -> bool:
        """True if another node leads, at a known address."""
        leader_id = self._other_leader
        return leader_id is not None and self._calls.has_address(leader_id)

    def forward_changes(
        self,
        changes: Forwarded,
        request_ids: Sequence[str],
        client: Hashable,
        reply: Callable[[list[Raw | NefiaError]], None],
    ) -> None:
        """Forward changes and return at once. The leader proposes one `client`'s changes in order.

        `reply` is called later with the result of each as JSON, or an error as from `forward`. A
        callback is cheaper than a Trio task that waits for the answer.
        """
        leader_id = self._other_leader
        assert leader_id is not None

        def finish(answer: bytes | NefiaError) -> None:
            del self._open[give_up]
            if isinstance(answer, NefiaError):
                reply([_for_client(answer, leader_id, each) for each in request_ids])
            else:
                results = _split_batch_answer(answer, request_ids)
                reply([self._passed_on(it) if isinstance(it, NotLeader) else it for it in results])

        def give_up() -> None:
            cancel()
            finish(_deposed(leader_id))

        self._open[give_up] = leader_id
        cancel = self._calls.start(
            leader_id, CHANGES, changes, self._change_seconds, finish, client
        )

    def _passed_on(self, error: NotLeader) -> NefiaError:
        """Return the old leader's refusal, unless it would send the client to this very node."""
        if error.details.get("leader_id") != self._replica.raft.node_id:
            return error
        return NoLeader(
            "the leadership has moved to this node while it forwarded the request",
            changed=error.changed,
            hint="try again",
        )

    @property
    def _other_leader(self) -> str | None:
        raft = self._replica.raft
        return None if raft.leader_id == raft.node_id else raft.leader_id

    @property
    def _change_seconds(self) -> float:
        return self._replica.apply_timeout + RELAY_SECONDS

    def _check_leader(self) -> None:
        if (leader_id := self._replica.raft.leader_id) not in (self._leader_id, None):
            self._leader_id = leader_id
            self._new_leader.set()

    async def run(self) -> None:
        """Give up the requests to a former leader, which may never answer."""
        while True:
            await self._new_leader.wait()
            self._new_leader = trio.Event()
            former = [give_up for give_up, to in self._open.items() if to != self._leader_id]
            if former:
                await sleep(self._clock, OLD_LEADER_GRACE_SECONDS)
            for give_up in former:
                if give_up in self._open:
                    give_up()


def _fields(request: Request[Any]) -> dict[str, object]:
    return {"action": request.action} | request.params()


def _one(request: dict[str, object]) -> Forwarded:
    """Encode a single request of the current caller. Its values may be `Raw` JSON."""
    return Forwarded(caller_user(), [msgspec.json.encode(request)])


def _decode_with_upgrade_hint(
    who: str, line: bytes, request_id: str | None = None
) -> dict[str, object]:
    """Like `result_of`, but an unknown action or parameter becomes a request to upgrade.

    This node has parsed the request, so the name is not misspelt: the other member is older.
    """
    try:
        return result_of(line, request_id)
    except NefiaError as error:
        raise needing_upgrade(error, who, _FINISH_UPGRADE) from None


def _deposed(leader_id: str) -> OutcomeUnknown:
    return OutcomeUnknown(f"{leader_id} lost the leadership before it answered")


def _for_client(error: NefiaError, leader_id: str, request_id: str | None) -> NefiaError:
    """Return what a client is told if the call that forwards its request fails."""
    if isinstance(error, OutcomeUnknown):
        return OutcomeUnknown(error.message, hint=error.hint, request_id=request_id or None)
    if isinstance(error, PeerUnreachable | UnknownCall):
        return NoLeader(f"the leader {leader_id} does not answer: {error.message}")
    return needing_upgrade(error, f"the leader {leader_id}", _FINISH_UPGRADE)


class _Success(msgspec.Struct, gc=False):
    result: Raw


_decode_success = msgspec.json.Decoder(_Success).decode


def _split_batch_answer(answer: bytes, request_ids: Sequence[str]) -> list[Raw | NefiaError]:
    """Split the answer to `CHANGES`. A result is checked to be a JSON object, but not decoded."""
    lines = answer.split(b"\n", len(request_ids))[:-1]
    if len(lines) != len(request_ids):
        lines = [b""] * len(request_ids)  # Each change is then reported as OutcomeUnknown.
    results: list[Raw | NefiaError] = []
    for line, request_id in zip(lines, request_ids, strict=True):
        try:
            line.decode()  # Raises unless the line is UTF-8.
            result = _decode_success(line).result
            if memoryview(result)[0] != ord("{"):
                raise ValueError("the result is not a JSON object")
            results.append(result)
        except ValueError, msgspec.MsgspecError, RecursionError:
            # The line has an error, or is unusual. The slower decoder tells which.
            try:
                results.append(Raw(json.dumps(result_of(line, request_id or None)).encode()))
            except NefiaError as error:
                results.append(error.with_traceback(None))
    return results


def result_of(line: bytes, request_id: str | None = None) -> dict[str, object]:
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


def _finite(digits: str) -> float:
    if not math.isfinite(number := float(digits)):
        raise ValueError("a number is out of range")
    return number
