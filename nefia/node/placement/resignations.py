"""Records why a leader has resigned.

A leader records a switchover itself. But one that resigns cannot wait for a commit, and its disk
may be the very reason. So its successor asks it afterwards, and writes the event. The question
does not pass an MTU black hole, but then the survey (`reach`) has told the reason already.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from attrs import frozen

from nefia.base.errors import NefiaError
from nefia.base.text import printable
from nefia.node.history import ELECTED, RESIGNED, TRANSFER, EventRecorder
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.effects import Notice, Role, RoleChanged
from nefia.raft.election import TRANSFERRED
from nefia.state.codec import Codec, Malformed
from nefia.state.limits import MAX_REASON_CHARACTERS

FEATURE_LEVEL = 3
ASK_SECONDS = 0.5
MAX_MESSAGE_BYTES = 1024
CANNOT_COMMIT = "it could not commit, because {}"
UNKNOWN = "the reason is only in its log, since it has restarted or does not answer"


@frozen
class Resignation:
    """Why a member last gave up the leadership. The request for it is an empty one."""

    reason: str = ""


_CODEC: Codec[Resignation] = Codec({19: Resignation}, MAX_MESSAGE_BYTES)


class Resignations:
    """One node's side of it, as the old leader and as the new. `ask` is `Mesh.ask`."""

    def __init__(
        self,
        history: EventRecorder,
        member_health: MemberHealth,
        ask: Callable[[str, bytes, float], Awaitable[bytes]],
        why_no_commit: Callable[[str], str],
    ) -> None:
        self._why_no_commit = why_no_commit
        self._history = history
        self._replica = history.replica
        self._member_health = member_health
        self._ask = ask
        self._reason = ""
        self._replica.notice_observers.append(self._on_notice)

    def note(self, reason: str) -> None:
        """Note why this node gives up the leadership. The first reason of a term counts."""
        self._reason = self._reason or printable(reason, MAX_REASON_CHARACTERS)

    def _on_notice(self, notice: Notice) -> None:
        if isinstance(notice, RoleChanged) and notice.new is Role.LEADER:
            self._reason = ""
        elif isinstance(notice, RoleChanged) and notice.old is Role.LEADER:
            self.note(notice.reason)

    def answer(self, request: bytes) -> bytes:
        """Raises Malformed."""
        _CODEC.decode(request)
        return _CODEC.encode(Resignation(self._reason))

    async def record(self, term: int) -> None:
        """Record why this node was told to campaign, unless the history says it already.

        Call it on the leader of `term`, once an entry of that term is applied.
        """
        cause = self._replica.raft.campaign_reason
        old = next((e for e in self._member_health.members if cause == TRANSFERRED.format(e)), None)
        if old is None or self._replica.feature_level < FEATURE_LEVEL:
            return
        earlier = [e for e in self._replica.applier.machine.history_after(0) if e.term < term]
        if [each.kind for each in earlier if each.kind in (ELECTED, TRANSFER)][-1:] == [TRANSFER]:
            return
        finding, reason, clock = self._why_no_commit(old), "", self._history.clock
        if old in self._member_health.connected(FEATURE_LEVEL):
            with clock.deadline_scope(clock.now() + ASK_SECONDS), suppress(NefiaError, Malformed):
                answer = await self._ask(old, _CODEC.encode(Resignation()), ASK_SECONDS)
                reason = printable(_CODEC.decode(answer).reason, MAX_REASON_CHARACTERS)
        if finding and not reason:
            reason = printable(CANNOT_COMMIT.format(finding), MAX_REASON_CHARACTERS)
        await self._history.record_with_retry(RESIGNED, old, reason or UNKNOWN)
